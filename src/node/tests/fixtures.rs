//! Test fixtures that several modules share.

use std::path::Path;

use uuid::Uuid;
use zvolt_kernel::block::DevId;
use zvolt_kernel::nvme;

use crate::model::names;
use crate::model::subsystem::Subsystem;
use crate::node::devices::Owner;
use crate::node::observe::{AttachedVolume, Attachment};

/// The device number of every NVMe namespace in the tests.
pub(crate) const NVME: DevId = DevId {
    major: 259,
    minor: 0,
};

/// The per-volume subsystem of a volume.
pub(crate) fn own_nqn(handle: &str) -> String {
    Subsystem::Volume {
        pool: 77,
        node: "node0",
        handle,
        nsid: 1,
    }
    .nqn()
}

/// The subsystem that the pooled volumes of a node share.
pub(crate) fn pooled_nqn() -> String {
    Subsystem::Pool {
        pool: 77,
        node: "node0",
        number: 0,
    }
    .nqn()
}

/// The controller of the per-volume subsystem of `pvc-1`, in this state.
pub(crate) fn controller(state: &str) -> nvme::Controller {
    nvme::Controller {
        name: "nvme0".into(),
        state: state.into(),
        transport: "tcp".into(),
        address: "traddr=10.0.0.1,trsvcid=4420".into(),
        subsystem_nqn: own_nqn("pvc-1"),
        host_nqn: names::host_nqn("node0"),
    }
}

/// A volume that is attached through that controller.
pub(crate) fn nvme_volume(handle: &str, uuid: u128, state: &str) -> AttachedVolume {
    AttachedVolume {
        owner: Owner::Handle(handle.into()),
        block: "nvme0n1".into(),
        attachment: Attachment::Nvme {
            namespace: nvme::Namespace {
                block: "nvme0n1".into(),
                uuid: Some(Uuid::from_u128(uuid)),
                nguid: Some([1; 16]),
                nsid: 1,
            },
            controllers: vec![controller(state)],
        },
    }
}

/// Writes the file in which kubelet saves a volume's driver and handle.
pub(crate) fn write_volume_data(directory: &Path, driver: &str, handle: &str) {
    std::fs::create_dir_all(directory).unwrap();
    let data = format!(r#"{{"driverName":"{driver}","volumeHandle":"{handle}","x":1}}"#);
    std::fs::write(directory.join("vol_data.json"), data).unwrap();
}
