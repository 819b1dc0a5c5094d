//! Builds a release without the lab, as the workflow for a tag does.

use std::path::PathBuf;

use anyhow::Result;
use clap::Parser;
use zvolt_support::cleanup;

/// Build the files of a release, and print their paths
#[derive(Parser)]
struct Cli {
    /// Folder for the files
    #[arg(long, value_name = "DIR", default_value = "target/dist")]
    folder: PathBuf,
}

fn main() -> Result<()> {
    let cli = Cli::parse();
    cleanup::watch_signals()?;
    let files = zvolt_release::build(&cli.folder);
    cleanup::wait_if_interrupted();
    for file in files? {
        println!("{}", file.display());
    }
    Ok(())
}
