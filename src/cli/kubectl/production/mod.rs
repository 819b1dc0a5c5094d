//! `kubectl zvolt doctor --production`: finds what works today, but should change before the cluster has data that matters.

pub(super) mod cold_start;
pub(super) mod settings;

use anyhow::Result;
use serde::Serialize;

use super::Common;
use super::client::in_parallel;
use super::cluster::Cluster;
use super::lists::{ALL_SERVICES, DAEMON_SETS, NAMESPACES, Scope, Session, WEBHOOKS};
use super::machines::{self, Answer, Task};
use super::objects::Role;
use super::problems::{self, Problem, Severity};
use super::show::FOR_PROBLEMS;
use crate::cli::Exit;
use crate::cli::output::{Output, print, print_json};

const LEFT_TO_PEOPLE: &str = "\
Not checked: backups, firewalls, scrubs and alerts. See docs/production.md.
";

#[derive(Debug, Serialize)]
struct Report {
    problems: Vec<Problem>,
    machines: Vec<Answer>,
}

pub(super) fn run(common: &Common) -> Result<Exit> {
    let session = common.connect()?;
    let kinds = [
        &FOR_PROBLEMS[..],
        &WEBHOOKS,
        &[DAEMON_SETS, ALL_SERVICES, NAMESPACES],
    ]
    .concat();
    let lists = session.list(&kinds, &Scope::All);
    let cluster = session.parse(&lists);
    let mut problems = problems::find(&cluster);
    problems.extend(cold_start::find(&cluster, &lists));
    problems.extend(settings::find(&cluster, &lists));
    problems.extend(check_kubelets(&session, &cluster));
    problems.sort_by_key(|problem| problem.severity);
    let machines = in_parallel(&Vec::from_iter(machines::all(&cluster)), |machine| {
        machines::ask(&session, &cluster, machine, Task::Production, common.output)
    });
    let exit = match (
        problems.first().map(|problem| problem.severity),
        machines::verdict(&machines),
    ) {
        (Some(Severity::Fault), _) => Exit::FAULTS,
        (Some(Severity::Warning), Exit::Success) => Exit::WARNINGS,
        (_, of_machines) => of_machines,
    };
    match common.output {
        Output::Json => print_json(&Report { problems, machines })?,
        Output::Table => {
            let of_machines: String = machines
                .iter()
                .map(|answer| answer.render() + "\n")
                .collect();
            let of_cluster = match problems.is_empty() {
                true => "Nothing is wrong.\n\n".to_owned(),
                false => problems.iter().map(Problem::render).collect(),
            };
            print(&format!(
                "{of_machines}== cluster\n{of_cluster}{LEFT_TO_PEOPLE}"
            ))?;
        }
    }
    Ok(exit)
}

fn check_kubelets(session: &Session<'_>, cluster: &Cluster) -> Vec<Problem> {
    let pods = cluster.driver_pods.iter();
    let pods =
        pods.filter(|pod| pod.role == Role::Node && machines::check_node(cluster, pod).is_ok());
    let configs = in_parallel(&Vec::from_iter(pods), |pod| {
        let path = format!("--raw=/api/v1/nodes/{}/proxy/configz", pod.node);
        let text = session
            .kubectl
            .output(&["get", &path])
            .map_err(|error| error.to_string());
        let config =
            text.and_then(|text| serde_json::from_str(&text).map_err(|error| error.to_string()));
        (pod.node.clone(), config)
    });
    settings::of_kubelets(&configs)
}
