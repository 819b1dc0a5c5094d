//! Options of mke2fs(8).

use zvolt_kernel::format::{Ext4Options, Inodes};

use crate::model::quote;
use crate::model::values::{Suffixes, parse_number};

/// Features that every ext4 filesystem of this driver has.
const FIXED_FEATURES: [&str; 14] = [
    "ext_attr",
    "resize_inode",
    "dir_index",
    "filetype",
    "extent",
    "extents",
    "64bit",
    "flex_bg",
    "sparse_super",
    "large_file",
    "huge_file",
    "dir_nlink",
    "extra_isize",
    "metadata_csum",
];

/// The supported options, formatted for the documentation.
pub(super) const SUPPORTED: [&str; 3] = [
    "`-m` (0 to 50 percent), `-i` or `-N`, `-I`",
    "`-O` with `has_journal`, `large_dir`, `inline_data`, `encrypt`, `verity` (`^` disables a feature)",
    "`-E` with `lazy_itable_init`, `lazy_journal_init`, `stride`, `stripe_width`, `nodiscard` (always set)",
];

pub(super) fn parse(options: &[(char, &str)]) -> Result<Ext4Options, String> {
    let mut ext4 = Ext4Options::default();
    let mut given = Vec::new();
    for &(flag, value) in options {
        let is_list = matches!(flag, 'O' | 'E');
        if !is_list && given.contains(&flag) {
            return Err(format!("-{flag} is given twice"));
        }
        given.push(flag);
        let bad = |what: &str| format!("-{flag} is {}: {what}", quote(value));
        match flag {
            'm' => {
                ext4.reserved_basis_points = parse_percent(value)
                    .ok_or_else(|| bad("0 to 50 percent, with up to two decimals"))?;
            }
            'i' | 'N' if ext4.inodes != Inodes::BySize => {
                return Err("-i and -N exclude each other".into());
            }
            'i' => {
                let bytes =
                    parse_number(value, Suffixes::Binary).filter(|n| (1024..=64 << 20).contains(n));
                ext4.inodes = Inodes::BytesPerInode(bytes.ok_or_else(|| bad("1024 to 64m bytes"))?);
            }
            'N' => {
                let count = parse_count(value).filter(|n| *n > 0);
                ext4.inodes = Inodes::Count(count.ok_or_else(|| bad("1 to 4294967295 inodes"))?);
            }
            'I' => {
                ext4.inode_size = parse_count(value)
                    .filter(|n| matches!(n, 256 | 512 | 1024 | 2048 | 4096))
                    .ok_or_else(|| bad("256, 512, 1024, 2048 or 4096 bytes"))?;
            }
            'O' => value
                .split(',')
                .try_for_each(|word| set_feature(&mut ext4, word))?,
            'E' => value
                .split(',')
                .try_for_each(|word| set_extended_option(&mut ext4, word))?,
            _ => {
                return Err(format!(
                    "-{flag} is not supported for ext4: use -m, -i, -N, -I, -O or -E"
                ));
            }
        }
    }
    Ok(ext4)
}

/// Parses a number without a suffix; `None` also if `T` cannot hold it.
fn parse_count<T: TryFrom<u64>>(text: &str) -> Option<T> {
    parse_number(text, Suffixes::None).and_then(|n| n.try_into().ok())
}

/// Parses a percentage into hundredths of a percent.
fn parse_percent(text: &str) -> Option<u16> {
    let (whole, decimals) = text.split_once('.').unwrap_or((text, "0"));
    let fits = |digits: &str, max: usize| {
        (1..=max).contains(&digits.len()) && digits.bytes().all(|b| b.is_ascii_digit())
    };
    if !fits(whole, 2) || !fits(decimals, 2) {
        return None;
    }
    let hundredths: u16 = format!("{decimals:0<2}").parse().ok()?;
    let all = whole.parse::<u16>().ok()? * 100 + hundredths;
    (all <= 5000).then_some(all)
}

fn set_feature(ext4: &mut Ext4Options, word: &str) -> Result<(), String> {
    let (name, wanted) = match word.strip_prefix('^') {
        Some(name) => (name, false),
        None => (word, true),
    };
    let switch = match name {
        "has_journal" => &mut ext4.journal,
        "large_dir" => &mut ext4.large_dir,
        "inline_data" => &mut ext4.inline_data,
        "encrypt" => &mut ext4.encrypt,
        "verity" => &mut ext4.verity,
        name if wanted && FIXED_FEATURES.contains(&name) => return Ok(()),
        _ => {
            return Err(format!(
                "-O {} is not supported: has_journal, large_dir, inline_data, encrypt and verity can be set, or cleared \
                 with ^; {} are always set",
                quote(word),
                FIXED_FEATURES.join(", ")
            ));
        }
    };
    *switch = wanted;
    Ok(())
}

fn set_extended_option(ext4: &mut Ext4Options, word: &str) -> Result<(), String> {
    let (key, value) = word.split_once('=').unwrap_or((word, ""));
    let bad = |what: &str| format!("-E {}: {what}", quote(word));
    let lazy = || match value {
        "0" => Ok(false),
        "1" => Ok(true),
        _ => Err(bad("0 or 1")),
    };
    match key {
        // The driver never discards blocks when it creates a filesystem.
        "nodiscard" if value.is_empty() => {}
        "lazy_itable_init" => ext4.eager_tables = !lazy()?,
        "lazy_journal_init" => ext4.eager_journal = !lazy()?,
        "stride" => {
            ext4.stride = parse_count(value).ok_or_else(|| bad("a number of blocks to 65535"))?;
        }
        "stripe_width" | "stripe-width" => {
            ext4.stripe_width =
                parse_count(value).ok_or_else(|| bad("a number of blocks to 4294967295"))?;
        }
        _ => {
            return Err(bad(
                "not supported: use lazy_itable_init, lazy_journal_init, nodiscard, stride or stripe_width",
            ));
        }
    }
    Ok(())
}
