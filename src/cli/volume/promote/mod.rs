//! `zvolt volume promote`. It works with its caller's rights, because no account of the driver may replace a bound PersistentVolume.

mod persistent;
mod plan;

use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use clap::Args;
use serde_json::{Value, json};
use tokio::time::{Instant, timeout_at};

use super::{parse_base, parse_volume, say};
use crate::cli::Exit;
use crate::cli::output::{Output, print_json};
use crate::cli::store_options::{StoreOptions, with_store};
use crate::controller::placement::replica::ReplicaChoice;
use crate::model::marks::YES;
use crate::model::volume::{Claim, DeletionPolicy, State, Volume};
use crate::store::kube::KubeStore;
use crate::store::{self, Change, Objects, Store};

/// How long a node gets to release a volume whose pods have just ended.
const RELEASE_SECONDS: u32 = 15;

#[derive(Debug, Args)]
pub(super) struct Options {
    /// The imported volume: its handle, or NAMESPACE/CLAIM
    #[arg(value_parser = parse_volume)]
    volume: String,
    /// Dataset of the same pool to keep it below. Default: the one that its class names, or else the pool
    #[arg(long, value_name = "DATASET", value_parser = parse_base)]
    to: Option<String>,
    /// Seconds to wait for each answer of the storage host
    #[arg(long, value_name = "SECONDS", default_value_t = 120, value_parser = clap::value_parser!(u32).range(1..))]
    timeout: u32,
    #[command(flatten)]
    store: StoreOptions,
    /// Output format
    #[arg(long, short, value_enum, default_value = "table")]
    output: Output,
}

pub(super) async fn run(options: &Options) -> Result<Exit> {
    let store = &options.store.open().await?;
    let cluster = store.cluster();
    let volume = with_store!(
        store,
        Promotion {
            store: &**store,
            cluster,
            options
        }
        .run()
        .await?
    );
    let handle = &volume.metadata.name;
    let dataset = volume.dataset();
    match options.output {
        Output::Json => print_json(&json!({"volume": handle, "dataset": dataset}))?,
        Output::Table => say(
            options.output,
            &format!("{} is an ordinary volume now: {dataset}", options.volume),
        )?,
    }
    Ok(Exit::Success)
}

struct Promotion<'a, S> {
    store: &'a S,
    cluster: Option<&'a KubeStore>,
    options: &'a Options,
}

fn former_handle(volume: &Volume) -> Option<String> {
    volume.promoted_from()?.handle()
}

fn is_confirmed(volume: &Volume) -> bool {
    volume.promoted_from().is_some_and(|from| from.confirmed)
}

fn has_the_data(volume: &Volume) -> bool {
    is_confirmed(volume) && volume.status.was_ready
}

fn why_not(volume: &Volume) -> &str {
    volume
        .why_not_ready()
        .unwrap_or("its agent has not answered")
}

impl<S: Store> Promotion<'_, S> {
    async fn run(&self) -> Result<Volume> {
        let name = self.options.store.resolve(&self.options.volume).await;
        let mut volumes = self.store.volumes().list().await?.objects;
        volumes.retain(|volume| !volume.is_deleting());
        volumes.sort_by(|a, b| {
            b.metadata
                .creation_timestamp
                .cmp(&a.metadata.creation_timestamp)
        });
        // A claim names no volume while its PersistentVolume is being replaced.
        let is_claim = |claim: &Claim| format!("{}/{}", claim.namespace, claim.name) == name;
        let is_named = |v: &&Volume| {
            v.metadata.name == name
                || former_handle(v).as_ref() == Some(&name)
                || v.spec.claim.as_ref().is_some_and(is_claim)
        };
        let named = volumes
            .iter()
            .find(is_named)
            .with_context(|| format!("there is no volume {name}"))?;
        let former = former_handle(named).unwrap_or_else(|| named.metadata.name.clone());
        let successor = match volumes
            .iter()
            .find(|v| v.metadata.name == former && !has_the_data(named))
        {
            None if is_confirmed(named) => named.clone(),
            None => {
                self.withdraw(&named.metadata.name).await?;
                bail!("{name} is no longer imported");
            }
            Some(imported)
                if is_confirmed(named) && named.metadata.name == plan::new_handle(imported) =>
            {
                self.confirm(&former, &named.metadata.name).await?;
                named.clone()
            }
            Some(imported) => {
                ensure!(
                    imported.is_imported(),
                    "{name} is an ordinary volume already"
                );
                for earlier in &volumes {
                    if !has_the_data(earlier) && former_handle(earlier).as_ref() == Some(&former) {
                        self.withdraw(&earlier.metadata.name).await?;
                    }
                }
                self.begin(&former)
                    .await
                    .context("it is still an imported volume")?
            }
        };
        let base = successor.spec.base();
        ensure!(
            self.options.to.as_ref().is_none_or(|to| to == base),
            "its promotion to {base} has begun: leave out --to"
        );
        let finished = self.finish(&former, &successor).await;
        finished.context("the promotion has not ended, so run this command again")
    }

    /// Creates the new Volume. Deletes the imported one if the agent finds no obstacle, and otherwise the new one.
    async fn begin(&self, former: &str) -> Result<Volume> {
        let is_released = |v: &Volume| plan::check_unused(v).is_ok();
        let imported = self.wait(former, RELEASE_SECONDS, is_released).await?;
        plan::check_unused(&imported)?;
        let wanted = self.plan_successor(&imported).await?;
        // This fails as soon as the Volume of an earlier attempt is gone.
        drop(
            self.wait(&wanted.metadata.name, self.options.timeout, |v| {
                !v.is_deleting()
            })
            .await,
        );
        let handle = self.store.volumes().create(wanted).await?.metadata.name;
        let has_answer = |v: &Volume| v.can_be_promoted() || v.status.state != State::Pending;
        let checked = self.wait(&handle, self.options.timeout, has_answer).await?;
        let outcome = if checked.can_be_promoted() {
            self.confirm(former, &handle).await
        } else if checked.status.was_ready {
            // An agent that knows no marks has made an empty volume.
            Err(anyhow!(
                "upgrade the agent of {} first, and rename or remove the {} that it has made",
                checked.spec.owner_node,
                checked.dataset()
            ))
        } else {
            Err(anyhow!("{}", why_not(&checked)))
        };
        // A deletion that has failed may still have happened.
        if outcome.is_err()
            && self
                .store
                .volumes()
                .get(former)
                .await?
                .is_some_and(|v| !v.is_deleting())
        {
            self.withdraw(&handle).await?;
            outcome?;
        }
        Ok(checked)
    }

    async fn plan_successor(&self, imported: &Volume) -> Result<Volume> {
        let handle = plan::new_handle(imported);
        let to = self.options.to.as_ref();
        let Some(cluster) = self.cluster else {
            return plan::successor(imported, &handle, None, to);
        };
        let found = persistent::find(cluster, &imported.metadata.name).await?;
        let class = plan::parameters_of(&persistent::class_of(cluster, &found).await?, imported)?;
        let mut volume = plan::successor(imported, &handle, class.as_ref(), to)?;
        let claim = |part: &str| Some(found["spec"]["claimRef"][part].as_str()?.to_owned());
        volume.spec.claim = claim("namespace")
            .zip(claim("name"))
            .map(|(namespace, name)| Claim { namespace, name });
        let spec = &volume.spec;
        if !spec.tuning.replica_pool.is_empty() {
            let choice =
                ReplicaChoice::read(self.store, &[], &handle, &spec.tuning, spec.claim.as_ref());
            choice.await?.for_unplaced(&volume)?;
        }
        for what in class.iter().flat_map(|class| plan::unmet(class, spec)) {
            eprintln!(
                "zvolt: it does not get the {what} of its class, so its clones and restores may need another class"
            );
        }
        volume.metadata.annotations.next_persistent_volume =
            Some(plan::with_handle(&found, &handle).to_string());
        Ok(volume)
    }

    /// Deletes a new Volume, but never a dataset (rule 15). After a restore of the store, the data can have the new name already.
    async fn withdraw(&self, handle: &str) -> Result<()> {
        let volumes = self.store.volumes();
        self.change(handle, async |mut volume| {
            ensure!(!has_the_data(&volume), "another command has promoted it");
            volume.spec.deletion_policy = DeletionPolicy::Retain;
            let mut volume = volumes.update_spec(volume).await?;
            // The chart's policy lets no Volume go without this.
            volume.metadata.annotations.destroy_data = Some(YES.into());
            Ok(volumes.annotate_and_delete(volume).await?)
        })
        .await
    }

    /// Lets the agent go ahead, unless a pod has come for the imported volume.
    async fn confirm(&self, former: &str, handle: &str) -> Result<()> {
        self.change(handle, async |mut volume| {
            let mut from = volume.promoted_from().context("its mark is gone")?;
            from.confirmed = true;
            volume.metadata.annotations.promoted_from = Some(serde_json::to_string(&from)?);
            self.store.volumes().annotate(volume).await?;
            Ok(())
        })
        .await?;
        let confirmed = self.store.volumes().get(handle).await?;
        ensure!(
            confirmed.is_some_and(|v| is_confirmed(&v) && !v.is_deleting()),
            "another command has taken over"
        );
        self.change(former, async |volume| {
            plan::check_unused(&volume)?;
            for import in self.store.imports().list().await?.objects {
                if import.status.volume_ref == volume.metadata.name {
                    self.store.imports().delete(&import).await?;
                }
            }
            Ok(self.store.volumes().delete(&volume).await?)
        })
        .await
    }

    async fn finish(&self, former: &str, successor: &Volume) -> Result<Volume> {
        let handle = &successor.metadata.name;
        let is_ready = |v: &Volume| v.status.was_ready && v.why_not_ready().is_none();
        let is_settled =
            |v: &Volume| is_ready(v) && v.status.observed_generation >= v.metadata.generation;
        let volume = self.wait(handle, self.options.timeout, is_settled).await?;
        ensure!(is_ready(&volume), "{}", why_not(&volume));
        let next = successor
            .metadata
            .annotations
            .next_persistent_volume
            .as_ref();
        if let Some((cluster, text)) = self.cluster.zip(next.filter(|text| !text.is_empty())) {
            let wanted: Value = serde_json::from_str(text)?;
            persistent::replace(cluster, former, &wanted)
                .await
                .context("replace the PersistentVolume")?;
            self.change(handle, async |mut volume| {
                volume.metadata.annotations.next_persistent_volume = Some(String::new());
                self.store.volumes().annotate(volume).await?;
                Ok(())
            })
            .await?;
        }
        if let Some(refusal) = volume.refusal() {
            eprintln!(
                "zvolt: not all settings are applied yet: {}",
                refusal.message
            );
        }
        Ok(volume)
    }

    /// Runs `write` with the newest state of a volume, and again after a conflict.
    async fn change(&self, handle: &str, write: impl AsyncFn(Volume) -> Result<()>) -> Result<()> {
        while let Some(volume) = self.store.volumes().get(handle).await? {
            match write(volume).await {
                Err(error) if matches!(error.downcast_ref(), Some(store::Error::Conflict(..))) => {}
                outcome => return outcome,
            }
        }
        Ok(())
    }

    /// The volume once it is as wanted, or when the time is up.
    async fn wait(
        &self,
        handle: &str,
        seconds: u32,
        is_wanted: impl Fn(&Volume) -> bool,
    ) -> Result<Volume> {
        let deadline = Instant::now() + Duration::from_secs(seconds.into());
        let gone = || anyhow!("the Volume {handle} was deleted meanwhile");
        let (found, mut changes) = self.store.volumes().get_and_watch(handle).await?;
        let mut volume = found.ok_or_else(gone)?;
        while !is_wanted(&volume)
            && let Ok(change) = timeout_at(deadline, changes.next()).await
        {
            match change.context("the store was closed")? {
                Change::Stored(now) => volume = Volume::clone(&now),
                Change::Removed(_) => return Err(gone()),
            }
        }
        Ok(volume)
    }
}
