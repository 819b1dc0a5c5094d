//! The I/O load of `zvolt bench --io`: threads that read and write one file or device, which was opened with `O_DIRECT`.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use uuid::Uuid;

/// The bytes of a small request, which goes to a random place. Buffers are aligned to this too.
const SMALL: usize = 4 << 10;
/// The bytes of a large request, which follows the one before it.
const LARGE: usize = 1 << 20;

/// What a request does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Request {
    /// A write, and then `fdatasync`.
    Commit,
    /// A read.
    Read,
    /// A write.
    Write,
}

/// A kind of load.
#[derive(Debug, Clone, Copy)]
pub struct Load {
    /// Its name in reports.
    pub name: &'static str,
    /// What each request does.
    pub request: Request,
    /// The size of each request.
    pub bytes: usize,
    /// How many requests are under way at the same time.
    pub depth: usize,
}

/// All loads, in the order in which they run.
pub const LOADS: [Load; 5] = [
    Load::new("commit", Request::Commit, SMALL, 1),
    Load::new("random read", Request::Read, SMALL, 16),
    Load::new("random write", Request::Write, SMALL, 16),
    Load::new("sequential read", Request::Read, LARGE, 4),
    Load::new("sequential write", Request::Write, LARGE, 4),
];

/// The result of a load.
#[derive(Debug, Clone, Copy)]
pub struct Measured {
    /// How many requests were made; at least one.
    pub requests: u64,
    /// Requests per second.
    pub iops: f64,
    /// The median time of a request, in nanoseconds.
    pub p50: u64,
    /// The 99th percentile of that time.
    pub p99: u64,
}

/// Writes the first `size` bytes, a multiple of 1 MiB, so that no load meets a hole. Fails as soon as `stop` is set.
pub fn fill(file: &File, size: u64, stop: &AtomicBool) -> Result<()> {
    let mut buffer = Buffer::new(LARGE);
    for offset in (0..size).step_by(LARGE) {
        ensure!(!stop.load(Ordering::Relaxed), "interrupted");
        buffer.renew();
        file.write_all_at(buffer.block(), offset)?;
    }
    Ok(file.sync_all()?)
}

impl Load {
    const fn new(name: &'static str, request: Request, bytes: usize, depth: usize) -> Self {
        Self {
            name,
            request,
            bytes,
            depth,
        }
    }

    /// Runs the load on the first `size` bytes of a file that was filled. Fails as soon as `stop` is set.
    pub fn run(
        &self,
        file: &File,
        size: u64,
        duration: Duration,
        stop: &AtomicBool,
    ) -> Result<Measured> {
        let buffers: Vec<_> = (0..self.depth).map(|_| Buffer::new(self.bytes)).collect();
        let (bytes, next_block) = (self.bytes as u64, AtomicU64::new(0));
        let started = Instant::now();
        let work = |mut buffer: Buffer| -> Result<Latencies> {
            let mut latencies = Latencies::default();
            loop {
                ensure!(!stop.load(Ordering::Relaxed), "interrupted");
                let block = match self.bytes {
                    SMALL => buffer.random(),
                    _ => next_block.fetch_add(1, Ordering::Relaxed),
                };
                let offset = (block % (size / bytes)) * bytes;
                latencies.add(self.time_request(file, &mut buffer, offset)?, 1);
                if started.elapsed() >= duration {
                    return Ok(latencies);
                }
            }
        };
        let (work, mut all) = (&work, Latencies::default());
        thread::scope(|scope| -> Result<()> {
            let mut threads = Vec::new();
            for buffer in buffers {
                threads.push(thread::Builder::new().spawn_scoped(scope, move || work(buffer))?);
            }
            for thread in threads {
                let latencies = thread.join().map_err(|_| anyhow!("a thread panicked"))??;
                for (nanos, count) in latencies.0 {
                    all.add(nanos, count);
                }
            }
            Ok(())
        })?;
        // Writes that are still in a cache are not done yet, and would slow down the next load.
        if self.request == Request::Write {
            file.sync_data()?;
        }
        Ok(Measured {
            requests: all.count(),
            iops: all.count() as f64 / started.elapsed().as_secs_f64(),
            p50: all.percentile(50),
            p99: all.percentile(99),
        })
    }

    /// Makes one request, and returns its time in nanoseconds.
    fn time_request(&self, file: &File, buffer: &mut Buffer, offset: u64) -> Result<u64> {
        if self.request != Request::Read {
            buffer.renew();
        }
        let began = Instant::now();
        match self.request {
            Request::Read => file.read_exact_at(buffer.block(), offset)?,
            Request::Write | Request::Commit => file.write_all_at(buffer.block(), offset)?,
        }
        if self.request == Request::Commit {
            file.sync_data()?;
        }
        Ok(u64::try_from(began.elapsed().as_nanos())?)
    }
}

/// An aligned block of random data.
struct Buffer {
    memory: Vec<u8>,
    bytes: usize,
    state: u64,
}

impl Buffer {
    fn new(bytes: usize) -> Self {
        let mut buffer = Self {
            memory: vec![0; bytes + SMALL],
            bytes,
            state: Uuid::new_v4().as_u64_pair().0,
        };
        buffer.randomise_every(8);
        buffer
    }

    fn block(&mut self) -> &mut [u8] {
        let start = self.memory.as_ptr().align_offset(SMALL);
        &mut self.memory[start..start + self.bytes]
    }

    /// The next number of a xorshift generator.
    fn random(&mut self) -> u64 {
        self.state ^= self.state << 13;
        self.state ^= self.state >> 7;
        self.state ^= self.state << 17;
        self.state
    }

    /// Changes the data, so that ZFS can neither compress nor deduplicate it. Several small blocks share a block of ZFS, so they must
    /// differ throughout. In a large one, a word in every 4 KiB is enough.
    fn renew(&mut self) {
        self.randomise_every(if self.bytes == SMALL { 8 } else { SMALL });
    }

    fn randomise_every(&mut self, step: usize) {
        for at in (0..self.bytes).step_by(step) {
            let word = self.random().to_ne_bytes();
            self.block()[at..at + 8].copy_from_slice(&word);
        }
    }
}

/// How many requests took each time. The times are rounded down by less than 1 %, so a long run needs no more memory than a short one.
#[derive(Default)]
struct Latencies(BTreeMap<u64, u64>);

impl Latencies {
    fn add(&mut self, nanos: u64, count: u64) {
        let dropped_bits = nanos.max(1).ilog2().saturating_sub(7);
        *self
            .0
            .entry((nanos >> dropped_bits) << dropped_bits)
            .or_default() += count;
    }

    fn count(&self) -> u64 {
        self.0.values().sum()
    }

    fn percentile(&self, percent: u64) -> u64 {
        let (rank, mut seen) = ((self.count() * percent).div_ceil(100), 0_u64);
        for (nanos, count) in &self.0 {
            seen += count;
            if seen >= rank {
                return *nanos;
            }
        }
        0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_are_right_within_one_percent() {
        let mut latencies = Latencies::default();
        for micros in 1..=1000 {
            latencies.add(micros * 1000, 2);
        }
        assert!((495_000..=500_000).contains(&latencies.percentile(50)));
        assert!((980_100..=990_000).contains(&latencies.percentile(99)));
    }
}
