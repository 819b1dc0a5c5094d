//! Makes, grows and removes layers.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Instant;

use zvolt_kernel::SysError;
use zvolt_kernel::block::{self, DevId, SizeAndAccess};
use zvolt_kernel::dm::{self, Control};
use zvolt_kernel::error::Errno;
use zvolt_kernel::nvme::flushes;

use super::table::{Zeroing, table};
use super::{Layer, above, is_published, zeroes_fully};
use crate::model::names::{self, Tag};
use crate::node::{Error, Roots};
use crate::ops::Locked as _;
use crate::ops::bounded::{Background, bounded};

/// The layers of this node.
#[derive(Debug)]
pub(crate) struct Layers {
    roots: Roots,
    state: Mutex<State>,
    turn_ended: Condvar,
}

#[derive(Debug, Default)]
struct State {
    /// The layers of each volume. Nothing else leads from a volume to a layer whose disk is gone.
    by_volume: HashMap<Tag, HashSet<Layer>>,
    /// The disks that a pod may have without a layer: those that were there before this process, and those that it has published so.
    maybe_bare: HashSet<String>,
    /// The layers that a thread is changing.
    busy: HashSet<Layer>,
}

/// The right to change one layer.
struct Turn {
    layers: Arc<Layers>,
    layer: Layer,
}

impl Layers {
    pub(crate) fn new(roots: &Roots) -> Arc<Self> {
        Arc::new(Self {
            roots: roots.clone(),
            state: Mutex::default(),
            turn_ended: Condvar::new(),
        })
    }

    /// Finds what earlier processes have left. `disks` are the NVMe disks of all volumes.
    pub(crate) fn take_over(&self, disks: HashSet<String>) -> Result<(), SysError> {
        self.state.locked().maybe_bare = disks;
        for layer in Layer::all(&self.roots.sys)? {
            self.remember(&layer);
        }
        Ok(())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.state.locked().by_volume.is_empty()
    }

    pub(crate) fn volumes(&self) -> Vec<Tag> {
        self.state.locked().by_volume.keys().copied().collect()
    }

    fn known(&self, volume: &Tag) -> HashSet<Layer> {
        let state = self.state.locked();
        state.by_volume.get(volume).cloned().unwrap_or_default()
    }

    /// Whether a pod may have this disk itself. Only then must a publish search the mount table.
    pub(crate) fn may_be_bare(&self, disk: &str) -> bool {
        self.state.locked().maybe_bare.contains(disk)
    }

    /// Notes that a pod gets this disk itself.
    pub(crate) fn note_bare(&self, disk: String) {
        self.state.locked().maybe_bare.insert(disk);
    }

    /// The layers of a volume that has these disks now. That includes unfinished layers, and those whose disk is gone.
    pub(crate) fn of_volume(
        &self,
        volume: &str,
        disks: &BTreeSet<String>,
    ) -> Result<Vec<Layer>, SysError> {
        let sys = &self.roots.sys;
        let known = self.known(&names::tag(volume));
        let mut found = BTreeSet::from_iter(known.iter().map(|layer| layer.disk));
        // A command may have made a layer, or a crash may have left one without a table, which sysfs does not show.
        if !disks.is_empty()
            && dm::is_loaded(sys)
            && let Ok(control) = Control::open(&self.roots.dev)
        {
            for name in disks {
                if let Some(disk) = block::number(sys, name)?
                    && control.find(&Layer::new(volume, disk).name())?.is_some()
                {
                    found.insert(disk);
                }
            }
        }
        Ok(found
            .into_iter()
            .map(|disk| Layer::new(volume, disk))
            .collect())
    }

    /// Makes or finishes a layer, and returns its number and its device node. The caller has verified the disk, and holds it open.
    /// Returns `None` with a warning if the disk cannot have a layer, because the volume works in all other respects.
    pub(crate) fn make(
        self: &Arc<Self>,
        layer: &Layer,
        deadline: Instant,
    ) -> Result<Option<(DevId, block::Node)>, Error> {
        self.change(layer, deadline, Turn::make)
    }

    /// Gives a layer the size that its disk has now.
    pub(crate) fn grow(self: &Arc<Self>, layer: &Layer, deadline: Instant) -> Result<(), Error> {
        self.change(layer, deadline, Turn::follow_disk)
    }

    /// Removes a layer, unless a path still leads to its number.
    pub(crate) fn remove(self: &Arc<Self>, layer: &Layer, deadline: Instant) -> Result<(), Error> {
        self.change(layer, deadline, Turn::remove)
    }

    /// Updates the layers whose disk has changed, and removes those whose disk is gone, in the background. Both happen to a disk without
    /// a call on this node.
    pub(crate) fn follow_disks(self: &Arc<Self>, volumes: &BTreeSet<Tag>) {
        for volume in volumes {
            for layer in self.known(volume) {
                let work = match layer.disk_name(&self.roots.sys) {
                    None => Turn::remove,
                    Some(disk) if self.is_outdated(&disk) == Ok(true) => Turn::follow_disk,
                    Some(_) => continue,
                };
                let Some(turn) = self.wait_for_turn(&layer, Instant::now()) else {
                    continue;
                };
                // If no thread can be started, the next check tries again.
                drop(Background::start("layer", move || {
                    if let Err(error) = work(&turn) {
                        tracing::warn!(%error, volume = layer.volume, "its raw device could not follow a change of its disk");
                    }
                }));
            }
        }
    }

    /// Whether the disk has grown, or has got a write cache by a move. A table takes over both only when it is put in force.
    fn is_outdated(&self, disk: &str) -> Result<bool, SysError> {
        let sys = &self.roots.sys;
        let Some(upper) = above(sys, disk)? else {
            return Ok(false);
        };
        let size =
            |name: &str| block::extent(sys, name).map(|found| found.map(|extent| extent.bytes));
        Ok(size(&upper)? < size(disk)? || flushes::are_lost_above(sys, disk, &upper)?)
    }

    /// A new table waits for the requests in flight, which a dead target does not answer. So the work has a thread of its own (rule 10).
    fn change<T: Send + 'static>(
        self: &Arc<Self>,
        layer: &Layer,
        deadline: Instant,
        work: fn(&Turn) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let outcome = match self.wait_for_turn(layer, deadline) {
            Some(turn) => bounded("layer", deadline, move || work(&turn))?,
            None => None,
        };
        outcome.unwrap_or_else(|| {
            Err(Error::deadline_exceeded(format!(
                "the raw device {} waits for requests that the target has not answered: bring the storage host back and call again",
                layer.name()
            )))
        })
    }

    fn wait_for_turn(self: &Arc<Self>, layer: &Layer, deadline: Instant) -> Option<Turn> {
        let left = deadline.saturating_duration_since(Instant::now());
        let is_busy = |state: &mut State| state.busy.contains(layer);
        let waited = self
            .turn_ended
            .wait_timeout_while(self.state.locked(), left, is_busy);
        let (mut state, _) = waited.unwrap_or_else(PoisonError::into_inner);
        state.busy.insert(layer.clone()).then(|| Turn {
            layers: self.clone(),
            layer: layer.clone(),
        })
    }

    fn remember(&self, layer: &Layer) {
        let (mut state, tag) = (self.state.locked(), names::tag(&layer.volume));
        state
            .by_volume
            .entry(tag)
            .or_default()
            .insert(layer.clone());
    }

    fn forget(&self, layer: &Layer) {
        let (mut state, tag) = (self.state.locked(), names::tag(&layer.volume));
        if let Some(layers) = state.by_volume.get_mut(&tag) {
            layers.remove(layer);
            if layers.is_empty() {
                state.by_volume.remove(&tag);
            }
        }
    }
}

impl Turn {
    fn make(&self) -> Result<Option<(DevId, block::Node)>, Error> {
        let Roots { sys, dev, .. } = &self.layers.roots;
        let (disk, extent) = self.disk()?;
        let existing = above(sys, &disk)?;
        let control = match Control::open(dev) {
            Err(error) if existing.is_none() && is_unavailable(error.errno) => {
                self.warn(&error, "modprobe dm-mod");
                return Ok(None);
            }
            opened => opened?,
        };
        let name = self.layer.name();
        // lsblk takes the type of a device from the first word of its UUID, and some programs accept only the type `disk`.
        let id = control.create(&name, &format!("DISK-{name}"))?;
        self.layers.remember(&self.layer);
        let fits = match &existing {
            Some(upper) => {
                // An unstage may have left it to a loop device that kubelet has forgotten.
                control.keep(&name)?;
                block::extent(sys, upper)? == Some(extent)
            }
            None => false,
        };
        if !fits {
            let zeroing = self.choose_zeroing(&disk, existing.as_deref())?;
            match self.activate(&control, zeroing, extent) {
                Err(error)
                    if error.errno == Errno::EBUSY
                        && existing.is_none()
                        && block::is_held(&dev.join(&disk))? =>
                {
                    self.remove()?;
                    self.warn(&error, "stop what holds the disk (zvolt holders)");
                    return Ok(None);
                }
                outcome => outcome?,
            }
        }
        // Only the device tells whether this kernel takes the chunk size from the table.
        let upper = block::kernel_name(sys, id)?;
        if !zeroes_fully(&self.layers.roots, &upper)? {
            match self.activate(&control, Zeroing::Hide, extent) {
                Err(error) if error.errno == Errno::EINVAL => {
                    self.warn(&error, "modprobe dm-delay")
                }
                outcome => outcome?,
            }
        }
        self.check_size(&upper, extent)?;
        self.layers.state.locked().maybe_bare.remove(&disk);
        Ok(Some((id, block::node(sys, dev, id)?)))
    }

    fn follow_disk(&self) -> Result<(), Error> {
        let roots = &self.layers.roots;
        let (disk, extent) = self.disk()?;
        let Some(upper) = above(&roots.sys, &disk)? else {
            return Ok(());
        };
        if self.layers.is_outdated(&disk)? {
            let zeroing = self.choose_zeroing(&disk, Some(&upper))?;
            self.activate(&Control::open(&roots.dev)?, zeroing, extent)?;
        }
        self.check_size(&upper, extent)
    }

    fn remove(&self) -> Result<(), Error> {
        let roots = &self.layers.roots;
        let control = Control::open(&roots.dev)?;
        let name = self.layer.name();
        // A device without a table has no kernel name yet.
        if let Some(id) = control.find(&name)?
            && let Ok(upper) = block::kernel_name(&roots.sys, id)
            && is_published(roots, &upper)?
        {
            return Ok(());
        }
        control.remove(&name)?;
        self.layers.forget(&self.layer);
        Ok(())
    }

    /// A layer that hides the request goes on doing so, because its pod must not meet a table that is only being tried.
    fn choose_zeroing(&self, disk: &str, upper: Option<&str>) -> Result<Zeroing, SysError> {
        let roots = &self.layers.roots;
        if zeroes_fully(roots, disk)? {
            return Ok(Zeroing::Pass);
        }
        if let Some(upper) = upper
            && block::extent(&roots.sys, upper)?.is_some_and(|extent| extent.bytes > 0)
            && block::largest_zeroing(&roots.sys, &roots.proc, upper)? == 0
        {
            return Ok(Zeroing::Hide);
        }
        Ok(match block::splits_zeroing_at_chunks(&roots.proc) {
            true => Zeroing::Split,
            false => Zeroing::Pass,
        })
    }

    fn activate(
        &self,
        control: &Control,
        zeroing: Zeroing,
        extent: SizeAndAccess,
    ) -> Result<(), SysError> {
        let name = self.layer.name();
        control.load(
            &name,
            &table(zeroing, self.layer.disk, extent.bytes),
            extent.access,
        )?;
        control.resume(&name)
    }

    /// The kernel name and the size of the disk below.
    fn disk(&self) -> Result<(String, SizeAndAccess), Error> {
        let sys = &self.layers.roots.sys;
        if let Some(name) = self.layer.disk_name(sys)
            && let Some(extent) = block::extent(sys, &name)?
        {
            return Ok((name, extent));
        }
        Err(Error::unavailable(format!(
            "the disk of volume {} is gone: call again",
            self.layer.volume
        )))
    }

    /// Reads the size back (rule 9).
    fn check_size(&self, upper: &str, disk: SizeAndAccess) -> Result<(), Error> {
        match block::extent(&self.layers.roots.sys, upper)? {
            Some(found) if found.bytes >= disk.bytes => Ok(()),
            _ => Err(Error::unavailable(format!(
                "/dev/{upper} does not have the {} bytes of volume {} yet: call again",
                disk.bytes, self.layer.volume
            ))),
        }
    }

    fn warn(&self, error: &SysError, remedy: &str) {
        tracing::warn!(
            %error,
            volume = self.layer.volume,
            "zeroing more than 32 MiB of this raw volume at once may leave old data: {remedy}, then stop its pods and start them again"
        );
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.layers.state.locked().busy.remove(&self.layer);
        self.layers.turn_ended.notify_all();
    }
}

/// Whether an error of the control device says that this node lacks device-mapper, or forbids it. Other errors may pass.
fn is_unavailable(errno: Errno) -> bool {
    matches!(
        errno,
        Errno::ENOENT | Errno::ENODEV | Errno::ENXIO | Errno::EPERM | Errno::EACCES
    )
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::node::ErrorKind;
    use crate::node::tests::fixtures::NVME;

    #[test]
    fn rule_10_a_call_waits_for_a_blocked_change_only_until_its_deadline() {
        let layers = Layers::new(&Roots::default());
        let layer = Layer::new("pvc-1", NVME);
        let blocked = layers.wait_for_turn(&layer, Instant::now()).unwrap();
        let within = |millis| {
            layers.change(
                &layer,
                Instant::now() + Duration::from_millis(millis),
                |_| Ok(()),
            )
        };
        assert_eq!(within(10).unwrap_err().kind, ErrorKind::DeadlineExceeded);
        drop(blocked);
        within(60_000).unwrap();
    }
}
