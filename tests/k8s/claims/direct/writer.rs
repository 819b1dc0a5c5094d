//! What the pods of these tests write: consecutive numbers. Each pod continues where the last one has stopped.

use zvolt_lab::{Running, Vm};

use crate::claims::kubelet::Pod;

/// How many numbers [`write_unsynced`] adds.
const UNSYNCED: u64 = 20_000;

/// Appends numbers to a file of the volume, each synced before the next. The first error ends it.
pub(in crate::claims) struct Writer {
    vm: &'static Vm,
    /// A folder on the machine with the file `on`, and `synced`, which has each number once it is acknowledged.
    notes: String,
    process: Option<Running<'static>>,
}

impl Writer {
    /// Starts it, and waits until it has written something.
    pub(in crate::claims) fn start(pod: &Pod) -> Self {
        Self::start_in(pod, "numbers")
    }

    /// The same with another file, which it keeps open.
    pub(super) fn start_in(pod: &Pod, file: &str) -> Self {
        let (vm, target) = (pod.vm(), pod.target());
        let notes = format!("/run/writer-{}", pod.uid);
        let prepare = format!(
            "mountpoint -q {target} && mkdir -p {notes} && touch {notes}/on && echo 0 > {notes}/synced"
        );
        vm.ok(&prepare).unwrap();
        let script = format!(
            "exec 3>> {target}/{file} || exit 1; i=$(tail -n 1 {target}/{file}); \
             while [ -e {notes}/on ]; do \
               i=$((i+1)); echo $i | dd conv=fsync status=none >&3 || exit 1; echo $i >> {notes}/synced; sleep 0.2; \
             done"
        );
        let writer = Self {
            vm,
            process: Some(vm.spawn(&script).unwrap()),
            notes,
        };
        writer.wait_for_progress();
        writer
    }

    fn acknowledged(&self) -> u64 {
        let last = self.vm.ok(&format!("tail -n 1 {}/synced", self.notes));
        last.unwrap().trim().parse().unwrap()
    }

    /// Waits until a write that has begun after this call is acknowledged.
    pub(in crate::claims) fn wait_for_progress(&self) {
        let script = format!(
            "mapfile before < {0}/synced; for _ in {{1..240}}; do \
               mapfile now < {0}/synced; (( ${{#now[@]}} > ${{#before[@]}} + 1 )) && exit 0; sleep 0.25; \
             done; exit 1",
            self.notes
        );
        self.vm.ok(&script).expect("the writer makes progress");
    }

    /// Stops it. No write may have failed. Returns the last number.
    pub(super) fn finish(mut self) -> u64 {
        self.wait_for_progress();
        self.vm.ok(&format!("rm {}/on", self.notes)).unwrap();
        let ended = self.process.take().unwrap().wait().unwrap();
        assert_eq!(ended.status, 0, "no write may fail: {}", ended.stderr);
        self.acknowledged()
    }

    /// Waits until a write fails. Returns the last number that was acknowledged.
    pub(in crate::claims) fn wait_for_failure(mut self) -> u64 {
        let ended = self.process.take().unwrap().wait().unwrap();
        assert_eq!(ended.status, 1, "a write must fail: {}", ended.stderr);
        self.acknowledged()
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        let _ = self.vm.run(&format!("rm -f {}/on", self.notes));
    }
}

/// Appends numbers that stay in the node's page cache for half a minute. Returns the last.
pub(super) fn write_unsynced(pod: &Pod) -> u64 {
    let script = format!(
        "mountpoint -q {0} && cd {0} && : >> numbers && last=$(tail -n 1 numbers) && \
         seq $((last+1)) $((last+{UNSYNCED})) >> numbers && echo $((last+{UNSYNCED}))",
        pod.target()
    );
    pod.vm().ok(&script).unwrap().trim().parse().unwrap()
}

/// The last number in a file of the volume. Fails unless all before it are there, once and in order.
pub(super) fn last_number_in(pod: &Pod, file: &str) -> u64 {
    let script = format!(
        "cd {} && last=$(tail -n 1 {file}) && seq 1 $last | cmp - {file} && echo $last",
        pod.target()
    );
    pod.vm().ok(&script).unwrap().trim().parse().unwrap()
}

/// The same for the file of [`Writer::start`] and [`write_unsynced`].
pub(in crate::claims) fn last_number(pod: &Pod) -> u64 {
    last_number_in(pod, "numbers")
}
