//! The writer. It is steered by flags in a folder of its machine, and reports its counts there. So it can also run in a pod.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};

use super::{PROGRAM, Written, install, run_program};
use crate::wait::Wait;
use crate::{Lab, Vm};

/// How long a writer may wait for its storage host.
const PATIENCE: Duration = Duration::from_secs(400);
/// The path of a writer's folder, without its name.
const NOTES: &str = "/run/records-";
/// The folder of a node that a pod with a writer must mount at the same path. It has the program and the pods' notes.
pub const POD_FOLDER: &str = "/run/records-pods";

/// A process that writes records to a volume. The first error ends it.
#[derive(Debug, Clone)]
pub struct Writer<'a> {
    vm: &'a Vm,
    /// The folder with its flags and counts.
    notes: String,
}

/// The shell commands that create a writer's folder with these flags.
fn prepare(notes: &str, flags: &str) -> String {
    format!("rm -rf {notes}; mkdir {notes} && cd {notes} && touch run sync {flags}")
}

/// The shell commands that run a writer in its folder. The status appears only when the process has closed its files.
fn run(verb: &str, target: &str) -> String {
    format!("perl {PROGRAM} {verb} {target} $PWD 2> error; echo $? > status")
}

impl<'a> Writer<'a> {
    /// Starts to write to `target`, a pod's folder or device, and waits for the first fsync. It then rests until
    /// [`Self::stop_syncing`], to leave the processor to other writers that start.
    pub fn start(vm: &'a Vm, name: &str, target: &str) -> Result<Self> {
        Self::launch(vm, name, "rest", &run("write", target))
    }

    /// Like [`Self::start`], but it continues behind the records that `target` has, and does not rest.
    pub fn resume(vm: &'a Vm, name: &str, target: &str) -> Result<Self> {
        Self::launch(vm, name, "", &run("resume", target))
    }

    fn launch(vm: &'a Vm, name: &str, flags: &str, commands: &str) -> Result<Self> {
        let notes = format!("{NOTES}{name}");
        install(vm)?;
        vm.ok(&format!(
            "{} && setsid -f sh -c '{commands}' < /dev/null > /dev/null 2>&1",
            prepare(&notes, flags)
        ))?;
        let writer = Self { vm, notes };
        writer.wait_until_confirmed(1)?;
        Ok(writer)
    }

    /// The shell script of a container on this machine that slowly does what [`Self::resume`] does. It needs Perl, [`POD_FOLDER`], and
    /// the pod's UID in `$POD`. The container outlives an error, as a server does.
    pub fn pod_script(vm: &Vm, target: &str) -> Result<String> {
        install(vm)?;
        let prepare = prepare(&format!("{POD_FOLDER}/$POD"), "slow");
        let run = run("resume", target);
        Ok(format!("{prepare} && {run}; exec sleep 1000000"))
    }

    /// Like [`Self::pod_script`], but the writer is started again after an error. Each start has a folder `$NOTES.ID`.
    pub fn restarting_script(target: &str) -> String {
        let prepare = prepare("$NOTES.$id", "slow rewrite");
        let run = run("resume", target);
        format!(
            "while read -r id < /proc/sys/kernel/random/uuid; do {prepare} && {run}; sleep 15; done"
        )
    }

    /// The writer of a pod that has [`Self::pod_script`]. It need not have started yet.
    pub fn of_pod(vm: &'a Vm, uid: &str) -> Self {
        let notes = format!("{POD_FOLDER}/{uid}");
        Self { vm, notes }
    }

    /// Lets it write without an fsync from now on, and waits until the storage host has acknowledged some such writes.
    pub fn stop_syncing(&mut self) -> Result<()> {
        self.in_notes("rm -f sync rest")?;
        // An fsync may still be on its way.
        let goes_on = self.wait_for("written", self.written()? + 10, PATIENCE)?;
        ensure!(goes_on, "the writer in {} has ended", self.notes);
        Ok(())
    }

    /// Lets it call fsync again, and waits until that has confirmed all that was written so far, or has failed.
    pub fn sync(&mut self) -> Result<()> {
        let written = self.written()?;
        self.in_notes(": > sync")?;
        self.wait_for("confirmed", written + 1, PATIENCE).map(drop)
    }

    /// Lets it write and call fsync from now on, and waits until a new record is confirmed. Returns `false` if the writer ends first.
    pub fn advance(&mut self, patience: Duration) -> Result<bool> {
        self.in_notes(": > sync && rm -f rest")?;
        self.wait_for("confirmed", self.written()? + 1, patience)
    }

    /// Lets it write and call fsync at a quarter of its usual pace, so that an emulated machine can bear dozens of writers.
    pub fn write_slowly(&self) -> Result<()> {
        self.in_notes(": > slow && rm -f rest").map(drop)
    }

    /// Waits until a record is confirmed whose write began after this call. Fails if the writer ends first.
    pub fn wait_for_progress(&self) -> Result<()> {
        self.wait_until_confirmed(self.written()? + 2)
    }

    /// How many records were there when it started.
    pub fn found(&self) -> Result<u64> {
        self.count("found")
    }

    /// The same for the file that earlier writers have left to the unmount.
    pub fn found_unsynced(&self) -> Result<u64> {
        self.count("found-unsynced")
    }

    /// How many records the volume should have by now; 0 before its first write.
    pub fn written(&self) -> Result<u64> {
        self.count("written")
    }

    /// How many records an fsync has confirmed so far.
    pub fn confirmed(&self) -> Result<u64> {
        self.count("confirmed")
    }

    /// What it was told so far.
    pub fn report(&self) -> Result<Written> {
        let has_failed = self.count("status")? != 0;
        Ok(Written {
            confirmed: self.confirmed()?,
            error: has_failed.then(|| self.in_notes("cat error")).transpose()?,
        })
    }

    /// The longest time that a record has taken since the last call.
    pub fn take_pause(&self) -> Result<Duration> {
        let pauses = self.in_notes("cat pauses; : > pauses")?;
        let longest = pauses.lines().filter_map(|line| line.parse().ok()).max();
        Ok(Duration::from_millis(longest.unwrap_or(0)))
    }

    /// Ends it without a further fsync.
    pub fn stop(self) -> Result<Written> {
        self.in_notes("rm run")?;
        self.wait_for_end()
    }

    /// Lets it write some more, and ends it after an fsync. Fails if it has met an error.
    pub fn finish(self) -> Result<Written> {
        self.in_notes("touch sync finish && rm -f rest")?;
        self.wait_for_progress()?;
        let written = self.stop()?;
        ensure!(written.error.is_none(), "{written:?}");
        Ok(written)
    }

    /// Finishes a writer whose name is its volume's handle, and checks its records [in the pool](Written::check_in_pool).
    pub fn finish_and_check(self, lab: &Lab) -> Result<()> {
        let handle = self.notes[NOTES.len()..].to_owned();
        self.finish()?.check_in_pool(lab, &handle)
    }

    /// Waits until an error ends it.
    pub fn wait_for_failure(&self) -> Result<Written> {
        let written = self.wait_for_end()?;
        ensure!(written.error.is_some(), "{} has no error", self.notes);
        Ok(written)
    }

    fn wait_for_end(&self) -> Result<Written> {
        self.wait_for("written", u64::MAX, PATIENCE)?;
        self.report()
    }

    fn wait_until_confirmed(&self, number: u64) -> Result<()> {
        if !self.wait_for("confirmed", number, PATIENCE)? {
            bail!("{} has ended: {:?}", self.notes, self.report()?);
        }
        Ok(())
    }

    fn in_notes(&self, script: &str) -> Result<String> {
        self.vm.ok(&format!("cd {} || exit; {script}", self.notes))
    }

    /// A count, which is 0 until the writer notes it, and whether the writer had ended before it was read.
    fn look_at(&self, name: &str) -> Result<(u64, bool)> {
        let output = self.vm.run(&format!(
            "[ -s {0}/status ]; runs=$?; count=0; read count < {0}/{name}; echo ${{count:-0}}; exit $runs",
            self.notes
        ))?;
        let count = output.stdout.trim().parse();
        Ok((count.context("a count of the writer")?, output.status == 0))
    }

    fn count(&self, name: &str) -> Result<u64> {
        Ok(self.look_at(name)?.0)
    }

    /// Waits until a count has reached this number. Gives `false` if the writer ends first.
    fn wait_for(&self, name: &str, number: u64, patience: Duration) -> Result<bool> {
        let is_pending = |&(count, has_ended): &(u64, bool)| count < number && !has_ended;
        let (count, has_ended) = Wait::up_to(patience).every_ms(500).repeat(
            || self.look_at(name),
            |seen| seen.as_ref().is_ok_and(is_pending),
        )?;
        ensure!(
            count >= number || has_ended,
            "the writer in {} hangs at {count} of {number}",
            self.notes
        );
        Ok(count >= number)
    }
}

/// Adds records that stay in the machine's page cache for half a minute. Returns how many `target` has then.
pub fn write_unsynced(vm: &Vm, target: &str) -> Result<u64> {
    run_program(vm, &format!("perl {PROGRAM} cache {target} 16"))
}
