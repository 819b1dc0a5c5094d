//! Chooses the size of a volume within the requested capacity range (rule 7).

use super::volume::FsType;

/// Size of a volume if the request has none: 1 GiB.
pub const DEFAULT: u64 = 1 << 30;

/// Maximum size of a raw zvol, in bytes: ZFS uses signed 64-bit offsets.
const RAW_MAX: u64 = i64::MAX.unsigned_abs();

/// The requested capacity range, in bytes. 0 means that there is no bound.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Range {
    /// Lower bound.
    pub required: u64,
    /// Upper bound.
    pub limit: u64,
}

/// A capacity range that cannot be met.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum Error {
    /// The range is malformed.
    #[error("capacity_range: {0}")]
    Invalid(String),
    /// The range is valid, but no volume can have such a size.
    #[error("capacity_range: {0}")]
    OutOfRange(String),
}

impl Range {
    /// Converts `required_bytes` and `limit_bytes` of a request.
    pub fn new(required: i64, limit: i64) -> Result<Self, Error> {
        let unsigned = |name: &str, value: i64| {
            u64::try_from(value)
                .map_err(|_| Error::Invalid(format!("{name} is {value}: it must not be negative")))
        };
        let range = Self {
            required: unsigned("required_bytes", required)?,
            limit: unsigned("limit_bytes", limit)?,
        };
        if range.limit != 0 && range.required > range.limit {
            return Err(Error::Invalid(format!(
                "required_bytes {} is more than limit_bytes {}",
                range.required, range.limit
            )));
        }
        Ok(range)
    }

    /// Whether a volume of `bytes` satisfies the request.
    pub fn admits(self, bytes: u64) -> bool {
        bytes >= self.required && (self.limit == 0 || bytes <= self.limit)
    }
}

/// The size of a new zvol in bytes. It is a multiple of `block`, lies within the range, and is large enough for the filesystem, if
/// there is one.
pub fn new_volume_size(range: Range, block: u64, fs_type: Option<FsType>) -> Result<u64, Error> {
    let min = min_size(block, fs_type);
    if range.limit != 0 && range.limit < min {
        return Err(Error::OutOfRange(format!(
            "limit_bytes {} is too small for {}, which needs at least {min} bytes",
            range.limit,
            describe(fs_type)
        )));
    }
    let size = if range.required == 0 {
        let wanted = if range.limit == 0 {
            DEFAULT
        } else {
            DEFAULT.min(range.limit)
        };
        wanted - wanted % block
    } else {
        round_up(range, block, fs_type)?.max(min)
    };
    check_limit(range, block, size)?;
    Ok(size)
}

/// The size in bytes of a zvol that is created from a snapshot or volume of `source` bytes. It is never smaller than
/// its source.
pub fn copy_size(
    range: Range,
    block: u64,
    fs_type: Option<FsType>,
    source: u64,
) -> Result<u64, Error> {
    let size = match range.required {
        0 => source,
        _ => round_up(range, block, fs_type)?,
    };
    if size < source || (range.limit != 0 && range.limit < source) {
        return Err(Error::OutOfRange(format!(
            "the source has {source} bytes, and its copy cannot be smaller: required_bytes is {}, limit_bytes {}",
            range.required, range.limit
        )));
    }
    check_limit(range, block, size)?;
    Ok(size)
}

/// The size in bytes after an expansion, for a zvol whose current size is `now`. A zvol never shrinks.
pub fn expanded_size(
    range: Range,
    block: u64,
    fs_type: Option<FsType>,
    now: u64,
) -> Result<u64, Error> {
    if range == Range::default() {
        return Err(Error::Invalid(
            "required_bytes is missing: set it to the new size of the volume".to_owned(),
        ));
    }
    if range.limit != 0 && range.limit < now {
        return Err(Error::OutOfRange(format!(
            "the volume has {now} bytes, more than limit_bytes {}, and cannot shrink",
            range.limit
        )));
    }
    if range.required <= now {
        return Ok(now);
    }
    let size = round_up(range, block, fs_type)?;
    check_limit(range, block, size)?;
    Ok(size)
}

/// Minimum size in bytes of a zvol with this filesystem, or of a raw one; a multiple of `block`.
pub fn min_size(block: u64, fs_type: Option<FsType>) -> u64 {
    let min = fs_type.map_or(block, |fs_type| size_bounds(fs_type).0);
    min.next_multiple_of(block)
}

/// Maximum size in bytes of a zvol with this filesystem, or of a raw one.
pub fn max_size(fs_type: Option<FsType>) -> u64 {
    fs_type.map_or(RAW_MAX, |fs_type| size_bounds(fs_type).1)
}

/// Rounds the required size up to a multiple of `block`.
fn round_up(range: Range, block: u64, fs_type: Option<FsType>) -> Result<u64, Error> {
    let max = max_size(fs_type);
    let rounded = range
        .required
        .checked_next_multiple_of(block)
        .filter(|size| *size <= max);
    rounded.ok_or_else(|| {
        Error::OutOfRange(format!(
            "required_bytes {} is too large for {}, which can have at most {max} bytes",
            range.required,
            describe(fs_type)
        ))
    })
}

fn check_limit(range: Range, block: u64, size: u64) -> Result<(), Error> {
    if range.limit == 0 || size <= range.limit {
        return Ok(());
    }
    Err(Error::OutOfRange(format!(
        "no multiple of volBlockSize {block} lies between required_bytes {} and limit_bytes {}: the next is {size}",
        range.required, range.limit
    )))
}

fn describe(fs_type: Option<FsType>) -> &'static str {
    fs_type.map_or("a raw device", FsType::as_str)
}

/// Minimum and maximum size of a filesystem, in bytes. The minimum of XFS is enforced by xfsprogs; that of ext4 leaves
/// room for a journal. ext4 allows 2^48 blocks, but mke2fs and the 4 KiB pages of the kernel limit it to 1 EiB. XFS and
/// ZFS are limited by the signed 64-bit offset.
fn size_bounds(fs_type: FsType) -> (u64, u64) {
    match fs_type {
        FsType::Ext4 => (16 << 20, 1 << 60),
        FsType::Xfs => (300 << 20, RAW_MAX),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BLOCK: u64 = 16 << 10;
    const GIB: i64 = 1 << 30;

    fn size(required: i64, limit: i64) -> Result<u64, Error> {
        new_volume_size(Range::new(required, limit)?, BLOCK, Some(FsType::Ext4))
    }

    #[test]
    fn rule_07_the_required_size_is_rounded_up_to_the_block() {
        assert_eq!(size(GIB, 0), Ok(1 << 30));
        assert_eq!(size(GIB + 1, 0), Ok((1 << 30) + BLOCK));
        assert_eq!(size(GIB + 1, GIB + 16384), Ok((1 << 30) + BLOCK));
    }

    #[test]
    fn rule_07_the_size_never_exceeds_the_limit() {
        assert!(
            matches!(size(GIB + 1, GIB + 2), Err(Error::OutOfRange(why)) if why.contains("limit_bytes"))
        );
        assert_eq!(size(0, 100 << 20), Ok(100 << 20));
        assert_eq!(size(0, (100 << 20) + 5), Ok(100 << 20));
        assert_eq!(size(0, 0), Ok(DEFAULT));
        assert_eq!(size(0, 4 * GIB), Ok(DEFAULT));
    }

    #[test]
    fn an_invalid_range_is_rejected_with_the_name_of_its_bound() {
        assert!(matches!(size(-1, 0), Err(Error::Invalid(why)) if why.contains("required_bytes")));
        assert!(
            matches!(size(0, i64::MIN), Err(Error::Invalid(why)) if why.contains("limit_bytes"))
        );
        assert!(matches!(size(2, 1), Err(Error::Invalid(_))));
        for huge in [i64::MAX, i64::MAX - 1, i64::MAX - 20_000, (1 << 60) + 1] {
            assert!(
                matches!(size(huge, 0), Err(Error::OutOfRange(why)) if why.contains("required_bytes")),
                "{huge}"
            );
        }
        let range = Range::new(i64::MAX, 0).unwrap();
        assert!(matches!(
            new_volume_size(range, BLOCK, Some(FsType::Xfs)),
            Err(Error::OutOfRange(_))
        ));
    }

    #[test]
    fn a_volume_is_large_enough_for_its_filesystem() {
        for (fs_type, min) in [(FsType::Ext4, 16 << 20), (FsType::Xfs, 300 << 20)] {
            let of =
                |required, limit| new_volume_size(Range { required, limit }, BLOCK, Some(fs_type));
            assert_eq!(of(1, 0), Ok(min), "more than was asked for");
            assert_eq!(of(1, min), Ok(min));
            let error = of(1, min - BLOCK).unwrap_err().to_string();
            assert!(
                error.contains(fs_type.as_str()) && error.contains(&min.to_string()),
                "{error}"
            );
        }
    }

    #[test]
    fn rule_07_a_raw_device_needs_one_block() {
        let raw = |required, limit| new_volume_size(Range { required, limit }, BLOCK, None);
        assert_eq!(raw(1, 0), Ok(BLOCK));
        assert_eq!(raw(0, 4 * BLOCK), Ok(4 * BLOCK));
        assert!(
            matches!(raw(0, 5), Err(Error::OutOfRange(_))),
            "no block fits"
        );
        assert_eq!(min_size(128 << 10, None), 128 << 10);
        assert_eq!(min_size(128 << 10, Some(FsType::Ext4)), 16 << 20);
    }

    #[test]
    fn rule_07_a_copy_is_at_least_as_large_as_its_source() {
        let source = (1 << 30) + BLOCK;
        let copy = |required, limit| {
            copy_size(Range { required, limit }, BLOCK, Some(FsType::Ext4), source)
        };
        assert_eq!(copy(0, 0), Ok(source));
        assert_eq!(
            copy((1 << 30) + 1, 0),
            Ok(source),
            "the same request as the source's"
        );
        assert_eq!(copy(2 << 30, 0), Ok(2 << 30));
        for (required, limit) in [
            (1 << 30, 0),
            (0, 1 << 30),
            (1, 1 << 30),
            ((2 << 30) + 1, (2 << 30) + 2),
        ] {
            assert!(
                matches!(copy(required, limit), Err(Error::OutOfRange(_))),
                "{required} {limit}"
            );
        }
    }

    #[test]
    fn rule_07_a_volume_grows_to_a_multiple_of_the_block_and_never_shrinks() {
        let now = 1 << 30;
        let expand = |required, limit| {
            expanded_size(Range { required, limit }, BLOCK, Some(FsType::Ext4), now)
        };
        assert_eq!(expand(now + 1, 0), Ok(now + BLOCK));
        assert_eq!(expand(now + 1, now + BLOCK), Ok(now + BLOCK));
        for same in [(now, 0), (1, 0), (0, now), (0, now + 5)] {
            assert_eq!(expand(same.0, same.1), Ok(now), "{same:?}");
        }
        for (required, limit) in [(now + 1, now + 2), (0, now - 1), (1, 5), (u64::MAX, 0)] {
            assert!(
                matches!(expand(required, limit), Err(Error::OutOfRange(_))),
                "{required} {limit}"
            );
        }
        assert!(matches!(expand(0, 0), Err(Error::Invalid(why)) if why.contains("required_bytes")));
    }

    #[test]
    fn a_size_is_admitted_if_it_is_within_the_range() {
        let made = (1 << 30) + BLOCK;
        assert!(Range::new(GIB + 1, 0).unwrap().admits(made));
        assert!(Range::new(0, 0).unwrap().admits(made));
        assert!(!Range::new(2 * GIB, 0).unwrap().admits(made));
        assert!(!Range::new(GIB, GIB).unwrap().admits(made));
    }
}
