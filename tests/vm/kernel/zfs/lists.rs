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
}
