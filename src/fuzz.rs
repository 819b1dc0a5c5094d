//! The fuzz targets (`tests/fuzz/README.md`), one for each kind of external input. Each passes its input to the code that the driver uses,
//! and panics if the result is wrong. The targets for data from the kernel are in `zvolt_kernel::fuzz`.
//!
//! This module is only compiled with debug assertions, which the fuzzer's builds enable.

use std::fmt::{Debug, Display};
use std::str::FromStr;
use std::time::{Duration, Instant, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::{Value, json};
use zvolt_kernel::fuzz::Target;
use zvolt_kernel::nvme::NQN_MAX_BYTES;

use crate::agent::fuzz::plan;
pub use crate::agent::fuzz::{changed_blocks, dataset};
pub use crate::cli::check::check;
pub use crate::cli::fuzz_kubectl as kubectl;
use crate::cli::fuzz_settings;
pub use crate::csi::fuzz::{channel, create_volume, node_volume};
use crate::model::authentication::Authentication;
use crate::model::encryption::{Encryption, KeyRef};
use crate::model::network::Network;
use crate::model::object::Object;
use crate::model::parameters::DEFAULT_BLOCK;
use crate::model::persistent_volume::persistent_volume;
use crate::model::placement::{Claim, Demand, Reach, choose_pool, supply};
use crate::model::pool::Pool;
use crate::model::share::Share;
use crate::model::snapshot::Snapshot;
use crate::model::storage_node::StorageNode;
use crate::model::subsystem::Subsystem;
use crate::model::volume::{Provisioning, Volume};
use crate::model::volume_import::VolumeImport;
use crate::model::{event, names, portals, quote, truncate};
use crate::serve::socket::Endpoint;
use crate::store::kube::token::expiry_of;
use crate::store::{connections, time};

/// The targets of this crate.
pub const TARGETS: [Target; 11] = [
    ("changed_blocks", changed_blocks),
    ("channel", channel),
    ("check", check),
    ("create_volume", create_volume),
    ("dataset", dataset),
    ("kubectl", kubectl),
    ("lease", lease),
    ("names", names),
    ("node_volume", node_volume),
    ("objects", objects),
    ("settings", settings),
];

/// Treats arbitrary text as each kind of name, identifier and short value.
pub fn names(data: &[u8]) {
    let text: &str = &String::from_utf8_lossy(data);
    let handle = names::handle_of(text);
    assert!(names::is_handle(&handle), "{handle}");
    assert_eq!(names::handle_of(&handle), handle);
    if let Some(handle) = names::import_handle(text) {
        assert!(names::is_handle(&handle) && names::is_import_handle(&handle));
    }
    if names::is_base(text) {
        let zvol = names::zvol(text, &handle);
        assert_eq!(names::own_base(&zvol), Some(text));
        assert_eq!(names::handle_of_zvol(&zvol), Some(handle.as_str()));
    }
    if names::is_node_id(text) {
        node_names(text, &handle);
    }
    if let Some(subsystem) = Subsystem::parse(text) {
        assert_eq!(subsystem.nqn(), text);
        assert_eq!(subsystem.serial(uuid::Uuid::nil()).len(), 20);
    }
    if let Some(layer) = crate::node::layer::Layer::parse(text) {
        assert!(layer.name().len() < 128, "{layer:?}");
    }
    if let Some(share) = Share::parse_path(text) {
        assert_eq!(share.path(), text);
    }
    if let Some(encryption) = Encryption::parse(text) {
        let reference = encryption.new_reference(&handle);
        assert!(KeyRef::parse(&reference).is_some(), "{reference}");
        assert!(encryption.admits(&reference), "{reference}");
    }
    if let Some(authentication) = Authentication::parse(text) {
        assert_eq!(authentication.to_string(), text);
    }
    if let Some(seconds) = time::seconds(text) {
        let since = Duration::from_secs(seconds.unsigned_abs());
        assert_eq!(time::rfc3339(UNIX_EPOCH + since), text);
    }
    print_and_parse::<Network>(text);
    print_and_parse::<Endpoint>(text);
    for portal in portals::parse(text) {
        print_and_parse::<std::net::SocketAddr>(&portal.to_string());
    }
    assert!(truncate(text, 32).len() <= 32);
    assert!(quote(text).chars().count() < 1024);
}

/// Checks the names that are derived from a node ID and a volume handle.
fn node_names(node: &str, handle: &str) {
    let (label, host) = (names::node_label(node), names::host_nqn(node));
    assert!(names::is_node_label(&label), "{label}");
    assert_eq!(names::node_of(&host), label);
    let subsystem = Subsystem::Volume {
        pool: u64::MAX,
        node: &label,
        handle,
        nsid: u32::MAX,
    };
    let nqn = subsystem.nqn();
    assert_eq!(Subsystem::parse(&nqn), Some(subsystem));
    let authenticated = names::authenticated_host_nqn(&host, &nqn);
    assert!(names::is_authenticated(&authenticated) && !names::is_authenticated(&host));
    assert!(nqn.len().max(authenticated.len()) <= NQN_MAX_BYTES);
}

fn print_and_parse<T: FromStr<Err: Debug> + Display + Debug + PartialEq>(text: &str) {
    if let Ok(value) = text.parse::<T>() {
        assert_eq!(
            value.to_string().parse::<T>().expect("what was printed"),
            value
        );
    }
}

/// Parses the input as the JSON of each kind of stored object, and runs the code that uses the object.
pub fn objects(data: &[u8]) {
    if let Some(volume) = read::<Volume>(data) {
        let (admissions, local) = (volume.admissions(), volume.local_admission());
        assert!(admissions.len() >= volume.status.admissions.len() && local.nsid == 1);
        let _ = (volume.metadata.deletions(), volume.forgotten_copies());
        event::of_volume(&volume, &volume);
        persistent_volume(&volume, "class");
        place(&[], &[Claim::of(&volume)]);
        plan(&volume, None);
    }
    if let Some(node) = read::<StorageNode>(data) {
        event::of_pools(None, &node);
        place(&[node], &[]);
    }
    if let Some(snapshot) = read::<Snapshot>(data) {
        event::of_snapshot(&snapshot, &snapshot);
        let _ = (snapshot.zfs_name(), snapshot.why_not_ready());
    }
    if let Some(import) = read::<VolumeImport>(data) {
        event::of_import(&import, &import);
        let _ = import.spec.pool();
    }
    read::<Pool>(data);
}

/// Parses the input as the JSON of an agent's Lease, which carries its report of connections.
pub fn lease(data: &[u8]) {
    let lease: Value = serde_json::from_slice(data).unwrap_or_default();
    let findings = connections::Findings {
        at: Instant::now(),
        silences: connections::silences_in(&lease).unwrap_or_default(),
        seen: connections::seen_in(&lease),
    };
    let annotations = connections::annotations(Some(&findings), "t", findings.at);
    let again = json!({"metadata": {"annotations": annotations}, "spec": {"renewTime": "t"}});
    assert!(connections::silences_in(&again).is_none_or(|read| read == findings.silences));
}

/// Treats the input as the file `agent.env`, as a peer, as a bandwidth, as an option or a counter of `zvolt bench --io`, as a token, and
/// as the claims in a token.
pub fn settings(data: &[u8]) {
    let text: &str = &String::from_utf8_lossy(data);
    fuzz_settings(text);
    let _ = expiry_of(text);
    if let Some(expiry) = expiry_of(&format!("e30.{}.c2ln", URL_SAFE_NO_PAD.encode(data))) {
        let claims: Value = serde_json::from_slice(data).unwrap_or_default();
        assert_eq!(claims["exp"], expiry.as_second());
    }
}

/// Parses an object, and checks that it survives a round trip through JSON text (for files) and a JSON value (for the API).
fn read<T: Object>(data: &[u8]) -> Option<T> {
    let object: T = serde_json::from_slice(data).ok()?;
    let text = serde_json::to_vec(&object).expect("an object that was read");
    assert_eq!(
        serde_json::from_slice::<T>(&text).expect("what was written"),
        object
    );
    let value: Value = serde_json::from_slice(&text).expect("what was written");
    assert_eq!(
        serde_json::from_value::<T>(value).expect("what was written"),
        object
    );
    Some(object)
}

fn place(nodes: &[StorageNode], claims: &[Claim]) {
    let reach = Reach::default();
    for provisioning in [Provisioning::Thin, Provisioning::Thick] {
        let demand = Demand {
            node: None,
            pools: &[],
            reach: &reach,
            bytes: 1 << 30,
            block: DEFAULT_BLOCK,
            provisioning,
        };
        drop(choose_pool(nodes, claims, &demand));
        supply(nodes, claims, &demand);
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn no_seed_fails() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fuzz");
        zvolt_kernel::fuzz::replay(&root, &TARGETS);
    }
}
