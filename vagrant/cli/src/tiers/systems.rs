//! Tier `systems`: a short set of tier `vm` on other versions of Linux and ZFS.

use anyhow::Result;
use zvolt_lab::image::{self, System};
use zvolt_lab::started::running_lab;
use zvolt_lab::{Lab, test_programs};
use zvolt_support::progress;

use super::{Counts, Selection, is_wanted, vm};

/// The systems, which tier `vm` itself does not run on.
const SYSTEMS: [System; 2] = [System::Debian12, System::Debian13Backports];

/// Parts of the names of the driver's tests whose outcome may depend on the versions of Linux and ZFS.
const DRIVER: [&str; 17] = [
    "image::",
    "lifecycle::a_volume_lives",
    "shares::fences::",
    "shares::two_nodes_write",
    "shares::rule_04_a_node_that_was_fenced",
    "shares::a_filesystem_volume_continues",
    "pooled::rule_04_a_node_that_kept",
    "rules::rule_05_a_read_only_publish",
    "modes::rule_05_readers",
    "outages::outage_storage_power_cut",
    "snapshots::a_clone_of_a_volume_under_writes",
    "encryption::a_family_of_encrypted_volumes",
    "upgrade::",
    "dead_mounts::fault_a_filesystem_that_has_shut_down",
    "a_rewind_and_a_rollback_are_found_after_another_reboot",
    "changed::changed_blocks_base_plus_delta",
    "raw_devices::a_raw_volume_zeroes_all",
];

/// The names of the tests. Without the programs that have them, there are none, and the reason is shown.
pub(super) fn names() -> Vec<String> {
    find_names().unwrap_or_else(|error| {
        progress::note(format!("{error:#}"));
        Vec::new()
    })
}

fn find_names() -> Result<Vec<String>> {
    let mut names = test_programs::names(&test_programs::build("kernel")?)?;
    let driver = test_programs::names(&test_programs::build("vm")?)?;
    names.extend(
        driver
            .into_iter()
            .filter(|name| DRIVER.iter().any(|part| name.contains(part))),
    );
    let on = |system: System| names.iter().map(move |name| format!("{system} {name}"));
    Ok(SYSTEMS.into_iter().flat_map(on).collect())
}

/// Runs the tests whose names have `filter` in them.
pub(super) fn run(filter: Option<&str>, counts: &mut Counts) -> Result<()> {
    let mut wanted = find_names()?;
    wanted.retain(|name| is_wanted(name, filter));
    for system in SYSTEMS {
        let prefix = format!("{system} ");
        let selection = Selection {
            prefix: &prefix,
            has: &|name| wanted.contains(&format!("{prefix}{name}")),
            on_pass: &|_| (),
        };
        if wanted.iter().any(|name| name.starts_with(&prefix)) {
            progress::note(format!("the machines have {system}"));
            system.during(|| vm::run_selected(&selection, lab_of_this_system, counts))?;
        }
    }
    Ok(())
}

/// The running lab, if its machines have the present system.
fn lab_of_this_system() -> Option<Lab> {
    let image = image::folder().ok()?;
    running_lab().filter(|lab| lab.state().image == image)
}
