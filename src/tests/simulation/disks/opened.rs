//! Open zvols and mounted filesystems.

use std::sync::Arc;

use zvolt_kernel::zfs::Error;
use zvolt_sim_zfs::{Handle, Pool};

use super::Disks;
use crate::agent::host::failure::Failure;
use crate::ops::Locked as _;
use crate::tests::simulation::io::{Answer, Blocks, Request};

/// Keeps a dataset busy. It follows renames, and dies in a power cut.
#[derive(Debug)]
pub(crate) struct Opened {
    disks: Arc<Disks>,
    pub(super) handle: Handle,
}

impl Disks {
    /// Does not block.
    pub(crate) fn open_device(self: &Arc<Self>, dataset: &str) -> Result<Opened, Failure> {
        self.open(dataset, Pool::open_device)
    }

    /// Does not block.
    pub(crate) fn mount(self: &Arc<Self>, dataset: &str) -> Result<Opened, Failure> {
        self.open(dataset, Pool::mount)
    }

    fn open(
        self: &Arc<Self>,
        dataset: &str,
        open: fn(&mut Pool, &str) -> Result<Handle, Error>,
    ) -> Result<Opened, Failure> {
        let handle = self
            .imported(dataset)
            .and_then(|mut state| open(&mut state.pool, dataset));
        Ok(Opened {
            disks: self.clone(),
            handle: handle.map_err(Failure::kernel)?,
        })
    }
}

impl Opened {
    /// `None` after a power cut.
    pub(crate) fn dataset(&self) -> Option<String> {
        self.disks.state.locked().pool.name_of(&self.handle).ok()
    }

    /// The `volsize` or `refquota`, in bytes.
    pub(crate) fn size(&self) -> u64 {
        self.disks.state.locked().pool.size_of(&self.handle)
    }

    /// Does not block.
    pub(crate) fn request(&self, request: &Request) -> Answer {
        let mut state = self.disks.state();
        let outcome = match request {
            _ if state.is_hung => return Answer::Waits,
            Request::Write(blocks) => state
                .pool
                .write(&self.handle, blocks)
                .map(|()| Blocks::new()),
            Request::Flush => state.pool.flush(&self.handle).map(|()| Blocks::new()),
            Request::Read => state
                .pool
                .name_of(&self.handle)
                .map(|name| state.blocks(&name).unwrap()),
        };
        match outcome {
            Ok(blocks) => Answer::Done(blocks),
            Err(Error::NoSpace { .. }) => Answer::Failed("no space".into()),
            Err(error) => Answer::Failed(error.to_string()),
        }
    }
}

impl Drop for Opened {
    fn drop(&mut self) {
        self.disks.state.locked().pool.close(&self.handle);
    }
}
