//! What one agent process holds of its storage host.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use zvolt_kernel::net::Connection;
use zvolt_kernel::nvmet::{ObservedNamespace, ObservedSubsystem};
use zvolt_kernel::zfs::FlushDefect;

use super::StorageMachine;
use super::acts::LOOP_PORT;
use super::nfs::NfsAgent;
use crate::agent::host::access::Access;
use crate::agent::host::access::kernel::AccessKernel as _;
use crate::agent::host::config::{AccessSettings, AgentConfig, KeySettings, Login, OpenBao, Roots};
use crate::agent::host::copies::CopyHost;
use crate::agent::host::failure::Failure;
use crate::agent::host::machine::{HostEvent, HostEventSender, Machine};
use crate::agent::host::nvme::{NvmeAct, NvmeTarget};
use crate::agent::host::port_group::PortGroup;
use crate::model::authentication::{Authentication, Method};
use crate::model::host_access::AccessLevel;
use crate::model::subsystem::Subsystem;
use crate::model::volume::Volume;
use crate::tests::simulation::disks::{DiskHost, Disks};
use crate::tests::simulation::network;

/// The defaults of the command line, with a key server. No path or URL in it is ever opened.
pub(crate) fn config(machine: &str, mode: Option<AccessLevel>, rotation: &str) -> AgentConfig {
    let openbao = OpenBao {
        address: "https://openbao.invalid".into(),
        login: Login::TokenFile("/nonexistent".into()),
        ca: None,
        namespace: None,
        transit: "transit".into(),
        kv: "kv".into(),
    };
    AgentConfig {
        node_name: machine.to_owned(),
        portals: vec![SocketAddr::new(network::address_of(machine), 4420)],
        has_multipath: false,
        pool_addresses: BTreeMap::new(),
        take_over: false,
        reserve_disks: false,
        port_id_base: 1,
        roots: Roots {
            sys: "/nonexistent".into(),
            dev: "/nonexistent".into(),
            nvmet: "/nonexistent".into(),
        },
        parallel: 8,
        prepare_pool: None,
        overcommit_limit: None,
        await_pools: Duration::from_secs(60),
        namespaces: 32,
        network_domain: None,
        nfs_state: "/nonexistent".into(),
        keys: KeySettings {
            openbao: Some(openbao),
            folder: None,
        },
        node_secrets: None,
        encrypted_port: 4421,
        tls_port: None,
        access: AccessSettings {
            mode,
            port: 4419,
            tls_port: 4424,
            rotation: rotation.to_owned(),
        },
    }
}

pub(crate) struct SimHost {
    pub(crate) zfs: DiskHost,
    pub(crate) machine: Arc<StorageMachine>,
    pub(crate) access: Arc<Access>,
    pub(super) events: Arc<HostEventSender>,
    pub(super) nfs: Arc<NfsAgent>,
    /// Keeps a new guest out of a subsystem that is being removed because its last guest has left.
    pub(super) guests: Mutex<()>,
}

impl SimHost {
    /// Must be called in the agent's process.
    pub(crate) fn new(machine: Arc<StorageMachine>, config: &AgentConfig) -> Result<Self, Failure> {
        if config.tls_port.is_some() && !machine.features.has_tls {
            return Err(Failure::kernel("the kernel has no TLS for --tls-port"));
        }
        let highest = match config.access.mode {
            None => AccessLevel::Open,
            Some(_) => AccessLevel::highest((true, machine.features.has_tls)),
        };
        let events = Arc::<HostEventSender>::default();
        let access = Access::new(config, machine.clone(), highest, events.clone());
        forward_pool_events(&machine.disks, access.clone(), events.clone());
        Ok(Self {
            zfs: DiskHost::new(machine.disks.clone()),
            nfs: NfsAgent::new(machine.clone(), config, access.clone()),
            machine,
            access,
            events,
            guests: Mutex::default(),
        })
    }
}

/// As on a real host, `Access` learns of a change of `sync` before the event loop does.
fn forward_pool_events(disks: &Disks, access: Arc<Access>, events: Arc<HostEventSender>) {
    let (sender, mut received) = unbounded_channel();
    let of_pool = HostEventSender::default();
    of_pool.send_to(sender);
    disks.send_events_to(of_pool.into());
    tokio::spawn(async move {
        while let Some(event) = received.recv().await {
            if let HostEvent::SyncRelaxed(dataset) = &event {
                access.note_sync_changed(dataset);
            }
            events.send(event);
        }
    });
}

impl Machine for SimHost {
    fn send_events_to(&self, receiver: UnboundedSender<HostEvent>) {
        self.events.send_to(receiver);
    }

    fn boot_id(&self) -> String {
        let boots = self.machine.boots.load(Relaxed);
        format!("{}-boot-{boots}", self.machine.name)
    }

    fn flush_defect(&self) -> Option<FlushDefect> {
        None
    }

    fn connections(&self, ports: &[u16]) -> Result<Vec<Connection>, Failure> {
        let all = self.machine.accepted().into_iter().map(|a| a.connection);
        Ok(all.filter(|c| ports.contains(&c.local.port())).collect())
    }
}

impl CopyHost for SimHost {
    fn access(&self) -> &Arc<Access> {
        &self.access
    }

    fn check_nfs(&self, _: &Volume) -> Result<(), Failure> {
        self.nfs.check_usable()
    }

    fn reservation_of_zvol(&self, _: &str, size: u64, _: u64) -> Result<u64, Failure> {
        Ok(zvolt_sim_zfs::full_reservation(size))
    }

    fn can_pause(&self) -> bool {
        self.machine.features.can_pause
    }
}

impl NvmeTarget for SimHost {
    fn ports(&self, group: &PortGroup) -> Vec<u16> {
        self.access.ports.usable(group)
    }

    fn loop_port(&self) -> u16 {
        LOOP_PORT
    }

    fn converge_ports(&self, in_use: &[SocketAddr]) -> Result<(), Failure> {
        self.access.ports.converge(in_use)
    }

    fn hold_ports(&self, group: &PortGroup) -> Result<bool, Failure> {
        self.access.ports.hold(group)
    }

    fn open_ports(&self, group: &PortGroup) -> Result<(), Failure> {
        self.access.ports.open(group)
    }

    fn observe_subsystem(
        &self,
        nqn: &str,
        nsid: u32,
    ) -> Result<Option<ObservedSubsystem>, Failure> {
        let found = self.machine.observe_one(nqn, nsid)?;
        Ok(found.map(|found| self.access.as_planned(found)))
    }

    fn subsystems(&self) -> Result<Vec<ObservedSubsystem>, Failure> {
        let nvmet = self.machine.nvmet.lock().unwrap();
        let all = nvmet.subsystems.keys();
        let own = all.filter(|nqn| Subsystem::parse(nqn).is_some());
        Ok(own.filter_map(|nqn| nvmet.observe(nqn, ..)).collect())
    }

    fn allocate_namespace_id(&self, pool: &str, guid: u64) -> Result<u32, Failure> {
        self.zfs.allocate_namespace_id(pool, guid)
    }

    fn new_authentication(&self, method: Method) -> Result<Authentication, Failure> {
        self.access.new_authentication(method)
    }

    fn zvol_behind(&self, namespace: &ObservedNamespace) -> Result<Option<String>, Failure> {
        Ok(self.dataset_behind(namespace))
    }

    fn note_sole_user(&self, _: &str, _: Option<(&str, u32)>) -> Result<(), Failure> {
        Ok(())
    }

    fn act_on_target(&self, act: &NvmeAct, deadline: Instant) -> Result<(), Failure> {
        self.run_nvme_act(act, deadline)
    }
}
