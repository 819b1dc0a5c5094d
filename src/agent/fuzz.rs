//! The agent's fuzzing entry points, which `crate::fuzz` calls.

use zvolt_kernel::zfs::{PoolState, Properties, Records};

use crate::agent::adopt;
use crate::agent::changed_blocks::plan::Scanned;
use crate::agent::host::claim;
use crate::agent::host::dataset::{Dataset, Storage, pool_of};
use crate::agent::host::properties::{KEY, property_name};
use crate::agent::host::real::zfs::holes;
use crate::agent::host::site::Site;
use crate::agent::keys::notes;
use crate::agent::snapshots::record::Record;
use crate::agent::volumes::plan;
use crate::agent::volumes::plan::observed::ObservedVolume;
use crate::model::changed_blocks::{Page, Query, Refusal, SnapshotRef};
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
        .values()
        .for_each(|text| super::host::aside::fuzz(text));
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

/// Treats the input as a query for blocks, as its answer, as a file of holes, and as the stream of a zvol.
pub fn changed_blocks(data: &[u8]) {
    if let Ok(query) = Query::parse(data) {
        assert!(query.offset <= query.size && pool_of(&query.target.path) == query.pool);
    }
    let query = Query {
        pool: "tank".into(),
        pool_guid: POOL_GUID.to_string(),
        target: SnapshotRef {
            path: "tank/v@s".into(),
            guid: 1,
        },
        base: None,
        size: 1 << 20,
        offset: 100,
    };
    if let Ok(Ok(page)) = serde_json::from_slice::<Result<Page, Refusal>>(data)
        && page.follows(&query)
    {
        assert!(
            page.extents
                .iter()
                .map(|(start, end)| end - start)
                .sum::<u64>()
                <= query.size
        );
    }
    drop(holes::decode(query.target.guid, data));
    let (mut records, mut scanned) = (Records::new(data), Scanned::starting_at(query.offset));
    while !scanned.is_done()
        && let Ok(record) = records.read()
    {
        scanned.add(record);
    }
    let page = scanned.page(Some(&[(512, 1024), (8192, u64::MAX)]), query.size);
    assert_eq!(page.follows(&query), scanned.has_progress(), "{page:?}");
}
