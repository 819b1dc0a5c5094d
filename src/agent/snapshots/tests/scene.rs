//! A scene is the state of a simulated host and its store. Tests clone it to try different requests from the same starting point.
//!
//! A number stands for the data of a volume: each write stores the next one. An act is one operation of the agent on the host, or one write
//! to the store. Volumes are named `v0`, `v1` and so on, and snapshots `s0`, `s1`.

use std::collections::BTreeMap;

use crate::agent::event_loop;
use crate::agent::host::properties::property_name;
use crate::agent::reconcile::Effects;
use crate::agent::reconcile::object::Reconciled;
use crate::agent::tests::sim::agent::SimAgent;
use crate::agent::tests::sim::zfs::snapshot;
use crate::agent::tests::sim::{Content, SimHost, World};
use crate::model::marks::YES;
use crate::model::names;
use crate::model::snapshot::{Snapshot, SnapshotState};
use crate::model::volume::{State, Volume, reason};
use crate::store::conformance;

/// A request of a client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Request {
    /// Create an empty volume.
    CreateVolume,
    /// Take a snapshot, or a group snapshot, of these volumes.
    CreateSnapshot(Vec<String>),
    /// Create a volume from a snapshot. The fields are the snapshot's name, and the name of the volume that it was taken of.
    Restore(String, String),
    /// Create a volume from this volume.
    Clone(String),
    DeleteVolume(String),
    DeleteSnapshot(String),
}

/// The state that survives a restart of the agent, and the content that the clients expect.
#[derive(Debug, Clone)]
pub(super) struct Scene {
    pub(super) world: World,
    pub(super) volumes: BTreeMap<String, Volume>,
    pub(super) snapshots: BTreeMap<String, Snapshot>,
    /// The expected data of each volume.
    expected_volume_data: BTreeMap<String, u64>,
    /// The expected data of each snapshot, by the names of the snapshot and its source volume.
    expected_snapshot_data: BTreeMap<(String, String), u64>,
    /// Counts the writes to all volumes.
    write_counter: u64,
    pub(super) volumes_made: usize,
    pub(super) snapshots_made: usize,
}

/// Whether the agent crashes while it handles a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Crash<'a> {
    /// The agent does not crash.
    Never,
    /// The agent is killed before the act with this index. The next agent reconciles the volumes in the given order. The optional request
    /// is a deletion that a client makes while no agent is running.
    BeforeAct(usize, Order, Option<&'a Request>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Order {
    ByName,
    Reversed,
}

/// An object that is queued for a reconcile.
#[derive(Debug, Clone)]
enum Work {
    Volume(String),
    Snapshot(String),
}

impl Scene {
    pub(super) fn new() -> Self {
        let host = SimHost::with_pool();
        let world = host.world.lock().unwrap().clone();
        Self {
            world,
            volumes: BTreeMap::new(),
            snapshots: BTreeMap::new(),
            expected_volume_data: BTreeMap::new(),
            expected_snapshot_data: BTreeMap::new(),
            write_counter: 0,
            volumes_made: 0,
            snapshots_made: 0,
        }
    }

    /// All requests that are possible now, if at most `volumes` volumes and `snapshots` snapshots may be created in total.
    pub(super) fn requests(&self, volumes: usize, snapshots: usize) -> Vec<Request> {
        let mut requests = Vec::new();
        let names: Vec<&String> = self.volumes.keys().collect();
        if self.volumes_made < volumes {
            if names.is_empty() && self.snapshots.is_empty() {
                requests.push(Request::CreateVolume);
            }
            requests.extend(names.iter().map(|v| Request::Clone((*v).clone())));
            for (name, snapshot) in &self.snapshots {
                let members = &snapshot.spec.members;
                requests.extend(
                    members
                        .iter()
                        .map(|m| Request::Restore(name.clone(), m.volume_id.clone())),
                );
            }
        }
        if self.snapshots_made < snapshots {
            requests.extend(
                names
                    .iter()
                    .map(|v| Request::CreateSnapshot(vec![(*v).clone()])),
            );
            for (at, second) in names.iter().enumerate() {
                let pairs = names[..at]
                    .iter()
                    .map(|first| vec![(*first).clone(), (*second).clone()]);
                requests.extend(pairs.map(Request::CreateSnapshot));
            }
        }
        requests.extend(names.into_iter().map(|v| Request::DeleteVolume(v.clone())));
        requests.extend(
            self.snapshots
                .keys()
                .map(|s| Request::DeleteSnapshot(s.clone())),
        );
        requests
    }

    /// Applies a request to a copy of this scene, runs the agent until it is idle, checks the result, and writes new data to every volume.
    /// Returns the new scene, or `None` if the agent finished before the act at which it was to be killed.
    pub(super) fn apply(&self, request: &Request, crash: Crash<'_>) -> Option<Self> {
        self.apply_all(std::slice::from_ref(request), crash)
    }

    /// Like [`Self::apply`], with several requests at once.
    pub(super) fn apply_all(&self, requests: &[Request], crash: Crash<'_>) -> Option<Self> {
        let mut next = self.clone();
        let mut agent = next.agent();
        let work: Vec<Work> = requests
            .iter()
            .map(|request| agent.write_request(&mut next, request))
            .collect();
        if let Crash::BeforeAct(act, ..) = crash {
            agent.kill_after(act);
        }
        agent.work(work);
        if let Crash::BeforeAct(_, order, request_while_down) = crash {
            if !agent.is_dead() {
                return None;
            }
            // Only write the request to the store. The next agent finds it when it reconciles all objects.
            let _later = request_while_down.map(|request| agent.write_request(&mut next, request));
            agent.restart_and_reconcile(order);
            if request_while_down.is_some() {
                agent.delete_failed();
            }
        }
        agent.save_state_to(&mut next);
        for request in requests {
            next.expect_content(request);
        }
        next.check(&format!("{requests:?} {crash:?}"));
        next.write_to_volumes();
        Some(next)
    }

    /// An agent with the host and the store of this scene.
    fn agent(&self) -> SimAgent {
        let host = SimHost::default();
        *host.world.lock().unwrap() = self.world.clone();
        let agent = SimAgent::on(host);
        for volume in self.volumes.values() {
            agent.store.volumes.put_as_is(volume.clone());
        }
        for snapshot in self.snapshots.values() {
            agent.store.snapshots.put_as_is(snapshot.clone());
        }
        agent
    }

    /// Records the content that the new volume or snapshot must have.
    fn expect_content(&mut self, request: &Request) {
        match request {
            Request::CreateVolume | Request::Clone(_) | Request::Restore(..) => {
                let name = format!("v{}", self.volumes_made);
                self.volumes_made += 1;
                if self.volumes.contains_key(&name) {
                    let written = match request {
                        Request::Clone(source) => self.expected_volume_data[source],
                        Request::Restore(source, member) => {
                            self.expected_snapshot_data[&(source.clone(), member.clone())]
                        }
                        _ => 0,
                    };
                    self.expected_volume_data.insert(name, written);
                }
            }
            Request::CreateSnapshot(volumes) => {
                let name = format!("s{}", self.snapshots_made);
                self.snapshots_made += 1;
                for volume in volumes {
                    let written = self.expected_volume_data[volume];
                    self.expected_snapshot_data
                        .insert((name.clone(), volume.clone()), written);
                }
            }
            Request::DeleteVolume(_) | Request::DeleteSnapshot(_) => {}
        }
    }

    /// Writes new content to every volume.
    fn write_to_volumes(&mut self) {
        for name in self.volumes.keys() {
            self.write_counter += 1;
            self.expected_volume_data
                .insert(name.clone(), self.write_counter);
            let zvol = self
                .world
                .zvols
                .get_mut(&names::zvol("tank", name))
                .unwrap();
            (zvol.written, zvol.content) = (self.write_counter, Content::Data);
        }
    }

    /// Checks that every volume and snapshot has its content, and that nothing is left of deleted ones.
    fn check(&self, when: &str) {
        let mut wanted_guids = Vec::new();
        for (name, volume) in &self.volumes {
            let path = names::zvol("tank", name);
            assert_eq!(
                volume.status.state,
                State::Ready,
                "{name} {when}: {volume:?}"
            );
            let zvol = self.world.zvols.get(&path);
            let zvol = zvol.unwrap_or_else(|| panic!("{path} is missing after {when}"));
            assert_eq!(
                zvol.written, self.expected_volume_data[name],
                "{name} {when}"
            );
            assert_eq!(zvol.properties[&property_name("uid")], volume.metadata.uid);
        }
        for (name, snapshot) in &self.snapshots {
            let status = &snapshot.status;
            assert_eq!(
                status.state,
                SnapshotState::Ready,
                "{name} {when}: {status:?}"
            );
            for member_status in &status.members {
                let guid: u64 = member_status.guid.parse().unwrap();
                let place = self.world.find_snapshot(guid);
                let (dataset, at) = place.unwrap_or_else(|| {
                    panic!(
                        "snapshot {name} of {} is missing after {when}",
                        member_status.volume_id
                    )
                });
                let found = &self.world.zvols[dataset].snapshots[at];
                let key = (name.clone(), member_status.volume_id.clone());
                assert_eq!(
                    found.written, self.expected_snapshot_data[&key],
                    "{key:?} {when}"
                );
                assert!(!found.is_deferred, "{key:?} {when}");
                assert_eq!(
                    self.world.path_of(guid).as_ref(),
                    Some(&member_status.snapshot_path),
                    "{key:?} has the wrong path in its status after {when}"
                );
                wanted_guids.push(guid);
            }
        }
        for (path, zvol) in &self.world.zvols {
            let name = path.rsplit('/').next().unwrap();
            // A zvol must belong to a Volume, or be a deleted volume's zvol that still holds a snapshot of a Snapshot object.
            let is_live = path.starts_with("tank/csi/block/") && self.volumes.contains_key(name);
            let is_kept = path.starts_with("tank/csi/deleted/")
                && zvol
                    .snapshots
                    .iter()
                    .any(|s| wanted_guids.contains(&s.guid));
            assert!(
                is_live || is_kept,
                "{path} was not cleaned up after {when}: {:?}",
                self.summary()
            );
            for snap in &zvol.snapshots {
                // A snapshot without a Snapshot object may only remain while its deferred destruction waits for a clone.
                let is_used = snap.is_deferred && !self.world.clones_of(snap.guid).is_empty();
                let path = format!("{path}@{}", snap.component);
                assert!(
                    wanted_guids.contains(&snap.guid) || is_used,
                    "{path} was not cleaned up after {when}: {:?}",
                    self.summary()
                );
            }
        }
        assert_eq!(
            self.world.subsystems.len(),
            0,
            "{when}: no volume is published"
        );
    }

    /// The parts of the state that affect later requests. Scenes with equal summaries are equivalent.
    pub(super) fn summary(&self) -> impl Ord + std::fmt::Debug + use<> {
        let zvols: Vec<_> = self
            .world
            .zvols
            .iter()
            .map(|(path, zvol)| {
                let origin = zvol.origin.and_then(|guid| self.world.path_of(guid));
                let snapshots = zvol.snapshots.iter();
                let snapshots: Vec<_> = snapshots
                    .map(|s| (s.component.clone(), s.is_deferred))
                    .collect();
                (path.clone(), origin, snapshots)
            })
            .collect();
        let volumes: Vec<_> = self.volumes.keys().cloned().collect();
        let snapshots: Vec<_> = self.snapshots.keys().cloned().collect();
        let made = (self.volumes_made, self.snapshots_made);
        (zvols, volumes, snapshots, made)
    }
}

impl SimAgent {
    /// Writes a request into the store, as the controller does.
    fn write_request(&self, scene: &mut Scene, request: &Request) -> Work {
        let volume = format!("v{}", scene.volumes_made);
        match request {
            Request::CreateVolume => self.store.volumes.put(conformance::volume(&volume)),
            Request::Clone(source) => {
                let mut wanted = conformance::volume(&volume);
                wanted.spec.source_volume_id = Some(source.clone());
                self.store.volumes.put(wanted);
            }
            Request::Restore(source, member) => {
                let mut wanted = conformance::volume(&volume);
                wanted.spec.source_snapshot_id = Some(format!("{member}@{source}"));
                self.store.volumes.put(wanted);
            }
            Request::CreateSnapshot(sources) => {
                let name = format!("s{}", scene.snapshots_made);
                let members: Vec<&Volume> = sources.iter().map(|v| &scene.volumes[v]).collect();
                self.store.snapshots.put(snapshot(&name, &members));
                return Work::Snapshot(name);
            }
            Request::DeleteVolume(name) => {
                self.store.volumes.change(name, |volume| {
                    volume.metadata.annotations.destroy_data = Some(YES.to_owned());
                });
                self.store.volumes.ask_to_delete(name);
                return Work::Volume(name.clone());
            }
            Request::DeleteSnapshot(name) => {
                self.store.snapshots.ask_to_delete(name);
                return Work::Snapshot(name.clone());
            }
        }
        Work::Volume(volume)
    }

    /// Reconciles until nothing is left to do, as the agent's queues do.
    fn work(&self, mut work: Vec<Work>) {
        let mut left = 200;
        while !work.is_empty() && !self.is_dead() {
            left -= 1;
            assert!(left > 0, "reconciling does not converge: {work:?}");
            let next = work.remove(0);
            let (again, effects) = match next.clone() {
                Work::Volume(name) => self.effects_of::<Volume>(&name),
                Work::Snapshot(name) => self.effects_of::<Snapshot>(&name),
            };
            if again {
                work.push(next);
            }
            work.extend(self.snapshots_moved_from(&effects.moved_from));
        }
    }

    /// Reconciles an object. Returns whether to retry, and the side effects.
    fn effects_of<T: Reconciled>(&self, name: &str) -> (bool, Effects) {
        let outcome = self.reconcile::<T>(name);
        (outcome.retry, outcome.effects)
    }

    /// The snapshots to reconcile again because a rename or a promotion moved them out of these datasets.
    fn snapshots_moved_from(&self, datasets: &[String]) -> Vec<Work> {
        let all = self.store.snapshots.all();
        let concerned = all
            .into_iter()
            .filter(|s| event_loop::was_last_seen_in(s, datasets));
        concerned.map(|s| Work::Snapshot(s.metadata.name)).collect()
    }

    /// Starts a new agent after a crash. It reconciles the volumes in this order, then the snapshots, and then runs garbage collection.
    fn restart_and_reconcile(&mut self, order: Order) {
        self.stop_killing();
        self.restart();
        let mut volumes: Vec<String> = names_of(&self.store.volumes.all());
        if order == Order::Reversed {
            volumes.reverse();
        }
        self.work(volumes.into_iter().map(Work::Volume).collect());
        let snapshots = names_of(&self.store.snapshots.all());
        self.work(snapshots.into_iter().map(Work::Snapshot).collect());
        let moved = self.reconciler.collect_garbage("tank");
        self.work(self.snapshots_moved_from(&moved));
    }

    /// Deletes volumes and snapshots whose source is gone, as the controller does.
    fn delete_failed(&self) {
        for volume in self.store.volumes.all() {
            if volume.status.state == State::Error {
                assert_eq!(volume.status.conditions[0].reason, reason::SOURCE_MISSING);
                self.store.volumes.ask_to_delete(&volume.metadata.name);
                self.work(vec![Work::Volume(volume.metadata.name)]);
            }
        }
        for snapshot in self.store.snapshots.all() {
            if snapshot.status.state == SnapshotState::Error {
                assert_eq!(snapshot.why_not_ready().unwrap().0, reason::SOURCE_MISSING);
                self.store.snapshots.ask_to_delete(&snapshot.metadata.name);
                self.work(vec![Work::Snapshot(snapshot.metadata.name)]);
            }
        }
    }

    /// Asserts that no garbage collection is pending, and copies the state of the host and the store into `scene`.
    fn save_state_to(self, scene: &mut Scene) {
        assert!(
            !self.reconciler.take_full_gc_request(),
            "a garbage collection is still pending"
        );
        scene.world = self.host.world.lock().unwrap().clone();
        scene.volumes = by_name(self.store.volumes.all());
        scene.snapshots = by_name(self.store.snapshots.all());
    }
}

fn names_of<T: Reconciled>(objects: &[T]) -> Vec<String> {
    objects.iter().map(|o| o.metadata().name.clone()).collect()
}

fn by_name<T: Reconciled>(objects: Vec<T>) -> BTreeMap<String, T> {
    let named = objects.into_iter();
    named.map(|o| (o.metadata().name.clone(), o)).collect()
}
