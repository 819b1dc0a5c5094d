//! `kubectl zvolt trash`. It lists and purges through the agents' pods, and restores with the user's own rights.

use anyhow::{Context, Result, anyhow, bail, ensure};
use clap::Subcommand;
use serde_json::Value;

use super::client::{Failure, Finished, Kubectl, in_parallel};
use super::cluster::Cluster;
use super::lists::{DRIVER_PODS, HOSTS, NODES, Scope, Session};
use super::objects::Role;
use super::subject::Machine;
use super::{Common, machines};
use crate::agent::adopt::trash::Purge;
use crate::cli::Exit;
use crate::cli::trash::claim::{self, Api};
use crate::cli::trash::entries::{List, Listing, PurgeOptions, Row};
use crate::cli::trash::restore::{self, Restore};

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List what is in the trash of all storage hosts, and what keeps it there
    List(List),
    /// Bring a deleted claim back with its newest data, or make a claim of a diverged copy
    #[command(after_help = "\
Examples:
  kubectl zvolt trash restore shop/db
  kubectl zvolt trash restore -n shop db --to db-old")]
    Restore(Restore),
    /// Have the agent destroy something in the trash before its time is up
    Purge(PurgeOptions),
}

pub(super) fn run(common: &Common, command: &Command) -> Result<Exit> {
    let session = common.connect()?;
    let cluster = session.read(&[DRIVER_PODS, HOSTS, NODES], &Scope::All);
    if let Some(why) = cluster.gaps.get(&HOSTS) {
        bail!("cannot list the storage hosts: {why}");
    }
    let listing = list(&session, &cluster, &common.scope_or_all());
    match command {
        Command::List(options) => listing.show(options, common.output),
        Command::Purge(options) => listing.purge(options, common.output, |row| {
            let mut words = vec!["purge", "--yes"];
            words.extend(
                (options.extent() == Purge::ForeignSnapshots).then_some("--foreign-snapshots"),
            );
            words.extend(["--", &row.entry.dataset]);
            let finished = run_on(
                &session,
                &cluster,
                row.host.as_deref().unwrap_or_default(),
                &words,
            )?;
            ensure!(finished.status == 0, "{}", finished.stderr.trim());
            Ok(())
        }),
        Command::Restore(options) => {
            let row = listing.find_restorable(&options.name)?;
            let host = cluster
                .hosts
                .iter()
                .find(|host| Some(&host.spec.node_name) == row.host.as_ref());
            let volume = claim::restore(
                session.kubectl,
                &session.namespace,
                &row.entry,
                host.context("its host is gone")?,
                options,
            )?;
            restore::report(&volume, common.output)
        }
    }
}

fn run_on(
    session: &Session<'_>,
    cluster: &Cluster,
    host: &str,
    words: &[&str],
) -> Result<Finished> {
    let pod = machines::pod_on(cluster, &Machine::new(Role::Agent, host))
        .map_err(|why| anyhow!("{why}; run zvolt trash there, as root"))?;
    let command = Vec::from_iter(
        ["zvolt", "trash"]
            .iter()
            .chain(words)
            .map(ToString::to_string),
    );
    Ok(machines::exec(session, pod, &command)?)
}

fn list(session: &Session<'_>, cluster: &Cluster, scope: &Scope) -> Listing {
    let hosts = Vec::from_iter(cluster.hosts.iter().map(|host| &host.spec.node_name));
    let answers = in_parallel(&hosts, |host| -> Result<(Vec<Row>, Finished)> {
        let finished = run_on(session, cluster, host, &["list", "--output=json"])?;
        Ok((serde_json::from_str(&finished.stdout)?, finished))
    });
    let mut rows = Vec::new();
    let mut gaps = Vec::new();
    for (host, answer) in hosts.into_iter().zip(answers) {
        match answer {
            Ok((found, finished)) => {
                rows.extend(found.into_iter().map(|row| Row {
                    host: Some(host.clone()),
                    ..row
                }));
                gaps.extend(
                    (finished.status != 0).then(|| format!("{host}: {}", finished.stderr.trim())),
                );
            }
            Err(error) => gaps.push(format!("{host}: {error:#}")),
        }
    }
    rows.retain(|row| {
        scope.contains(
            row.entry
                .claim
                .as_ref()
                .and_then(|claim| claim.split('/').next()),
        )
    });
    Listing::new(rows, gaps)
}

impl Api for Kubectl {
    fn get(&self, path: &str) -> Result<Option<Value>> {
        match self.output(&["get", "--raw", path]) {
            Err(Failure::Refused(why)) if why.contains("(NotFound)") => Ok(None),
            output => Ok(Some(serde_json::from_str(&output?)?)),
        }
    }

    fn create(&self, _: &str, object: &Value) -> Result<()> {
        Ok(self.feed(&["create", "--filename=-"], object.to_string())?)
    }
}
