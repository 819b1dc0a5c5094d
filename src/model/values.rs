//! Parsers for the values of parameters. The input is untrusted; `None` means that it is invalid.

use std::collections::BTreeSet;

use serde::de::{DeserializeOwned, value};

use super::names;
use super::network::Network;

/// Whether `text` is a valid name of a ZFS pool (zpoolconcepts(7), zpool-create(8)) that also fits the Volume API.
pub(super) fn is_pool_name(text: &str) -> bool {
    let is_vdev_type = ["mirror", "raidz", "draid", "spare"]
        .iter()
        .any(|word| text.starts_with(word));
    (1..=63).contains(&text.len())
        && text.as_bytes()[0].is_ascii_alphabetic()
        && text
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || matches!(b, b'_' | b'-' | b'.' | b':'))
        && !is_vdev_type
        && text != "log"
}

/// Parses a `volblocksize` or `recordsize` into bytes: a power of two from 512 to 16M.
pub(super) fn parse_block_size(text: &str) -> Option<u64> {
    parse_size(text).filter(|bytes| is_block_size(*bytes))
}

/// Parses a block size in the form of the Volume API, which has fewer spellings than a parameter.
pub(super) fn parse_stored_block_size(text: &str) -> Option<u64> {
    parse_number(text, Suffixes::Binary).filter(|bytes| is_block_size(*bytes))
}

fn is_block_size(bytes: u64) -> bool {
    bytes.is_power_of_two() && (512..=16 << 20).contains(&bytes)
}

/// Parses a size as users of ZFS and of Kubernetes write it: `131072`, `128k`, `128Ki`, `128 KiB`, `0.5M`. As in ZFS, all units are
/// powers of 1024. The size must be a whole number of bytes.
fn parse_size(text: &str) -> Option<u64> {
    let number = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let shift = match text[number.len()..].to_ascii_lowercase().as_str() {
        "" | "b" => 0,
        "k" | "kb" | "ki" | "kib" => 10,
        "m" | "mb" | "mi" | "mib" => 20,
        _ => return None,
    };
    let number = number.trim_end();
    let (whole, decimals) = number.split_once('.').unwrap_or((number, ""));
    let digits = parse_number(&format!("{whole}{decimals}"), Suffixes::None)?;
    let divisor = 10_u64.checked_pow(decimals.len().try_into().ok()?)?;
    let scaled = digits.checked_mul(1 << shift)?;
    scaled.is_multiple_of(divisor).then(|| scaled / divisor)
}

/// Parses a rate from 1K on, such as `100M`, `100MB/s` or `1.5Gi`. All units are powers of 1024. A small `b` is refused, because it often
/// means bits.
pub fn parse_bytes_per_second(text: &str) -> Option<u64> {
    let text = text.strip_suffix("/s").unwrap_or(text);
    let text = text.strip_suffix('B').unwrap_or(text);
    let number = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let unit: u64 = match text[number.len()..].to_ascii_lowercase().as_str() {
        "" => 1,
        "k" | "ki" => 1 << 10,
        "m" | "mi" => 1 << 20,
        "g" | "gi" => 1 << 30,
        "t" | "ti" => 1 << 40,
        _ => return None,
    };
    let rate = number.trim().parse::<f64>().ok()? * unit as f64;
    (1024.0..1e18).contains(&rate).then_some(rate as u64)
}

/// Parses a truth value in any letter case, with the words of ZFS, YAML and Go. Nomad passes its `true` and `false` as `1` and `0`.
pub fn parse_truth(text: &str) -> Option<bool> {
    match text.trim().to_ascii_lowercase().as_str() {
        "true" | "t" | "yes" | "y" | "on" | "1" => Some(true),
        "false" | "f" | "no" | "n" | "off" | "0" => Some(false),
        _ => None,
    }
}

/// Makes a parser that takes any letter case from one that takes only lower case.
pub(super) fn any_case<T>(parse: impl Fn(&str) -> Option<T>) -> impl Fn(&str) -> Option<T> {
    move |text| parse(&text.to_ascii_lowercase())
}

/// Parses a decimal number, with a binary suffix if `suffixes` allows one.
pub(super) fn parse_number(text: &str, suffixes: Suffixes) -> Option<u64> {
    let shift = match text.bytes().last()? {
        b'k' | b'K' => 10,
        b'm' | b'M' => 20,
        b'g' | b'G' => 30,
        b't' | b'T' => 40,
        _ => 0,
    };
    let digits = match shift {
        0 => text,
        _ if suffixes == Suffixes::None => return None,
        _ => &text[..text.len() - 1],
    };
    if digits.is_empty() || !digits.bytes().all(|b| b.is_ascii_digit()) {
        return None;
    }
    digits.parse::<u64>().ok()?.checked_mul(1 << shift)
}

/// Whether a number may have a suffix.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Suffixes {
    /// `k`, `m`, `g` or `t`, base 1024.
    Binary,
    /// No suffix.
    None,
}

/// Parses a variant of an enum by the name that it has in the API.
pub(super) fn parse_variant<T: DeserializeOwned>(name: &str) -> Option<T> {
    T::deserialize(value::StrDeserializer::<value::Error>::new(name)).ok()
}

/// Makes a parser that accepts the given values of a ZFS property in any letter case, and no others.
pub(super) fn one_of(words: &'static [&'static str]) -> impl Fn(&str) -> Option<String> {
    any_case(move |text| words.contains(&text).then(|| text.to_owned()))
}

/// Parses a comma-separated list of distinct pools, and keeps its order.
pub(super) fn parse_pools(text: &str) -> Option<Vec<String>> {
    let names: Vec<String> = text.split(',').map(|name| name.trim().to_owned()).collect();
    let distinct: BTreeSet<&String> = names.iter().collect();
    (names
        .iter()
        .all(|name| is_pool_name(names::pool_of(name)) && names::is_base(name))
        && distinct.len() == names.len())
    .then_some(names)
}

/// Parses a list of 1 to 64 networks, the most that a Volume can have. Commas, blanks or line breaks separate them.
pub(super) fn parse_networks(text: &str) -> Option<Vec<String>> {
    let words = text.split(|c: char| c == ',' || c.is_whitespace());
    let networks = words.filter(|word| !word.is_empty()).map(str::parse);
    let networks: Vec<Network> = networks.collect::<Result<_, _>>().ok()?;
    (1..=64)
        .contains(&networks.len())
        .then(|| networks.iter().map(Network::to_string).collect())
}

/// Parses the ID of a user or a group. The highest number is left out, because it means "no change" to chown(2).
pub(super) fn parse_id(text: &str) -> Option<u32> {
    let number = parse_number(text, Suffixes::None)?;
    u32::try_from(number).ok().filter(|id| *id != u32::MAX)
}

/// Parses the mode of a directory: three or four octal digits, which may follow `0` or `0o`.
pub(super) fn parse_mode(text: &str) -> Option<u32> {
    let digits = match text.len() {
        3 | 4 => text,
        _ => text.strip_prefix("0o").or(text.strip_prefix('0'))?,
    };
    let is_octal = digits.bytes().all(|b| matches!(b, b'0'..=b'7'));
    let digits = Some(digits).filter(|digits| is_octal && matches!(digits.len(), 3 | 4));
    u32::from_str_radix(digits?, 8).ok()
}

/// Parses a compression of ZFS into its one name in the Volume API. That API writes the fast levels differently (`zstd-3-fast` for
/// `zstd-fast-3`), and both forms are accepted.
pub(super) fn parse_compression(text: &str) -> Option<String> {
    if let Some(is_on) = parse_truth(text) {
        return Some(if is_on { "on" } else { "off" }.to_owned());
    }
    let text = text.to_ascii_lowercase();
    let level = |digits: &str| parse_number(digits, Suffixes::None);
    match text.split('-').collect::<Vec<_>>()[..] {
        [name @ ("lz4" | "lzjb" | "zle" | "gzip" | "zstd")] => Some(name.to_owned()),
        ["gzip", digits] => match level(digits)? {
            // ZFS does not tell the default level from the bare name.
            6 => Some("gzip".to_owned()),
            level @ 1..=9 => Some(format!("gzip-{level}")),
            _ => None,
        },
        ["zstd", "fast"] => Some("zstd-1-fast".to_owned()),
        ["zstd", digits] => level(digits)
            .filter(|level| (1..=19).contains(level))
            .map(|level| format!("zstd-{level}")),
        ["zstd", "fast", digits] | ["zstd", digits, "fast"] => level(digits)
            .filter(|level| match level {
                1..=10 | 500 | 1000 => true,
                11..=100 => level.is_multiple_of(10),
                _ => false,
            })
            .map(|level| format!("zstd-{level}-fast")),
        _ => None,
    }
}

/// Parses a text with the syntax of a label's value.
pub(super) fn parse_label(text: &str) -> Option<String> {
    names::is_label_value(text).then(|| text.to_owned())
}

/// Parses the name of a Kubernetes object.
pub(super) fn parse_object_name(text: &str) -> Option<String> {
    names::is_object_name(text).then(|| text.to_owned())
}
