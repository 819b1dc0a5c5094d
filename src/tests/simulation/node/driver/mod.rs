//! One run of a node's driver. Each file names the code whose steps it mirrors, and takes its decisions from there.
//!
//! Left out are limits and skipped flushes, further portals of a host, connecting ahead, and growing filesystems.

mod attach;
mod calls;
mod detach;
mod moves;
mod observe;
mod switch;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use tokio::sync::{mpsc, watch};
use zvolt_kernel::SysError;
use zvolt_kernel::authentication::Support;

use super::Attach;
use super::kernel::Kernel;
use crate::model::healing::MountState;
use crate::model::names;
use crate::model::publish::Published;
use crate::node::decisions::gates::Gates;
use crate::node::io::{Instruction, Sender};
use crate::node::link::LinkedNode;
use crate::node::link::admissions::{self, Admissions};
use crate::node::link::keys::{self, Role, TicketSource};
use crate::node::relocations::{ByVolume, PathRequest, Relocations};
use crate::node::{Error, KubeletDir, Logins, StageRequest, StagingMount};
use crate::ops::Journal;
use crate::ops::locks::Locks;
use crate::tests::simulation::network;

const KUBELET_DIR: &str = "/simulated-kubelet";

pub(super) struct Driver {
    kernel: Arc<Kernel>,
    host_nqn: String,
    kubelet_dir: KubeletDir,
    logins: Logins,
    relocations: Relocations,
    gates: Gates,
    locks: Locks,
    admissions: Option<Arc<Admissions>>,
    /// The link to the controller would end without it.
    stop: watch::Sender<bool>,
}

impl Driver {
    /// Starts the links in the current process.
    pub(super) fn start(
        kernel: Arc<Kernel>,
        folder: PathBuf,
        attach: Attach,
        has_tickets: bool,
    ) -> Arc<Self> {
        let driver = Arc::new(Self {
            host_nqn: names::host_nqn(kernel.node),
            kernel,
            kubelet_dir: KubeletDir::at(Path::new(KUBELET_DIR)),
            logins: Logins::default(),
            relocations: Relocations::default(),
            gates: Gates::default(),
            locks: Locks::default(),
            admissions: (attach == Attach::Direct)
                .then(|| Arc::new(Admissions::new(Journal::new(8)))),
            stop: watch::Sender::new(false),
        });
        if has_tickets {
            let source = TicketSource::Controller(folder.clone(), None);
            tokio::spawn(keys::follow(driver.clone(), source, Role::Driver));
        }
        if let Some(admissions) = driver.admissions.clone() {
            let (running, _) = mpsc::channel(1);
            tokio::spawn(admissions::follow(
                admissions,
                (driver.clone(), driver.id().to_owned()),
                folder,
                (driver.stop.subscribe(), running),
            ));
        }
        driver
    }
}

impl LinkedNode for Driver {
    fn id(&self) -> &str {
        self.kernel.node
    }

    fn logins(&self) -> &Logins {
        &self.logins
    }

    fn relocations(&self) -> &Relocations {
        &self.relocations
    }

    fn source(&self) -> (Option<IpAddr>, Option<&str>) {
        (None, None)
    }

    fn own_addresses(&self) -> Result<Vec<IpAddr>, SysError> {
        Ok(vec![network::address_of(self.id())])
    }

    fn watch_addresses(&self) -> watch::Receiver<()> {
        watch::channel(()).1
    }

    fn support(&self) -> Result<Support, SysError> {
        Ok(Support {
            has_chap: true,
            has_tls: self.kernel.has_tls,
        })
    }

    fn own_sockets(&self, portals: &[SocketAddr]) -> Result<Vec<SocketAddr>, Error> {
        let state = self.kernel.state();
        let asked = state
            .nvme
            .controllers
            .values()
            .filter(|c| portals.contains(&c.initiator.portal));
        Ok(asked.filter_map(|c| c.target.socket_of(c.id()?)).collect())
    }

    fn prepare_switch(&self, pool: u64) -> Result<bool, Error> {
        Ok(switch::Switch::new(self, pool)?.is_needed())
    }

    fn switch_login(self: Arc<Self>, pool: u64) -> Result<String, Error> {
        switch::Switch::new(&self, pool)?.run_all()
    }

    fn confirm_path(
        &self,
        host: &str,
        asked: &PathRequest,
        deadline: Instant,
    ) -> Result<bool, Error> {
        Driver::confirm_path(self, host, asked, deadline)
    }

    fn add_paths(self: Arc<Self>, _: &StageRequest<Published>) {}

    fn leave_former_hosts(&self, list: &ByVolume) -> Result<bool, Error> {
        Ok(self.tidy_controllers(list) | self.shut_down_lost_shares(list))
    }

    fn release(&self, volume: &str, staging: StagingMount, deadline: Instant) -> Result<(), Error> {
        Driver::release(self, volume, staging, deadline)
    }

    fn name_users(&self, _: &str, _: Instant) -> Option<String> {
        None
    }

    fn mount_states(
        &self,
        is_wanted: &dyn Fn(&str) -> bool,
    ) -> Result<BTreeMap<String, MountState>, Error> {
        Ok(self.kernel.state().mount_states(is_wanted))
    }

    fn instruct(&self, _: &Sender, _: &str, _: Option<Instruction>) {}

    fn withdraw_all(&self, _: &Sender) {}

    fn may_skip_flushes(&self) -> bool {
        false
    }

    fn keep_flushes_and_drain(&self, _: &str, _: Instant) -> Result<(), Error> {
        Ok(())
    }
}
