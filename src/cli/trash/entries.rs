//! Shows the entries of the trash, finds the one that a name means, and purges.

use anyhow::{Result, bail, ensure};
use clap::Args;
use serde::{Deserialize, Serialize};

use crate::agent::adopt::trash::{Cause, Entry, Purge, State};
use crate::cli::Exit;
use crate::cli::kubectl::{format_age, round_size};
use crate::cli::output::{Output, escape_control, print, print_json, table};
use crate::model::{names, quote};

#[derive(Debug, Args)]
pub(in crate::cli) struct List {
    /// NAMESPACE/CLAIM, a volume's name or handle, or a NAME from the list. Default: all
    name: Option<String>,
}

#[derive(Debug, Args)]
pub(in crate::cli) struct PurgeOptions {
    /// NAMESPACE/CLAIM, a volume's name or handle, or a NAME from the list
    #[arg(required_unless_present_any = ["all", "held"], conflicts_with_all = ["all", "held"])]
    name: Option<String>,
    /// Purge all that the list shows
    #[arg(long, conflicts_with = "held")]
    all: bool,
    /// Purge all that is only held back by other programs
    #[arg(long)]
    held: bool,
    /// Also destroy the snapshots that other programs have taken of it, unless they have holds or clones
    #[arg(long)]
    foreign_snapshots: bool,
    /// Destroy it. Without this, only print what would be lost
    #[arg(long, short = 'y')]
    yes: bool,
}

impl PurgeOptions {
    pub(in crate::cli) fn extent(&self) -> Purge {
        match self.foreign_snapshots {
            true => Purge::ForeignSnapshots,
            false => Purge::Data,
        }
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(in crate::cli) struct Row {
    /// `None` for this host.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    #[serde(flatten)]
    pub entry: Entry,
}

impl Row {
    fn has_own_name(&self, name: &str) -> bool {
        self.entry.name() == name || self.entry.dataset == name
    }

    fn is_called(&self, name: &str) -> bool {
        let is_claim = |claim: &str| {
            claim == name || claim.split_once('/').is_some_and(|(_, own)| own == name)
        };
        self.has_own_name(name)
            || self.entry.claim.as_deref().is_some_and(is_claim)
            || self.entry.record.handle == names::handle_of(name)
    }

    fn cells(&self) -> [String; 8] {
        let entry = &self.entry;
        let base = names::base_of(&entry.dataset);
        [
            entry.name().to_owned(),
            entry.claim.clone().unwrap_or("-".into()),
            self.host
                .as_ref()
                .map_or(base.to_owned(), |host| format!("{base} on {host}")),
            format!("{:?}", entry.record.cause).to_lowercase(),
            entry.record.since.clone(),
            entry.state.as_str().to_owned(),
            entry
                .record
                .seconds_left
                .filter(|_| entry.state == State::Kept)
                .map_or("-".into(), format_age),
            round_size(entry.used_bytes),
        ]
    }
}

fn render(rows: &[&Row]) -> String {
    if rows.is_empty() {
        return "nothing found in the trash\n".to_owned();
    }
    let header = [
        "NAME", "CLAIM", "POOL", "CAUSE", "SINCE", "STATE", "LEFT", "USED",
    ];
    let mut text = table(header, rows.iter().map(|row| row.cells()));
    for Row { entry, .. } in rows.iter().filter(|row| !row.entry.message.is_empty()) {
        text += &(escape_control(&format!("! {}: {}", entry.name(), entry.message)) + "\n");
    }
    text
}

/// The trash, as far as it could be read.
pub(in crate::cli) struct Listing {
    rows: Vec<Row>,
    is_complete: bool,
}

impl Listing {
    /// Also prints the `gaps`, which say what could not be read.
    pub(in crate::cli) fn new(mut rows: Vec<Row>, gaps: Vec<String>) -> Self {
        rows.sort_by_key(|row| (row.entry.record.since.clone(), row.entry.dataset.clone()));
        let is_complete = gaps.is_empty();
        for gap in gaps {
            eprintln!("zvolt: the list is incomplete: {}", escape_control(&gap));
        }
        Self { rows, is_complete }
    }

    pub(in crate::cli) fn show(&self, options: &List, output: Output) -> Result<Exit> {
        let rows = Vec::from_iter(
            self.rows
                .iter()
                .filter(|row| options.name.as_ref().is_none_or(|name| row.is_called(name))),
        );
        match output {
            Output::Table => print(&render(&rows))?,
            Output::Json => print_json(&rows)?,
        }
        Ok(Exit::success_if(self.is_complete))
    }

    /// Never guesses among several, because a claim's name is used again and again.
    fn only_one<'a>(&self, name: &str, found: &[&'a Row]) -> Result<&'a Row> {
        match found {
            [] => bail!(
                "{} is not in the trash: see trash list. A deleted volume goes there only if its class has keepDeleted",
                quote(name)
            ),
            [only] if self.is_complete || only.has_own_name(name) => Ok(only),
            _ => bail!(
                "{} may mean more than one dataset: use the NAME of the one that you want\n{}",
                quote(name),
                render(found).trim_end()
            ),
        }
    }

    fn called(&self, name: &str) -> Vec<&Row> {
        self.rows.iter().filter(|row| row.is_called(name)).collect()
    }

    pub(in crate::cli) fn find_restorable(&self, name: &str) -> Result<&Row> {
        let mut found = self.called(name);
        if found.iter().any(|row| row.entry.spec.is_some()) {
            found.retain(|row| row.entry.spec.is_some());
        }
        let row = self.only_one(name, &found)?;
        let why = match row.entry.record.cause {
            Cause::Copy => "it is only a copy that its volume has given up",
            Cause::Snapshots => "only its snapshots are left",
            _ => &row.entry.message,
        };
        ensure!(
            row.entry.spec.is_some(),
            "{} cannot be restored: {}",
            quote(name),
            escape_control(why)
        );
        Ok(row)
    }

    /// `request` records the purge of one entry on its host.
    pub(in crate::cli) fn purge(
        &self,
        options: &PurgeOptions,
        output: Output,
        request: impl Fn(&Row) -> Result<()>,
    ) -> Result<Exit> {
        let rows = match &options.name {
            Some(name) => vec![self.only_one(name, &self.called(name))?],
            None => self
                .rows
                .iter()
                .filter(|row| options.all || (options.held && row.entry.state == State::Held))
                .collect(),
        };
        if options.yes {
            rows.iter().try_for_each(|row| request(row))?;
        }
        let mut text = render(&rows);
        for snapshot in rows.iter().flat_map(|row| &row.entry.foreign_snapshots) {
            let fate = match options.extent() {
                Purge::ForeignSnapshots => "goes too, unless it has a hold or a clone",
                Purge::Data => "holds it back; --foreign-snapshots destroys that too",
            };
            text += &format!("  {} {fate}\n", escape_control(snapshot));
        }
        text += match options.yes {
            _ if rows.is_empty() => "",
            true => {
                "The purge is requested. The agent begins within a minute. VolumeSnapshots and clones stay.\n"
            }
            false => {
                "Nothing was changed. Run the same command with --yes to destroy this for good.\n"
            }
        };
        match output {
            Output::Table => print(&text)?,
            Output::Json => print_json(&rows)?,
        }
        Ok(Exit::success_if(self.is_complete || options.name.is_some()))
    }
}
