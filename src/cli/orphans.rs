//! `zvolt orphans`: finds unused mounts, directories, connections and exports that volumes have left behind on this machine. With `--fix`,
//! it removes them.

use std::io::{BufRead, Write};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use clap::Args;

use super::Exit;
use super::machine::{Kubelet, inspect};
use super::output::{Output, print, print_json, wrap};
use crate::agent;
use crate::agent::inventory::{self, withdraw};
use crate::node::orphans::{Call, Orphan, orphans};
use crate::node::{self, Node};
use crate::ops::Journal;

/// The deadline for removing one leftover. A mount that is still busy by then is detached, or reported.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Options of `zvolt orphans`.
#[derive(Debug, Args)]
pub(super) struct Options {
    /// Remove what was found, asking before each item
    #[arg(long)]
    fix: bool,
    /// Remove everything without asking
    #[arg(long, short = 'y', requires = "fix")]
    yes: bool,
    #[command(flatten)]
    kubelet: Kubelet,
    /// Output format
    #[arg(long, short, value_enum, default_value = "table")]
    output: Output,
}

/// Something that a volume has left behind.
struct Leftover<'a> {
    description: String,
    remove: Box<dyn Fn() -> Result<()> + 'a>,
}

pub(super) fn run(options: &Options) -> Result<Exit> {
    let machine = inspect(&options.kubelet, None)?;
    let on_node = orphans(&node::Roots::default(), &machine.node);
    let exports: Vec<_> = machine.exports.iter().filter(|v| v.is_orphan()).collect();
    if let Output::Json = options.output {
        print_json(&serde_json::json!({"volumes": on_node, "exports": exports}))?;
    }
    let kubelet_dir = &options.kubelet.kubelet_dir;
    let node = match on_node.is_empty() {
        true => None,
        false => Some(Node::for_command(
            &machine.node_id(),
            kubelet_dir,
            Journal::new(1),
        )?),
    };
    let node_leftovers = node.iter().flat_map(|node| {
        let orphans = on_node.iter();
        orphans.map(|orphan| node_leftover(node, orphan, &options.kubelet))
    });
    let export_leftovers = exports
        .into_iter()
        .map(|volume| export_leftover(volume, &options.kubelet));
    let leftovers: Vec<_> = node_leftovers.chain(export_leftovers).collect();
    let mut removed = 0;
    for leftover in &leftovers {
        if let Output::Table = options.output {
            print(&leftover.description)?;
        }
        if options.fix && (options.yes || is_confirmed()?) {
            match (leftover.remove)() {
                Ok(()) => removed += 1,
                // Report the error and continue: a leftover that is in use must not block the removal of the others.
                Err(error) => eprintln!("zvolt: {error:#}"),
            }
        }
    }
    if let Output::Table = options.output {
        match (leftovers.len(), options.fix) {
            (0, _) => print("nothing is left over\n")?,
            (_, false) => {
                print("\nTo remove them, run zvolt orphans --fix: it asks before each.\n")?
            }
            (_, true) => {}
        }
    }
    Ok(Exit::success_if(removed == leftovers.len()))
}

fn node_leftover<'a>(node: &'a Node, orphan: &'a Orphan, kubelet: &'a Kubelet) -> Leftover<'a> {
    let call = match orphan.call {
        Call::Unpublish => "NodeUnpublishVolume",
        Call::Unstage => "NodeUnstageVolume",
    };
    let steps = match node.plan_orphan_removal(orphan) {
        Ok(steps) => format!("{call} ends it: {}", steps.join(", ")),
        Err(error) => format!("{call} would refuse: {error}"),
    };
    let found = format!("{} {}", orphan.found, orphan.path.display());
    Leftover {
        description: describe(&orphan.volume, &found, &steps),
        remove: Box::new(|| {
            let now = orphans(&node::Roots::default(), &inspect(kubelet, None)?.node);
            check_unchanged(&orphan.volume, orphan, &now)?;
            Ok(node.remove_orphan(orphan, Instant::now() + TIMEOUT)?)
        }),
    }
}

fn export_leftover<'a>(volume: &'a inventory::Volume, kubelet: &'a Kubelet) -> Leftover<'a> {
    let handle = volume.volume.as_deref().unwrap_or("?");
    let found = "its NVMe subsystem: the zvol is gone, and no node may connect to it";
    let steps = "removed in this order: port links, namespaces, subsystem";
    Leftover {
        description: describe(handle, found, steps),
        remove: Box::new(move || {
            check_unchanged(handle, volume, &inspect(kubelet, None)?.exports)?;
            let mut exports = volume.exports.iter();
            Ok(exports.try_for_each(|e| withdraw(&agent::Roots::default(), &e.nqn))?)
        }),
    }
}

/// Fails if a leftover has changed since it was found. The user may answer the prompt much later, when the volume is in use again (rule
/// 15).
fn check_unchanged<T: PartialEq>(volume: &str, found: &T, now: &[T]) -> Result<()> {
    if !now.contains(found) {
        bail!(
            "what was left of {volume} has changed meanwhile, and stays: run zvolt orphans again"
        );
    }
    Ok(())
}

fn describe(volume: &str, found: &str, steps: &str) -> String {
    format!("{volume}\n{}{}", wrap("  ", found), wrap("  ", steps))
}

/// Asks on the terminal. Every answer except "y" and "yes" means no.
fn is_confirmed() -> Result<bool> {
    eprint!("  Remove it? [y/N] ");
    std::io::stderr()
        .flush()
        .context("write to standard error")?;
    let mut answer = String::new();
    let read = std::io::stdin().lock().read_line(&mut answer);
    read.context("read from standard input")?;
    Ok(matches!(answer.trim(), "y" | "yes"))
}
