//! Options of mkfs.xfs(8).

use zvolt_kernel::format::{XfsSetting, XfsValues};

use crate::model::quote;
use crate::model::values::{Suffixes, parse_number};

/// The supported options, formatted for the documentation: one line for each flag, with its keys.
pub(super) fn supported() -> Vec<String> {
    let of_flag = |flag: char| {
        let settings = XfsSetting::ALL
            .into_iter()
            .filter(|setting| setting.flag == flag);
        let keys = settings.map(|setting| format!(" {}=", setting.key));
        format!("`-{flag}{}`", keys.collect::<String>())
    };
    let mut flags: Vec<char> = XfsSetting::ALL.map(|setting| setting.flag).into();
    flags.dedup();
    flags.into_iter().map(of_flag).collect()
}

/// The settings in the given order, with their values. Sizes are in bytes.
pub(super) fn parse(options: &[(char, &str)]) -> Result<Vec<(XfsSetting, u64)>, String> {
    let mut settings: Vec<(XfsSetting, u64)> = Vec::new();
    for &(flag, value) in options {
        for word in value.split(',') {
            let (setting, value) = parse_setting(flag, word)?;
            if settings.iter().any(|(given, _)| *given == setting) {
                return Err(format!("-{flag} {}= is given twice", setting.key));
            }
            settings.push((setting, value));
        }
    }
    let has = |key| settings.iter().any(|(s, _)| (s.flag, s.key) == ('d', key));
    if has("su") != has("sw") {
        return Err("-d su= and sw= must be given together".into());
    }
    Ok(settings)
}

fn parse_setting(flag: char, word: &str) -> Result<(XfsSetting, u64), String> {
    let (key, text) = word.split_once('=').unwrap_or((word, ""));
    let Some(setting) = XfsSetting::named(flag, key) else {
        let supported = XfsSetting::ALL.map(|s| format!("-{} {}=", s.flag, s.key));
        return Err(format!(
            "-{flag} {} is not supported for xfs: the supported options are {}",
            quote(word),
            supported.join(", ")
        ));
    };
    let bad = |what: String| format!("-{flag} {}: {what}", quote(word));
    let value = match setting.values {
        XfsValues::Switch => parse_number(text, Suffixes::None)
            .filter(|n| *n <= 1)
            .ok_or_else(|| bad("0 or 1".into())),
        XfsValues::OnlyOne => parse_number(text, Suffixes::None)
            .filter(|n| *n == 1)
            .ok_or_else(|| bad("only 1".into())),
        XfsValues::PowerOfTwo(min, max) => parse_number(text, Suffixes::Binary)
            .filter(|n| n.is_power_of_two() && (min..=max).contains(n))
            .ok_or_else(|| bad(format!("a power of two of bytes from {min} to {max}"))),
        XfsValues::Bytes(min, max) => parse_number(text, Suffixes::Binary)
            .filter(|n| n.is_multiple_of(512) && (min..=max).contains(n))
            .ok_or_else(|| bad(format!("a multiple of 512 bytes from {min} to {max}"))),
        XfsValues::Count(min, max) => parse_number(text, Suffixes::None)
            .filter(|n| (min..=max).contains(n))
            .ok_or_else(|| bad(format!("{min} to {max}"))),
    }?;
    Ok((setting, value))
}
