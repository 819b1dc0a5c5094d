//! What a command prints before it starts machines: how long that takes, and what KVM changes.

use anyhow::Result;

use crate::{accelerator, image};

/// Prints what a command is about to do, how long it takes, and how fast the machines will be.
pub fn print(what: &str) -> Result<()> {
    let time = match image::is_built()? {
        true => "a few minutes.",
        false => image::FIRST_RUN,
    };
    eprintln!("{what}\n");
    eprintln!("Time: {}", time.replace('\n', "\n      "));
    eprintln!("KVM:  {}\n", accelerator::describe_kvm()?);
    Ok(())
}
