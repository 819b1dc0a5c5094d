//! Tests of VolumeImports, which turn existing zvols and datasets into volumes.

use super::rig::wait_until;
use super::*;
use crate::model::volume::{DeletionPolicy, Provenance};
use crate::model::volume_import::{ImportState, VolumeImport, reason};
use crate::store::full;

#[tokio::test(flavor = "multi_thread")]
async fn an_import_reports_that_its_volume_was_deleted() {
    let mut rig = Rig::new().await;
    let mut import = VolumeImport {
        status: Default::default(),
        ..full::volume_import("old")
    };
    import.spec.owner_node = "storage0".into();
    let path = import.spec.backend_path.clone();
    let handle = names::import_handle(&path).unwrap();
    let mut imported = volume(&handle);
    imported.spec.provenance = Provenance::Imported;
    imported.spec.deletion_policy = DeletionPolicy::Retain;
    imported.spec.backend_path = path;
    let mut imported = rig.store.volumes().create(imported).await.unwrap();
    imported.status.was_ready = true;
    rig.store.volumes().update_status(imported).await.unwrap();

    let imports = rig.store.imports();
    imports.create(import).await.unwrap();
    wait_until(imports, "old", |import| {
        import.is_some_and(|import| import.status.state == ImportState::Ready)
    })
    .await;
    ask_to_delete(rig.store.volumes(), &handle).await;
    wait_until(imports, "old", |import| {
        let conditions = import.map(|import| &import.status.conditions[..]);
        let mut conditions = conditions.unwrap_or_default().iter();
        conditions.any(|condition| condition.reason == reason::VOLUME_MISSING)
    })
    .await;
    rig.stop().await;
}
