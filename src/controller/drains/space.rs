//! The space that the copies of volumes are yet to take. Pure.

use crate::model::volume::copies::Place;
use crate::model::volume::{Provisioning, Relocation, Volume};

/// Only the agent knows how much data a thin volume has, and it says so when it first tries a copy. Until then we assume this.
#[derive(Clone, Copy)]
pub(super) enum Unmeasured {
    Empty,
    Full,
}

pub(super) fn is_thick(volume: &Volume) -> bool {
    volume.spec.tuning.provisioning == Provisioning::Thick
}

/// The bytes of the volume's data, and how many of them are in `place`.
fn data(volume: &Volume, place: &Place, assumed: Unmeasured) -> (u64, u64) {
    let measured = volume
        .status
        .copies
        .iter()
        .filter_map(|copy| Some(copy.space?.data_bytes));
    let all = measured.max().unwrap_or(match assumed {
        Unmeasured::Empty => 0,
        Unmeasured::Full => volume.spec.capacity,
    });
    let there = volume.copy_at(place).map_or(0, |copy| match copy.as_of {
        Some(_) => all,
        None => copy.progress.map_or(0, |progress| progress.done_bytes),
    });
    (all, there)
}

fn to_copy(volume: &Volume, place: &Place, assumed: Unmeasured) -> u64 {
    let (all, there) = data(volume, place, assumed);
    all.saturating_sub(there)
}

/// The bytes that `place` has to give before it can serve the volume.
pub(super) fn to_serve(volume: &Volume, place: &Place, assumed: Unmeasured) -> u64 {
    if !is_thick(volume) {
        return to_copy(volume, place, assumed);
    }
    let (_, there) = data(volume, place, Unmeasured::Empty);
    volume.spec.capacity.saturating_sub(there)
}

/// The bytes that the volume and its replica are going to take of the pool of `place`. A copy that does not fit takes none.
pub(super) fn coming(volume: &Volume, place: &Place, assumed: Unmeasured) -> u64 {
    let is_coming = |to: &&Place| to.shares_pool_with(place) && volume.missing_space(to).is_none();
    let own = volume.place();
    let served = match volume.relocation() {
        // A thick volume may get its reservation only after its arrival.
        Relocation::Arriving(_) | Relocation::Arrived(_) if is_thick(volume) => Some(&own),
        other => other.moves_to(),
    };
    match (
        served.filter(is_coming),
        volume.spec.replica.as_ref().filter(is_coming),
    ) {
        (Some(to), _) => to_serve(volume, to, assumed),
        (None, Some(replica)) => to_copy(volume, replica, assumed),
        (None, None) => 0,
    }
}
