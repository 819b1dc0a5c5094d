//! Parses the parameter `mkfsOptions`, which contains options of mke2fs(8) or mkfs.xfs(8).
//!
//! Only options that zvolt can honour are accepted, and none that names a file or another device. The text is never
//! passed on to a program: the result consists of numbers and switches.

mod ext4;
#[cfg(test)]
mod tests;
mod xfs;

use zvolt_kernel::format::Options;

use super::quote;
use super::volume::FsType;

/// Maximum number of words.
const WORDS_MAX: usize = 32;

/// Splits a parameter at spaces and tabs. `None` if there are no words or too many, or if a word contains a character that no option needs.
pub fn words(text: &str) -> Option<Vec<String>> {
    let is_plain = |word: &&str| {
        word.bytes().all(|b| {
            b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'=' | b',' | b'^' | b'.')
        })
    };
    let words: Vec<&str> = text
        .split([' ', '\t'])
        .filter(|word| !word.is_empty())
        .collect();
    let fits = (1..=WORDS_MAX).contains(&words.len()) && words.iter().all(is_plain);
    fits.then(|| words.into_iter().map(str::to_owned).collect())
}

/// The supported options of each filesystem, for the documentation.
pub fn supported() -> Vec<(FsType, String)> {
    let ext4 = ext4::SUPPORTED.map(|options| (FsType::Ext4, options.to_owned()));
    let xfs = xfs::supported().into_iter().map(|o| (FsType::Xfs, o));
    ext4.into_iter().chain(xfs).collect()
}

/// Parses the words as options of mkfs for this filesystem. The error says what is wrong, for a message.
pub fn parse(fs_type: FsType, words: &[String]) -> Result<Options, String> {
    let options = group_options(words)?;
    match fs_type {
        FsType::Ext4 => ext4::parse(&options).map(Options::Ext4),
        FsType::Xfs => xfs::parse(&options).map(Options::Xfs),
    }
}

/// Groups the words into options and their values: `-m 1` or `-m1`.
fn group_options(words: &[String]) -> Result<Vec<(char, &str)>, String> {
    let mut options = Vec::new();
    let mut words = words.iter();
    while let Some(word) = words.next() {
        let rest = word.strip_prefix('-').unwrap_or_default();
        let Some(flag) = rest.chars().next().filter(char::is_ascii_alphabetic) else {
            return Err(format!(
                "{} is not an option: options have the form -X VALUE",
                quote(word)
            ));
        };
        let value = match &rest[1..] {
            "" => words.next().map(String::as_str).unwrap_or_default(),
            joined => joined,
        };
        if value.is_empty() || value.starts_with('-') {
            return Err(format!("-{flag} has no value"));
        }
        options.push((flag, value));
    }
    Ok(options)
}
