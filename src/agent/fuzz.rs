//! The agent's fuzzing entry points, which `crate::fuzz` calls.

use zvolt_kernel::zfs::{PoolState, Properties};

use crate::agent::adopt;
use crate::agent::host::claim;
use crate::agent::host::dataset::{Dataset, Storage, pool_of};
use crate::agent::host::properties::{KEY, property_name};
use crate::agent::host::site::Site;
use crate::agent::keys::notes;
use crate::agent::snapshots::record::Record;
use crate::agent::volumes::plan;
use crate::agent::volumes::plan::observed::ObservedVolume;
use crate::model::names;
use crate::model::volume::Volume;

const POOL_GUID: u64 = 7;

/// Runs the planner on a volume with arbitrary contents.
pub fn plan(volume: &Volume, dataset: Option<Dataset>) {
    let pool = PoolState {
        name: volume.spec.pool.clone(),
        guid: POOL_GUID,
        health: "ONLINE".to_owned(),
    };
    let seen = ObservedVolume {
        storage: Some(Storage {
            pool: Some(pool),
            dataset,
        }),
        ..ObservedVolume::default()
    };
    drop(plan::plan(volume, &seen, &site(&volume.spec.owner_node)));
}

fn site(node: &str) -> Site {
    adopt::site(node, None)
}

/// Fuzzes the code that reads a dataset's properties. The first line of `data` is the dataset's name, and each further line is
/// `name=value`. A name that begins with a colon stands for one of zvolt's user properties.
pub fn dataset(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    let mut lines = text.split('\n');
    let name = lines.next().unwrap_or_default().to_owned();
    let pairs = lines.filter_map(|line| line.split_once('='));
    let properties: Properties = pairs
        .map(|(key, value)| match key.strip_prefix(':') {
            Some(own) => (property_name(own), value.to_owned()),
            None => (key.to_owned(), value.to_owned()),
        })
        .collect();
    if let Some(claim) = properties.get(&property_name("owner")) {
        claim::fuzz(claim);
    }
    drop(Record::read(&properties));
    properties
        .get(&property_name("copy"))
        .inspect(|text| super::copies::protocol::fuzz(text));
    if let Some(text) = properties.get(&property_name(KEY)) {
        notes::fuzz(text);
    }
    let full = |size: u64, _| Ok(size.saturating_add(size / 8));
    let found = Dataset::from_properties(&name, &properties, properties.clone(), full);
    let Ok(dataset) = found else { return };
    let pool = PoolState {
        name: pool_of(&name).to_owned(),
        guid: POOL_GUID,
        health: "ONLINE".to_owned(),
    };
    let rebuilt = adopt::rebuild_volume(&pool, &site("node"), &name, &dataset, &properties);
    if let Ok((volume, _)) = rebuilt {
        assert!(names::is_handle(&volume.metadata.name), "{volume:?}");
        plan(&volume, Some(dataset));
    }
}
