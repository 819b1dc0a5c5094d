//! The pool `hung`, on a disk that can be made to hang.

use zvolt_lab::Vm;

pub(crate) struct Hung(&'static Vm);

impl Hung {
    const DISK: &str = "/var/tmp/hung.img";

    pub(crate) fn make(vm: &'static Vm) -> Self {
        let disk = Self::DISK;
        let hung = Self(vm);
        hung.undo(); // a killed test may have left it
        vm.ok(&format!(
            "truncate -s 2G {disk} && loop=$(losetup -f --show {disk}) && \
             dmsetup create hung --table \"0 $(blockdev --getsz $loop) linear $loop 0\" && \
             zpool create -f hung /dev/mapper/hung"
        ))
        .unwrap();
        hung
    }

    pub(crate) fn undo(&self) {
        Self::remove_from(self.0);
    }

    pub(crate) fn remove_from(vm: &Vm) {
        let disk = Self::DISK;
        let undone = vm.run(&format!(
            "{{ dmsetup resume hung; udevadm settle; zpool destroy -f hung; dmsetup remove --retry hung; \
               losetup -j {disk} | cut -d: -f1 | xargs -r losetup -d; rm -f {disk}; }} 2>/dev/null"
        ));
        drop(undone);
    }

    pub(crate) fn hang(&self) {
        // Without these flags, dmsetup would wait for requests that are in progress.
        self.0
            .ok("dmsetup suspend --noflush --nolockfs hung")
            .unwrap();
    }

    pub(crate) fn resume(&self) {
        self.0.ok("dmsetup resume hung").unwrap();
    }
}

impl Drop for Hung {
    /// After a failure the pool is still in use. It can be destroyed only when the next test has cleaned the machines.
    fn drop(&mut self) {
        drop(self.0.run("dmsetup resume hung 2>/dev/null"));
    }
}

/// Lets the present paths of a node time out about as soon as those of older drivers do. The driver would replace 30000.
pub(crate) fn shorten_timeouts(node: &Vm) {
    node.ok("echo 31000 | tee /sys/block/nvme*c*n*/queue/io_timeout")
        .unwrap();
}
