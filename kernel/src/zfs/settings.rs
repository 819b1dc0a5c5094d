//! Changes the properties of datasets that exist.

use std::ffi::CString;

use super::dataset::never_shrinks;
use super::ffi::nvlist::NvList;
use super::{Error, Properties, Zfs, error, name, props};

impl Zfs {
    /// Sets a native or user property by its text value (`zfs_prop_set`). `volsize` can only grow.
    pub fn set_property(&self, dataset: &str, property: &str, value: &str) -> Result<(), Error> {
        let name = name::dataset(dataset)?;
        self.set_checked(name, name::property(dataset, property, value)?)
    }

    /// Sets a property whose name and value have been checked, on a dataset or snapshot. Refuses to shrink a zvol.
    pub(super) fn set_checked(
        &self,
        name: CString,
        (key, text): (CString, CString),
    ) -> Result<(), Error> {
        let call = "zfs_prop_set";
        self.with_dataset(call, name, move |open| {
            let (name, property, value) =
                (open.name(), key.to_string_lossy(), text.to_string_lossy());
            if property == "volsize" {
                let current = open
                    .properties()
                    .and_then(|all| props::number_of(all, "volsize"));
                never_shrinks(&name, current, &value)?;
            }
            open.set(&key, &text).map_err(|failure| {
                error::set_property_failed(call, &name, &property, &value, failure)
            })
        })
    }

    /// Resets a native or user property to the inherited value (`zfs_prop_inherit`). A user
    /// property that was only set on this dataset is then gone. Does nothing when it was not set.
    /// [`Error::BadProperty`] for properties that are never inherited (`volsize`, `refreservation`,
    /// …).
    pub fn inherit_property(&self, dataset: &str, property: &str) -> Result<(), Error> {
        let (call, name) = ("zfs_prop_inherit", name::dataset(dataset)?);
        let (key, _) = name::property(dataset, property, "")?;
        self.with_dataset(call, name, move |open| {
            open.inherit(&key).map_err(|failure| {
                error::set_property_failed(call, &open.name(), &key.to_string_lossy(), "", failure)
            })
        })
    }

    /// Sets native and user properties of a dataset or snapshot (`zfs_prop_set_list`). Refuses values that would shrink a zvol, or mount or
    /// share a filesystem.
    ///
    /// Quotas, reservations, `volsize`, `volmode` and `snapdev` take a transaction group each. All others, also `keylocation`, then change
    /// together in one. If the kernel refuses a property, it still sets the others.
    pub fn set_properties(&self, subject: &str, properties: &Properties) -> Result<(), Error> {
        let (call, name) = ("zfs_prop_set_list", name::dataset_or_snapshot(subject)?);
        if properties.is_empty() {
            return Ok(());
        }
        let mut list = NvList::new(self.libraries, subject)?;
        for (property, value) in properties {
            let refusal = match (property.as_str(), value.as_str()) {
                ("mountpoint", "none" | "legacy") | ("sharenfs" | "sharesmb", "off") => None,
                ("mountpoint", _) => Some("would mount it: write none or legacy"),
                ("sharenfs" | "sharesmb", _) => Some("would share it: write off"),
                _ => None,
            };
            if let Some(why) = refusal {
                return Err(Error::bad_property(subject, property, value, why));
            }
            let (key, text) = name::property(subject, property, value)?;
            list.add_string(subject, &key, &text)?;
        }
        let names = Vec::from_iter(properties.keys().map(String::as_str)).join(", ");
        let volsize = properties.get("volsize").cloned();
        self.with_dataset(call, name, move |open| {
            if let Some(volsize) = volsize {
                let current = open
                    .properties()
                    .and_then(|all| props::number_of(all, "volsize"));
                never_shrinks(&open.name(), current, &volsize)?;
            }
            open.set_all(&mut list).map_err(|failure| {
                error::set_property_failed(call, &open.name(), &names, "", failure)
            })
        })
    }
}
