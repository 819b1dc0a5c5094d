//! `zvolt explain`: checks each link between the zvol of a volume and its pods, as far as it is visible from this machine, and shows which
//! link is broken.

mod admission;
mod chain;
mod dead;
mod plan;
mod portal;
#[cfg(test)]
mod tests;

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Result;
use clap::Args;
use serde::Serialize;
use zvolt_kernel::zfs::Zfs;
use zvolt_proto::trace::{Admission, Channel};

use super::Exit;
use super::context::ContextSource;
use super::doctor::describe_elsewhere;
use super::driver::DriverSocket;
use super::machine::{FoundVolume, Kubelet, Machine, inspect};
use super::options::host_name;
use super::output::{Output, print, print_json, wrap};
use super::subject::{Subject, SubjectArgs};
use super::waterfall::describe_wait;
use super::write_cache::WriteCache;
use crate::agent::{Bases, adopt, seen_pools};
use crate::model::names;
use crate::node::survey::Connection;
use crate::ops::Operation;

use admission::{admission_of, check_admission};
use chain::{Link, Verdict};
pub(super) use chain::{check_export, check_node, first_broken};
use plan::{Call, Plan, plan_call};
use portal::{PortalAnswer, probe_portal};

/// The socket of an agent in a cluster. An agent that is part of `zvolt standalone` has none.
const AGENT_SOCKET: &str = "/run/zvolt/agent.sock";
/// Exists while the agent runs as the package's service, and not in a pod.
const AGENT_SERVICE: &str = "/sys/fs/cgroup/system.slice/zvolt-agent.service";

/// How many pod wait times are shown for a volume. `zvolt trace` shows the others.
const WAITS_SHOWN: usize = 3;

/// Options of `zvolt explain`.
#[derive(Debug, Args)]
pub(super) struct Options {
    #[command(flatten)]
    subject: SubjectArgs,
    /// Also print the steps that this call would run now, without running them
    #[arg(long = "as", value_name = "CALL", value_enum)]
    call: Option<Call>,
    #[command(flatten)]
    context: ContextSource,
    #[command(flatten)]
    kubelet: Kubelet,
    #[command(flatten)]
    socket: DriverSocket,
    /// Output format
    #[arg(long, short, value_enum, default_value = "table")]
    output: Output,
}

/// The result for one volume.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Explanation<'a> {
    volume: Option<&'a str>,
    /// The reason of the first broken link.
    reason: Option<&'static str>,
    chain: Vec<Link>,
    /// What the call in `--as` would do, for each path.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    plans: Vec<Plan>,
    /// How long the most recent pods waited for this volume, oldest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    waits: Vec<&'a Operation>,
}

pub(super) fn run(options: &Options) -> Result<Exit> {
    let subject = options.subject.resolve()?;
    let machine = inspect(&options.kubelet, Some(&subject))?;
    let channel = options.socket.channel(&options.kubelet.kubelet_dir);
    let waits = options.socket.pod_waits(&options.kubelet.kubelet_dir);
    let mut volumes = machine.find(&subject);
    // Add the volumes that only the driver knows about. While a pod waits for admission, there may be no trace of its volume in the kernel
    // or in the pod's directory.
    for admission in channel.iter().flat_map(|channel| &channel.admissions) {
        let handle = Some(&*admission.volume);
        if is_about(&subject, admission) && volumes.iter().all(|v| v.handle != handle) {
            volumes.push(FoundVolume {
                handle,
                ..FoundVolume::default()
            });
        }
    }
    let mut explanations = Vec::new();
    for volume in &volumes {
        let mut chain = check_volume(&machine, volume, probe_portal);
        if let Some(here) = volume.node {
            dead::add_dead_filesystem(&mut chain, here);
        }
        if let Some(channel) = &channel {
            add_admission(&mut chain, channel, volume);
        }
        if chain.is_empty() {
            continue;
        }
        // Show the write cache with the zvol, which is the first link.
        if let Some(cache) = find_write_cache(volume) {
            chain[0].found.push_str(&format!("; {}", cache.describe()));
        }
        explanations.push(Explanation {
            volume: volume.handle,
            reason: first_broken(&chain).and_then(|link| link.reason),
            chain,
            plans: match options.call {
                Some(call) => plan_call(
                    call,
                    volume,
                    &machine.node_id(),
                    &options.kubelet.kubelet_dir,
                    &options.context,
                )?,
                None => Vec::new(),
            },
            waits: last_waits(&waits, volume.handle),
        });
    }
    if let Subject::Handle(handle) = &subject
        && explanations.is_empty()
        && let Some(link) = find_hidden_dataset(handle)
    {
        explanations.push(Explanation {
            volume: Some(handle),
            reason: link.reason,
            chain: vec![link],
            plans: Vec::new(),
            waits: Vec::new(),
        });
    }
    match options.output {
        Output::Json => print_json(&explanations)?,
        Output::Table => {
            let texts: Vec<_> = explanations.iter().map(render).collect();
            print(&texts.join("\n"))?;
        }
    }
    if explanations.is_empty() {
        eprintln!(
            "zvolt: {subject} is not on {}: run this command on the node of the pod, or on the storage host",
            host_name()
        );
        if let Some(channel) = channel.as_ref().filter(|channel| !channel.is_connected) {
            eprintln!(
                "zvolt: this node has no connection to the controller: {}",
                channel.why_down.escape_debug()
            );
        }
        if Path::new("/dev/zfs").exists() {
            eprint!("{}", describe_elsewhere(&seen_pools("/sys".as_ref())));
        }
        return Ok(Exit::NotFound);
    }
    let is_all_fine = explanations.iter().all(|volume| volume.reason.is_none());
    Ok(Exit::success_if(is_all_fine))
}

/// Whether the subject is the volume of this admission, or the directory of one of its pods.
fn is_about(subject: &Subject, admission: &Admission) -> bool {
    let is_pod_dir = |path: &Path, uid| path.ends_with(Path::new("pods").join(uid));
    match subject {
        Subject::Handle(handle) => *handle == admission.volume,
        Subject::Path(path) => admission.pod_uids.iter().any(|uid| is_pod_dir(path, uid)),
        Subject::Device(_) | Subject::Claim(..) => false,
    }
}

/// Puts the links of direct attach before the other links of a node, which depend on them.
fn add_admission(chain: &mut Vec<Link>, channel: &Channel, volume: &FoundVolume<'_>) {
    let Some(handle) = volume.handle else { return };
    let places = volume.node.map_or(&[][..], |node| &node.places);
    // Skip volumes that this machine does not use itself. A storage host is also a node, but exports most volumes only to other nodes.
    if places.is_empty() && admission_of(channel, handle).is_none() {
        return;
    }
    let at = chain.iter().position(|link| link.link == "connection");
    let at = at.unwrap_or(chain.len());
    chain.splice(at..at, check_admission(channel, handle, places));
}

fn last_waits<'a>(waits: &'a [Operation], handle: Option<&str>) -> Vec<&'a Operation> {
    let mut own: Vec<_> = waits
        .iter()
        .filter(|w| Some(&*w.volume) == handle)
        .collect();
    own.split_off(own.len().saturating_sub(WAITS_SHOWN))
}

/// The write cache of a volume whose zvol is on this machine, if ZFS answers in time.
fn find_write_cache(volume: &FoundVolume<'_>) -> Option<WriteCache> {
    let zvol = volume.export?.zvol.as_ref()?;
    let deadline = Instant::now() + Duration::from_secs(2);
    WriteCache::of(&Zfs::load().ok()?.with_deadline(deadline), &zvol.dataset)
}

/// Asks ZFS for the dataset of a volume that `inspect` did not find. `inspect` sees only zvols that have a device, and filesystems that are
/// shared with a node.
fn find_hidden_dataset(handle: &str) -> Option<Link> {
    if !Path::new("/dev/zfs").exists() {
        return None;
    }
    let found = adopt::find("", handle).ok().flatten();
    if let Some(found) = &found
        && let Some(why) = found.why_not_served()
    {
        return Some(Link::idle("dataset", format!("{}: {why}", found.dataset)));
    }
    let zfs = Zfs::load().ok()?;
    let pools = zfs.pools().ok()?;
    let mut bases = pools
        .iter()
        .flat_map(|pool| Bases::find(&zfs, &pool.name).in_use)
        .filter(|base| {
            found
                .as_ref()
                .is_none_or(|found| names::base_of(&found.dataset) == base)
        });
    bases.find_map(|base| {
        let shared = names::filesystem(&base, handle);
        if zfs.properties(&shared).is_ok() {
            return Some(chain::unused_dataset(&shared));
        }
        let dataset = names::zvol(&base, handle);
        let properties = zfs.properties(&dataset).ok()?;
        Some(chain::zvol_without_device(&dataset, &properties))
    })
}

/// Checks the links of a volume: first those on its storage host, then those on its node. `probe` tries the portal of a
/// controller that is not live.
fn check_volume(
    machine: &Machine,
    volume: &FoundVolume<'_>,
    probe: impl Fn(&Connection) -> Option<PortalAnswer>,
) -> Vec<Link> {
    let restart_agent = match Path::new(AGENT_SOCKET).exists() {
        true if Path::new(AGENT_SERVICE).exists() => "systemctl restart zvolt-agent".to_owned(),
        true => format!(
            "kubectl delete pod -n zvolt-system -l app.kubernetes.io/component=agent --field-selector spec.nodeName={}",
            host_name()
        ),
        false => "systemctl restart zvolt-standalone".to_owned(),
    };
    let mut links = Vec::new();
    if let Some(export) = volume.export {
        links.extend(check_export(export, volume.node, &restart_agent));
    }
    if let Some(node) = volume.node {
        links.extend(check_node(node, &machine.node.connections, probe));
    }
    links
}

/// Formats a line for each link, and below the first broken one the command to run next.
fn render(explanation: &Explanation<'_>) -> String {
    let unknown = "a volume whose handle is not known on this machine";
    let mut text = format!("{}\n", explanation.volume.unwrap_or(unknown));
    let mut is_first = true;
    for link in &explanation.chain {
        let mark = match link.verdict {
            Verdict::Fine => "ok",
            Verdict::Idle => "-",
            Verdict::Broken => "BROKEN",
        };
        let found = match link.reason {
            Some(reason) => format!("{reason}: {}", link.found),
            None => link.found.clone(),
        };
        text.push_str(&wrap(&format!("  {mark:<6}  {:<10}  ", link.link), &found));
        if let Some(next) = link.next.as_ref().filter(|_| std::mem::take(&mut is_first)) {
            text.push_str(&format!("{:22}next: {next}\n", ""));
        }
    }
    for wait in explanation.waits.iter().copied().filter_map(describe_wait) {
        text.push_str(&format!("\n{}", wrap("  ", &wait)));
    }
    for plan in &explanation.plans {
        let head = format!("\n  {} of {}\n", plan.call, plan.path.display());
        let outcome = match &plan.refused {
            Some(why) => format!("would refuse: {why}"),
            None if plan.steps.is_empty() => "would find nothing to do".to_owned(),
            None => format!("would run {}", plan.steps.join(", ")),
        };
        text.push_str(&(head + &wrap("    ", &outcome)));
    }
    text
}
