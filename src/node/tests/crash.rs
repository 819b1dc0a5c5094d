//! Crash tests: each call is interrupted after every step, and planned again from the state that is left. The result must always
//! be the same, for every kind of block volume and every way to attach one.

use super::*;

/// The simulated state of one volume on a node.
#[derive(Clone, Debug, Default, PartialEq)]
struct World {
    connected: bool,
    /// Whether the kernel refuses writes to the zvol on this machine.
    refuses_writes: bool,
    directory: bool,
    mounted: bool,
    grown: bool,
    /// Whether the target path exists.
    entry: bool,
    /// Whether the volume is mounted on the target path.
    bound: bool,
}

/// A kind of volume, and how it is attached.
#[derive(Clone, Copy, Debug)]
struct Case {
    content: Content,
    device_kind: DeviceKind,
    access: Access,
    /// Whether it shares its subsystem with others, so that its controller stays.
    is_pooled: bool,
}

impl Case {
    fn all() -> Vec<Self> {
        let mut all = Vec::new();
        for content in [ext4(), Content::Raw] {
            for device_kind in [DeviceKind::Nvme, DeviceKind::Zvol] {
                for access in [Access::ReadWrite, Access::ReadOnly] {
                    all.push(Self {
                        content,
                        device_kind,
                        access,
                        is_pooled: false,
                    });
                }
            }
            all.push(Self {
                content,
                device_kind: DeviceKind::Nvme,
                access: Access::ReadWrite,
                is_pooled: true,
            });
        }
        all
    }

    fn is_raw(self) -> bool {
        self.content == Content::Raw
    }

    fn stage_request(self) -> StageRequest {
        match self.access {
            Access::ReadWrite if self.is_pooled => pooled::request(self.content),
            Access::ReadWrite => request(self.content),
            Access::ReadOnly => read_only(self.content),
        }
    }

    fn publish_request(self) -> PublishRequest {
        let mut request = publish_request(self.content, self.access);
        request.stage = self.stage_request();
        request
    }

    fn device(self) -> MountedDevice {
        match self.device_kind {
            DeviceKind::Nvme if self.is_pooled => pooled::mounted(),
            DeviceKind::Nvme => nvme_mount("pvc-1", 1),
            DeviceKind::Zvol => zvol_mount("pvc-1"),
        }
    }

    fn staging(self, world: &World) -> PathState {
        match (world.mounted, world.directory) {
            (true, _) => PathState::Mount(self.device()),
            (false, true) => PathState::Directory,
            (false, false) => PathState::Missing,
        }
    }

    fn target(self, world: &World) -> PathState {
        match (world.bound, world.entry, self.is_raw()) {
            (true, _, false) => PathState::Mount(self.device()),
            (true, _, true) => PathState::BoundDevice(self.device()),
            (false, true, false) => PathState::Directory,
            (false, true, true) => PathState::EmptyFile,
            (false, false, _) => PathState::Missing,
        }
    }

    fn controllers(self, world: &World) -> Vec<nvme::Controller> {
        match world.connected {
            true => vec![controller("live")],
            false => vec![],
        }
    }

    fn stage(self, world: &World) -> Plan {
        let mut observed = stage_state(self.staging(world), self.controllers(world));
        observed.staging_access = self.access;
        match self.device_kind {
            DeviceKind::Nvme => boxed(Nvme::plan(&self.stage_request(), &observed)),
            DeviceKind::Zvol => boxed(Zvol::plan(&self.stage_request(), &observed)),
        }
    }

    fn unstage(self, world: &World) -> Plan {
        let mut observed = unstage_state(self.staging(world), self.controllers(world));
        observed.is_pooled = self.is_pooled && world.connected;
        if self.is_pooled {
            observed.controllers.clear(); // A pooled volume has no controllers of its own.
        }
        observed.zvol = world.refuses_writes.then_some((ZVOL, Access::ReadOnly));
        boxed(unstage("pvc-1", &observed))
    }

    fn publish(self, world: &World) -> Plan {
        let mut observed = publish_state(self.staging(world), self.target(world));
        observed.device_kind = self.device_kind;
        observed.staging_access = self.access;
        observed.target_access = self.access;
        observed.device = self.is_raw().then(|| self.device().dev);
        boxed(publish(&self.publish_request(), &observed))
    }

    fn unpublish(self, world: &World) -> Plan {
        boxed(unpublish("pvc-1", &self.target(world)))
    }

    /// Simulates a crash after each step in turn, and checks that a retry always reaches the same final state. Returns that state.
    fn crash_everywhere(self, begin: &World, plan: impl Fn(&World) -> Plan) -> World {
        let finish = |mut world: World| {
            for step in plan(&world) {
                step.apply(self, &mut world);
            }
            world
        };
        let end = finish(begin.clone());
        let steps = plan(begin);
        for stop in 0..=steps.len() {
            let mut world = begin.clone();
            steps[..stop].iter().for_each(|s| s.apply(self, &mut world));
            assert_eq!(finish(world), end, "{self:?}: stopped after {stop} steps");
        }
        let again = finish(end.clone());
        assert_eq!(again, end, "{self:?}: a repeated call changes nothing");
        end
    }
}

/// A plan of any call.
type Plan = Vec<Box<dyn Simulated>>;

fn boxed<S: Simulated + 'static>(plan: Result<Vec<S>, Error>) -> Plan {
    let steps = plan.expect("a plan").into_iter();
    steps.map(|step| Box::new(step) as _).collect()
}

trait Simulated {
    /// Applies the step to the simulated state, and checks what must hold before it.
    fn apply(&self, case: Case, world: &mut World);
}

impl World {
    fn set_access(&mut self, access: Access) {
        assert!(!self.bound, "writes are not allowed under a reader");
        self.refuses_writes = access == Access::ReadOnly;
    }

    fn disconnect(&mut self) {
        assert!(!self.mounted && !self.bound);
        self.connected = false;
    }
}

impl Simulated for NvmeStep {
    fn apply(&self, _: Case, world: &mut World) {
        world.connected |= *self == Self::Connect;
    }
}

impl Simulated for ZvolStep {
    fn apply(&self, _: Case, world: &mut World) {
        match self {
            Self::SetAccess(access) => world.set_access(*access),
            Self::Disconnect(_) => world.disconnect(),
            Self::CheckUnused | Self::AwaitZvol | Self::Verify => {}
        }
    }
}

impl<D: Simulated> Simulated for StageStep<D> {
    fn apply(&self, case: Case, world: &mut World) {
        match self {
            Self::Device(step) => step.apply(case, world),
            Self::Unmount => world.mounted = false,
            Self::MakeDirectory => {
                assert!(!case.is_raw());
                world.directory = true;
            }
            Self::Mount => {
                assert!(world.directory && !case.is_raw());
                assert!(world.connected == (case.device_kind == DeviceKind::Nvme));
                assert_eq!(
                    world.refuses_writes,
                    case.device_kind == DeviceKind::Zvol && case.access == Access::ReadOnly
                );
                world.mounted = true;
            }
            Self::Grow => {
                assert!(world.mounted && case.access == Access::ReadWrite);
                world.grown = true;
            }
        }
    }
}

impl Simulated for PublishStep {
    fn apply(&self, case: Case, world: &mut World) {
        match self {
            Self::Verify(_) | Self::MakeLayer(_) => {}
            Self::Unmount => world.bound = false,
            Self::MakeDirectory | Self::MakeFile => {
                assert_eq!(*self == Self::MakeFile, case.is_raw());
                world.entry = true;
            }
            Self::Bind(_) | Self::BindNode(_) => {
                assert!(world.entry && (world.mounted || case.is_raw()));
                world.bound = true;
            }
        }
    }
}

impl Simulated for UnpublishStep {
    fn apply(&self, _: Case, world: &mut World) {
        match self {
            Self::Unmount => world.bound = false,
            Self::RemoveDirectory | Self::RemoveFile => {
                assert!(!world.bound);
                world.entry = false;
            }
        }
    }
}

impl Simulated for UnstageStep {
    fn apply(&self, _: Case, world: &mut World) {
        match self {
            Self::AllowWrites(_) => world.set_access(Access::ReadWrite),
            Self::Unmount => world.mounted = false,
            Self::Disconnect => world.disconnect(),
            Self::DropCopies
            | Self::RemoveLayer(_)
            | Self::FlushZvol(_)
            | Self::CheckUnused
            | Self::Flush => {}
        }
    }
}

#[test]
fn crash_after_any_step_the_next_plan_finishes() {
    for case in Case::all() {
        let staged = case.crash_everywhere(&World::default(), |world| case.stage(world));
        assert_eq!(staged.connected, case.device_kind == DeviceKind::Nvme);
        assert_eq!(staged.mounted, !case.is_raw());
        let published = case.crash_everywhere(&staged, |world| case.publish(world));
        assert!(published.bound);
        let unpublished = case.crash_everywhere(&published, |world| case.unpublish(world));
        assert_eq!(unpublished, staged, "{case:?}");
        let unstaged = case.crash_everywhere(&unpublished, |world| case.unstage(world));
        assert_eq!(unstaged.connected, case.is_pooled);
        assert!(
            !unstaged.mounted && !unstaged.refuses_writes,
            "{case:?}: {unstaged:?}"
        );
    }
}

/// An interrupted stage that is never repeated: unstage must still remove everything.
#[test]
fn crash_in_a_stage_is_undone_by_unstage() {
    for case in Case::all() {
        let steps = case.stage(&World::default());
        for stop in 0..=steps.len() {
            let mut world = World::default();
            steps[..stop].iter().for_each(|s| s.apply(case, &mut world));
            for step in case.unstage(&world) {
                step.apply(case, &mut world);
            }
            assert!(
                (!world.connected || case.is_pooled) && !world.mounted && !world.refuses_writes,
                "{case:?}: {world:?} after {stop} steps"
            );
        }
    }
}
