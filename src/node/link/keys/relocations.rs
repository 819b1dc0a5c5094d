//! Acts on what the controller says about volumes that move, have moved or have failed over.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::spawn_blocking;
use tokio::time::timeout;
use zvolt_kernel::mount::Access;

use crate::model::publish::Published;
use crate::node::StageRequest;
use crate::node::link::LinkedNode;
use crate::node::relocations::ByVolume;

/// How often the controllers of moved volumes are examined. The kernel sends no event when one loses its connection.
const PERIOD: Duration = Duration::from_secs(5);

/// Adapts this node's connections to the moves and failovers of its volumes, for ever. While there are none, it does not wake up.
pub(super) async fn follow(node: Arc<dyn LinkedNode>) {
    let (mut last, mut must_look_again) = (Arc::<ByVolume>::default(), false);
    loop {
        let woken = node.relocations().has_work.notified();
        if must_look_again {
            let _ = timeout(PERIOD, woken).await;
        } else {
            woken.await;
        }
        let Some(list) = node.relocations().list() else {
            continue;
        };
        for (volume, known) in list.iter() {
            if known.kept.is_some()
                && last.get(volume) != Some(known)
                && let Ok(target) = Published::from_context(&known.context)
            {
                node.clone().add_paths(&StageRequest {
                    volume: volume.clone(),
                    target,
                    staging_path: PathBuf::new(),
                    access: Access::ReadWrite,
                    mount_flags: Vec::new(),
                    secret: None,
                });
            }
        }
        last = Arc::clone(&list);
        let node = node.clone();
        let tidied = spawn_blocking(move || node.leave_former_hosts(&list)).await;
        if let Ok(Err(error)) = &tidied {
            tracing::warn!(%error, "a connection to a volume's former host may be left; this is tried again");
        }
        must_look_again = !matches!(tidied, Ok(Ok(false)));
    }
}
