//! Two storage hosts that copy volumes to each other, and node0, which uses the volumes. Tier `vm` runs the hosts standalone, and tier
//! `k8s` runs them in a cluster.

#![allow(dead_code, reason = "each of the two test programs uses only a part")]

mod listing;
pub(crate) mod machines;
pub(crate) mod volume;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::io::Write;
use std::time::{Duration, Instant};
use std::{env, thread};

use zvolt::model::volume::Volume;
use zvolt_lab::fleet::{Member, assert_clean};
use zvolt_lab::openbao::{OpenBao, ROOT_TOKEN};
use zvolt_lab::orchestrator::{Csi, SHARED, Wanted};
use zvolt_lab::wait::{Wait, accept};
use zvolt_lab::{Lab, Output, Vm};

/// The index of storage0, where the volumes are created.
pub(crate) const FIRST: usize = 0;
/// The index of the other storage host.
pub(crate) const SECOND: usize = 1;
/// The pool of each host.
pub(crate) const POOLS: [&str; 2] = ["tank", "depot"];
/// How long a test waits for anything but a boot.
pub(crate) const PATIENCE: Duration = Duration::from_secs(90);
pub(crate) const WAIT: Wait = Wait::up_to(PATIENCE).every_ms(500);
/// If this variable is set, a failed test leaves the machines as they are.
const KEEP: &str = "ZVOLT_LAB_KEEP";
const KEYS: &str = "/etc/zvolt-keys";

/// How an orchestrator and an administrator reach the store of a host.
pub(crate) trait Control {
    fn controller(&self, host: &Member<'_>) -> Csi;
    fn volume(&self, host: &Vm, id: &str) -> Option<Volume>;
    /// Runs `zvolt` with these arguments, and a time limit.
    fn run(&self, host: &Vm, arguments: &str) -> Output;
    /// The port of this machine that the hosts need.
    fn port(&self) -> Option<u16>;
}

/// The hosts and the node. Dropping the value removes all volumes and the second pool.
pub(crate) struct Hosts {
    lab: &'static Lab,
    pub(crate) agents: [Member<'static>; 2],
    pub(crate) node: Member<'static>,
    control: Box<dyn Control>,
    pub(crate) key_server: OpenBao,
    /// The volumes to show if the test fails.
    ids: RefCell<BTreeSet<String>>,
    began: Instant,
}

/// A small volume on the first host.
pub(crate) fn small(name: &str, fs_type: &str) -> Wanted {
    let wanted = Wanted::named(name).fs(fs_type).size(64 << 20);
    match fs_type {
        SHARED => wanted
            .parameter("type", "filesystem")
            .parameter("nfsExportCIDRs", "10.77.0.0/24"),
        _ => wanted,
    }
}

impl Hosts {
    /// Creates the second pool and starts the agents, on machines that were [`machines::reset`].
    pub(crate) fn start(
        lab: &'static Lab,
        agents: [Member<'static>; 2],
        node: Member<'static>,
        control: impl Control + 'static,
    ) -> Self {
        let key_server = OpenBao::start().unwrap();
        key_server.mount("transit", "transit");
        let agents = agents.map(|agent| agent.with_keys(&key_server.url(), KEYS));
        let hosts = Self {
            lab,
            agents,
            node,
            control: Box::new(control),
            key_server,
            ids: RefCell::default(),
            began: Instant::now(),
        };
        machines::create_second_pool(hosts.vm(SECOND));
        for host in [FIRST, SECOND] {
            hosts.ok(
                host,
                &format!("mkdir -p {KEYS} && echo {ROOT_TOKEN} > {KEYS}/token && sync -f {KEYS}"),
            );
            hosts.forward_ports(host);
            hosts.restart(host);
        }
        hosts
    }

    /// Says what the test does next, past the capture of the test program.
    pub(crate) fn scene(&self, text: &str) {
        let line = format!("{:>5} s  {text}\n", self.began.elapsed().as_secs());
        std::io::stderr().write_all(line.as_bytes()).unwrap();
    }

    pub(crate) fn vm(&self, host: usize) -> &'static Vm {
        self.agents[host].vm()
    }

    /// Runs a script on a host, and returns its trimmed output.
    #[track_caller]
    pub(crate) fn ok(&self, host: usize, script: &str) -> String {
        self.vm(host).ok(script).unwrap().trim().to_owned()
    }

    pub(crate) fn controller(&self, host: usize) -> Csi {
        self.control.controller(&self.agents[host])
    }

    /// Runs a command of zvolt on the store of a host. It has to succeed.
    #[track_caller]
    pub(crate) fn zvolt(&self, host: usize, arguments: &str) -> String {
        let output = self.control.run(self.vm(host), arguments);
        assert_eq!(
            output.status, 0,
            "zvolt {arguments}\n{}{}",
            output.stdout, output.stderr
        );
        output.stdout
    }

    /// The parameters for a replica on the second host. Its interval is so long that only the tests start rounds.
    pub(crate) fn replica_parameters(&self) -> [(&'static str, &'static str); 3] {
        [
            ("replicaPool", POOLS[SECOND]),
            ("replicaHost", self.vm(SECOND).name()),
            ("replicaInterval", "1h"),
        ]
    }

    /// A [`small`] volume with a replica.
    pub(crate) fn replicated(&self, name: &str, fs_type: &str) -> Wanted {
        let parameters = self.replica_parameters().into_iter();
        parameters.fold(small(name, fs_type), |wanted, (key, value)| {
            wanted.parameter(key, value)
        })
    }

    pub(crate) fn restart(&self, host: usize) {
        self.restart_with(host, "");
    }

    /// Starts an agent anew, with more options.
    pub(crate) fn restart_with(&self, host: usize, options: &str) {
        self.agents[host].stop().unwrap();
        self.agents[host]
            .clone()
            .with_options(options)
            .start()
            .unwrap();
    }

    /// Boots a host that is off, and starts its agent.
    pub(crate) fn power_on(&self, host: usize) {
        self.power_on_importing(host, "");
    }

    /// The same, with options for the import of the second host's pool.
    pub(crate) fn power_on_importing(&self, host: usize, options: &str) {
        machines::boot(self.vm(host)).unwrap();
        if host == SECOND {
            machines::import_second_pool(self.vm(host), options);
        }
        self.forward_ports(host);
        self.restart(host);
    }

    fn forward_ports(&self, host: usize) {
        for port in self
            .control
            .port()
            .into_iter()
            .chain([self.key_server.port()])
        {
            self.vm(host).reverse_forward(port).unwrap();
        }
    }

    /// The bytes that a host has received over the network since its boot.
    pub(crate) fn received_bytes(&self, host: usize) -> u64 {
        self.ok(host, "echo $(< /sys/class/net/lan0/statistics/rx_bytes)")
            .parse()
            .unwrap()
    }

    /// Waits until nothing is left of any volume or copy.
    #[track_caller]
    pub(crate) fn assert_clean(&self) {
        let list = "zfs list -Ho name -t all | grep -E '/csi/(block|fs|deleted|replicas)/'; true";
        for host in [FIRST, SECOND] {
            // Only a person gives up a diverged copy. An older agent has no trash.
            self.ok(host, "zvolt trash list | awk '$4 == \"diverged\" {print $1}' | xargs -rn1 zvolt trash purge --yes; true");
            WAIT.until("all datasets are destroyed", || {
                accept(self.ok(host, list), String::is_empty)
            });
        }
        let names = [self.vm(FIRST), self.vm(SECOND), self.node.vm()].map(Vm::name);
        WAIT.until("the machines are clean", || assert_clean(self.lab, &names));
    }

    fn print_state(&self) {
        for id in self.ids.borrow().iter() {
            let mut found = Vec::from_iter(
                self.agents
                    .iter()
                    .filter_map(|agent| self.control.volume(agent.vm(), id)),
            );
            found.dedup();
            eprintln!(
                "--- {id}\n{}",
                serde_json::to_string(&found).unwrap_or_default()
            );
        }
        for member in self.agents.iter().chain([&self.node]) {
            eprintln!(
                "--- {}\n{}{}",
                member.vm().name(),
                member.log().unwrap_or_default(),
                machines::describe(member.vm())
            );
        }
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        if thread::panicking() {
            self.print_state();
            if env::var_os(KEEP).is_some() {
                return;
            }
        }
        if let Err(error) = machines::reset(self.lab, self.vm(SECOND).name()) {
            eprintln!("the machines were not cleaned: {error:#}");
        }
    }
}
