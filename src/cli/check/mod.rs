//! `zvolt check`: judges StorageClasses, VolumeAttributesClasses and Nomad volume files with the driver's own parsers. Only this file
//! does I/O.

mod class;
mod convert;
mod file;
#[cfg(debug_assertions)]
mod fuzz;
mod hcl;
mod nomad;
mod report;
mod risks;
#[cfg(test)]
mod tests;
mod text;
mod tree;
mod usage;
mod written;
mod yaml;

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use anyhow::Result;
use clap::Args;

#[cfg(debug_assertions)]
pub use self::fuzz::check;
use self::report::{FileReport, Report};
use super::Exit;
use super::output::{self, Output};

/// The largest file that is read, in bytes. It stops a device that was named by mistake from filling the memory.
const FILE_MAX: u64 = 64 << 20;

pub(super) const HELP: &str = "\
Examples:
    zvolt check classes.yaml volume.hcl
    helm template zvolt deploy/chart -f values.yaml | zvolt check -
    kubectl get storageclass openebs-zfs -o yaml | zvolt check --convert - > zvolt-class.yaml

For a StorageClass of another driver, it prints the class that does the same with zvolt. Needs neither
root nor a cluster, so it cannot know whether a pool or a Secret exists.

Exit status: 0 no errors (there may be warnings), 1 something would be refused, or a file cannot be
read or has nothing to check.";

/// Options of `zvolt check`.
#[derive(Debug, Args)]
pub(super) struct Options {
    /// Files in YAML, JSON or HCL; - is standard input
    #[arg(required = true, value_name = "FILE")]
    files: Vec<PathBuf>,
    /// Print only zvolt's classes for those of other drivers, and send the report to standard error
    #[arg(long, conflicts_with = "output")]
    convert: bool,
    /// Output format
    #[arg(long, short, value_enum, default_value = "table")]
    output: Output,
}

pub(super) fn run(options: &Options) -> Result<Exit> {
    let report = Report::new(options.files.iter().map(|path| check_path(path)).collect());
    match options.output {
        Output::Json => output::print_json(&report)?,
        Output::Table if options.convert => {
            eprint!("{}{}", report.lines(), report.summary());
            let classes = report.converted_classes();
            anyhow::ensure!(
                !classes.is_empty(),
                "found no StorageClass of another driver to convert"
            );
            output::print(&classes)?;
        }
        Output::Table => {
            let text = report.lines() + &report.summary() + &report.converted_classes();
            output::print(&text)?;
        }
    }
    Ok(Exit::success_if(report.errors == 0))
}

fn check_path(path: &Path) -> FileReport {
    let (name, bytes) = match path == Path::new("-") {
        true => ("<stdin>".to_owned(), read(io::stdin())),
        false => (path.display().to_string(), File::open(path).and_then(read)),
    };
    let problem = match bytes {
        Ok(bytes) => return file::check(&name, &bytes),
        Err(error) if error.kind() == io::ErrorKind::IsADirectory => {
            "this is a folder: name the files in it, or pipe in the output of `kubectl kustomize` or `helm template`".to_owned()
        }
        Err(error) => format!("the file cannot be read: {error}"),
    };
    let mut report = FileReport::new(&name);
    report.findings.error(None, problem);
    report
}

fn read(source: impl Read) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let mut source = source.take(FILE_MAX + 1);
    source.read_to_end(&mut bytes)?;
    match source.limit() {
        0 => Err(io::Error::other(format!(
            "it is larger than {}",
            output::format_size(FILE_MAX)
        ))),
        _ => Ok(bytes),
    }
}
