//! Unique numbers from a counter that is stored in a user property.

use std::ffi::{CStr, CString};
use std::ops::Range;

use nix::errno::Errno;
use nix::libc;

use super::ffi::nvlist::NvList;
use super::{Error, Zfs, error, name, props};

/// A durable counter in a user property of a dataset. The property holds the lowest number
/// that is not assigned yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Counter {
    /// Full dataset name. A missing dataset is created as by [`Zfs::ensure_parent_filesystem`].
    pub dataset: String,
    /// Name of the user property, with a `:`.
    pub property: String,
    /// The number to start from if the property was never set. A lower value in the property is an error.
    pub first: u32,
}

const SET_PROP: &str = "zfs.sync.set_prop";

/// The exclusive upper bound: `u32::MAX` itself is never assigned.
const LIMIT: u32 = u32::MAX;

impl Zfs {
    /// Reserves `count` consecutive numbers that this counter has never returned before. None is
    /// above `u32::MAX - 1`.
    ///
    /// The kernel increments the counter in one transaction group, and the call returns when that group is on disk. So concurrent callers
    /// in any process get different numbers. A crash may skip numbers, but never repeats one.
    ///
    /// [`Error::BadProperty`] when the property is inherited, received or not a number, because the numbers that are in use are then
    /// unknown. [`Error::NoSpace`] when fewer than `count` numbers are left.
    pub fn reserve_numbers(&self, counter: &Counter, count: u32) -> Result<Range<u32>, Error> {
        match self.advance(counter, count) {
            Err(Error::NotFound { name }) if name == counter.dataset && name.contains('/') => {
                self.ensure_parent_filesystem(&counter.dataset)?;
                self.advance(counter, count)
            }
            other => other,
        }
    }

    fn advance(&self, counter: &Counter, count: u32) -> Result<Range<u32>, Error> {
        let dataset = name::dataset(&counter.dataset)?;
        let pool = name::dataset(name::pool(&counter.dataset))?;
        let (property, _) = name::user_property(&counter.dataset, &counter.property, "")?;
        // Pass the numbers as text, because ZFS's Lua interpreter does not accept unsigned numbers in an nvlist.
        let text = |number: u32| CString::new(number.to_string()).unwrap_or_default();
        let pairs = [
            (c"dataset", dataset),
            (c"property", property),
            (c"first", text(counter.first)),
            (c"limit", text(LIMIT)),
            (c"count", text(count)),
        ];
        let mut arguments = NvList::of_strings(self.libraries, &counter.dataset, &pairs)?;
        let answer = self.with_core(SET_PROP, &counter.dataset, move |zfs| {
            zfs.run_program(&pool, ADVANCE, &mut arguments)
        })?;
        match answer {
            Ok(answer) => match reserved_range(counter, count, answer) {
                Err(Error::NotFound { .. }) => Err(self.not_found(&counter.dataset)),
                Err(error) => Err(self.with_found_value(error)),
                reserved => reserved,
            },
            Err((libc::ENOENT, _)) => Err(self.not_found(&counter.dataset)),
            Err((code, why)) => Err(error::program_failed(
                SET_PROP,
                &counter.dataset,
                code,
                &why,
            )),
        }
    }

    /// Reads the property and adds its value to the error. The channel program cannot supply the value, because it returns only numbers.
    fn with_found_value(&self, mut error: Error) -> Error {
        if let Error::BadProperty {
            name,
            property,
            value,
            ..
        } = &mut error
        {
            let property = property.clone();
            let found = self.read_dataset(name, move |open| {
                props::effective_user_value(open, &property)
            });
            *value = found.ok().flatten().unwrap_or_default();
        }
        error
    }
}

/// The channel program that increments the counter and reads it back. Returns the first of the new numbers, or a negative code that
/// [`reserved_range`] translates.
const ADVANCE: &CStr = c"
    local arg = ...
    local dataset, property = arg['dataset'], arg['property']
    local first, limit, count = tonumber(arg['first']), tonumber(arg['limit']), tonumber(arg['count'])
    if not zfs.exists(dataset) then
        return -1
    end
    local next = first
    local value, source = zfs.get_prop(dataset, property)
    if value ~= nil then
        if source ~= dataset then
            return -2
        end
        next = tonumber(value)
        if next == nil or tostring(next) ~= value or next < first or next > limit then
            return -3
        end
    end
    if count > limit - next then
        return -4
    end
    local wanted = tostring(next + count)
    local errno = zfs.sync.set_prop(dataset, property, wanted)
    if errno ~= 0 then
        return -1000 - errno
    end
    if zfs.get_prop(dataset, property) ~= wanted then
        return -5
    end
    return next
";

/// Translates the return value of [`ADVANCE`].
fn reserved_range(counter: &Counter, count: u32, answer: i64) -> Result<Range<u32>, Error> {
    let (dataset, property) = (&counter.dataset, &counter.property);
    let bad = |why: String| Error::bad_property(dataset, property, "", &why);
    let remedy = format!(
        "it must be the lowest number that was never assigned: read it with zfs get {property} {dataset}, and set it \
         above every number that was ever in use"
    );
    match answer {
        -1 => Err(Error::not_found(dataset)),
        -2 => Err(bad(format!("is inherited or received; {remedy}"))),
        -3 => Err(bad(format!(
            "is not a number from {} to {LIMIT}; {remedy}",
            counter.first
        ))),
        -4 => Err(Error::no_space(
            dataset,
            format!("{property} has fewer than {count} numbers left below {LIMIT}"),
        )),
        -5 => Err(bad("was set, but reads back differently".to_owned())),
        answer => {
            let first = u32::try_from(answer).ok();
            let end = first.and_then(|first| first.checked_add(count));
            match (first, end) {
                (Some(first), Some(end)) => Ok(first..end),
                _ => {
                    // The program returns `-1000 - errno` if it could not set the property.
                    let code = i32::try_from(-1000 - answer).unwrap_or(Errno::EBADMSG as i32);
                    Err(error::lzc_failed(SET_PROP, dataset, code))
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counter() -> Counter {
        Counter {
            dataset: "t/c".to_owned(),
            property: "uk:next".to_owned(),
            first: 1025,
        }
    }

    #[test]
    fn rule_04_only_complete_ranges_below_the_limit_are_reserved() {
        let reserved_range = |answer, count| reserved_range(&counter(), count, answer);
        assert_eq!(reserved_range(1025, 16).unwrap(), 1025..1041);
        assert_eq!(
            reserved_range(i64::from(u32::MAX) - 1, 1).unwrap(),
            u32::MAX - 1..u32::MAX
        );
        for (answer, count) in [(i64::from(u32::MAX), 1), (1 << 32, 1), (i64::MIN, 1)] {
            assert!(reserved_range(answer, count).is_err(), "{answer}");
        }
    }

    #[test]
    fn an_invalid_counter_names_the_property_to_check() {
        let reserved_range = |answer| reserved_range(&counter(), 4, answer).unwrap_err();
        for answer in [-2, -3] {
            let error = reserved_range(answer);
            assert!(
                matches!(&error, Error::BadProperty { detail, .. } if detail.contains("zfs get uk:next t/c")),
                "{error}"
            );
        }
        assert!(matches!(reserved_range(-1), Error::NotFound { name } if name == "t/c"));
        assert!(matches!(reserved_range(-4), Error::NoSpace { .. }));
        let error = reserved_range(-1000 - i64::from(libc::EROFS));
        assert!(
            matches!(&error, Error::Sys(e) if e.errno == Errno::EROFS),
            "{error}"
        );
    }
}
