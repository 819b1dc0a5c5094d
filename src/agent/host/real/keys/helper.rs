//! The helper process, which passes data keys from their source to ZFS. No other zvolt process has a data key in its memory.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use zvolt_kernel::helper::protect_memory;
use zvolt_kernel::zfs::{self, Encryption, FilesystemSpec, Properties, WrappingKey, Zfs, ZvolSpec};

use super::job::{Job, JobRequest, NewDataset, Outcomes, Problem, ProblemKind};
use super::source::{KeySource, Sources, refused};
use crate::agent::host::key_record::KeyRecord;
use crate::agent::host::properties::{KEY, property_name};

/// The maximum `logicalreferenced` of an empty dataset, in bytes. One that contains a filesystem or data is larger.
const MAX_BLANK: u64 = 128 << 10;

/// Reads a job from standard input, does it, and writes the outcomes to standard output.
pub fn run() -> ExitCode {
    let outcomes = match protect_memory() {
        Ok(()) => read_order().map_or_else(|problem| vec![Err(problem)], do_job),
        Err(error) => vec![Err(Problem::new(ProblemKind::Kernel, error.to_string()))],
    };
    let written = serde_json::to_vec(&outcomes).map(|text| std::io::stdout().write_all(&text));
    match written {
        Ok(Ok(())) => ExitCode::SUCCESS,
        _ => ExitCode::FAILURE,
    }
}

fn read_order() -> Result<JobRequest, Problem> {
    let mut text = Vec::new();
    let read = std::io::stdin().read_to_end(&mut text);
    let order = read.map_err(|e| e.to_string());
    let order = order.and_then(|_| serde_json::from_slice(&text).map_err(|e| e.to_string()));
    order.map_err(|error| {
        refused(format!(
            "this is a process of zvolt's agent, not a command: {error}"
        ))
    })
}

fn do_job(order: JobRequest) -> Outcomes {
    let deadline = Instant::now() + Duration::from_millis(order.millis);
    let mut sources = Sources::new(order.settings, deadline);
    let zfs = || Ok::<_, Problem>(Zfs::load()?.with_deadline(deadline));
    match order.job {
        Job::Shred(reference) => vec![sources.find(&reference).and_then(|key| key.shred())],
        Job::Retire { record, kept } => vec![retire(&mut sources, &record, &kept)],
        Job::RenewToken => vec![sources.renew_token()],
        Job::Create { reference, dataset } => {
            vec![zfs().and_then(|zfs| create(&zfs, &mut sources, &reference, &dataset))]
        }
        Job::Change(dataset) => vec![zfs().and_then(|zfs| change(&zfs, &mut sources, &dataset))],
        Job::Repair(root) => vec![zfs().and_then(|zfs| repair(&zfs, &mut sources, &root))],
        Job::Load(datasets) => match zfs() {
            Ok(zfs) => load_all(&zfs, &mut sources, &datasets),
            Err(problem) => vec![Err(problem)],
        },
    }
}

fn create(
    zfs: &Zfs,
    sources: &mut Sources,
    reference: &str,
    dataset: &NewDataset,
) -> Result<(), Problem> {
    let source = sources.find(reference)?;
    let (key, wrapped) = source.generate()?;
    read_back(&*source, &key, &wrapped)?;
    let record = KeyRecord {
        reference: reference.to_owned(),
        wrapped,
    };
    let encryption = Encryption {
        key,
        location: record.location(),
    };
    let mut dataset = dataset.clone();
    // Store the record in a user property too, because a replica gets user properties but not `keylocation`.
    dataset
        .user_properties
        .push((property_name(KEY), record.to_string()));
    match create_dataset(zfs, &dataset, &encryption) {
        Err(zfs::Error::Exists { .. }) => {
            let found = zfs.properties(&dataset.name)?;
            if found.keys().any(|property| property.contains(':')) {
                return Ok(()); // The agent's next observation decides who owns it.
            }
            let received = zfs.received_properties(&dataset.name)?;
            check_blank(&dataset.name, reference, &found, &received)?;
            zfs.destroy(&dataset.name)?;
            Ok(create_dataset(zfs, &dataset, &encryption)?)
        }
        created => Ok(created?),
    }
}

/// Checks that the source can return a new key again, before the key is given to ZFS. ZFS keeps keys loaded, so we would otherwise notice
/// an unrecoverable key only after the next boot.
fn read_back(source: &dyn KeySource, key: &WrappingKey, wrapped: &str) -> Result<(), Problem> {
    let found = source.find(wrapped).map_err(Problem::after_write)?;
    match found.bytes() == key.bytes() {
        true => Ok(()),
        false => Err(refused(
            "the source of keys gives another key back than it has made".into(),
        )),
    }
}

fn create_dataset(
    zfs: &Zfs,
    dataset: &NewDataset,
    encryption: &Encryption,
) -> Result<(), zfs::Error> {
    let NewDataset {
        name,
        sizes,
        properties,
        user_properties,
    } = dataset.clone();
    match sizes {
        Some((volsize, volblocksize)) => {
            let spec = ZvolSpec {
                dataset: name,
                volsize,
                volblocksize,
                properties,
                user_properties,
            };
            zfs.create_encrypted_zvol(&spec, encryption)
        }
        None => {
            let spec = FilesystemSpec {
                dataset: name,
                properties,
                user_properties,
            };
            zfs.create_encrypted_filesystem(&spec, encryption)
        }
    }
}

/// Fails unless the dataset is left over from a creation that a power cut interrupted before its properties were written. The key of such a
/// dataset is lost, and nobody can have written to it. A dataset made by `zfs create` or `zfs receive` fails this check, because it always
/// has a `keylocation` or received properties (rule 15).
pub(crate) fn check_blank(
    name: &str,
    reference: &str,
    found: &Properties,
    received: &Properties,
) -> Result<(), Problem> {
    let used = found.get("logicalreferenced");
    let is_blank = used.is_some_and(|text| text.parse().is_ok_and(|bytes: u64| bytes <= MAX_BLANK));
    let is_encrypted = found.get("encryptionroot").is_some_and(|root| root == name);
    let location = found.get("keylocation").filter(|text| *text != "none");
    let is_ours = |text: &String| KeyRecord::parse(text).is_some_and(|r| r.reference == reference);
    match is_blank && is_encrypted && location.is_none_or(is_ours) && received.is_empty() {
        true => Ok(()),
        false => Err(Problem {
            kind: ProblemKind::Foreign,
            message: format!(
                "{name} is there, and no property says whose it is: rename it out of the way, or delete the claim"
            ),
        }),
    }
}

/// Loads each encryption root's key once.
fn load_all(zfs: &Zfs, sources: &mut Sources, datasets: &[String]) -> Outcomes {
    let mut roots: BTreeMap<String, Result<(), Problem>> = BTreeMap::new();
    let mut load = |dataset: &String| {
        let found = zfs.properties(dataset)?;
        let Some(root) = zfs::locked_by(&found) else {
            return Ok(());
        };
        let loaded = roots.entry(root.clone());
        loaded
            .or_insert_with(|| load_root(zfs, sources, root))
            .clone()
    };
    datasets.iter().map(&mut load).collect()
}

fn load_root(zfs: &Zfs, sources: &mut Sources, root: &str) -> Result<(), Problem> {
    let found = zfs.properties(root)?;
    let mut records = find_records(&found, &zfs.received_properties(root)?);
    let Some(likeliest) = records.pop() else {
        return Err(refused(format!(
            "zvolt has not made the key of {root}: zfs load-key {root}"
        )));
    };
    let mut load = |record: &KeyRecord| {
        let key = sources.find(&record.reference)?.find(&record.wrapped)?;
        Ok::<_, Problem>(zfs.load_key(root, key)?)
    };
    match load(&likeliest) {
        Err(problem) if problem.kind.concerns_all_keys() => Err(problem),
        Err(_) if records.iter().rev().any(|record| load(record).is_ok()) => Ok(()),
        outcome => outcome,
    }
}

/// The candidate key records of an encryption root, the likeliest last. They differ if a key rotation was interrupted. A replica has only
/// the user property.
pub(crate) fn find_records(found: &Properties, received: &Properties) -> Vec<KeyRecord> {
    let property = property_name(KEY);
    let texts = [
        received.get(&property),
        found.get(&property),
        found.get("keylocation"),
    ];
    let mut records: Vec<_> = texts
        .into_iter()
        .flatten()
        .filter_map(|text| KeyRecord::parse(text))
        .collect();
    records.dedup();
    records
}

/// The record of an encryption root's current key; `None` if zvolt does not manage that key.
fn current_record(
    zfs: &Zfs,
    sources: &mut Sources,
    root: &str,
) -> Result<Option<KeyRecord>, Problem> {
    let found = zfs.properties(root)?;
    let read = |property: &str| found.get(property).and_then(|text| KeyRecord::parse(text));
    match (read("keylocation"), read(&property_name(KEY))) {
        // There is no record in `keylocation`. Either this is the replica of a clone, or an administrator has set a passphrase. Ask ZFS
        // whether the recorded key is still the right one.
        (None, Some(record)) => Ok(opens(zfs, sources, root, &record)?.then_some(record)),
        (located, _) => Ok(located),
    }
}

fn change(zfs: &Zfs, sources: &mut Sources, dataset: &str) -> Result<(), Problem> {
    let found = zfs.properties(dataset)?;
    let root = found.get("encryptionroot").map_or(dataset, String::as_str);
    let old = current_record(zfs, sources, root)?.ok_or_else(|| {
        refused(format!(
            "zvolt has not made the key of {root}: zfs change-key {root} changes it"
        ))
    })?;
    let source = sources.find(&old.reference)?;
    let (key, wrapped) = source.rotate(&old.wrapped)?;
    read_back(&*source, &key, &wrapped)?;
    let record = KeyRecord { wrapped, ..old };
    let encryption = Encryption {
        key,
        location: record.location(),
    };
    zfs.change_key(root, &encryption)?;
    Ok(zfs.set_property(root, &property_name(KEY), &record.to_string())?)
}

fn repair(zfs: &Zfs, sources: &mut Sources, root: &str) -> Result<(), Problem> {
    let found = zfs.properties(root)?;
    let property = property_name(KEY);
    let read = |property: &str| found.get(property).and_then(|text| KeyRecord::parse(text));
    let (Some(located), Some(own)) = (read("keylocation"), read(&property)) else {
        return Ok(());
    };
    // The source may have destroyed the version that the wrong record needs.
    match opens(zfs, sources, root, &located) {
        Ok(true) => Ok(zfs.set_property(root, &property, &located.to_string())?),
        Err(problem) if opens(zfs, sources, root, &own) != Ok(true) => Err(problem),
        _ => Ok(()),
    }
}

/// Whether ZFS accepts the key of this record.
fn opens(
    zfs: &Zfs,
    sources: &mut Sources,
    root: &str,
    record: &KeyRecord,
) -> Result<bool, Problem> {
    let key = sources.find(&record.reference)?.find(&record.wrapped)?;
    Ok(zfs.is_correct_key(root, key)?)
}

fn retire(sources: &mut Sources, record: &str, kept: &BTreeSet<u64>) -> Result<(), Problem> {
    let parsed = KeyRecord::parse(record).and_then(|r| Some((r.version()?, r)));
    let (newest, record) = parsed.ok_or_else(|| refused(format!("{record:?} has no version")))?;
    let source = sources.find(&record.reference)?;
    // Before destroying old versions, check that the version that replaces them is readable.
    source.find(&record.wrapped).map_err(Problem::after_write)?;
    source.retire(newest, kept)
}

impl From<zfs::Error> for Problem {
    fn from(error: zfs::Error) -> Self {
        let kind = match &error {
            zfs::Error::NoSpace { .. } => ProblemKind::NoSpace,
            zfs::Error::BadProperty { .. } => ProblemKind::BadProperty,
            zfs::Error::WrongKey { .. } => ProblemKind::Foreign,
            _ => ProblemKind::Kernel,
        };
        Self::new(kind, error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rule_06_only_a_blank_dataset_without_a_key_is_made_again() {
        let check = |bytes: &str, root: &str| {
            let found = [("logicalreferenced", bytes), ("encryptionroot", root)];
            let found = found.map(|(key, value)| (key.to_owned(), value.to_owned()));
            check_blank(
                "tank/csi/block/v",
                "kv/a",
                &found.into(),
                &Properties::new(),
            )
        };
        check("12288", "tank/csi/block/v").unwrap();
        for (bytes, root) in [
            ("1048576", "tank/csi/block/v"),
            ("", "tank/csi/block/v"),
            ("12288", "tank"),
            ("12288", ""),
        ] {
            assert!(check(bytes, root).is_err(), "{bytes} {root}");
        }
    }

    #[test]
    fn rule_15_a_small_dataset_of_somebody_else_is_not_made_again() {
        const NAME: &str = "tank/csi/fs/v";
        let check = |location: &str, received: &Properties| {
            let found = [
                ("logicalreferenced", "65536"),
                ("encryptionroot", NAME),
                ("keylocation", location),
            ];
            let found = found.map(|(key, value)| (key.to_owned(), value.to_owned()));
            check_blank(NAME, "kv/a", &found.into(), received)
        };
        let (ours, nothing) = ("file:///zvolt/1/kv/a#1", Properties::new());
        check("none", &nothing).unwrap();
        check(ours, &nothing).unwrap();
        for other in ["prompt", "file:///root/key", "file:///zvolt/1/kv/b#1"] {
            assert!(check(other, &nothing).is_err(), "{other}");
        }
        let received = Properties::from([(property_name(KEY), "kv/a#1".to_owned())]);
        assert!(
            check(ours, &received).is_err(),
            "a replica with a received key record is rejected"
        );
    }

    #[test]
    fn the_record_in_keylocation_is_tried_first() {
        let record = |wrapped: &str| format!("file/a#{wrapped}");
        let found = Properties::from([
            (
                "keylocation".to_owned(),
                format!("file:///zvolt/1/{}", record("2")),
            ),
            (property_name(KEY), record("1")),
        ]);
        let texts = |received: &Properties| -> Vec<String> {
            let records = find_records(&found, received);
            records.into_iter().map(|r| r.wrapped).collect()
        };
        assert_eq!(texts(&Properties::new()), ["1", "2"]);
        let received = Properties::from([(property_name(KEY), record("1"))]);
        assert_eq!(texts(&received), ["1", "2"]);
        let prompt = Properties::from([("keylocation".to_owned(), "prompt".to_owned())]);
        assert_eq!(find_records(&prompt, &received).len(), 1);
    }
}
