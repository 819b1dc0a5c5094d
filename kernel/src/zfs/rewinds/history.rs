//! Rewinds and rollbacks in a pool's history.

use super::{DebugLog, Rewinds};
use crate::zfs::HistoryRecord;

/// Searches the records of a history for what has gone back since a property of a dataset was last set.
#[derive(Debug, Default)]
pub struct HistorySearch<'a> {
    dataset: &'a str,
    property: &'a str,
    found: Rewinds,
    /// The first transaction group of the last import. Its command is recorded later, so the property can be set in between.
    import: Option<u64>,
    /// The same for each import that was allowed to rewind the pool.
    recoveries: Vec<u64>,
}

impl<'a> HistorySearch<'a> {
    /// A search that has seen no record yet.
    pub fn since_set(dataset: &'a str, property: &'a str) -> Self {
        Self {
            dataset,
            property,
            ..Self::default()
        }
    }

    /// Takes the next record.
    pub fn read(&mut self, record: &HistoryRecord) {
        match record {
            HistoryRecord::Command(line) => {
                self.recoveries
                    .extend(self.import.filter(|_| is_recovery(line)));
            }
            HistoryRecord::Change {
                txg,
                operation,
                dataset,
                detail,
            } => match operation.as_str() {
                "set"
                    if dataset == self.dataset
                        && detail.split('=').next() == Some(self.property) =>
                {
                    *self = Self::since_set(self.dataset, self.property);
                }
                "open" if dataset.is_empty() => self.import = Some(*txg),
                "checkpoint rewind" => self.found.of_pool = true,
                "clone swap" => {
                    let rolled_back = dataset.strip_suffix("/%rollback").map(str::to_owned);
                    self.found.of_datasets.extend(rolled_back);
                }
                _ => {}
            },
        }
    }

    /// What the history and the debug log show together. An import that was allowed to rewind counts, unless the log has seen it.
    pub fn with(mut self, log: DebugLog) -> Rewinds {
        self.recoveries.retain(|txg| !log.recoveries.contains(txg));
        self.found.of_pool |= log.rewinds.of_pool || !self.recoveries.is_empty();
        self.found.of_datasets.extend(log.rewinds.of_datasets);
        self.found
    }
}

/// Whether the command is `zpool import` with `-F` or `-T`, and without the `-n` of a dry run.
fn is_recovery(command: &str) -> bool {
    let mut words = command.split(' ');
    if words.nth(1) != Some("import") {
        return false;
    }
    let groups = words
        .filter(|word| !word.starts_with("--"))
        .filter_map(|word| word.strip_prefix('-'));
    // What follows one of these options is its value.
    let flags = groups.filter_map(|group| group.split_inclusive(['c', 'd', 'o', 'R', 'T']).next());
    let flags = String::from_iter(flags);
    flags.contains(['F', 'T']) && !flags.contains('n')
}

#[cfg(test)]
mod tests {
    use super::*;

    const SET: &str = "set|tank/csi|my:count=7";
    const IMPORT: &str = "open||pool version 5000";
    const RECOVER: &str = "zpool import -F tank";
    const ROLLBACK: &str = "clone swap|tank/my disk/%rollback|parent=my disk";

    /// The transaction group of a record is its index.
    fn search(records: &[&str], recoveries_in_log: &[u64]) -> Rewinds {
        let mut search = HistorySearch::since_set("tank/csi", "my:count");
        for (txg, record) in (0..).zip(records) {
            search.read(&match Vec::from_iter(record.split('|'))[..] {
                [operation, dataset, detail] => HistoryRecord::Change {
                    txg,
                    operation: operation.into(),
                    dataset: dataset.into(),
                    detail: detail.into(),
                },
                _ => HistoryRecord::Command((*record).into()),
            });
        }
        search.with(DebugLog {
            recoveries: recoveries_in_log.to_vec(),
            ..DebugLog::default()
        })
    }

    #[test]
    fn a_recovery_counts_until_the_property_is_set() {
        assert!(search(&[SET, IMPORT, RECOVER, IMPORT, "zpool import tank"], &[]).of_pool);
        assert!(search(&[IMPORT, RECOVER, "set|tank/other|my:count=7"], &[]).of_pool);
        assert!(search(&[SET, "checkpoint rewind||rewound state to txg=9"], &[]).of_pool);
        assert!(!search(&[IMPORT, RECOVER, SET], &[]).of_pool);
        assert!(!search(&[IMPORT, SET, RECOVER, IMPORT], &[]).of_pool);
    }

    #[test]
    fn the_debug_log_decides_on_the_recoveries_that_it_has_seen() {
        assert!(!search(&[SET, IMPORT, RECOVER], &[1]).of_pool);
        // The command of the second import is not recorded yet.
        assert!(search(&[SET, IMPORT, RECOVER, IMPORT], &[3]).of_pool);
    }

    #[test]
    fn a_rollback_counts_until_the_property_is_set() {
        let received = "clone swap|tank/copy/%recv|parent=copy";
        let found = search(&[SET, ROLLBACK, received, IMPORT], &[]);
        assert_eq!(Vec::from_iter(found.of_datasets), ["tank/my disk"]);
        assert_eq!(search(&[ROLLBACK, SET], &[]), Rewinds::default());
    }

    #[test]
    fn only_the_options_of_an_import_make_a_recovery() {
        for options in ["-fFX tank", "tank -F", "-d /dev -T 90 tank", "-NT90 tank"] {
            assert!(is_recovery(&format!("zpool import {options}")), "{options}");
        }
        for command in [
            "zpool import -f FAST",
            "zpool import -Fn tank",
            "zpool import -n -T 90 tank",
            "zpool import -d/dev/FC -R /T tank",
            "zfs receive -F tank/copy",
        ] {
            assert!(!is_recovery(command), "{command}");
        }
    }
}
