//! A client for a portal's discovery controller (NVMe base specification 3.1.3.3). The controller lists the subsystems that this host may
//! use at the portal, and reports changes to that list.
//!
//! This module implements NVMe/TCP in user space. If the kernel made the connection, nvme-cli's udev rule (`70-nvmf-autoconnect.rules`)
//! would connect to every listed subsystem, with settings that fail all I/O after an outage of ten minutes. Unlike the rest of this crate,
//! the module is asynchronous, because callers wait on a connection for days.

mod pdu;

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::socket::{setsockopt, sockopt};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::timeout;

use super::HostIdentity;
use super::admin::refused;
use crate::error::SysError;
use pdu::{Command, Received, size};

/// The well-known discovery subsystem.
pub const DISCOVERY_NQN: &str = "nqn.2014-08.org.nvmexpress.discovery";

/// How long the controller keeps an idle connection open. It is long because each Keep Alive command costs a wakeup on both machines.
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(3600);
/// The idle time before the kernel sends TCP keepalive probes. These detect a dead target without waking any process.
const TCP_IDLE_SECONDS: u32 = 30;

/// The size of the discovery log's header, and of each entry in the log.
const ENTRY_BYTES: usize = 1024;
/// How many entries are read by one command.
const ENTRIES_AT_ONCE: usize = 16;
/// The maximum number of entries that we read. A host has one entry per 32 pooled volumes, and one for each other volume.
const MAX_ENTRIES: usize = 16_384;

/// Command identifiers, which match responses to commands. `EVENT` is for the Asynchronous Event Request, `KEEP_ALIVE` for Keep Alive, and
/// `OTHER` for all other commands, which run one at a time.
const EVENT: u16 = 0;
const KEEP_ALIVE: u16 = 1;
const OTHER: u16 = 2;

/// A connection to the discovery controller of a portal. It is unusable after an error, or after a call to one of its methods is cancelled.
#[derive(Debug)]
pub struct Discovery {
    portal: SocketAddr,
    stream: TcpStream,
    arrived: Vec<u8>,
    has_changed: bool,
}

impl Discovery {
    /// Connects to the discovery controller of `portal`, from a local address and an interface if they are given.
    pub async fn connect(
        portal: SocketAddr,
        from: Option<IpAddr>,
        interface: Option<&str>,
        host: &HostIdentity,
    ) -> Result<Self, SysError> {
        let failed = |call| move |error| SysError::os(call, portal, error);
        let socket = match portal {
            SocketAddr::V4(_) => TcpSocket::new_v4(),
            SocketAddr::V6(_) => TcpSocket::new_v6(),
        };
        let socket = socket.map_err(failed("socket"))?;
        if let Some(name) = interface {
            let bound = socket.bind_device(Some(name.as_bytes()));
            bound.map_err(failed("setsockopt(SO_BINDTODEVICE)"))?;
        }
        if let Some(address) = from {
            let bound = socket.bind(SocketAddr::new(address, 0));
            bound.map_err(failed("bind"))?;
        }
        setsockopt(&socket, sockopt::KeepAlive, &true)
            .and_then(|()| setsockopt(&socket, sockopt::TcpKeepIdle, &TCP_IDLE_SECONDS))
            .map_err(|errno| SysError::new("setsockopt", portal, errno))?;
        let stream = socket.connect(portal).await.map_err(failed("connect"))?;
        let mut discovery = Self {
            portal,
            stream,
            arrived: Vec::new(),
            has_changed: false,
        };
        discovery.begin(host).await?;
        Ok(discovery)
    }

    /// Initialises the connection, enables the controller, and subscribes to changes of the discovery log.
    async fn begin(&mut self, host: &HostIdentity) -> Result<(), SysError> {
        self.send(&pdu::initialize_request()).await?;
        if self.receive().await? != Received::Initialized {
            return Err(self.protocol_error("it does not begin as NVMe/TCP does"));
        }
        let mut identity = vec![0; 1024];
        identity[..16].copy_from_slice(host.id.as_bytes());
        identity[16..18].fill(0xff); // any controller
        for (offset, nqn) in [(256, DISCOVERY_NQN), (512, &host.nqn)] {
            let end = offset + nqn.len().min(255);
            identity[offset..end].copy_from_slice(&nqn.as_bytes()[..end - offset]);
        }
        let timeout = u32::try_from(KEEP_ALIVE_TIMEOUT.as_millis()).unwrap_or(u32::MAX);
        let connect = Command::fabrics(0x01)
            .with(44, &31_u16.to_le_bytes()) // the size of the queue, less one
            .with(48, &timeout.to_le_bytes())
            .sending(identity);
        self.run("Connect", connect).await?;
        // Controller Configuration: enabled, with 64-byte submission and 16-byte completion queue entries.
        let enable = Command::fabrics(0x00)
            .with(44, &0x14_u32.to_le_bytes())
            .with(48, &0x0046_0001_u32.to_le_bytes());
        self.run("Property Set", enable).await?;
        // Asynchronous Event Configuration: report changes of the discovery log.
        let events = Command::new(0x09)
            .with(40, &0x0b_u32.to_le_bytes())
            .with(44, &(1_u32 << 31).to_le_bytes());
        self.run("Set Features", events).await?;
        self.request_event().await
    }

    /// The NQNs of the subsystems that this host may use at the portal. A change after this call is reported.
    pub async fn subsystems(&mut self) -> Result<Vec<String>, SysError> {
        let head = self.read_log(0, 1, IsRead::Yes).await?;
        let count = size(&head, 8).min(MAX_ENTRIES);
        let mut found = Vec::new();
        for first in (0..count).step_by(ENTRIES_AT_ONCE) {
            let length = ENTRIES_AT_ONCE.min(count - first);
            let entries = self.read_log(1 + first, length, IsRead::No).await?;
            found.extend(entries.as_chunks().0.iter().filter_map(subsystem_in));
        }
        Ok(found)
    }

    /// Waits until the list has changed since it was read.
    pub async fn wait_for_change(&mut self) -> Result<(), SysError> {
        while !self.has_changed {
            match timeout(KEEP_ALIVE_TIMEOUT / 2, self.receive()).await {
                Ok(received) => self.note_event(&received?),
                // The connection was idle for half the timeout, so send a Keep Alive (0x18).
                Err(_) => self.send(&Command::new(0x18).message(KEEP_ALIVE)).await?,
            }
        }
        self.has_changed = false;
        self.request_event().await
    }

    /// Sends an Asynchronous Event Request, which completes when the discovery log changes.
    async fn request_event(&mut self) -> Result<(), SysError> {
        self.send(&Command::new(0x0c).message(EVENT)).await
    }

    /// Sets `has_changed` if the message completes the Asynchronous Event Request. Ignores other messages, such as Keep Alive responses.
    fn note_event(&mut self, received: &Received) {
        self.has_changed |= matches!(received, Received::Response { number: EVENT, .. });
    }

    /// Reads `parts` blocks of the discovery log page, starting at block `first`. Block 0 is the header, and each further block is an
    /// entry.
    async fn read_log(
        &mut self,
        first: usize,
        parts: usize,
        is_read: IsRead,
    ) -> Result<Vec<u8>, SysError> {
        let bytes = parts * ENTRY_BYTES;
        let word = |value: usize| u32::try_from(value).unwrap_or_default().to_le_bytes();
        let retain_event = match is_read {
            IsRead::Yes => 0,
            IsRead::No => 1 << 15,
        };
        let dwords = bytes / 4 - 1;
        let command = Command::new(0x02)
            .with(40, &word(0x70 | retain_event | dwords << 16))
            .with(48, &word(first * ENTRY_BYTES))
            .returning(bytes);
        self.run("Get Log Page", command).await
    }

    /// Sends a command, waits for its completion, and returns its data.
    async fn run(&mut self, name: &'static str, command: Command) -> Result<Vec<u8>, SysError> {
        self.send(&command.message(OTHER)).await?;
        let mut data = vec![0; command.expected];
        loop {
            match self.receive().await? {
                Received::Data {
                    number: OTHER,
                    offset,
                    bytes,
                } => match data.get_mut(offset..offset.saturating_add(bytes.len())) {
                    Some(part) => part.copy_from_slice(&bytes),
                    None => return Err(self.protocol_error("it returns more than was asked for")),
                },
                Received::Response {
                    number: OTHER,
                    status,
                } => {
                    return match status {
                        0 => Ok(data),
                        _ => Err(refused(name, self.portal, status)),
                    };
                }
                other => self.note_event(&other),
            }
        }
    }

    async fn send(&mut self, message: &[u8]) -> Result<(), SysError> {
        let sent = self.stream.write_all(message).await;
        sent.map_err(|error| SysError::os("send", self.portal, error))
    }

    async fn receive(&mut self) -> Result<Received, SysError> {
        loop {
            let received = pdu::take(&mut self.arrived);
            if let Some(received) = received.map_err(|what| self.protocol_error(what))? {
                return Ok(received);
            }
            let read = self.stream.read_buf(&mut self.arrived).await;
            if read.map_err(|error| SysError::os("recv", self.portal, error))? == 0 {
                return Err(SysError::new("recv", self.portal, Errno::ECONNRESET));
            }
        }
    }

    fn protocol_error(&self, what: impl Into<String>) -> SysError {
        SysError::new("recv", self.portal, Errno::EPROTO).with_detail(what)
    }
}

/// Whether a read of the log acknowledges the pending change event (`No` sets Retain Asynchronous Event). The controller reports the next
/// change only after an acknowledgement.
#[derive(Debug, Clone, Copy)]
enum IsRead {
    Yes,
    No,
}

/// The NQN in an entry of the log; `None` for a discovery controller.
fn subsystem_in(entry: &[u8; ENTRY_BYTES]) -> Option<String> {
    const NVM_SUBSYSTEM: u8 = 2;
    let nqn = &entry[256..512];
    let length = nqn.iter().position(|byte| *byte == 0)?;
    let nqn = std::str::from_utf8(&nqn[..length]).ok()?;
    (entry[2] == NVM_SUBSYSTEM).then(|| nqn.to_owned())
}

/// For the fuzzer ([`crate::fuzz`]): parses a controller's bytes at once and in two parts, and checks that the results match.
#[cfg(debug_assertions)]
pub(crate) fn fuzz(sent: &[u8]) {
    let read = |parts: [&[u8]; 2]| {
        let (mut arrived, mut messages) = (Vec::new(), Vec::new());
        for part in parts {
            arrived.extend(part);
            while let Some(message) = pdu::take(&mut arrived)? {
                messages.push(message);
            }
        }
        Ok::<_, String>(messages)
    };
    let (one, other) = sent.split_at(sent.len() / 2);
    let messages = read([sent, &[]]);
    assert_eq!(read([one, other]), messages);
    for message in messages.into_iter().flatten() {
        if let Received::Data { bytes, .. } = message {
            assert!(bytes.len() <= sent.len());
            let entries = bytes.as_chunks().0.iter();
            entries.filter_map(subsystem_in).for_each(drop);
        }
    }
}
