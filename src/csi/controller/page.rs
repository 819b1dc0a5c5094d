//! Pagination for the list calls. A list is sorted by key, and a page's token contains the key of the last entry before that page. So no
//! entry is skipped or repeated if other entries are added or removed between two calls.

use std::cmp::Ordering;

use crate::model::error::Error;
use crate::model::names::is_handle;
use crate::model::quote;
use crate::model::snapshot::parse_id;

/// Every token begins with this.
const PREFIX: &str = "after:";

/// A range of a list's entries.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Page {
    /// The key of the last entry before this page; `None` for the first page.
    after: Option<String>,
    /// The maximum number of entries; `None` for no limit.
    max: Option<usize>,
}

/// The kind of entries in a list, which determines the valid keys in a token.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Entries {
    Volumes,
    Snapshots,
}

impl Page {
    /// Checks the fields of a list request.
    pub fn new(max_entries: i32, starting_token: &str, entries: Entries) -> Result<Self, Error> {
        let max = usize::try_from(max_entries).map_err(|_| {
            Error::invalid(format!(
                "max_entries is {max_entries}: it cannot be negative"
            ))
        })?;
        let after = match starting_token {
            "" => None,
            token => Some(parse_token(token, entries).ok_or_else(|| {
                Error::aborted(format!(
                    "starting_token is {}, which this list never gives: list again without a token",
                    quote(token)
                ))
            })?),
        };
        Ok(Self {
            after,
            max: Some(max).filter(|max| *max != 0),
        })
    }

    /// Selects this page from `all`. Also returns the token of the next page, which is empty if there is none.
    pub fn select<T>(&self, mut all: Vec<T>, key: impl Fn(&T) -> String) -> (Vec<T>, String) {
        all.sort_by(|one, other| compare_keys(&key(one), &key(other)));
        if let Some(after) = &self.after {
            all.retain(|entry| compare_keys(&key(entry), after) == Ordering::Greater);
        }
        let max = self.max.unwrap_or(all.len());
        let is_last = all.len() <= max;
        all.truncate(max);
        let next = match all.last() {
            Some(last) if !is_last => format!("{PREFIX}{}", key(last)),
            _ => String::new(),
        };
        (all, next)
    }
}

fn parse_token(token: &str, entries: Entries) -> Option<String> {
    let key = token.strip_prefix(PREFIX)?;
    let is_valid = match entries {
        Entries::Volumes => is_handle(key),
        Entries::Snapshots => parse_id(key).is_some(),
    };
    is_valid.then(|| key.to_owned())
}

/// Compares the part after the `@` first, then the part before it, so that the members of a group stay together.
fn compare_keys(one: &str, other: &str) -> Ordering {
    let parts = |key: &str| match key.split_once('@') {
        Some((volume, object)) => (object.to_owned(), volume.to_owned()),
        None => (key.to_owned(), String::new()),
    };
    parts(one).cmp(&parts(other))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::error::ErrorKind;

    fn names(names: &[&str]) -> Vec<String> {
        names.iter().map(|name| (*name).to_owned()).collect()
    }

    fn page(max: i32, token: &str) -> Page {
        Page::new(max, token, Entries::Volumes).unwrap()
    }

    #[test]
    fn consecutive_pages_make_the_whole_list() {
        let all = names(&["c", "a", "e", "b", "d"]);
        let (mut seen, mut token) = (Vec::new(), String::new());
        for expected in [2, 2, 1] {
            let (entries, next) = page(2, &token).select(all.clone(), Clone::clone);
            assert_eq!(entries.len(), expected);
            seen.extend(entries);
            token = next;
        }
        assert_eq!(seen, names(&["a", "b", "c", "d", "e"]));
        assert_eq!(token, "");
        assert_eq!(
            page(5, "").select(all.clone(), Clone::clone).1,
            "",
            "the last page has no next token"
        );
        assert_eq!(page(0, "after:b").select(all, Clone::clone).0.len(), 3);
    }

    #[test]
    fn entries_that_come_and_go_do_not_shift_the_next_page() {
        let (_, token) = page(2, "").select(names(&["a", "c", "e"]), Clone::clone);
        let later = names(&["aa", "b", "d", "e"]);
        let (rest, _) = page(0, &token).select(later, Clone::clone);
        assert_eq!(
            rest,
            names(&["d", "e"]),
            "the listing resumes after c, although c was deleted"
        );
    }

    #[test]
    fn snapshots_are_sorted_by_their_object_first() {
        let all = names(&["v9@a", "v1@b", "v1@a"]);
        let first = Page::new(2, "", Entries::Snapshots).unwrap();
        let (entries, token) = first.select(all.clone(), Clone::clone);
        assert_eq!(entries, names(&["v1@a", "v9@a"]));
        let rest = Page::new(2, &token, Entries::Snapshots).unwrap();
        assert_eq!(rest.select(all, Clone::clone).0, names(&["v1@b"]));
    }

    #[test]
    fn invalid_tokens_and_counts_are_refused() {
        for token in [
            "invalid-token",
            "after:",
            "after:../x",
            "after:a@b",
            "a",
            "after:A",
        ] {
            let refusal = Page::new(0, token, Entries::Volumes).unwrap_err();
            assert_eq!(refusal.kind, ErrorKind::Aborted, "{token}");
        }
        for token in ["after:a", "after:a@", "after:a@b@c"] {
            let refusal = Page::new(0, token, Entries::Snapshots).unwrap_err();
            assert_eq!(refusal.kind, ErrorKind::Aborted, "{token}");
        }
        for max in [-1, i32::MIN] {
            let refusal = Page::new(max, "", Entries::Volumes).unwrap_err();
            assert_eq!(refusal.kind, ErrorKind::InvalidArgument);
        }
    }
}
