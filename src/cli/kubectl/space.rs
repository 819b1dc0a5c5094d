//! `kubectl zvolt space`, which runs `zvolt space` on the storage hosts.

use anyhow::{Result, bail};
use clap::Args;

use super::Common;
use super::client::in_parallel;
use super::lists::{DRIVER_PODS, HOSTS, NODES, Scope};
use super::machines::{self, Answer, Task};
use super::objects::Role;
use super::subject::Error;
use crate::cli::Exit;
use crate::cli::output::{Output, print, print_json};
use crate::model::quote;

/// Options of `kubectl zvolt space`.
#[derive(Debug, Args)]
pub(super) struct Options {
    /// Storage hosts to ask. Default: all
    #[arg(value_name = "HOST")]
    hosts: Vec<String>,
}

pub(super) fn run(common: &Common, options: &Options) -> Result<Exit> {
    let session = common.connect()?;
    let cluster = session.read(&[DRIVER_PODS, HOSTS, NODES], &Scope::All);
    if let Some(why) = cluster.gaps.get(&DRIVER_PODS) {
        bail!("cannot list the driver's pods: {why}");
    }
    let named = &options.hosts;
    let mut hosts = Vec::from_iter(machines::all(&cluster));
    hosts.retain(|it| it.role == Role::Agent && (named.is_empty() || named.contains(&it.node)));
    if let Some(name) = named
        .iter()
        .find(|name| hosts.iter().all(|it| it.node != **name))
    {
        let why = format!(
            "there is no storage host {}: see kubectl zvolt hosts",
            quote(name)
        );
        return Err(Error::NotFound(why).into());
    }
    if hosts.is_empty() {
        bail!("there is no storage host: kubectl zvolt status may say why");
    }
    let answers = in_parallel(&hosts, |host| {
        machines::ask(&session, &cluster, host, Task::Space, common.output)
    });
    match common.output {
        Output::Table => print(&Vec::from_iter(answers.iter().map(Answer::render)).join("\n"))?,
        Output::Json => print_json(&answers)?,
    }
    Ok(Exit::success_if(
        answers.iter().all(|it| it.exit_status == Some(0)),
    ))
}
