//! Reads and writes the properties of datasets.

use std::iter;

use zvolt_kernel::zfs::{DatasetProperties, Error, Properties};

use crate::errors::{bad_property, no_space};
use crate::keys::LOCATION;
use crate::{Dataset, Geometry, Pool, bytes_after, full_reservation, parent_of};

const NEVER_INHERITED: [&str; 7] = [
    "canmount",
    LOCATION,
    "quota",
    "refquota",
    "refreservation",
    "reservation",
    "volsize",
];

impl Geometry {
    pub(crate) fn check(self, name: &str) -> Result<(), Error> {
        match self.volsize > 0 && self.volsize.is_multiple_of(self.volblocksize) {
            true => Ok(()),
            false => Err(bad_property(
                name,
                "volsize",
                &self.volsize.to_string(),
                "must be a multiple of volblocksize, and not 0",
            )),
        }
    }
}

impl Dataset {
    /// A quota or reservation in bytes; 0 for none.
    pub(crate) fn number(&self, property: &str) -> u64 {
        self.local
            .get(property)
            .and_then(|text| text.parse().ok())
            .unwrap_or(0)
    }
}

impl Pool {
    /// A dataset, and then those above it.
    fn ancestry(&self, name: &str) -> impl Iterator<Item = &Dataset> {
        iter::successors(Some(name), |name| parent_of(name))
            .map_while(|name| self.datasets.get(name))
    }

    /// The local or inherited value of a property.
    pub(crate) fn effective(&self, name: &str, property: &str) -> Option<&str> {
        self.ancestry(name)
            .find_map(|it| it.local.get(property))
            .map(String::as_str)
    }

    /// The value of a property, if it is set on the dataset itself.
    pub fn local(&self, name: &str, property: &str) -> Option<&str> {
        self.datasets
            .get(name)?
            .local
            .get(property)
            .map(String::as_str)
    }

    /// All properties of a dataset, and which of them are local.
    pub fn properties(&self, name: &str) -> Result<DatasetProperties, Error> {
        let dataset = self.dataset(name)?;
        let mut properties = dataset.local.clone();
        for (property, value) in self.ancestry(name).skip(1).flat_map(|it| &it.local) {
            if !property.contains(':') && !NEVER_INHERITED.contains(&&**property) {
                properties
                    .entry(property.clone())
                    .or_insert_with(|| value.clone());
            }
        }
        let mut put = |property: &str, value: &dyn ToString| {
            properties.insert(property.into(), value.to_string())
        };
        put("guid", &dataset.guid);
        put("type", &dataset.geometry.map_or("filesystem", |_| "volume"));
        put("used", &self.used(name));
        put("available", &self.available_to(dataset));
        put("referenced", &bytes_after(dataset.on_disk(), 0));
        put("logicalreferenced", &bytes_after(dataset.on_disk(), 0));
        put("refreservation", &dataset.number("refreservation"));
        put(
            "usedbyrefreservation",
            &dataset.unused_reservation(dataset.on_disk()),
        );
        if let Some(geometry) = dataset.geometry.filter(|_| !dataset.is_incomplete()) {
            put("volsize", &geometry.volsize);
            put("volblocksize", &geometry.volblocksize);
        }
        if let Some((source, origin)) = self.origin_of(dataset) {
            put("origin", &format!("{source}@{}", origin.component));
        }
        if let Some((root, keys)) = self.root_of(dataset) {
            put("encryption", &"aes-256-gcm");
            put("encryptionroot", &root);
            put(
                "keystatus",
                &if keys.is_loaded {
                    "available"
                } else {
                    "unavailable"
                },
            );
        }
        Ok(DatasetProperties {
            properties,
            own: dataset.local.clone(),
        })
    }

    /// A property that is refused does not keep the others from being set.
    pub(crate) fn set_all(&mut self, name: &str, properties: &Properties) -> Result<(), Error> {
        let mut outcome = Ok(());
        for (property, value) in properties {
            outcome = outcome.and(self.set(name, property, value));
        }
        outcome
    }

    fn set(&mut self, name: &str, property: &str, value: &str) -> Result<(), Error> {
        let dataset = self.dataset(name)?;
        let bad = |why| bad_property(name, property, value, why);
        let bytes = || match (value, dataset.geometry) {
            ("none", _) => Ok(0),
            ("auto", Some(geometry)) => Ok(full_reservation(geometry.volsize)),
            _ => value.parse().map_err(|_| bad("is not a number of bytes")),
        };
        let stored = match (property, dataset.geometry) {
            ("volsize", None) | ("refquota" | "recordsize" | "mountpoint", Some(_)) => {
                return Err(bad("does not apply to datasets of this type"));
            }
            (LOCATION, _) if dataset.keys.is_none() => {
                return Err(bad("it is not an encryption root"));
            }
            ("volsize", Some(old)) => {
                let volsize = bytes()?;
                return self.grow(name, old, volsize);
            }
            ("refquota", _) => {
                let least = bytes_after(&dataset.data, 0).max(dataset.number("refreservation"));
                if (1..least).contains(&bytes()?) {
                    return Err(bad("size is less than current used or reserved space"));
                }
                bytes()?.to_string()
            }
            ("refreservation", _) => {
                let bytes = bytes()?;
                let more = bytes
                    .saturating_sub(dataset.unique(&dataset.data).max(dataset.number(property)));
                if more > self.free()
                    || more > 0 && (1..bytes).contains(&dataset.number("refquota"))
                {
                    return Err(no_space(name, "size is greater than available space"));
                }
                bytes.to_string()
            }
            _ => value.to_owned(),
        };
        self.dataset_mut(name)?
            .local
            .insert(property.into(), stored);
        Ok(())
    }

    /// A reservation grows with its zvol if it was exactly the full one.
    fn grow(&mut self, name: &str, old: Geometry, volsize: u64) -> Result<(), Error> {
        if volsize < old.volsize {
            return Err(bad_property(
                name,
                "volsize",
                &volsize.to_string(),
                "shrinking would cut off data",
            ));
        }
        let new = Geometry { volsize, ..old };
        new.check(name)?;
        self.check_unlocked(name)?;
        if self.dataset(name)?.number("refreservation") == full_reservation(old.volsize) {
            self.set(
                name,
                "refreservation",
                &full_reservation(volsize).to_string(),
            )?;
        }
        self.dataset_mut(name)?.geometry = Some(new);
        Ok(())
    }

    pub(crate) fn inherit(&mut self, name: &str, property: &str) -> Result<(), Error> {
        let dataset = self.dataset_mut(name)?;
        if NEVER_INHERITED.contains(&property) {
            return Err(bad_property(name, property, "", "cannot be inherited"));
        }
        dataset.local.remove(property);
        Ok(())
    }
}
