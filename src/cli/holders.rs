//! `zvolt holders`: shows what keeps a volume busy on this machine.

use anyhow::Result;
use clap::Args;

use super::Exit;
use super::machine::{Kubelet, inspect};
use super::output::{Output, align_columns, print, print_json};
use super::subject::{Subject, SubjectArgs};
use crate::node;
use crate::node::holders::holders;
use crate::node::survey::State;

/// Options of `zvolt holders`.
#[derive(Debug, Args)]
pub(super) struct Options {
    #[command(flatten)]
    subject: SubjectArgs,
    #[command(flatten)]
    kubelet: Kubelet,
    /// Output format
    #[arg(long, short, value_enum, default_value = "table")]
    output: Output,
}

pub(super) fn run(options: &Options) -> Result<Exit> {
    let subject = options.subject.resolve()?;
    let machine = inspect(&options.kubelet, Some(&subject))?;
    let (mut devices, mut paths) = match &subject {
        Subject::Device(name) => (vec![name.clone()], Vec::new()),
        Subject::Path(path) => (Vec::new(), vec![path.clone()]),
        Subject::Handle(_) | Subject::Claim(..) => (Vec::new(), Vec::new()),
    };
    // Add the mounts, the device and the zvol of each volume that matches the argument.
    for found in machine.find(&subject) {
        let staged = found.node.into_iter();
        let mount_points = staged.clone().flat_map(|volume| &volume.places);
        let mounted =
            mount_points.filter(|place| !matches!(place.state, State::Foreign | State::Empty));
        paths.extend(mounted.map(|place| place.path.clone()));
        devices.extend(staged.filter_map(|volume| Some(volume.device.as_ref()?.name.clone())));
        let zvol = found.export.and_then(|export| export.zvol.as_ref());
        devices.extend(zvol.map(|zvol| zvol.device.clone()));
    }
    let Some(found) = holders(&node::Roots::default(), &devices, &paths)? else {
        eprintln!("zvolt: {subject} is not on this machine");
        return Ok(Exit::NotFound);
    };
    match options.output {
        Output::Json => print_json(&found)?,
        Output::Table if found.is_empty() => print("nothing holds it\n")?,
        Output::Table => {
            let rows: Vec<_> = found
                .iter()
                .map(|holder| holder.describe().to_vec())
                .collect();
            print(&align_columns(&rows))?;
        }
    }
    Ok(Exit::success_if(found.is_empty()))
}
