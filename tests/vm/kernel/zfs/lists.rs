//! Lists that are kept in user properties of ZFS.

use std::collections::BTreeMap;

use super::{TestPool, get, must, zfs};

const PROPERTY: &str = "uk.co.example.zvolt:list";

#[test]
fn a_list_keeps_its_newest_and_its_pinned_entries_and_inherits_none() {
    let (zfs, pool) = (zfs(), TestPool::new());
    let [one, other, gone] = ["one", "other", "gone"].map(|name| pool.dataset(name));
    let root = one.split('/').next().unwrap();
    must("zfs", &["set", &format!("{PROPERTY}=inherited"), root]);
    for dataset in [&one, &other] {
        zfs.ensure_parent_filesystem(dataset).unwrap();
    }
    let prepend = |additions: &[(&String, &str)]| {
        let additions = additions
            .iter()
            .map(|(d, text)| ((*d).clone(), (*text).to_owned()));
        let additions: BTreeMap<_, _> = additions.collect();
        zfs.prepend_to_lists(root, PROPERTY, &additions, 5).unwrap();
    };
    prepend(&[(&one, "b a"), (&other, "x"), (&gone, "y")]);
    prepend(&[(&one, "d c"), (&other, "x")]);
    assert_eq!(get(&one, PROPERTY), "d c b");
    assert_eq!(get(&other, PROPERTY), "x");

    prepend(&[(&one, "g! f! e!")]);
    prepend(&[(&one, "j i h")]);
    assert_eq!(get(&one, PROPERTY), "j i h g!");
    prepend(&[(&one, "m l k")]);
    assert_eq!(get(&one, PROPERTY), "m l k g!");
    let page = |number| get(&one, &format!("{PROPERTY}.{number}"));
    assert_eq!(page(1), "f! e!");

    prepend(&[(&one, "s r q p! o! n!")]);
    assert_eq!(get(&one, PROPERTY), "s r q p!");
    assert_eq!([page(1), page(2)], ["f! e! o!", "n! g!"]);
}

#[test]
fn one_addition_can_be_longer_than_a_property() {
    let (zfs, pool) = (zfs(), TestPool::new());
    let dataset = pool.dataset("one");
    zfs.ensure_parent_filesystem(&dataset).unwrap();
    let root = dataset.split('/').next().unwrap();
    let entries = Vec::from_iter((0..16_384).map(|n| format!("{n:012}!")));
    for half in entries.chunks(8192) {
        let additions = BTreeMap::from([(dataset.clone(), half.join(" "))]);
        zfs.prepend_to_lists(root, PROPERTY, &additions, 3327)
            .unwrap();
    }
    let properties = zfs.properties(&dataset).unwrap();
    let pages = properties
        .iter()
        .filter(|(name, _)| name.starts_with(PROPERTY));
    let mut found = Vec::from_iter(pages.flat_map(|(_, page)| page.split(' ')));
    found.sort_unstable();
    assert!(found == entries, "{} entries", found.len());
}
