//! The invariants that the crash tests check before and after every act. "Host" here means an NVMe host, that is, a node.

use super::*;

/// The rules that depend on the scenario.
#[derive(Debug, Clone, Copy)]
pub(super) struct Rules {
    /// Whether at most one host may write to the volume at any time.
    pub(super) single_writer: bool,
    /// Whether another volume is in node0's subsystem for this pool.
    pub(super) has_neighbour: bool,
}

/// The hosts that can send requests to the volume.
fn connected_hosts(world: &World) -> BTreeSet<&String> {
    let exposes_volume = |nqn: &String| {
        let mut namespaces = world
            .subsystems
            .get(nqn)
            .into_iter()
            .flat_map(|s| &s.namespaces);
        namespaces.any(|n| n.nsid != NEIGHBOUR && !n.is_inaccessible)
    };
    let controllers = world.controllers.iter();
    controllers
        .filter(|(nqn, _)| exposes_volume(nqn))
        .map(|(_, host)| host)
        .collect()
}

/// Whether the host is among a subsystem's allowed hosts. An agent may have added it and died before it wrote the status.
fn is_allowed_host(world: &World, host: &String) -> bool {
    let mut subsystems = world.subsystems.values();
    subsystems.any(|s| s.allowed_hosts.contains(host))
}

impl Rules {
    /// Checks the invariants that hold before and after every act. `volume` is `None` after the deletion.
    pub(super) fn check(self, world: &World, volume: Option<&Volume>) {
        self.check_neighbour(world);
        let connected = connected_hosts(world);
        if self.single_writer {
            // A request in flight can write even when its host is disconnected.
            let in_flight = world
                .in_flight
                .iter()
                .filter(|(_, nsid, _)| *nsid != NEIGHBOUR);
            let mut writers = connected.clone();
            writers.extend(in_flight.map(|(_, _, host)| host));
            assert!(writers.len() <= 1, "rule 4: two writers: {writers:?}");
        }
        let Some(volume) = volume else {
            return assert!(
                connected.is_empty(),
                "rule 4: {connected:?} are still connected to a deleted volume"
            );
        };
        let status = &volume.status;
        for shown in world.sizes_seen_by_hosts.values() {
            let reported = status.actual_capacity.unwrap_or(0);
            assert!(
                reported <= *shown,
                "rule 9: the status says {reported} bytes, hosts see {shown}"
            );
        }
        check_read_only(world);
        for host in connected {
            let mapped = status
                .mapped_initiators
                .iter()
                .any(|m| m.initiator_id == *host);
            assert!(
                mapped
                    || status.published_initiators.contains(host)
                    || is_allowed_host(world, host),
                "rule 4: the status says that {host} is fenced, and it is not"
            );
        }
    }

    /// The other volume in node0's subsystem must never be affected.
    fn check_neighbour(self, world: &World) {
        if !self.has_neighbour {
            return;
        }
        let (nqn, host) = (pool_nqn("node0"), names::host_nqn("node0"));
        let mut namespaces = world.subsystems[&nqn].namespaces.iter();
        assert!(namespaces.any(|n| n.nsid == NEIGHBOUR && n.enabled && !n.is_inaccessible));
        assert!(
            world.controllers.contains(&(nqn.clone(), host.clone())),
            "the neighbour volume lost its controller"
        );
        assert!(
            world.in_flight.contains(&(nqn, NEIGHBOUR, host)),
            "the neighbour volume lost its in-flight requests"
        );
    }
}

/// A readers' namespace must refuse writes whenever a host reaches it; a writer's namespace must not.
fn check_read_only(world: &World) {
    for (nqn, host) in &world.controllers {
        let subsystem = &world.subsystems[nqn];
        let mut namespaces = subsystem.namespaces.iter();
        // Skip a subsystem with no accessible namespace, because there is nothing to write to.
        if !namespaces.any(|n| n.nsid != NEIGHBOUR && !n.is_inaccessible) {
            continue;
        }
        let is_for_readers = matches!(Subsystem::parse(nqn), Some(Subsystem::Readers { .. }));
        let is_protected = world.protected.contains(nqn);
        assert_eq!(
            is_for_readers, is_protected,
            "rule 5: exactly the readers' subsystems must be write-protected ({host})"
        );
    }
}

impl Simulation {
    /// Checks the final state: every admitted host finds its namespace, and no other host or namespace is left.
    pub(super) fn check_settled(&self) {
        let Some(volume) = self.volume() else { return };
        let world = self.world();
        let status = &volume.status;
        for host in connected_hosts(&world) {
            let mut mapped = status.mapped_initiators.iter();
            assert!(
                mapped.any(|m| m.initiator_id == *host),
                "rule 4: {host} is still connected"
            );
        }
        for admission in volume.namespaces() {
            let subsystem = &world.subsystems[&admission.target_nqn];
            let mut namespaces = subsystem.namespaces.iter();
            let found = namespaces
                .find(|n| n.nsid == admission.nsid)
                .expect("every admission has a namespace");
            assert_eq!(Some(found.uuid), admission.device_uuid);
            assert_eq!(Some(found.nguid), admission.nguid());
            assert!(subsystem.allowed_hosts.contains(&admission.initiator_id));
        }
        let all = world.subsystems.values().flat_map(|s| &s.namespaces);
        let nsids: BTreeSet<_> = volume.namespaces().iter().map(|a| a.nsid).collect();
        assert_eq!(
            all.filter(|n| n.nsid != NEIGHBOUR).count(),
            nsids.len(),
            "every namespace belongs to an admission"
        );
    }
}
