//! Calls between the agents of storage hosts. A call has a request, an answer, and optionally an upload that goes from a pipe of the caller
//! to a pipe of the server. `proto/peers.proto` describes the protocol.
//!
//! A connection carries one call at a time, so no call waits behind the data of another. Limited uploads have their own connections and
//! their own thread on both sides, which runs at a lower priority.

mod client;
mod lane;
mod meter;
mod plain;
mod relay;
mod server;
#[cfg(test)]
mod tests;

use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rustix::pipe::{PipeFlags, fcntl_setpipe_size, pipe_with};
use tokio::runtime::Handle;
use tokio::task::AbortHandle;

use self::client::Client;
use self::lane::Lane;
use self::meter::{Bucket, Meter};
pub use self::relay::relay;
use super::{PublicKey, ServerKey};
use crate::ops::{clock, threads};

/// The maximum size of a request and of an answer, in bytes.
pub const MESSAGE_MAX: usize = 4 << 20;
/// The size of such a message with its tag and length.
const ENCODED_MAX: usize = MESSAGE_MAX + 5;
/// The size of the parts of an upload, in bytes.
const PART_BYTES: usize = 64 << 10;
/// The capacity of a pipe, in bytes.
const PIPE_BYTES: usize = 512 << 10;
/// How long limited uploads make way for a publish. That covers the admission, and the mount that kubelet begins some 300 ms later.
const REST: Duration = Duration::from_millis(750);

// The first byte of a connection.
const QUICK: u8 = b'q';
const BULK: u8 = b'b';
const PLAIN: u8 = b'p';

// The keys of the gRPC metadata.
const PROOF_KEY: &str = "zvolt-peer-bin";
const UPLOAD_KEY: &str = "zvolt-upload";
const TOKEN_KEY: &str = "zvolt-token-bin";

/// Another agent.
#[derive(Debug, Clone, PartialEq)]
pub struct Peer {
    /// The node ID of its host.
    pub name: String,
    /// Its public key.
    pub key: PublicKey,
    /// Where it listens. The addresses are tried in this order.
    pub addresses: Vec<SocketAddr>,
}

/// This agent, as its peers see it.
#[derive(Debug, Clone)]
pub struct LinkSettings {
    /// The node ID of this host.
    pub name: String,
    /// The key by which it proves that, both as a caller and as a server.
    pub key: ServerKey,
    /// Where it listens.
    pub addresses: Vec<SocketAddr>,
    /// The limit for all its limited uploads together, in bytes per second.
    pub bandwidth: Option<u64>,
    /// Whether it insists on TLS for uploads. Requests and answers always have TLS.
    pub has_tls: bool,
}

/// Answers the calls of peers.
pub trait Handler: Send + Sync + 'static {
    /// The key of the peer with this name, if it may call. The name is not proved yet. This must not block.
    fn key_of(&self, peer: &str) -> Option<PublicKey>;

    /// Answers a request, on a thread that may block. `stream` is a blocking pipe with the upload, which need not be read to its end. The
    /// pipe also ends if the caller is lost, so only its content can tell whether the upload is complete.
    fn answer(&self, peer: &str, request: &[u8], stream: Option<OwnedFd>) -> Vec<u8>;
}

/// The data that follows a request.
#[derive(Debug)]
pub struct Upload {
    /// The read end of a [`pipe`].
    pub pipe: OwnedFd,
    /// How fast it is sent.
    pub pace: Pace,
}

/// How fast an upload is sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pace {
    /// Within the host's bandwidth, and at a lower CPU priority.
    Limited,
    /// As fast as possible, because a pod is waiting.
    Unlimited,
}

/// Carries the calls from and to other agents.
pub trait Transport: Send + Sync {
    /// Begins to answer calls. Fails if a port is in use.
    fn serve(&self, handler: Arc<dyn Handler>) -> io::Result<()>;
    /// Stops the limited uploads from and to this host for a moment, but never for more than half of the time. Their low priority is not
    /// enough for a publish, because it does not apply to the threads of ZFS, to the disks or to the network.
    fn make_way(&self);
    /// Begins a call, without blocking. The peer gets the request at most once.
    fn call(&self, peer: &Peer, request: Vec<u8>, stream: Option<Upload>) -> Call;
}

/// Starts [`Links`], or their model in a simulation.
pub fn start(settings: LinkSettings) -> io::Result<Box<dyn Transport>> {
    #[cfg(test)]
    if tokio::sim::is_running() {
        return Ok(Box::new(crate::tests::simulation::peers::Links(settings)));
    }
    Ok(Box::new(Links::start(settings)?))
}

/// The connections from and to other agents. Dropping it ends them all.
#[derive(Debug)]
pub struct Links {
    settings: LinkSettings,
    client: Arc<Client>,
    bucket: Option<Arc<Bucket>>,
    quick: Lane,
    bulk: Lane,
}

impl Links {
    /// Starts the threads. Nothing listens until [`Self::serve`].
    pub fn start(settings: LinkSettings) -> io::Result<Self> {
        Ok(Self {
            client: Arc::new(Client::new(settings.clone())),
            bucket: settings.bandwidth.map(Bucket::new).map(Arc::new),
            quick: Lane::start("peers", 0)?,
            bulk: Lane::start("peers-bulk", 10)?,
            settings,
        })
    }
}

impl Transport for Links {
    fn serve(&self, handler: Arc<dyn Handler>) -> io::Result<()> {
        server::start(self, handler).map(drop)
    }

    fn make_way(&self) {
        self.bulk.rest(REST);
    }

    fn call(&self, peer: &Peer, request: Vec<u8>, stream: Option<Upload>) -> Call {
        let (lane, kind, bucket) = match stream.as_ref().map(|upload| upload.pace) {
            Some(Pace::Limited) => (&self.bulk, BULK, self.bucket.clone()),
            Some(Pace::Unlimited) | None => (&self.quick, QUICK, None),
        };
        let sent = Arc::new(AtomicU64::new(0));
        let upload = stream.map(|upload| {
            (
                upload.pipe,
                Meter {
                    sent: sent.clone(),
                    bucket,
                },
            )
        });
        let (client, peer) = (self.client.clone(), peer.clone());
        Call::start(&lane.runtime, sent, async move {
            client.exchange(&peer, kind, request, upload).await
        })
    }
}

/// A call that has begun. Dropping it cancels the call, and closes the pipes on both sides.
#[derive(Debug)]
pub struct Call {
    task: AbortHandle,
    outcome: mpsc::Receiver<io::Result<Vec<u8>>>,
    sent: Arc<AtomicU64>,
}

impl Call {
    /// Runs `exchange`, which counts the bytes of its upload in `sent`.
    pub(crate) fn start(
        runtime: &Handle,
        sent: Arc<AtomicU64>,
        exchange: impl Future<Output = io::Result<Vec<u8>>> + Send + 'static,
    ) -> Self {
        let (done, outcome) = mpsc::channel();
        let task = runtime.spawn(async move { drop(done.send(exchange.await)) });
        Self {
            task: task.abort_handle(),
            outcome,
            sent,
        }
    }

    /// Blocks until the call has ended, or returns `None` after `limit`. After an error, the peer may or may not have acted on the request.
    pub fn wait(&mut self, limit: Duration) -> Option<io::Result<Vec<u8>>> {
        match threads::receive(&self.outcome, clock::now() + limit) {
            Ok(outcome) => Some(outcome),
            Err(RecvTimeoutError::Timeout) => None,
            Err(RecvTimeoutError::Disconnected) => Some(Err(io::Error::other("the call is over"))),
        }
    }

    /// How many bytes of the upload were taken from its pipe.
    pub fn sent(&self) -> u64 {
        self.sent.load(Ordering::Relaxed)
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Makes a blocking pipe for an upload. Returns its read end and its write end.
pub fn pipe() -> io::Result<(OwnedFd, OwnedFd)> {
    #[cfg(test)]
    if tokio::sim::is_running() {
        return Ok(pipe_with(PipeFlags::CLOEXEC | PipeFlags::NONBLOCK)?);
    }
    let (read, write) = pipe_with(PipeFlags::CLOEXEC)?;
    // If the kernel refuses, the pipe is only slower.
    let _ = fcntl_setpipe_size(&write, PIPE_BYTES);
    Ok((read, write))
}

/// What a caller signs. The signature is useless at any other server, and the first words keep it from passing as a node's ticket.
fn claim(caller: &str, server: &PublicKey) -> Vec<u8> {
    format!("zvolt peer\0{server}\0{caller}").into_bytes()
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
