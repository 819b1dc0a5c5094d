//! Encodes and parses the lines of SunRPC cache upcalls and answers. A line consists of words, each followed by a space
//! (`net/sunrpc/cache.c`, `qword_add` and `qword_get`).

use std::fmt::Write as _;

/// Appends a word. Characters that separate words are written as `\ooo`.
pub(super) fn push(line: &mut String, word: &str) {
    for c in word.chars() {
        match c {
            ' ' | '\t' | '\n' | '\\' => {
                // Writing to a String cannot fail.
                let _ = write!(line, "\\{:03o}", u32::from(c));
            }
            c => line.push(c),
        }
    }
    line.push(' ');
}

/// Appends bytes as a word in hexadecimal.
pub(super) fn push_bytes(line: &mut String, bytes: &[u8]) {
    line.push_str("\\x");
    for byte in bytes {
        let _ = write!(line, "{byte:02x}");
    }
    line.push(' ');
}

/// The words of a line. A word that cannot be read is `None`.
pub(super) fn split(line: &[u8]) -> impl Iterator<Item = Option<Vec<u8>>> {
    let words = line.split(|byte| matches!(byte, b' ' | b'\n'));
    words.filter(|word| !word.is_empty()).map(parse)
}

/// Decodes a word: either `\x` followed by hex digits, or text with octal escapes (`\ooo`).
fn parse(word: &[u8]) -> Option<Vec<u8>> {
    if let Some(digits) = word.strip_prefix(b"\\x") {
        let digit = |byte: &u8| char::from(*byte).to_digit(16);
        let pairs = digits.chunks(2);
        return pairs
            .map(|pair| match pair {
                [high, low] => u8::try_from(digit(high)? << 4 | digit(low)?).ok(),
                _ => None,
            })
            .collect();
    }
    let mut text = Vec::with_capacity(word.len());
    let mut rest = word;
    while let Some((first, after)) = rest.split_first() {
        rest = after;
        if *first != b'\\' {
            text.push(*first);
            continue;
        }
        let digits = rest.get(..3)?;
        let number = digits.iter().try_fold(0_u32, |number, byte| {
            Some(number << 3 | char::from(*byte).to_digit(8)?)
        })?;
        text.push(u8::try_from(number).ok()?);
        rest = &rest[3..];
    }
    Some(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A deterministic pseudo-random generator (Knuth's MMIX constants). Each call returns a number below its argument.
    fn numbers(mut seed: u64) -> impl FnMut(usize) -> usize {
        move |below| {
            seed = seed
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            usize::try_from(seed >> 33).unwrap() % below
        }
    }

    #[test]
    fn rule_12_any_text_or_bytes_round_trip_as_one_word() {
        let mut next = numbers(1);
        let alphabet: Vec<char> = "ab \t\n\\x0é7/.:".chars().collect();
        for _ in 0..500 {
            let text: String = (0..=next(20))
                .map(|_| alphabet[next(alphabet.len())])
                .collect();
            let bytes: Vec<u8> = (0..next(20)).map(|_| next(256) as u8).collect();
            let mut line = String::new();
            push(&mut line, &text);
            push_bytes(&mut line, &bytes);
            let words: Vec<_> = split(line.as_bytes()).collect();
            assert_eq!(words, [Some(text.into_bytes()), Some(bytes)], "{line}");
        }
    }

    #[test]
    fn any_line_can_be_split() {
        let mut next = numbers(2);
        for _ in 0..2000 {
            let line: Vec<u8> = (0..next(30)).map(|_| b"\\x01 \n7f\xff"[next(9)]).collect();
            let _ = split(&line).count();
        }
    }

    #[test]
    fn a_word_that_ends_too_early_is_not_read() {
        for bad in [r"\x1", r"\xzz", r"a\04", r"\777", r"\9"] {
            assert_eq!(split(bad.as_bytes()).collect::<Vec<_>>(), [None], "{bad}");
        }
    }
}
