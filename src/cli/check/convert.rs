//! Writes the StorageClass that does with zvolt what a class of another driver does. Comments say what could not be carried over.

use std::collections::{BTreeMap, HashMap};

use super::class::{BINDING_MODES, FS_TYPE, RECLAIM_POLICIES, mount_options};
use super::tree::Node;
use super::usage::Usage;
use super::written::Written;
use crate::model::DRIVER_NAME;
use crate::model::names::is_object_name;
use crate::model::parameters::{
    Meaning, Parameters, TABLE, check_mkfs_options, is_of_another_driver, is_secret_key, meaning,
    parse_truth, printable,
};
use crate::model::volume::VolumeType;

/// Stands for a name that the old class does not tell.
const NAME_PLACEHOLDER: &str = "change-me";
/// A network that is reserved for documentation (RFC 5737), so nobody gets access if it is not replaced.
const NETWORK_PLACEHOLDER: &str = "192.0.2.0/24";
const SECRET_KEYS: [&str; 4] = [
    "csi.storage.k8s.io/node-stage-secret-name",
    "csi.storage.k8s.io/node-stage-secret-namespace",
    "csi.storage.k8s.io/node-publish-secret-name",
    "csi.storage.k8s.io/node-publish-secret-namespace",
];

/// Whether the value of a parameter is one that a converted class has in place of the user's own.
pub(super) fn is_placeholder(value: &str) -> bool {
    value.ends_with(NAME_PLACEHOLDER) || value == NETWORK_PLACEHOLDER
}

/// The driver that a class was written for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Origin {
    LocalPv,
    Democratic,
    /// zfs-csi, or zvolt itself with the keys of another driver.
    SameName,
    Other,
}

impl Origin {
    fn of(driver: &str, written: &Written<'_>) -> Self {
        // Each installation of democratic-csi chooses its own name.
        let is_democratic = |text: &str| {
            let words = ["democratic", "freenas", "truenas", "detachedVolumesFrom"];
            words.iter().any(|word| text.contains(word))
        };
        match driver {
            "zfs.csi.openebs.io" => Self::LocalPv,
            DRIVER_NAME => Self::SameName,
            _ if is_democratic(driver) || written.pairs().any(|(key, _)| is_democratic(key)) => {
                Self::Democratic
            }
            _ if driver.is_empty() || driver.contains("zvolt") => Self::SameName,
            _ => Self::Other,
        }
    }

    /// Whether a key means to this driver what it means to zvolt. A key that the driver has ignored, such as `sync`, must not come to
    /// life in the new class.
    fn shares(self, key: &str) -> bool {
        let is = |name: &str| key.eq_ignore_ascii_case(name);
        match self {
            Self::SameName => true,
            Self::LocalPv if is("compression") || is("volblocksize") || is("encryption") => true,
            Self::LocalPv | Self::Democratic => is_of_another_driver(key),
            Self::Other => false,
        }
    }
}

/// The new class in YAML; `None` if no valid class comes of it, which takes parameters beyond the size that CSI allows.
pub(super) fn convert(class: &Node, name: &str, written: &Written<'_>) -> Option<String> {
    let driver = class.text_of("provisioner");
    let origin = Origin::of(driver, written);
    let mut draft = Draft::default();
    draft.choose_type(origin, driver, written);
    for (key, value) in written.pairs() {
        draft.carry_over(origin, key, value);
    }
    if origin == Origin::LocalPv && draft.volume_type == VolumeType::Block {
        let unset = draft.values.entry("provisioning".to_owned());
        // zfs-localpv reserves the space of a zvol unless it is told not to.
        unset.or_insert_with(|| "thick".to_owned());
    }
    draft.drop_refused();
    draft.fill_gaps(origin, written);
    Parameters::parse(&draft.map()).ok()?;
    let fields = draft.other_fields(class);
    // The parameters of a class cannot be changed, and the old class is needed as long as its volumes exist.
    let new_name = Some(format!("{name}-zvolt")).filter(|name| is_object_name(name));
    let mut text = format!("# The StorageClass {} for zvolt.\n", printable(name));
    text.extend(draft.notes.iter().map(|note| format!("# - {note}\n")));
    text += &format!(
        "apiVersion: storage.k8s.io/v1\nkind: StorageClass\nmetadata:\n  name: {}\nprovisioner: {DRIVER_NAME}\nparameters:\n",
        new_name.as_deref().unwrap_or("zvolt")
    );
    for key in TABLE.iter().map(|known| known.key).chain(SECRET_KEYS) {
        if let Some(value) = draft.values.get(key) {
            text += &format!("  {key}: {}\n", in_quotes(value));
        }
    }
    Some(text + &fields)
}

/// A string of JSON is also one of YAML.
fn in_quotes(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

/// The parameters of the new class, and the comments above it.
#[derive(Default)]
struct Draft {
    volume_type: VolumeType,
    values: BTreeMap<String, String>,
    notes: Vec<String>,
}

impl Draft {
    fn map(&self) -> HashMap<String, String> {
        self.values.clone().into_iter().collect()
    }

    fn set(&mut self, key: &str, value: &str) {
        let words: Vec<&str> = value.split_whitespace().collect();
        self.values.insert(key.to_owned(), words.join(" "));
    }

    fn leave_out(&mut self, key: &str, why: &str) {
        let note = format!("Left out {}, which {why}.", printable(key));
        self.notes.push(note);
    }

    fn choose_type(&mut self, origin: Origin, driver: &str, written: &Written<'_>) {
        let value_of = |parameter: &str| {
            let mut meanings = written.pairs().map(|(key, value)| meaning(key, value));
            let found = meanings.find_map(|meaning| match meaning {
                Meaning::Sets { key, value, .. } if key == parameter => Some(value),
                _ => None,
            });
            found.unwrap_or_default().to_ascii_lowercase()
        };
        let fs_type = value_of("fsType");
        let words = ["nfs", "smb", "cifs", "cephfs", "efs.", "file"];
        let is_shared = match fs_type.as_str() {
            _ if origin == Origin::SameName && value_of("type") == "filesystem" => true,
            "zfs" | "nfs" | "nfs4" | "cifs" | "smb" => true,
            "" => words.iter().any(|word| driver.contains(word)),
            _ => false,
        };
        if is_shared {
            self.volume_type = VolumeType::Filesystem;
            self.set("type", "filesystem");
            if origin != Origin::SameName {
                let note = "Its volumes are datasets that pods mount over NFS, where root acts as nobody unless nfsRootSquash is \"false\".";
                self.notes.push(note.to_owned());
            }
        } else if matches!(fs_type.as_str(), "ext4" | "xfs") {
            self.set(FS_TYPE, &fs_type);
        } else if !fs_type.is_empty() {
            self.set(FS_TYPE, "ext4");
            let old = printable(&fs_type);
            let note =
                format!("Replaced the filesystem {old}, because zvolt has only ext4 and xfs.");
            self.notes.push(note);
        }
    }

    fn carry_over(&mut self, origin: Origin, key: &str, value: &str) {
        let is_shared = self.volume_type == VolumeType::Filesystem;
        match meaning(key, value) {
            Meaning::Sets { key: "fsType", .. } => {}
            Meaning::Sets { key: "type", .. } if origin == Origin::SameName => {}
            _ if origin == Origin::SameName && SECRET_KEYS.contains(&key) => {}
            _ if is_secret_key(key) => self.leave_out(key, "names a Secret of the old driver"),
            Meaning::Unknown => self.leave_out(key, "zvolt does not know"),
            _ if !origin.shares(key) => self.leave_out(key, "may mean something else to zvolt"),
            Meaning::Refused(problem) => self.leave_out(key, &problem),
            Meaning::NoEffect if key.to_ascii_lowercase().ends_with("dedup") => {
                self.leave_out(key, "volumes inherit from their pool");
            }
            Meaning::NoEffect => {}
            Meaning::Sets { key: main, .. } if main.starts_with("csi.storage.k8s.io/") => {
                self.leave_out(key, "Kubernetes sets itself");
            }
            Meaning::Sets {
                only_for,
                key: main,
                ..
            } if only_for.is_some_and(|only| only != self.volume_type)
                || (origin == Origin::LocalPv
                    && is_shared
                    && main == "volBlockSize"
                    && only_for.is_none()) =>
            {
                self.leave_out(key, "has no effect on this type of volume");
            }
            Meaning::Sets {
                key: "encryption",
                value,
                ..
            } if parse_truth(value) == Some(false) => {}
            Meaning::Sets {
                key: main, value, ..
            } => match self.values.get(main) {
                None => self.set(main, value),
                Some(first) if first == value => {}
                Some(_) => self.leave_out(key, &format!("sets {main} a second time")),
            },
        }
    }

    /// Removes the parameters that the driver would refuse.
    fn drop_refused(&mut self) {
        let (parameters, mut faults) = Parameters::read(&self.map(), self.volume_type);
        if self.volume_type == VolumeType::Block {
            let fs_type = parameters.fs_type.unwrap_or_default();
            let checked = check_mkfs_options(fs_type, &parameters.mkfs_options);
            faults.0.extend(checked.err());
        }
        for fault in faults.0 {
            if self.values.remove(&fault.key).is_none() {
                continue;
            }
            if fault.key == "authentication" {
                // The new class must not let in more nodes than the old one.
                self.values.remove("attach");
                self.set("authentication", "tls");
                let note = format!(
                    "Changed authentication to tls, because it {}.",
                    fault.problem
                );
                self.notes.push(note);
            } else {
                self.leave_out(&fault.key, &fault.problem);
            }
        }
    }

    /// Adds placeholders for what zvolt needs and the old class does not tell.
    fn fill_gaps(&mut self, origin: Origin, written: &Written<'_>) {
        let pool = match origin {
            Origin::Democratic => "the datasetParentName in the configuration of democratic-csi",
            _ => "your ZFS pool, or a dataset in it",
        };
        self.require("pool", NAME_PLACEHOLDER, pool);
        if self.volume_type == VolumeType::Filesystem {
            let networks =
                "the networks of your nodes, or remove it if your storage hosts are closed";
            self.require("nfsExportCIDRs", NETWORK_PLACEHOLDER, networks);
        }
        // A class that was encrypted must not silently become one that is not.
        if written.pairs().any(|(key, value)| {
            key.to_ascii_lowercase().contains("encrypt")
                && !value.is_empty()
                && parse_truth(value) != Some(false)
        }) {
            let sources = "file/NAME for a key file, or to transit or kv for OpenBao";
            self.require("encryption", &format!("file/{NAME_PLACEHOLDER}"), sources);
        }
        if self.values.contains_key("authentication") {
            for key in SECRET_KEYS {
                let old = written.pairs().find(|(old, _)| *old == key);
                if let Some((_, value)) = old.filter(|(_, value)| is_object_name(value)) {
                    self.set(key, value);
                }
                self.require(
                    key,
                    NAME_PLACEHOLDER,
                    "that of the Secret with the nodes' secrets",
                );
            }
        }
        if origin == Origin::Democratic {
            let note = "democratic-csi has compression, block size, reservation and permissions in its configuration: copy those keys here.";
            self.notes.push(note.to_owned());
        }
    }

    fn require(&mut self, key: &str, placeholder: &str, what: &str) {
        if !self.values.contains_key(key) {
            self.set(key, placeholder);
            self.notes.push(format!("TO DO: set {key} to {what}."));
        }
    }

    /// The fields beside the parameters, in YAML.
    fn other_fields(&mut self, class: &Node) -> String {
        let mut text = String::new();
        for (field, allowed) in [
            ("reclaimPolicy", RECLAIM_POLICIES),
            ("volumeBindingMode", BINDING_MODES),
        ] {
            let old = class.text_of(field);
            match allowed.iter().find(|word| word.eq_ignore_ascii_case(old)) {
                Some(word) => text += &format!("{field}: {word}\n"),
                None if old.is_empty() => {}
                None => self.leave_out(field, &format!("must be {}", allowed.join(" or "))),
            }
        }
        if let Some(is_allowed) = parse_truth(class.text_of("allowVolumeExpansion")) {
            text += &format!("allowVolumeExpansion: {is_allowed}\n");
        }
        let options = self.accepted_mount_options(class);
        if !options.is_empty() {
            text += "mountOptions:\n";
            text.extend(options.iter().map(|o| format!("  - {}\n", in_quotes(o))));
        }
        if class.get("allowedTopologies").is_some() {
            let why =
                "uses the labels of the old driver: zvolt's volumes are reached over the network";
            self.leave_out("allowedTopologies", why);
        }
        let annotations = class.get("metadata").and_then(|m| m.get("annotations"));
        let default = "storageclass.kubernetes.io/is-default-class";
        if annotations.is_some_and(|all| all.text_of(default) == "true") {
            self.leave_out(default, "only one class should have");
        }
        text
    }

    fn accepted_mount_options(&mut self, class: &Node) -> Vec<String> {
        let options: Vec<String> = mount_options(class).map(|(_, option)| option).collect();
        let fs_type = self.values.get(FS_TYPE).cloned().unwrap_or_default();
        let refusals = Usage::of_class(self.volume_type, &fs_type, &options).refusals();
        for refusal in &refusals {
            let note = format!("Left out of mountOptions: {}.", refusal.message);
            self.notes.push(note);
        }
        let is_refused = |index| refusals.iter().any(|r| r.option.is_none_or(|i| i == index));
        let options = options.into_iter().enumerate();
        let accepted = options.filter(|(index, _)| !is_refused(*index));
        accepted.map(|(_, option)| option).collect()
    }
}
