//! Encrypted datasets and their keys.

use super::{TestPool, WAIT, must, run, zfs};

#[test]
fn fault_a_key_that_is_not_loaded_is_reported_with_its_encryption_root() {
    let (zfs, pool) = (zfs(), TestPool::new());
    let key = pool.file(9);
    std::fs::write(&key, [7; 32]).unwrap();
    let location = format!("keylocation=file://{}", key.display());
    let root = pool.dataset("secret");
    let options = [
        "-o",
        "encryption=on",
        "-o",
        "keyformat=raw",
        "-o",
        &location,
    ];
    must("zfs", &[&["create"], &options[..], &[&root]].concat());
    let volume = pool.spec("secret/v");
    zfs.create_zvol(&volume).unwrap();
    let key_status = |dataset: &str| {
        let properties = zfs.properties(dataset).unwrap();
        let get = |name: &str| properties.get(name).cloned().unwrap_or_default();
        (get("keystatus"), get("encryptionroot"))
    };
    let available = ("available".to_owned(), root.clone());
    assert_eq!(key_status(&volume.dataset), available);
    assert_ne!(key_status(&pool.name).0, "unavailable");
    // udev may still have the new device open.
    WAIT.until("the key is unloaded", || {
        run("zfs", &["unload-key", &root])
            .status
            .success()
            .then_some(())
    });
    assert_eq!(
        key_status(&volume.dataset),
        ("unavailable".to_owned(), root.clone())
    );
    must("zfs", &["load-key", &root]);
    assert_eq!(key_status(&volume.dataset), available);
}
