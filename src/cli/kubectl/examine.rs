//! `kubectl zvolt explain` and `kubectl zvolt doctor`, which run the commands of the same names on the right machines.

use std::collections::BTreeSet;

use anyhow::{Result, bail};
use clap::Args;
use serde::Serialize;

use super::Common;
use super::client::in_parallel;
use super::cluster::Cluster;
use super::lists::{CLAIMS, DRIVER_PODS, EVENTS, HOSTS, NODES, PODS, Scope, Session, VOLUMES};
use super::machines::{self, Answer, Task};
use super::objects::Role;
use super::problems::{self, Problem};
use super::production;
use super::show::FOR_PROBLEMS;
use super::subject::{Error, Machine, Subject};
use super::views::{AttachmentRow, Row, VolumeRow};
use crate::cli::Exit;
use crate::cli::output::{Output, print, print_json};
use crate::model::quote;

/// Options of `kubectl zvolt explain`.
#[derive(Debug, Args)]
pub(super) struct Explain {
    /// A claim, pod, PersistentVolume or volume: pvc/NAME, pod/NAME, pv/NAME, volume/HANDLE or NAMESPACE/CLAIM. A name alone is
    /// looked for in this order
    #[arg(value_name = "OBJECT")]
    object: String,
    /// The name, if OBJECT is only a kind, as in: pod web-0
    #[arg(value_name = "NAME")]
    name: Option<String>,
}

/// Options of `kubectl zvolt doctor`.
#[derive(Debug, Args)]
pub(super) struct Doctor {
    /// Nodes and storage hosts to check. pvc/NAME, pod/NAME, pv/NAME and volume/HANDLE stand for the machines of their volumes.
    /// Default: all
    #[arg(value_name = "MACHINE")]
    machines: Vec<String>,
    /// Also check what production needs: safe settings, redundant pools, every port, and that a cold start can end
    #[arg(long, conflicts_with = "machines")]
    production: bool,
}

/// The result of `explain`.
#[derive(Debug, Serialize)]
struct Explanation {
    /// The kind and name of what was found.
    object: String,
    /// The problems that the objects of the cluster show.
    problems: Vec<Problem>,
    volumes: Vec<VolumeRow>,
    attachments: Vec<AttachmentRow>,
    machines: Vec<Answer>,
}

impl Explanation {
    fn render(&self) -> String {
        let mut text: String = self.problems.iter().map(Problem::render).collect();
        if self.volumes.is_empty() {
            text.push_str(&format!(
                "{} has no volume, so no machine was asked.\n",
                self.object
            ));
            if self.problems.is_empty() {
                text.push_str("If its class waits for the first consumer, a claim gets its volume when a pod needs it.\n");
            }
            return text;
        }
        let mut parts = vec![VolumeRow::table(&self.volumes)];
        if !self.attachments.is_empty() {
            parts.push(AttachmentRow::table(&self.attachments));
        }
        parts.extend(self.machines.iter().map(Answer::render));
        text + &parts.join("\n")
    }
}

/// Reads the objects that belong to a subject. Returns them with the namespaces in which to look for it.
pub(super) fn read_for(
    common: &Common,
    session: &Session<'_>,
    subject: &Subject,
) -> Result<(Cluster, Scope)> {
    let scope = match &subject.namespace {
        Some(namespace) => Scope::Namespace(namespace.clone()),
        None => common.scope(),
    };
    let mut lists = session.list(&FOR_PROBLEMS, &scope);
    let cluster = session.parse(&lists);
    // A volume is found in any namespace, but its pods are in that of its claim.
    let claim = subject.find(&cluster, &scope)?.claims.pop_first();
    let Some(claim) = claim.filter(|claim| !scope.contains(Some(&claim.namespace))) else {
        return Ok((cluster, scope));
    };
    let scope = Scope::Namespace(claim.namespace);
    lists
        .0
        .extend(session.list(&[CLAIMS, PODS, EVENTS], &scope).0);
    Ok((session.parse(&lists), scope))
}

pub(super) fn explain(common: &Common, options: &Explain) -> Result<Exit> {
    let subject = Subject::parse(&options.object, options.name.as_deref())?;
    let session = common.connect()?;
    let (cluster, scope) = read_for(common, &session, &subject)?;
    let found = subject.find(&cluster, &scope)?;
    let volumes = found.volumes();
    let mut questions = Vec::new();
    for volume in &volumes {
        let task = Task::Explain(&volume.metadata.name);
        questions.extend(
            found
                .machines(volume)
                .into_iter()
                .map(|machine| (machine, task)),
        );
    }
    let explanation = Explanation {
        object: found.title.clone(),
        problems: found.select(problems::find(&cluster)),
        volumes: volumes
            .iter()
            .map(|volume| VolumeRow::new(&cluster, volume))
            .collect(),
        attachments: volumes
            .iter()
            .flat_map(|volume| found.attachments(volume))
            .collect(),
        machines: in_parallel(&questions, |(machine, task)| {
            machines::ask(&session, &cluster, machine, *task, common.output)
        }),
    };
    match common.output {
        Output::Table => print(&explanation.render())?,
        Output::Json => print_json(&explanation)?,
    }
    let is_fine = explanation
        .machines
        .iter()
        .all(|answer| answer.exit_status == Some(0));
    Ok(Exit::success_if(is_fine && explanation.problems.is_empty()))
}

pub(super) fn doctor(common: &Common, options: &Doctor) -> Result<Exit> {
    if options.production {
        return production::run(common);
    }
    let session = common.connect()?;
    let cluster = session.read(&[DRIVER_PODS, HOSTS, NODES, VOLUMES], &Scope::All);
    if let Some(why) = cluster.gaps.get(&DRIVER_PODS) {
        bail!("cannot list the driver's pods: {why}");
    }
    let mut chosen = match options.machines.is_empty() {
        true => machines::all(&cluster),
        false => BTreeSet::new(),
    };
    for word in &options.machines {
        match word.split_once('/') {
            None => chosen.extend(named(&cluster, word)?),
            Some(("node" | "nodes" | "no", name)) => chosen.extend(named(&cluster, name)?),
            Some(_) => {
                let subject = Subject::parse(word, None)?;
                let (cluster, scope) = read_for(common, &session, &subject)?;
                chosen.extend(subject.find(&cluster, &scope)?.all_machines());
            }
        }
    }
    if chosen.is_empty() {
        bail!("there is no machine to check: kubectl zvolt status may say why");
    }
    for gap in problems::gaps(&cluster) {
        eprint!("{}", gap.render());
    }
    let answers = in_parallel(&Vec::from_iter(chosen), |machine| {
        machines::ask(&session, &cluster, machine, Task::Doctor, common.output)
    });
    match common.output {
        Output::Table => print(&Vec::from_iter(answers.iter().map(Answer::render)).join("\n"))?,
        Output::Json => print_json(&answers)?,
    }
    Ok(machines::verdict(&answers))
}

/// The machine of this name, in each of its roles.
pub(super) fn named(cluster: &Cluster, name: &str) -> Result<BTreeSet<Machine>, Error> {
    let mut found = machines::all(cluster);
    found.retain(|machine| machine.node == name);
    if found.is_empty() {
        if !cluster.nodes.contains_key(name) {
            return Err(Error::NotFound(format!(
                "there is no node or storage host {}: see kubectl get nodes, and kubectl zvolt hosts",
                quote(name)
            )));
        }
        found.insert(Machine::new(Role::Node, name));
    }
    Ok(found)
}
