//! Conversion of properties between text and the types that the kernel uses.

use std::ffi::CString;

use super::ffi::handle::Dataset;
use super::ffi::nvlist::{NvList, NvRef, Value};
use super::ffi::{Kind, Libraries, PropType};
use super::keys::Encryption;
use super::{Error, Properties, name};

/// How a dataset is created, which decides the properties that it can be given.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Creation {
    New(Kind),
    /// A clone. Properties that can only be set at creation come from its origin.
    Clone(Kind),
}

impl Creation {
    fn kind(self) -> Kind {
        match self {
            Self::New(kind) | Self::Clone(kind) => kind,
        }
    }
}

/// The list of properties for a dataset that is to be created.
pub(super) struct PropertyList<'a> {
    libraries: &'static Libraries,
    dataset: &'a str,
    creation: Creation,
    list: NvList,
    names: Vec<&'a str>,
}

impl<'a> PropertyList<'a> {
    pub(super) fn new(
        libraries: &'static Libraries,
        dataset: &'a str,
        creation: Creation,
    ) -> Result<Self, Error> {
        Ok(Self {
            libraries,
            dataset,
            creation,
            list: NvList::new(libraries, dataset)?,
            names: Vec::new(),
        })
    }

    /// Adds a native property with a text value. The error says why ZFS would refuse it.
    pub(super) fn native(&mut self, property: &'a str, value: &str) -> Result<(), Error> {
        let dataset = self.dataset;
        let bad = |why: &str| Error::bad_property(dataset, property, value, why);
        let nul = |_| bad("contains a NUL");
        let name = CString::new(property).map_err(nul)?;
        let text = CString::new(value).map_err(nul)?;
        if self.names.contains(&property) {
            return Err(bad("given twice"));
        }
        let prop = self
            .libraries
            .prop(&name)
            .ok_or_else(|| bad("this version of ZFS has no such property"))?;
        match (self.creation, self.libraries.is_set_once(prop)) {
            (Creation::New(_), true) => {}
            (Creation::Clone(_), true) => {
                return Err(bad("a clone takes it from its origin"));
            }
            (_, false) if self.libraries.can_be_set(prop) => {}
            (_, false) => return Err(bad("is read-only")),
        }
        let kind = self.creation.kind();
        if !self.libraries.applies_to(prop, kind) {
            return Err(bad(&format!("does not apply to a {}", kind_name(kind))));
        }
        match self.libraries.prop_type(prop) {
            Some(PropType::Number) => {
                let number = number(value).ok_or_else(|| {
                    bad("is not a number of bytes, one with K, M, G, T, P or E, or none")
                })?;
                self.list.add_u64(dataset, &name, number)?;
            }
            Some(PropType::Index) => {
                let index = self.libraries.index_of(prop, &text);
                let index = index.ok_or_else(|| {
                    bad(&format!("must be one of {}", self.libraries.values(prop)))
                })?;
                self.list.add_u64(dataset, &name, index)?;
            }
            Some(PropType::String) => self.list.add_string(dataset, &name, &text)?,
            None => return Err(bad("has a type that zvolt does not know")),
        }
        self.names.push(property);
        Ok(())
    }

    /// Adds native properties and user properties.
    pub(super) fn add(
        &mut self,
        native: &'a [(String, String)],
        user: &'a [(String, String)],
    ) -> Result<(), Error> {
        for (property, value) in native {
            self.native(property, value)?;
        }
        for (property, value) in user {
            self.user(property, value)?;
        }
        Ok(())
    }

    /// Adds `keyformat` and `keylocation`.
    pub(super) fn encryption(&mut self, encryption: &Encryption) -> Result<(), Error> {
        self.native("keyformat", "raw")?;
        self.native("keylocation", &encryption.location)
    }

    /// Adds a user property.
    fn user(&mut self, property: &'a str, value: &str) -> Result<(), Error> {
        let (name, text) = name::user_property(self.dataset, property, value)?;
        self.list.add_string(self.dataset, &name, &text)?;
        self.names.push(property);
        Ok(())
    }

    /// Returns the list, and the names of its properties for use in errors, because the kernel does not say which property it refused.
    pub(super) fn finish(self) -> (NvList, String) {
        (self.list, self.names.join(", "))
    }
}

fn kind_name(kind: Kind) -> &'static str {
    match kind {
        Kind::Filesystem => "filesystem",
        Kind::Volume => "volume",
    }
}

/// Parses a number like `zfs_nicestrtonum`, but without fractions: decimal, with one binary suffix.
/// `none` is 0.
fn number(text: &str) -> Option<u64> {
    if text == "none" {
        return Some(0);
    }
    let digits = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    if digits.is_empty() || !digits.bytes().all(|b| b.is_ascii_digit()) {
        return None;
    }
    let shift = match text[digits.len()..].to_ascii_uppercase().as_str() {
        "" | "B" => 0,
        "K" | "KB" | "KIB" => 10,
        "M" | "MB" | "MIB" => 20,
        "G" | "GB" | "GIB" => 30,
        "T" | "TB" | "TIB" => 40,
        "P" | "PB" | "PIB" => 50,
        "E" | "EB" | "EIB" => 60,
        _ => return None,
    };
    digits.parse::<u64>().ok()?.checked_mul(1 << shift)
}

/// All properties of an open dataset. Of user properties, only those that are set on the dataset
/// itself.
pub(super) fn read(dataset: &Dataset<'_>) -> Properties {
    let Some(all) = dataset.properties() else {
        return Properties::new();
    };
    let mut properties = texts(dataset, all.lists());
    // Replace `type` with a name: the list contains the DMU's numeric object set type.
    if let Some(kind) = dataset.kind() {
        properties.insert("type".to_owned(), kind_name(kind).to_owned());
    }
    properties
}

/// The local properties of an open dataset: those that are neither inherited nor received.
pub(super) fn local(dataset: &Dataset<'_>) -> Properties {
    let name = Some(dataset.name());
    let all = dataset.properties().into_iter().flat_map(NvRef::lists);
    let local = all.filter(|(_, entry)| entry.text("source") == name);
    texts(dataset, local)
}

/// The values of these properties as text, without the user properties that are not local.
fn texts<'a>(
    dataset: &Dataset<'_>,
    entries: impl Iterator<Item = (String, NvRef<'a>)>,
) -> Properties {
    let (libraries, name) = (dataset.handle().libraries(), dataset.name());
    let texts = entries.filter_map(|(property, entry)| {
        let text = match property.contains(':') {
            true => user_text(entry, &name),
            false => native_text(libraries, &property, entry),
        };
        Some((property, text?))
    });
    texts.collect()
}

/// The user properties in a property list whose source is `source`.
pub(super) fn user_properties(all: NvRef<'_>, source: &str) -> Properties {
    all.lists()
        .filter(|(property, _)| property.contains(':'))
        .filter_map(|(property, entry)| Some((property, user_text(entry, source)?)))
        .collect()
}

/// The received user properties of an open dataset.
pub(super) fn received(dataset: &Dataset<'_>) -> Properties {
    dataset
        .properties()
        .map_or_else(Properties::new, |all| user_properties(all, RECEIVED))
}

/// The received native properties of an open dataset.
pub(super) fn received_native(dataset: &Dataset<'_>) -> Properties {
    let all = dataset.properties().into_iter().flat_map(NvRef::lists);
    let received = all.filter(|(_, entry)| entry.text("source").as_deref() == Some(RECEIVED));
    texts(dataset, received)
}

/// The value of a user property, also when it is inherited or received.
pub(super) fn effective_user_value(dataset: &Dataset<'_>, property: &str) -> Option<String> {
    dataset.properties()?.list(property)?.text("value")
}

/// The source of a received property (`ZPROP_SOURCE_VAL_RECVD`).
const RECEIVED: &str = "$recvd";

/// The value of a native property that is a number.
pub(super) fn number_of(all: NvRef<'_>, property: &str) -> Option<u64> {
    all.list(property)?.number("value")
}

/// The value of a native property that is a list of names; `None` when the property is missing.
pub(super) fn names_of(all: NvRef<'_>, property: &str) -> Option<Vec<String>> {
    let names = all.list(property)?.list("value")?;
    Some(names.pairs().map(|(name, _)| name).collect())
}

/// The value of a user property, if its source is `from`. The source of a local value is the name of the dataset itself. The source of an
/// inherited value is an ancestor, and that of a received value is [`RECEIVED`]. Only a local value proves who owns the dataset.
fn user_text(entry: NvRef<'_>, from: &str) -> Option<String> {
    let is_from = entry.text("source")? == from;
    entry.text("value").filter(|_| is_from)
}

fn native_text(libraries: &Libraries, property: &str, entry: NvRef<'_>) -> Option<String> {
    match entry.get("value")? {
        Value::Text(text) => Some(text),
        Value::U64(number) => {
            let prop = libraries.prop(&CString::new(property).ok()?)?;
            match libraries.prop_type(prop)? {
                PropType::Index => libraries.index_name(prop, number),
                PropType::Number | PropType::String => Some(number.to_string()),
            }
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::number;

    #[test]
    fn a_number_may_have_a_binary_suffix() {
        for (text, value) in [
            ("0", Some(0)),
            ("none", Some(0)),
            ("1073741824", Some(1 << 30)),
            ("16K", Some(16384)),
            ("16k", Some(16384)),
            ("1GiB", Some(1 << 30)),
            ("15E", Some(15 << 60)),
            ("16E", None),
            ("18446744073709551615", Some(u64::MAX)),
            ("18446744073709551616", None),
            ("auto", None),
            ("", None),
            ("-1", None),
            ("+1", None),
            ("1.5G", None),
            ("1 G", None),
            ("1Z", None),
            ("G", None),
        ] {
            assert_eq!(number(text), value, "{text:?}");
        }
    }
}
