//! A dataset's record of ended admissions, and its entries. An admission keeps its entry when its volume moves.

use sha2::{Digest, Sha256};
use zvolt_kernel::zfs::{PIN, Properties};

use super::properties::{ENDED, ENDED_DIGITS, ENDED_MAX_BYTES, property_name};
use crate::model::share::Share;
use crate::model::volume::{Admission, ShareAdmission};

/// The entry that stands for a namespace or a share in the record.
pub fn digest(target: &str, nsid: u32) -> String {
    let digest = Sha256::digest(format!("{target} {nsid}"));
    let bytes = digest.iter().take(ENDED_DIGITS / 2);
    bytes.map(|byte| format!("{byte:02x}")).collect()
}

/// The entry that stands for an admission in the record.
pub fn entry(admission: &Admission) -> String {
    match admission {
        Admission::Namespace(admission) => digest(&admission.target_nqn, admission.nsid),
        Admission::Share(admission) => share_entry(&admission.share),
    }
}

/// The form of an entry that later detaches do not push out of the record. It contains the entry, which is all that a search looks for.
pub fn pinned(entry: &str) -> String {
    format!("{entry}{PIN}")
}

/// A second entry, for an admission whose volume has lost writes. The first does not keep readers away, because they can do no harm.
pub fn stale_entry(admission: &Admission) -> String {
    digest(&format!("stale {}", entry(admission)), 0)
}

/// The entry that stands for a share in the record.
pub fn share_entry(share: &Share) -> String {
    digest(&share.path(), ShareAdmission::STORED_NSID)
}

/// Whether the record in a dataset's own `properties` has this entry.
pub fn is_recorded(properties: &Properties, entry: &str) -> bool {
    let first = property_name(ENDED);
    let is_page = |name: &str| {
        name.strip_prefix(&first)
            .is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
    };
    let mut pages = properties.iter().filter(|(name, _)| is_page(name));
    pages.any(|(_, page)| page.contains(entry))
}

/// Adds entries to the record in a dataset's own `properties`, as `Zfs::prepend_to_lists` does in the pool.
pub fn add_to(properties: &mut Properties, entries: &str) {
    if is_recorded(properties, entries) {
        return;
    }
    let first = property_name(ENDED);
    let old = properties.remove(&first).unwrap_or_default();
    let mut kept = String::new();
    for entry in entries.split_whitespace().chain(old.split_whitespace()) {
        if kept.len() < ENDED_MAX_BYTES {
            append(&mut kept, entry);
        } else if entry.ends_with(PIN) && !append(&mut kept, entry) {
            for number in 1.. {
                let page = properties.entry(format!("{first}.{number}")).or_default();
                if append(page, entry) {
                    break;
                }
            }
        }
    }
    properties.insert(first, kept);
}

/// Returns false if the page is full.
fn append(page: &mut String, entry: &str) -> bool {
    if !page.is_empty() && page.len() + entry.len() >= 2 * ENDED_MAX_BYTES {
        return false;
    }
    if !page.is_empty() {
        page.push(' ');
    }
    page.push_str(entry);
    true
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agent::host::properties::ENDED_MAX_ENTRIES;

    #[test]
    fn rule_04_a_record_keeps_its_newest_entries_and_all_pinned_ones() {
        let entries = Vec::from_iter((0..2000).map(|n| digest("pinned", n)));
        let plain = Vec::from_iter(
            (0..)
                .take(ENDED_MAX_ENTRIES + 1)
                .map(|n| digest("plain", n)),
        );
        let mut properties = Properties::new();
        for entry in entries.iter().map(|e| pinned(e)).chain(plain.clone()) {
            add_to(&mut properties, &entry);
        }
        let mut kept = entries.iter().chain(&plain[1..]);
        assert!(kept.all(|entry| is_recorded(&properties, entry)));
        assert!(!is_recorded(&properties, &plain[0]));
        assert!(properties.values().all(|page| page.len() < 8192));

        let before = properties.clone();
        add_to(&mut properties, &pinned(&entries[0]));
        assert_eq!(properties, before);
    }
}
