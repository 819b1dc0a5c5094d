//! Checks that volumes could fail over to this host, while they still belong to their old one.

use std::collections::BTreeMap;

use super::inquiry::{Inquiry, Sought};
use super::rivals::Rivals;
use crate::agent::copies::holder::{Held, KeyUse};
use crate::agent::copies::owner::complete_copy;
use crate::agent::copies::{Copies, busy};
use crate::agent::host::copies::CopyHost;
use crate::agent::host::copy_record::CopyRecord;
use crate::agent::host::failure::Failure;
use crate::agent::volumes::plan::preconditions;
use crate::model::failover_check::{Candidate, Check, CheckResult, Obstacle};
use crate::model::volume::Volume;
use crate::model::volume::copies::{ArrivalKind, Place, parse_moment};
use crate::model::{names, truncate};
use crate::store::{Objects, Store};

/// A volume whose copy could be served, as far as this host alone can tell.
struct Examined {
    /// As it is now.
    volume: Volume,
    place: Place,
    record: CopyRecord,
    /// Whether it is past the point of no return, and only more hosts are declared to be off.
    has_begun: bool,
}

/// The bytes that the thick volumes so far need in each pool.
type Booked = BTreeMap<String, u64>;

impl<S: Store, H: CopyHost> Copies<S, H> {
    /// Blocks.
    pub(super) fn check_failovers(&self, check: &Check) -> CheckResult {
        let mut booked = Booked::new();
        let all = Vec::from_iter(
            check
                .volumes
                .iter()
                .map(|candidate| self.examine(check, candidate, &mut booked)),
        );
        let sought = all.iter().flatten().map(|examined| Sought {
            handle: examined.volume.metadata.name.clone(),
            volume_type: examined.volume.spec.volume_type,
            lineage: examined.record.lineage.clone(),
        });
        let mut hosts = self.peers.names();
        let former = check.volumes.iter().flat_map(|candidate| &candidate.from);
        hosts.extend(former.map(|place| place.node.clone()));
        let replies = &self.inquire(
            hosts,
            &Inquiry {
                copies_of: sought.collect(),
            },
        );
        let obstacles = check
            .volumes
            .iter()
            .zip(all)
            .filter_map(|(candidate, examined)| {
                let outcome = examined.and_then(|examined| {
                    let rivals = Rivals {
                        candidate,
                        volume: &examined.volume,
                        place: &examined.place,
                        record: &examined.record,
                        replies,
                    };
                    rivals.check_hosts_off()?;
                    match examined.has_begun {
                        true => Ok(()),
                        false => rivals
                            .check_reachable()
                            .and(rivals.check_none_is_forgotten()),
                    }
                });
                Some(Obstacle {
                    name: candidate.name.clone(),
                    message: truncate(&outcome.err()?.message, 1000),
                })
            });
        CheckResult {
            id: check.id.clone(),
            obstacles: obstacles.collect(),
        }
    }

    fn examine(
        &self,
        check: &Check,
        candidate: &Candidate,
        booked: &mut Booked,
    ) -> Result<Examined, Failure> {
        let handle = &candidate.name;
        if !names::is_handle(handle) || !names::is_base(&candidate.pool) {
            return Err(busy("a name is malformed"));
        }
        let place = Place {
            node: self.node().to_owned(),
            base: candidate.pool.clone(),
        };
        let entered = self.reconciler.pool_gates.enter(place.pool());
        let _entered =
            entered.ok_or_else(|| busy(format!("{place} is not served at the moment")))?;
        let (volume, has_begun) = match self.stored(self.store().volumes().get(handle))? {
            Some(volume) => {
                self.usable_pool(&place)?;
                let last = volume.last_arrival(ArrivalKind::Failover);
                let has_begun = volume.place() == place
                    && last.is_some_and(|last| last.number == candidate.arrival);
                (volume, has_begun)
            }
            None => {
                // The pool may still belong to a lost store. The failover takes it.
                let pool = self.host().pool(place.pool())?;
                preconditions::usable(place.pool(), None, pool.as_ref(), &self.reconciler.site)?;
                let rebuilt = serde_json::from_str(&candidate.rebuilt);
                (rebuilt.map_err(|_| busy("its Volume is gone"))?, false)
            }
        };
        let mut arrived = volume.clone();
        arrived.relocate(&place, ArrivalKind::Failover);
        // A transfer can have the lock for hours, and ends only with the failover.
        let lock = self.try_lock_copy(handle, &place);
        let found = match &lock {
            Some(_) => self.find(handle, volume.spec.volume_type, &place)?,
            None => self.peek(handle, volume.spec.volume_type, &place)?,
        };
        let (copy, record) = complete_copy(&arrived, found)?;
        if !has_begun {
            self.check_data(&arrived, &copy, candidate)?;
            self.check_services(&arrived)?;
            let booked = booked.entry(place.pool().to_owned()).or_default();
            let needed = self.check_space(&arrived, &copy, *booked)?;
            let key_use = match check.is_dry_run || lock.is_none() {
                true => KeyUse::Try,
                false => KeyUse::Keep,
            };
            self.check_key(&arrived, &copy, key_use)?;
            *booked = booked.saturating_add(needed);
        }
        Ok(Examined {
            volume,
            place,
            record,
            has_begun,
        })
    }

    fn check_data(
        &self,
        volume: &Volume,
        copy: &Held,
        candidate: &Candidate,
    ) -> Result<(), Failure> {
        let as_of = candidate.as_of.as_deref().and_then(parse_moment);
        self.check_image(volume, copy, as_of)?;
        as_of.map_or(Ok(()), |moment| self.check_rollback(copy, moment))
    }
}
