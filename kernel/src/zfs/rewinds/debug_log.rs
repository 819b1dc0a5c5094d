//! Rewinds and rollbacks in ZFS' debug log, which has them until a reboot or 4 MiB of newer messages. The messages are those of
//! `spa_import`, `spa_load_retry`, `spa_load_impl`, `spa_async_request` and `spa_history_log_sync`.

use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::path::Path;

use super::Rewinds;

/// Values of a property that only rises.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Counts {
    /// The one that it has now.
    pub present: u64,
    /// Setting a higher one does not hide the rollbacks before that.
    pub answered: u64,
}

/// What the log shows of a pool since a counter, which is a property of one of its datasets, was last set.
#[derive(Debug, Default)]
pub struct DebugLog {
    /// What this kernel has taken back.
    pub rewinds: Rewinds,
    /// Whether the log goes back that far, and the pool has stayed on this host.
    pub is_complete: bool,
    /// The first transaction groups of the imports that were allowed to rewind the pool.
    pub(super) recoveries: Vec<u64>,
}

impl DebugLog {
    /// Shows nothing if the log cannot be read.
    pub fn since_set(proc: &Path, dataset: &str, property: &str, counts: Counts) -> Self {
        let read = || {
            let log = File::open(proc.join("spl/kstat/zfs/dbgmsg"))?;
            search(BufReader::new(log), dataset, property, counts)
        };
        // A read fails if ZFS drops the messages that are being read.
        read().or_else(|_| read()).unwrap_or_default()
    }
}

/// What is known of the pool's last import.
#[derive(Default)]
struct Import {
    /// Without this, ZFS tries older states only to say what `-F` would do.
    may_rewind: bool,
    takes_older_state: bool,
    is_loaded: bool,
    /// A read-only import discards nothing.
    has_written: bool,
}

fn search(
    log: impl BufRead,
    dataset: &str,
    property: &str,
    counts: Counts,
) -> io::Result<DebugLog> {
    let pool = dataset.split('/').next().unwrap_or(dataset);
    let of_pool = format!("spa_load({pool},");
    let mut import = Import::default();
    let mut found = Rewinds::default();
    let mut last_count: Option<u64> = None;
    let (mut is_complete, mut recoveries) = (false, Vec::new());
    for line in log.split(b'\n') {
        let line = line?;
        let line = String::from_utf8_lossy(&line);
        // The time and the place in the source come first.
        let (_, message) = line.split_once("(): ").unwrap_or_default();
        let words: Vec<&str> = message.splitn(7, ' ').collect();
        match words[..] {
            [call, "importing", name, ref rest @ ..] if name.trim_end_matches(',') == pool => {
                // If the counter has risen elsewhere, the mounts may be newer than this host's rollbacks.
                if call == "spa_import:" && last_count.take().is_some_and(|n| n < counts.present) {
                    found.of_datasets.clear();
                }
                is_complete &= call != "spa_import:";
                let is_recovery = call == "spa_import:" && !rest.is_empty();
                import = Import {
                    may_rewind: is_recovery,
                    takes_older_state: is_recovery && rest[0] != "max_txg=-1",
                    ..Import::default()
                };
            }
            [load, _, _, "spa_load_retry:", ..] if load == of_pool => {
                import.takes_older_state = import.may_rewind
            }
            [load, _, _, "LOADED"] if load == of_pool => import.is_loaded = true,
            // Only an import that writes asks for an update of the configuration.
            [spa, "async", "request", "task=1"] if spa.strip_prefix("spa=") == Some(pool) => {
                import.has_written = true
            }
            // This entry of a pool's history does not name the pool.
            ["txg", txg, "open", "pool", ..] => {
                recoveries.extend(txg.parse::<u64>().ok().filter(|_| import.may_rewind));
            }
            ["txg", _, "set", name, _, _, change]
                if name == dataset && change.split('=').next() == Some(property) =>
            {
                found.of_pool = false;
                is_complete = true;
                last_count = change.rsplit('=').next().and_then(|n| n.parse().ok());
                if last_count.is_none_or(|count| count <= counts.answered) {
                    found.of_datasets.clear();
                }
            }
            // A rollback swaps the dataset with a temporary clone. A name can have spaces, but no `%` of its own.
            ["txg", _, "clone", "swap", ..] => {
                let clone = message.splitn(5, ' ').nth(4).unwrap_or_default();
                if let Some((name, _)) = clone.split_once("/%rollback ")
                    && name.split('/').next() == Some(pool)
                {
                    found.of_datasets.insert(name.to_owned());
                }
            }
            _ => {}
        }
        if import.takes_older_state && import.is_loaded && import.has_written {
            found.of_pool = true;
            import = Import::default();
        }
    }
    Ok(DebugLog {
        rewinds: found,
        is_complete,
        recoveries,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOOK: &str = "spa_tryimport: importing tank";
    const PLAIN: &str = "spa_import: importing tank";
    const RECOVER: &str = "spa_import: importing tank, max_txg=-1 (RECOVERY MODE)";
    const TO_GROUP: &str = "spa_import: importing tank, max_txg=90 (RECOVERY MODE)";
    const RETRY: &str = "spa_load(tank, config untrusted): spa_load_retry: rewind, max txg: 91";
    const LOADED: &str = "spa_load(tank, config trusted): LOADED";
    const WRITES: &str = "spa=tank async request task=1";
    const OPEN: &str = "txg 93 open pool version 5000; software version zfs-2.3.9";
    const SET: &str = "txg 95 set tank/csi (id 54) my:count=7";
    const ROLLBACK: &str = "txg 96 clone swap tank/disk/%rollback (id 61) parent=disk";

    fn finds(dataset: &str, messages: &[&str]) -> bool {
        rewinds(dataset, messages, 7, u64::MAX).of_pool
    }

    fn rewinds(dataset: &str, messages: &[&str], present: u64, answered: u64) -> Rewinds {
        read(dataset, messages, present, answered).rewinds
    }

    fn read(dataset: &str, messages: &[&str], present: u64, answered: u64) -> DebugLog {
        let lines = messages
            .iter()
            .map(|message| format!("1798800000   ffff8e0 spa.c:1:f(): {message}\n"));
        let (log, counts) = (String::from_iter(lines), Counts { present, answered });
        search(log.as_bytes(), dataset, "my:count", counts).unwrap()
    }

    #[test]
    fn a_rewind_counts_until_the_property_is_set() {
        assert!(finds("tank/csi", &[SET, RECOVER, RETRY, LOADED, WRITES]));
        assert!(finds(
            "tank/csi",
            &[TO_GROUP, WRITES, LOADED, PLAIN, LOADED]
        ));
        assert!(finds("tank/other", &[TO_GROUP, LOADED, WRITES, SET]));
        assert!(!finds("tank/csi", &[TO_GROUP, LOADED, WRITES, SET]));
        assert!(!finds("tank2/csi", &[TO_GROUP, LOADED, WRITES]));
    }

    #[test]
    fn the_log_is_complete_from_a_count_to_the_next_import() {
        let read = |messages| read("tank/csi", messages, 7, 7);
        assert!(read(&[PLAIN, SET, LOOK]).is_complete);
        assert!(!read(&[ROLLBACK]).is_complete);
        let log = read(&[SET, RECOVER, WRITES, LOADED, OPEN]);
        assert_eq!((log.is_complete, log.recoveries), (false, vec![93]));
    }

    #[test]
    fn a_rollback_counts_until_the_property_is_set() {
        let messages = [
            "txg 94 clone swap tank/answered/%rollback (id 60) parent=answered",
            SET,
            "txg 96 clone swap tank/my disk/%rollback (id 61) parent=my disk",
            "txg 97 clone swap tank/received/%recv (id 62) parent=received",
            "txg 98 clone swap tank2/other/%rollback (id 63) parent=other",
        ];
        let found = rewinds("tank/csi", &messages, 7, u64::MAX);
        assert_eq!(Vec::from_iter(found.of_datasets), ["tank/my disk"]);
        assert!(!found.of_pool);
    }

    fn finds_rollback(messages: &[&str], present: u64, answered: u64) -> bool {
        let found = rewinds("tank/csi", messages, present, answered);
        found.of_datasets.contains("tank/disk")
    }

    #[test]
    fn only_a_count_that_was_answered_hides_a_rollback() {
        assert!(finds_rollback(&[ROLLBACK, SET], 7, 6));
        assert!(!finds_rollback(&[ROLLBACK, SET], 7, 7));
    }

    #[test]
    fn a_rollback_does_not_count_after_another_host_has_raised_the_counter() {
        assert!(!finds_rollback(&[SET, ROLLBACK, PLAIN], 8, 7));
        assert!(finds_rollback(&[SET, ROLLBACK, PLAIN], 7, 7));
        assert!(finds_rollback(&[SET, ROLLBACK, LOOK], 8, 7));
        assert!(finds_rollback(&[SET, PLAIN, ROLLBACK, PLAIN], 8, 7));
    }

    #[test]
    fn an_import_that_needs_no_rewind_fails_or_only_reads_is_none() {
        for messages in [
            [RECOVER, LOADED, WRITES].as_slice(),
            &[PLAIN, RETRY, LOADED, WRITES],
            &[TO_GROUP, RETRY, WRITES, LOOK, LOADED],
            &[TO_GROUP, LOADED, PLAIN, LOADED, WRITES],
            &[TO_GROUP, LOADED, "spa=other async request task=1", OPEN],
            &[
                &format!("command: zfs set a:b=f(): {TO_GROUP}"),
                LOADED,
                WRITES,
            ],
        ] {
            assert!(!finds("tank/csi", messages), "{messages:?}");
        }
    }
}
