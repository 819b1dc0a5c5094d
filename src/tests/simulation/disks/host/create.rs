//! Creates datasets. As in ZFS, their user properties come in a later transaction group, so a crash can leave one without them.

use std::mem;
use std::time::Instant;

use zvolt_kernel::zfs::{CloneSpec, Error, FilesystemSpec, Properties, ZvolSpec};
use zvolt_sim_zfs::{Change, Key, full_reservation};

use crate::agent::host::copies::{Children, CopyDatasets as _, ZfsCalls as _};
use crate::agent::host::failure::Failure;
use crate::agent::host::keys::KeyHost as _;
use crate::agent::host::properties::{KEY, property_name};
use crate::agent::host::real::keys::helper::check_blank;
use crate::agent::host::real::zfs_errors::zfs_failure;
use crate::model::names;
use crate::model::volume::{Provisioning, reason};
use crate::tests::simulation::storage::SimHost;

fn reservation(volsize: u64) -> (String, String) {
    (
        "refreservation".into(),
        full_reservation(volsize).to_string(),
    )
}

impl SimHost {
    pub(super) fn create_zvol(
        &self,
        spec: &ZvolSpec,
        provisioning: Provisioning,
        reference: Option<&str>,
    ) -> Result<(), Failure> {
        let mut bare = spec.clone();
        let user = Properties::from_iter(mem::take(&mut bare.user_properties));
        if provisioning == Provisioning::Thick {
            bare.properties.push(reservation(spec.volsize));
        }
        self.create_dataset(&spec.dataset, user, reference, |key| {
            Change::CreateZvol(bare, key)
        })
    }

    pub(super) fn create_filesystem(
        &self,
        spec: &FilesystemSpec,
        reference: Option<&str>,
    ) -> Result<(), Failure> {
        let mut bare = spec.clone();
        let user = Properties::from_iter(mem::take(&mut bare.user_properties));
        self.create_dataset(&spec.dataset, user, reference, |key| {
            Change::CreateFilesystem(bare, key)
        })
    }

    pub(super) fn create_clone(
        &self,
        spec: &CloneSpec,
        thick: Option<u64>,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let mut bare = spec.clone();
        let mut user = Properties::from_iter(mem::take(&mut bare.user_properties));
        if let Some(value) = user.get_mut(&property_name(KEY)) {
            let (origin, _) = names::split_snapshot(&spec.origin);
            self.load_keys(vec![origin.into()], deadline)?;
            if let Some(record) = self.record_of_root(&self.existing(origin)?)? {
                *value = record.to_string();
            }
        }
        if thick.is_some() {
            let volsize = spec
                .properties
                .iter()
                .find(|(property, _)| property == "volsize");
            bare.properties
                .push(reservation(volsize.unwrap().1.parse().unwrap()));
        }
        self.create_dataset(&spec.dataset, user, None, |_| Change::Clone(bare))?;
        // If this fails, the next agent corrects the record.
        drop(
            self.lock_key_of(&spec.dataset)
                .and_then(|_lock| self.record_key(&spec.dataset)),
        );
        Ok(())
    }

    fn create_dataset(
        &self,
        name: &str,
        mut user: Properties,
        reference: Option<&str>,
        creation: impl FnOnce(Option<Key>) -> Change,
    ) -> Result<(), Failure> {
        let disks = &self.zfs.disks;
        let children = if names::is_filesystem(name) {
            Children::Filesystems
        } else {
            Children::Zvols
        };
        self.ensure_parent_of(children, names::base_of(name))?;
        let key = reference
            .map(|reference| self.key_server().map(|mut keys| keys.generate(reference)))
            .transpose()?;
        user.extend(
            key.iter()
                .map(|key| (property_name(KEY), key.secret.clone())),
        );
        let creation = creation(key);
        match disks.change(name, creation.clone()) {
            Err(Error::Exists { .. }) => {
                let found = disks.properties(name).map_err(zfs_failure)?;
                if user.keys().any(|property| found.contains_key(property)) {
                    return Ok(());
                }
                match (reference, &creation) {
                    (Some(reference), _) => {
                        check_blank(name, reference, &found, &Properties::new())?;
                        disks
                            .destroy(name)
                            .and_then(|()| disks.change(name, creation))
                            .map_err(zfs_failure)?;
                    }
                    (None, Change::Clone(spec)) if found.get("origin") == Some(&spec.origin) => {}
                    (None, Change::CreateZvol(..) | Change::CreateFilesystem(..))
                        if found["referenced"] == "0" => {}
                    (None, _) => {
                        return Err(Failure::permanent(
                            reason::DATASET_FOREIGN,
                            format!("{name} holds something, and no property says whose it is"),
                        ));
                    }
                }
            }
            created => created.map_err(zfs_failure)?,
        }
        disks.set_properties(name, &user).map_err(zfs_failure)
    }
}
