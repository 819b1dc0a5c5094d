//! What `zvolt trash` does on a storage host.

use zvolt_sim_zfs::Change;

use super::Disks;
use crate::agent::adopt::trash::{Entry, Purge};
use crate::agent::host::aside::{ASIDE, PURGE};
use crate::agent::host::dataset::Dataset;
use crate::agent::host::properties::property_name;

impl Disks {
    /// Empty while the pool is absent.
    pub(crate) fn trash(&self) -> Vec<Entry> {
        let imported = self.pool_state(&self.name);
        let pool = &self.state().pool;
        let describe = |name: &String| {
            pool.local(name, &property_name(ASIDE))?;
            let found = pool.properties(name).ok()?;
            let found =
                Dataset::from_properties(name, &found.properties, found.own, |size, _| Ok(size))
                    .unwrap();
            Entry::new(
                imported.as_ref()?,
                name,
                &found,
                pool.snapshots(name).unwrap(),
            )
        };
        pool.datasets().filter_map(describe).collect()
    }

    pub(crate) fn purge(&self, entry: &Entry) {
        let change = Change::set(
            &entry.dataset,
            &property_name(PURGE),
            &Purge::Data.to_text(&entry.record),
        );
        self.state().apply(&change).unwrap();
    }
}
