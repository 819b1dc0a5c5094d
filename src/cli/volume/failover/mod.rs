//! `zvolt volume failover`.

mod losses;
mod pods;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::pin::pin;
use std::slice;
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::Args;
use jiff::Timestamp;
use serde_json::json;
use tokio::time::timeout;

use self::pods::Restart;
use super::objects::{local_copies, observe, setting_of, with_copies};
use super::wait::{Stage, arriving, follow};
use super::{DestinationOptions, parse_volume, say};
use crate::agent::adopt::{FoundCopy, claim_pools, foreign_pools};
use crate::cli::Exit;
use crate::cli::options::parse_node_id;
use crate::cli::output::{Output, print_json};
use crate::cli::store_options::{OpenStore, StoreOptions, with_store};
use crate::controller::failovers::check::{Purpose, check};
use crate::controller::failovers::plan::{self, Failover, Plan, Request};
use crate::controller::failovers::{POD_PATIENCE, Requested, cancel, may_lose_writes, record};
use crate::controller::requests::{Setting, is_stored};
use crate::model::names;
use crate::model::volume::Volume;
use crate::model::volume::failover::Turn;
use crate::ops::fault::{Side, kill_point};
use crate::store::Store;

const LEFT_OUT: &str = "it or its copy has changed meanwhile, or the failover was cancelled: to fail over, run this command again";

#[derive(Debug, Args)]
pub(super) struct Options {
    /// A volume handle, or NAMESPACE/CLAIM
    #[arg(value_parser = parse_volume, required_unless_present = "all_of", conflicts_with = "all_of")]
    volume: Option<String>,
    /// Fail over all volumes of this storage host
    #[arg(long, value_name = "HOST", value_parser = parse_node_id)]
    all_of: Option<String>,
    #[command(flatten)]
    destination: DestinationOptions,
    /// Do not wait for this host to confirm that it has stopped. Make sure that it is powered off: a host that is only cut off goes on
    /// serving its nodes. After a failover, it ends the wait of pods that still hang. May be repeated
    #[arg(long, value_name = "HOST", value_parser = parse_node_id)]
    host_is_off: Vec<String>,
    /// Fail over. Without this, only check, and print what would be lost
    #[arg(long, short = 'y')]
    yes: bool,
    /// Skip the check by the new host. If that host cannot serve the volume, nobody does. If a host is wrongly said to be off, both do
    #[arg(long)]
    force: bool,
    /// Cancel a failover that has not begun
    #[arg(long, conflicts_with_all = ["yes", "force", "host_is_off", "to", "host"])]
    cancel: bool,
    /// Seconds to wait. The agents go on after that
    #[arg(long, value_name = "SECONDS", default_value_t = 300, value_parser = clap::value_parser!(u32).range(1..))]
    timeout: u32,
    #[command(flatten)]
    store: StoreOptions,
    /// Output format
    #[arg(long, short, value_enum, default_value = "table")]
    output: Output,
}

pub(super) async fn run(options: &Options) -> Result<Exit> {
    let store = &options.store.open().await?;
    let output = options.output;
    let mut request = Request {
        all_of: options.all_of.clone(),
        destination: options.destination.wanted(),
        host_is_off: options.host_is_off.clone(),
        is_forced: options.force,
        ..Request::default()
    };
    if let Some(name) = &options.volume {
        request.volume = Some(options.store.resolve(name).await);
    }
    if options.cancel {
        let setting = setting_of(store, &options.store);
        let line = match with_store!(store, cancel(&**store, &setting, &request).await?) {
            true => "The failover is cancelled, and has changed nothing.",
            false => "No failover is waiting to begin.",
        };
        say(output, line)?;
        print_result(&Plan::default(), output)?;
        return Ok(Exit::Success);
    }
    let copies = local_copies();
    let mut seen = with_copies(
        observe(store, &setting_of(store, &options.store)).await?,
        &copies,
    );
    // It takes some seconds to be sure that an agent is down, so ask only about those that the failover needs.
    let draft = plan::plan(&seen, &request)?;
    let is_needed = |node: &str| {
        draft.confirming_hosts().any(|host| host == node)
            || draft
                .failovers
                .iter()
                .any(|f| f.volume.spec.owner_node == node)
    };
    seen.setting.down = store.down_agents(is_needed).await;
    let mut plan = plan::plan(&seen, &request)?;
    for line in losses::describe(&plan, &seen, Timestamp::now().as_millisecond()) {
        say(output, &line)?;
    }
    if let Some(why) = plan.obstacle(&seen) {
        ensure!(!options.yes, "nothing was changed: {why}");
        say(output, &format!("! {why}"))?;
    } else if !options.force {
        request.obstacles = find_obstacles(store, &plan, options).await?;
        if options.yes {
            plan =
                plan::plan(&seen, &request).map_err(|why| why.leads_to("nothing was changed"))?;
        }
    }
    let restarts = match store.cluster().filter(|_| !plan.failovers.is_empty()) {
        Some(cluster) => pods::find(cluster, &plan, &request.host_is_off).await,
        None => Ok(Vec::new()),
    };
    for warning in restarts.iter().flatten().filter_map(Restart::warning) {
        say(output, &warning)?;
    }
    take_foreign_pools(store, &plan, &copies, options).await?;
    if plan.failovers.is_empty() || !options.yes {
        let next = if plan.failovers.is_empty() {
            "There is no volume that can fail over"
        } else if !request.obstacles.is_empty() {
            "Repair what the check has found, and run the same command with --yes to fail over"
        } else {
            "Run the same command with --yes to fail over"
        };
        say(output, &format!("Nothing was changed. {next}."))?;
        print_result(&plan, output)?;
        return Ok(Exit::success_if(!options.yes || plan.refused.is_empty()));
    }

    let has_pods = restarts.is_ok();
    let restarts = restarts.inspect_err(|error| {
        eprintln!("zvolt: delete the pods of these volumes yourself: {error:#}")
    });
    let restarts = restarts.unwrap_or_default();
    let entries = Vec::from_iter(restarts.iter().filter_map(Restart::entry));
    let requested = loop {
        let seen = with_copies(observe(store, &seen.setting).await?, &copies);
        plan::plan(&seen, &request)?.check_within(&plan)?;
        if let Some(requested) =
            with_store!(store, record(&**store, &seen, &request, &entries).await?)
        {
            break requested;
        }
    };
    kill_point("intent.record", Side::After);
    let is_done = watch(store, &seen.setting, &requested, restarts, options).await?;
    Ok(Exit::success_if(has_pods && is_done))
}

/// Has the agents check the plan, and prints what they have found.
async fn find_obstacles(
    store: &OpenStore,
    plan: &Plan,
    options: &Options,
) -> Result<BTreeMap<String, String>> {
    let purpose = if options.yes {
        Purpose::Failover
    } else {
        Purpose::DryRun
    };
    let found = with_store!(
        store,
        check(&**store, &plan.failovers, &options.host_is_off, purpose).await?
    );
    for node in &found.unchecked {
        let line = format!(
            "! The copies on {node} are not checked: its agent or the chart is too old, or you may not change StorageNodes."
        );
        say(options.output, &line)?;
    }
    for (handle, why) in &found.obstacles {
        say(
            options.output,
            &format!("! {handle} cannot fail over: {why}"),
        )?;
    }
    Ok(found.obstacles)
}

/// Shows the progress, and takes the controller's steps too, since that may be down, too old, or without the right to delete pods. Returns
/// whether all has succeeded.
async fn watch(
    store: &OpenStore,
    setting: &Setting,
    requested: &Requested,
    restarts: Vec<Restart>,
    options: &Options,
) -> Result<bool> {
    let plan = &requested.plan;
    let output = options.output;
    if !requested.is_recorded {
        eprintln!(
            "zvolt: the store cannot record this failover: if this command is interrupted, run it again at once"
        );
    }
    let left_out = with_store!(store, requested.reassign(&**store).await?);
    print_result(plan, output)?;
    let handles: Vec<String> = plan
        .failovers
        .iter()
        .map(|f| f.volume.metadata.name.clone())
        .collect();
    let restarts = restarts.into_iter().filter(|restart| {
        restart
            .volumes
            .iter()
            .any(|handle| handles.contains(handle) && !left_out.contains(handle))
    });
    let (mut later, mut first): (Vec<_>, Vec<_>) =
        restarts.partition(|restart| restart.turn == Turn::Afterwards);
    let mut is_fine = pods::delete(store.cluster(), &first, output).await?;
    let judge =
        |handle: &str, now: Option<&Volume>| match left_out.iter().any(|name| name == handle) {
            true => (Stage::Failed, LEFT_OUT.to_owned()),
            false => judge(plan, handle, now),
        };
    let mut following = pin!(follow(store, handles, Some(options.timeout), output, judge));
    let early = timeout(Duration::from_secs(POD_PATIENCE), &mut following).await;
    if !later.is_empty() {
        let seen = observe(store, setting).await?;
        let is_losing = |handle: &String| seen.find(handle).is_ok_and(may_lose_writes);
        let overdue =
            Vec::from_iter(later.extract_if(.., |restart| restart.volumes.iter().any(is_losing)));
        is_fine &= pods::delete(store.cluster(), &overdue, output).await?;
        first.extend(overdue);
    }
    let stages = match early {
        Ok(stages) => stages?,
        Err(_) => following.await?,
    };
    later.retain(|restart| {
        restart
            .volumes
            .iter()
            .all(|handle| stages.get(handle) == Some(&Stage::Done))
    });
    is_fine &= pods::delete(store.cluster(), &later, output).await?;
    if is_fine {
        let deleted = Vec::from_iter(
            first
                .iter()
                .chain(&later)
                .filter_map(|restart| Some(restart.entry()?.pod)),
        );
        with_store!(store, requested.forget_pods(&**store, &deleted).await?);
    }
    if stages.values().any(|stage| *stage == Stage::Done) {
        if setting.is_standalone {
            say(
                output,
                "Stop what has used these volumes, and attach them again through this host.",
            )?;
        }
        say(
            output,
            &format!(
                "The old copies keep what only they have. They go to the trash (zvolt trash list), and new replicas are sent: see zvolt volume copies{}",
                setting.suffix
            ),
        )?;
    }
    plan.refused
        .iter()
        .try_for_each(|why| say(Output::Json, &format!("zvolt: {why}")))?;
    Ok(is_fine && plan.refused.is_empty() && stages.into_values().all(Stage::is_success))
}

/// After the loss of a store, the pools of the replicas still belong to it, and the agent would not touch them.
async fn take_foreign_pools(
    store: &OpenStore,
    plan: &Plan,
    copies: &[FoundCopy],
    options: &Options,
) -> Result<()> {
    for volume in plan
        .failovers
        .iter()
        .map(|f| &f.volume)
        .filter(|volume| !is_stored(volume))
    {
        let Some(found) = copies
            .iter()
            .find(|found| names::pool_of(&found.backing.dataset) == volume.spec.pool)
        else {
            continue;
        };
        let (datasets, identity) = (
            slice::from_ref(&found.backing),
            with_store!(store, store.identity().await?),
        );
        for (pool, owner) in foreign_pools(datasets, &identity)? {
            say(
                options.output,
                &format!(
                    "! Pool {pool} belongs to another cluster ({owner}), which must be gone: the failover takes it."
                ),
            )?;
            if options.yes {
                claim_pools(datasets, &identity, &volume.spec.owner_node)?;
            }
        }
    }
    Ok(())
}

fn print_result(plan: &Plan, output: Output) -> Result<()> {
    let entry = |f: &Failover| json!({"volume": f.volume.metadata.name, "from": f.from, "to": f.volume.place(), "asOf": f.as_of});
    match output {
        Output::Json => print_json(&Vec::from_iter(plan.failovers.iter().map(entry))),
        Output::Table => Ok(()),
    }
}

fn judge(plan: &Plan, handle: &str, volume: Option<&Volume>) -> (Stage, String) {
    let planned = plan
        .failovers
        .iter()
        .find(|f| f.volume.metadata.name == handle);
    let Some((volume, planned)) = volume.zip(planned) else {
        return (Stage::Failed, "it was deleted".into());
    };
    if volume.place() != planned.volume.place() {
        return (
            Stage::Failed,
            format!("another command has sent it to {}", volume.place()),
        );
    }
    if volume.pending_arrival().is_some() || volume.why_not_ready().is_some() {
        return (Stage::Running, arriving(volume));
    }
    let data = planned.as_of.as_ref().map_or(String::new(), |as_of| {
        format!(", with its data up to {as_of}")
    });
    (
        Stage::Done,
        format!("{} serves it now{data}", volume.place()),
    )
}
