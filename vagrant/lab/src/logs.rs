//! The machines' logs after a failure.

use std::env;
use std::fs;
use std::path::PathBuf;

use zvolt_support::command::last_lines;
use zvolt_support::folders::workspace;
use zvolt_support::progress;

use crate::Lab;

/// Shows where a hang is: the requests that wait for each disk, and the kernel stack of each task in uninterruptible sleep.
const BLOCKED: &str = "grep -H . /sys/block/*/inflight
    ps -eLo tid=,stat=,comm= | awk '$2 ~ /^D/' | while read -r id task; do echo \"$id $task\"; cat /proc/$id/stack; done; true";

/// Copies the logs of all machines to the target folder, and shows the end of each kernel log.
pub fn collect(lab: &Lab) {
    // The run folder's name tells labs apart that run beside each other.
    let dir = logs_dir().join(lab.run_dir().file_name().unwrap_or_default());
    if let Err(error) = fs::create_dir_all(&dir) {
        progress::note(format!(
            "the machines' logs are not kept: create {}: {error}",
            dir.display()
        ));
        return;
    }
    for vm in lab.vms() {
        let name = vm.name();
        let kernel = vm.kernel_log().unwrap_or_else(|error| format!("{error:#}"));
        let journal = vm
            .ok("journalctl --no-pager -o short-precise")
            .unwrap_or_else(|error| format!("{error:#}"));
        let blocked = vm.ok(BLOCKED).unwrap_or_else(|error| format!("{error:#}"));
        let end = last_lines(&kernel, 12).replace('\n', "\n    ");
        eprintln!("--- end of the kernel log of {name}\n    {end}");
        let _ = fs::write(dir.join(format!("{name}.kernel.log")), &kernel);
        let _ = fs::write(dir.join(format!("{name}.journal.log")), journal);
        let _ = fs::write(dir.join(format!("{name}.blocked.log")), blocked);
        let _ = fs::copy(
            vm.console_log_path(),
            dir.join(format!("{name}.console.log")),
        );
    }
    progress::note(format!("logs of the machines: {}", dir.display()));
}

fn logs_dir() -> PathBuf {
    let target = env::var_os("CARGO_TARGET_DIR").map(PathBuf::from);
    let target = target.unwrap_or_else(|| workspace().join("target"));
    target.join("lab-logs")
}
