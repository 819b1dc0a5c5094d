//! ControllerPublishVolume and ControllerUnpublishVolume. A node that holds a volume is never displaced silently (rule 4).

use std::collections::HashMap;
use std::time::Instant;

use crate::controller::context::{Controller, finish};
use crate::controller::holders::{
    Consumer, check_publish, conflict, matches_host, not_ready, publish_context, volume_not_found,
};
use crate::controller::wait::{wait_until, within, write};
use crate::model::error::{Error, ErrorKind};
use crate::model::event;
use crate::model::names;
use crate::model::quote;
use crate::model::volume::{DirectAdmission, MAPPED_INITIATORS, MappedInitiator, State, Volume};
use crate::ops::Timeline;
use crate::store::{Objects, Store};

impl<S: Store> Controller<S> {
    /// Admits the node, and returns the publish context. For a read-only node, the agent makes the target refuse
    /// writes before it admits the node (rule 5).
    pub async fn publish(
        &self,
        handle: &str,
        consumer: &Consumer,
        deadline: Instant,
    ) -> Result<HashMap<String, String>, Error> {
        let mut timeline = self.timeline("ControllerPublishVolume", handle);
        let outcome = self
            .run_publish(&mut timeline, handle, consumer, deadline)
            .await;
        publish_context(&finish(timeline, outcome)?, consumer)
    }

    async fn run_publish(
        &self,
        timeline: &mut Timeline,
        handle: &str,
        consumer: &Consumer,
        deadline: Instant,
    ) -> Result<Volume, Error> {
        let watch = &mut self.store.volumes().watch(Some(handle));
        let (node, host) = (&consumer.node, &consumer.host);
        let mut volume = self.find_volume(handle, deadline).await?;
        if !self.config.has_consumer(node) {
            return Err(Error::not_found(format!(
                "node {} is not among the consumers of this storage: add it by --consumer",
                quote(node)
            )));
        }
        if volume.is_changing_pools() {
            let what = "has not arrived in its new pool";
            let arrived = wait_until(watch, Some(volume), deadline, what, |volume| {
                let Some(volume) = volume else {
                    return Some(Err(volume_not_found(handle)));
                };
                (!volume.is_changing_pools()).then(|| Ok(volume.clone()))
            });
            volume = timeline.wait("volume.await-arrived", arrived).await?;
        }
        if volume.needs_conversion_for(consumer.capability.volume_mode) {
            let converted = Box::pin(self.convert(handle, &consumer.capability, deadline));
            volume = timeline.wait("volume.convert", converted).await?;
        }
        self.check_publish(&volume, consumer)?;
        if !volume.is_mapped(host) && volume.is_published(host) {
            // An earlier unpublish of this node has timed out: its fence must be complete before the node is admitted
            // again.
            let what = format!("has not been taken from node {node}, which is still being fenced,");
            let fenced = wait_until(watch, Some(volume), deadline, &what, |volume| {
                let Some(volume) = volume else {
                    return Some(Err(volume_not_found(handle)));
                };
                (!volume.is_published(host)).then(|| Ok(volume.clone()))
            });
            volume = timeline.wait("volume.await-fenced", fenced).await?;
        }
        let is_new_mapping = !volume.is_mapped(host);
        if is_new_mapping {
            volume = timeline
                .wait("volume.map", self.map_host(volume, consumer, deadline))
                .await?;
        }
        let what = format!("has not been exported to node {node}");
        let admitted = wait_until(watch, Some(volume), deadline, &what, |volume| {
            let Some(volume) = volume else {
                return Some(Err(volume_not_found(handle)));
            };
            // Keep waiting: either this state predates our mapping, or someone has unmapped the node in the meantime.
            if !volume.is_mapped(host) {
                return None;
            }
            match volume.status.state {
                State::Error => Some(Err(not_ready(volume))),
                _ if volume.is_deleting() => Some(Err(not_ready(volume))),
                _ if volume.is_changing_pools() => None,
                _ => volume.is_published(host).then(|| Ok(volume.clone())),
            }
        });
        let outcome = timeline.wait("volume.await-admitted", admitted).await;
        match outcome {
            Err(refusal) if is_new_mapping && refusal.kind == ErrorKind::FailedPrecondition => {
                // The node was not admitted. Remove its mapping, which would block other nodes.
                if let Err(error) = self.unmap_unadmitted(handle, host, deadline).await {
                    tracing::warn!(volume = handle, node, %error, "the node that was not admitted could not be unmapped: call ControllerUnpublishVolume");
                }
                Err(refusal)
            }
            outcome => outcome,
        }
    }

    /// Unmaps the node, or all nodes, and waits until the agent has fenced them. Admissions that belong to direct attach are left alone,
    /// because while a cluster switches its attach mode, Kubernetes detaches volumes that pods are still using.
    pub async fn unpublish(
        &self,
        handle: &str,
        node: Option<&str>,
        deadline: Instant,
    ) -> Result<(), Error> {
        let mut timeline = self.timeline("ControllerUnpublishVolume", handle);
        let outcome = self
            .run_unpublish(&mut timeline, handle, node, deadline)
            .await;
        finish(timeline, outcome)
    }

    async fn run_unpublish(
        &self,
        timeline: &mut Timeline,
        handle: &str,
        node: Option<&str>,
        deadline: Instant,
    ) -> Result<(), Error> {
        let watch = &mut self.store.volumes().watch(Some(handle));
        let host = node.map(names::host_nqn);
        let host = host.as_deref();
        let Some(mut volume) = within(deadline, self.store.volumes().get(handle)).await? else {
            return Ok(());
        };
        if matches_host(&volume, host, Volume::is_mapped) {
            match timeline
                .wait("volume.unmap", self.unmap_host(handle, host, deadline))
                .await?
            {
                Some(unmapped) => volume = unmapped,
                None => return Ok(()),
            }
        } else if !matches_host(&volume, host, Volume::is_published) {
            return Ok(());
        }
        let what = format!("has not been taken from node {}", node.unwrap_or("any"));
        let fenced = wait_until(watch, Some(volume), deadline, &what, |volume| {
            // Also wait for a direct admission that is ending. If direct attach is turned off before the fence, the retry of this call
            // fences the node.
            let must_end = |volume: &Volume, host: &str| {
                let direct = self.direct_admission(volume, host);
                direct.is_none_or(|direct| direct.ending)
            };
            let is_left = volume.is_some_and(|v| matches_host(v, host, must_end));
            (!is_left).then_some(Ok(()))
        });
        timeline.wait("volume.await-fenced", fenced).await
    }

    /// The admission of the node with this host NQN, if direct attach is in charge of it.
    pub fn direct_admission<'a>(
        &self,
        volume: &'a Volume,
        host: &str,
    ) -> Option<&'a DirectAdmission> {
        let mut mapped = volume.status.mapped_initiators.iter();
        let direct = mapped.find(|m| m.initiator_id == host)?.direct.as_ref();
        direct.filter(|_| self.config.has_direct_attach)
    }

    /// Checks that the volume can be published to the node now. If another node blocks it, this also publishes an Event for the volume.
    fn check_publish(&self, volume: &Volume, consumer: &Consumer) -> Result<(), Error> {
        check_publish(volume, consumer).inspect_err(|refusal| {
            if conflict(volume, consumer).as_ref() == Some(refusal) {
                let event = event::access_denied(volume, &consumer.node, &refusal.message);
                self.store.publish_event(event);
            }
        })?;
        match &self.attach_limit {
            Some(limit) => limit.check(volume, &consumer.host),
            None => Ok(()),
        }
    }

    /// Adds the node to `mappedInitiators`. After a write conflict, it reads the volume again and repeats the checks.
    pub async fn map_host(
        &self,
        mut volume: Volume,
        consumer: &Consumer,
        deadline: Instant,
    ) -> Result<Volume, Error> {
        let handle = volume.metadata.name.clone();
        loop {
            self.check_publish(&volume, consumer)?;
            if volume.is_mapped(&consumer.host) {
                return Ok(volume);
            }
            if volume.is_published(&consumer.host) {
                // Another controller has unpublished the node in the meantime. The admission in the status is about to be fenced.
                return Err(Error::aborted(format!(
                    "volume {handle} was published to node {}, which is still being fenced: try again",
                    consumer.node
                )));
            }
            volume.status.mapped_initiators.push(consumer.mapping());
            match self.write_mappings(volume, deadline).await? {
                Some(written) => return Ok(written),
                None => volume = self.find_volume(&handle, deadline).await?,
            }
        }
    }

    /// Writes `mappedInitiators`; `None` if another writer was faster.
    async fn write_mappings(
        &self,
        volume: Volume,
        deadline: Instant,
    ) -> Result<Option<Volume>, Error> {
        let volumes = self.store.volumes();
        let written = volumes.update_status_fields(volume, &[MAPPED_INITIATORS]);
        write(deadline, written).await
    }

    /// Removes the node from `mappedInitiators`, unless the agent has admitted it. An admitted node must stay, because another controller
    /// may already have reported a successful publish for it.
    pub async fn unmap_unadmitted(
        &self,
        handle: &str,
        host: &str,
        deadline: Instant,
    ) -> Result<(), Error> {
        loop {
            let found = within(deadline, self.store.volumes().get(handle)).await?;
            let Some(mut volume) = found.filter(|v| {
                v.is_mapped(host)
                    && !v.is_published(host)
                    && self.direct_admission(v, host).is_none()
            }) else {
                return Ok(());
            };
            let mapped = &mut volume.status.mapped_initiators;
            mapped.retain(|initiator| initiator.initiator_id != host);
            if self.write_mappings(volume, deadline).await?.is_some() {
                return Ok(());
            }
        }
    }

    /// Removes the node with this host NQN, or all nodes, from `mappedInitiators`, except for admissions that belong to direct attach.
    /// Returns `None` if the volume is gone.
    async fn unmap_host(
        &self,
        handle: &str,
        host: Option<&str>,
        deadline: Instant,
    ) -> Result<Option<Volume>, Error> {
        loop {
            let Some(mut volume) = within(deadline, self.store.volumes().get(handle)).await? else {
                return Ok(None);
            };
            let mut kept = volume.status.mapped_initiators.clone();
            kept.retain(|MappedInitiator { initiator_id, .. }| {
                host.is_some_and(|host| initiator_id != host)
                    || self.direct_admission(&volume, initiator_id).is_some()
            });
            if kept == volume.status.mapped_initiators {
                return Ok(Some(volume));
            }
            volume.status.mapped_initiators = kept;
            if let Some(written) = self.write_mappings(volume, deadline).await? {
                return Ok(Some(written));
            }
        }
    }
}
