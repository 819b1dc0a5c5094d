//! `cargo lab demo` as a program of its own, so that it need not wait until the tiers and the benchmarks are compiled.

use std::env;
use std::process::ExitCode;

use anyhow::{Context, Result};
use zvolt_lab::{demo, keeper};
use zvolt_support::cleanup;

fn main() -> ExitCode {
    let outcome = run();
    cleanup::wait_if_interrupted();
    if let Err(error) = outcome {
        eprintln!("error: {error:#}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

fn run() -> Result<()> {
    // A new lab starts the same program again as its keeper.
    if let [_, verb, plan] = env::args().collect::<Vec<_>>().as_slice()
        && verb == "keep"
    {
        return keeper::run(serde_json::from_str(plan).context("read the plan of the lab")?);
    }
    cleanup::watch_signals()?;
    print!("{}", demo::run()?.text());
    Ok(())
}
