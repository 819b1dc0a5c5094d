//! What other software does to the two pools: it takes their space, and snapshots them.

use zvolt_lab::Vm;
use zvolt_lab::wait::Wait;

use super::now;
use crate::fixture::kubernetes::DRIVER;
use crate::fixture::machines::lab;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Pool {
    Tank,
    Depot,
}

impl Pool {
    pub(super) const BOTH: [Self; 2] = [Self::Tank, Self::Depot];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Tank => "tank",
            Self::Depot => "depot",
        }
    }

    pub(super) fn host(self) -> &'static Vm {
        lab().vm(match self {
            Self::Tank => "storage0",
            Self::Depot => "node1",
        })
    }

    /// Runs a script on its host, with its name in `$pool`.
    fn run(self, script: &str) -> anyhow::Result<String> {
        self.host().ok(&format!("pool={}; {script}", self.name()))
    }

    /// Takes all space. Most of it is only reserved, because an emulated machine writes slowly.
    pub(super) fn fill(self) {
        let script = "zfs create -o mountpoint=/run/filler $pool/filler && \
                      zfs create -o reservation=$(($(zfs list -Hpo available $pool) - (32 << 20))) $pool/filler/most; \
                      mountpoint /run/filler && ! dd if=/dev/zero of=/run/filler/rest bs=128k conv=fsync";
        self.run(script).unwrap();
    }

    pub(super) fn free(self) {
        // A new snapshot can come in between.
        Wait::seconds(120).until("the filler is destroyed", || {
            self.run("zfs destroy -r $pool/filler")
        });
    }

    /// Takes a recursive snapshot and prunes old ones, as sanoid does. It fails in a full pool, or while the host is off.
    pub(super) fn snapshot(self) {
        let _ = self.run(&format!("zfs snapshot -r $pool@auto-{}", now()));
        let _ = self.prune(3);
    }

    pub(super) fn prune(self, kept: usize) -> anyhow::Result<String> {
        self.run(&format!(
            "zfs list -Hr -o name -t snapshot $pool | grep -o '@auto-.*' | sort -u | head -n -{kept} | xargs -I% zfs destroy -d -r $pool%"
        ))
    }

    /// The datasets of volumes and their copies, each with whether it is in the trash.
    pub(super) fn datasets(self) -> anyhow::Result<Vec<(String, bool)>> {
        let listed = self.run(&format!("zfs list -Hr -o name,{DRIVER}:aside $pool/csi"))?;
        let all = listed.lines().filter_map(|line| line.split_once('\t'));
        let of_volumes = all.filter(|(name, _)| name.split('/').count() > 3);
        Ok(of_volumes
            .map(|(name, mark)| (name.to_owned(), mark != "-"))
            .collect())
    }
}

/// Keeps both pools 80 % full. Dropping the value removes all that the other software has made.
pub(super) struct OtherData;

impl OtherData {
    pub(super) fn create(lets_zvolt_destroy_snapshots: bool) -> Self {
        for pool in Pool::BOTH {
            pool.run("zfs create -o reservation=$(($(zfs list -Hpo available $pool) * 4 / 5)) $pool/other").unwrap();
            if lets_zvolt_destroy_snapshots {
                pool.run(&format!("zfs set {DRIVER}:foreign-snapshots=destroy $pool"))
                    .unwrap();
            }
        }
        Self
    }
}

impl Drop for OtherData {
    fn drop(&mut self) {
        for pool in Pool::BOTH {
            if std::thread::panicking() {
                eprintln!(
                    "{}",
                    pool.run("zvolt trash list; zfs list -r -t all $pool")
                        .unwrap_or_default()
                );
            }
            let _ = pool.run(&format!(
                "zfs destroy -r $pool/filler; zfs destroy -r $pool/other; zfs inherit {DRIVER}:foreign-snapshots $pool"
            ));
            let _ = pool.prune(0);
        }
    }
}
