//! Calls between agents on the simulated network.

use std::collections::BTreeMap;
use std::future::pending;
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use rustix::io::Errno;
use tokio::runtime::Handle;
use tokio::sim::{self, Process};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::disks::has_reader;
use super::io::{BLOCK, RECORD};
use super::network::{self, shared};
use crate::channel::PublicKey;
use crate::channel::peers::{Call, Handler, LinkSettings, Pace, Peer, Transport, Upload, pipe};

const CONNECT_TIMEOUT: Duration = Duration::from_millis(1500);
/// How many records of a stream travel together.
const BATCH: usize = 4;

#[derive(Default)]
struct Servers(Mutex<BTreeMap<String, Server>>);

/// Whether streams come without their size and base, as from an older agent.
#[derive(Default)]
pub(super) struct OldSenders(pub AtomicBool);

/// Like [`crate::channel::peers::relay`], where a record counts as a block.
pub(crate) fn relay(from: &OwnedFd, into: &OwnedFd, most: u64, deadline: Instant) -> Option<u64> {
    let mut records = vec![0; most.div_ceil(BLOCK) as usize * RECORD];
    let advance = || match rustix::io::read(from, &mut records[..]) {
        Err(Errno::AGAIN) if has_reader(into.as_fd()) => None,
        Ok(0) | Err(_) => Some(None),
        Ok(length) => Some(rustix::io::write(into, &records[..length]).ok()),
    };
    let length = sim::block_until(Some(deadline), advance).unwrap_or(Some(0))?;
    Some((length / RECORD) as u64 * BLOCK)
}

#[derive(Clone)]
struct Server {
    process: Process,
    key: PublicKey,
    handler: Arc<dyn Handler>,
}

#[derive(Clone)]
pub(crate) struct Links(pub(crate) LinkSettings);

impl Transport for Links {
    fn serve(&self, handler: Arc<dyn Handler>) -> io::Result<()> {
        let server = Server {
            process: Process::current(),
            key: self.0.key.public().clone(),
            handler,
        };
        shared::<Servers>()
            .0
            .lock()
            .unwrap()
            .insert(self.0.name.clone(), server);
        Ok(())
    }

    fn make_way(&self) {}

    fn call(&self, peer: &Peer, mut request: Vec<u8>, upload: Option<Upload>) -> Call {
        if upload.is_some() && shared::<OldSenders>().0.load(Ordering::Relaxed) {
            let mut all: serde_json::Value = serde_json::from_slice(&request).unwrap();
            let increment = all["action"]["Receive"].as_object_mut().unwrap();
            increment.retain(|field, _| field != "bytes" && field != "base");
            request = all.to_string().into_bytes();
        }
        let sent = Arc::<AtomicU64>::default();
        let exchange = self
            .clone()
            .exchange(peer.clone(), request, upload, sent.clone());
        Call::start(&Handle::current(), sent, exchange)
    }
}

impl Links {
    async fn connect(&self, peer: &Peer) -> io::Result<Server> {
        timeout(
            CONNECT_TIMEOUT,
            network::until_open(&self.0.name, &peer.name),
        )
        .await?;
        let server = shared::<Servers>()
            .0
            .lock()
            .unwrap()
            .get(&peer.name)
            .cloned();
        let server = server
            .filter(|server| server.process.is_alive())
            .ok_or(io::ErrorKind::ConnectionRefused)?;
        if server.key != peer.key
            || server.handler.key_of(&self.0.name).as_ref() != Some(self.0.key.public())
        {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        Ok(server)
    }

    async fn exchange(
        self,
        peer: Peer,
        request: Vec<u8>,
        upload: Option<Upload>,
        sent: Arc<AtomicU64>,
    ) -> io::Result<Vec<u8>> {
        let Server {
            process, handler, ..
        } = self.connect(&peer).await?;
        let own = &self.0.name;
        let (read, write) = upload.is_some().then(pipe).transpose()?.unzip();
        let ask = async {
            network::carry(own, &peer.name).await;
            let caller = own.clone();
            let answer = process
                .enter(|| spawn_blocking(move || handler.answer(&caller, &request, read)))
                .await;
            network::carry(&peer.name, own).await;
            answer.map_err(|_| io::ErrorKind::ConnectionReset.into())
        };
        let feed = async {
            if let Some((upload, into)) = upload.zip(write) {
                self.send(upload, &peer.name, into, &sent).await;
            }
            pending().await
        };
        tokio::select! {
            answer = ask => answer,
            never = feed => never,
            () = network::until_timed_out(own, &peer.name) => Err(io::ErrorKind::TimedOut.into()),
        }
    }

    async fn send(&self, upload: Upload, peer: &str, into: OwnedFd, sent: &AtomicU64) {
        let limit = self.0.bandwidth.filter(|_| upload.pace == Pace::Limited);
        let bytes_per_second = limit.unwrap_or(200 * BLOCK);
        let mut batch = [0; BATCH * RECORD];
        loop {
            let length = match rustix::io::read(&upload.pipe, &mut batch) {
                Err(Errno::AGAIN) => 0,
                Ok(0) | Err(_) => return,
                Ok(length) => length,
            };
            let bytes = (length / RECORD) as u64 * BLOCK;
            sent.fetch_add(bytes, Ordering::Relaxed);
            sim::delay(Duration::from_millis(
                50.max(1000 * bytes / bytes_per_second),
            ))
            .await;
            network::until_open(&self.0.name, peer).await;
            if rustix::io::write(&into, &batch[..length]).is_err() {
                return;
            }
        }
    }
}
