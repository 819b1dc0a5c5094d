//! `kubectl zvolt trim`, which runs `zvolt trim` on the nodes that have the volumes.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, bail};
use clap::Args;
use serde::Serialize;

use super::client::in_parallel;
use super::cluster::Cluster;
use super::examine::read_for;
use super::lists::{DRIVER_PODS, NODES, PERSISTENT_VOLUMES, Session, VOLUMES};
use super::objects::Role;
use super::subject::{Machine, Subject};
use super::{Common, machines};
use crate::cli::Exit;
use crate::cli::output::{Output, print, print_json, table};
use crate::cli::trim::{Report, State};
use crate::model::volume::{Volume, VolumeMode};

/// Options of `kubectl zvolt trim`.
#[derive(Debug, Args)]
pub(super) struct Options {
    /// A claim, pod, PersistentVolume or volume, as for explain. Default: all volumes of the namespace that are in use
    #[arg(value_name = "OBJECT")]
    object: Option<String>,
    /// The name, if OBJECT is only a kind, as in: pvc data
    #[arg(value_name = "NAME")]
    name: Option<String>,
}

#[derive(Debug, Serialize)]
struct Row {
    claim: Option<String>,
    node: Option<String>,
    #[serde(flatten)]
    report: Report,
}

pub(super) fn run(common: &Common, options: &Options) -> Result<Exit> {
    let named = options
        .object
        .as_ref()
        .map(|object| Subject::parse(object, options.name.as_deref()));
    let subject = named.transpose()?;
    let session = common.connect()?;
    let rows = match &subject {
        Some(subject) => {
            let (cluster, scope) = read_for(common, &session, subject)?;
            let found = subject.find(&cluster, &scope)?;
            if found.volumes().is_empty() {
                bail!("{} has no volume", found.title);
            }
            trim(&session, &cluster, found.volumes())
        }
        None => {
            let scope = common.scope();
            let cluster = session.read(&[PERSISTENT_VOLUMES, DRIVER_PODS, NODES, VOLUMES], &scope);
            if let Some(why) = cluster.gaps.get(&VOLUMES) {
                bail!("cannot list the volumes: {why}");
            }
            let in_use = cluster.volumes.values().filter(|volume| {
                !volume.status.mapped_initiators.is_empty()
                    && scope.contains(
                        cluster
                            .claim_of(&volume.metadata.name)
                            .as_ref()
                            .map(|claim| claim.namespace.as_str()),
                    )
            });
            trim(&session, &cluster, in_use.collect())
        }
    };
    let cells = rows.iter().map(|row| {
        let [volume, state, message] = row.report.cells();
        [
            row.claim.clone().unwrap_or(volume),
            row.node.clone().unwrap_or("-".into()),
            state,
            message,
        ]
    });
    match common.output {
        Output::Json => print_json(&rows)?,
        Output::Table if rows.is_empty() => {
            print("No volume is in use there. -n and -A choose the namespaces.\n")?
        }
        Output::Table => print(&table(["CLAIM", "NODE", "STATE", "MESSAGE"], cells))?,
    }
    Ok(Exit::success_if(
        rows.iter().all(|row| row.report.is_done()),
    ))
}

fn trim(session: &Session<'_>, cluster: &Cluster, volumes: Vec<&Volume>) -> Vec<Row> {
    let row = |node: Option<&str>, report: Report| Row {
        claim: cluster
            .claim_of(&report.volume)
            .map(|claim| claim.to_string()),
        node: node.map(str::to_owned),
        report,
    };
    let mut rows = Vec::new();
    let mut by_node = BTreeMap::<&str, Vec<String>>::new();
    for volume in volumes {
        let handle = &volume.metadata.name;
        match node_for(volume) {
            Ok(node) => by_node.entry(node).or_default().push(handle.clone()),
            Err((state, why)) => rows.push(row(None, report(handle, state, why))),
        }
    }
    let answers = in_parallel(&Vec::from_iter(by_node), |(node, handles)| {
        let reports = ask(session, cluster, node, handles).unwrap_or_else(|why| {
            handles
                .iter()
                .map(|handle| report(handle, State::Skipped, &why))
                .collect()
        });
        Vec::from_iter(reports.into_iter().map(|report| row(Some(node), report)))
    });
    rows.extend(answers.into_iter().flatten());
    rows
}

fn report(handle: &str, state: State, why: &str) -> Report {
    Report {
        volume: handle.to_owned(),
        state,
        message: why.to_owned(),
    }
}

/// The node that can trim a volume, or why there is none.
fn node_for(volume: &Volume) -> Result<&str, (State, &'static str)> {
    if !volume.is_zvol() {
        return Err((
            State::Exempt,
            "a volume of type filesystem frees its space by itself",
        ));
    }
    if volume.spec.volume_mode == VolumeMode::Block {
        return Err((
            State::Exempt,
            "only its pod knows which blocks of a raw volume are free",
        ));
    }
    let users = volume.status.mapped_initiators.iter();
    let user = users.min_by_key(|user| user.read_only);
    user.map(|user| user.node_name.as_str()).ok_or((
        State::Skipped,
        "it is not mounted: start a pod that uses it",
    ))
}

fn ask(
    session: &Session<'_>,
    cluster: &Cluster,
    node: &str,
    handles: &[String],
) -> Result<Vec<Report>, String> {
    let pod = machines::pod_on(cluster, &Machine::new(Role::Node, node))?;
    // The node has to answer before kubectl is given up.
    let wait = (session.kubectl.request_timeout * 3 / 4)
        .clamp(Duration::from_secs(1), Duration::from_secs(3600));
    let mut command = Vec::from(["zvolt", "trim", "--output=json"].map(str::to_owned));
    command.push(format!("--wait={}s", wait.as_secs()));
    command.extend(
        pod.option("--endpoint")
            .map(|socket| format!("--endpoint={socket}")),
    );
    command.extend_from_slice(handles);
    let finished =
        machines::exec(session, pod, &command).map_err(|failure| match failure.to_string() {
            said if said.contains("unrecognized subcommand") => {
                "its node's driver is too old to trim: upgrade it".to_owned()
            }
            said => said,
        })?;
    serde_json::from_str(&finished.stdout)
        .map_err(|error| format!("the node's answer cannot be read: {error}"))
}
