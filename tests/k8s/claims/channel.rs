//! The way from the lab's machines to the controller's channel: what kube-proxy would arrange for the Service.
//!
//! On a machine, a proxy listens at the Service's address. It leads through the machine's SSH connection to a relay of its own on
//! this machine, and that to the port of a replica.

use super::fixture::in_release;
use super::objects::Objects;
use super::relay::Relay;
use super::replica::Replica;
use crate::cluster::fixture::{MACHINES, lab};

/// The name of the Service, the Secret and the ConfigMap.
pub(super) const NAME: &str = "zvolt-channel";

/// The ways of all machines. Dropping the value closes them.
pub(crate) struct Channel {
    relays: Vec<(&'static str, Relay)>,
}

/// Lets every machine reach this replica at the address of the Service, if the release has one. That holds also after the driver of
/// the replica was started again.
pub(crate) fn channel(objects: &Objects, replica: &Replica) -> Channel {
    let machines = MACHINES.into_iter();
    let machines = machines.filter(|name| lab().find(name).is_some());
    let channel = Channel {
        relays: machines.map(|name| (name, Relay::start())).collect(),
    };
    channel.point_all_to(replica);
    std::thread::scope(|scope| {
        for (name, _) in &channel.relays {
            scope.spawn(|| channel.forward(objects, name));
        }
    });
    channel
}

impl Channel {
    /// Sets up the machine's part. It is needed again after the machine has booted, or the Service was created.
    pub(crate) fn forward(&self, objects: &Objects, machine: &str) {
        let services = in_release("/api/v1", "services");
        let Some(service) = objects.find(&format!("{services}/{NAME}")) else {
            return;
        };
        let address = service["spec"]["clusterIP"].as_str().unwrap();
        let port = &service["spec"]["ports"][0]["port"];
        let relay = self.relay(machine).port();
        let vm = lab().vm(machine);
        vm.reverse_forward(relay).unwrap();
        let script = format!(
            "systemctl stop {NAME}.socket {NAME}.service 2>/dev/null; \
             ip address replace {address}/32 dev lo && \
             systemd-run --quiet --collect --unit={NAME} --socket-property=ListenStream={address}:{port} \
             --socket-property=NoDelay=yes /usr/lib/systemd/systemd-socket-proxyd 127.0.0.1:{relay}"
        );
        vm.ok(&script).unwrap();
    }

    /// Leads the machine to this replica. A connection that it has to another one ends.
    pub(crate) fn point_to(&self, machine: &str, replica: &Replica) {
        self.relay(machine).lead_to(replica.channel_port());
    }

    /// The same for all machines, as after the controller's pod was replaced.
    pub(crate) fn point_all_to(&self, replica: &Replica) {
        for (name, _) in &self.relays {
            self.point_to(name, replica);
        }
    }

    /// Lets nothing pass between the machine and the controller, and tells neither. The machine's volumes are not concerned.
    pub(crate) fn cut(&self, machine: &str) {
        self.relay(machine).cut();
    }

    /// Ends a cut. What was sent meanwhile arrives now, unless its connection has ended.
    pub(crate) fn restore(&self, machine: &str) {
        self.relay(machine).restore();
    }

    fn relay(&self, machine: &str) -> &Relay {
        let found = self.relays.iter().find(|(name, _)| *name == machine);
        &found.unwrap_or_else(|| panic!("no machine {machine}")).1
    }
}
