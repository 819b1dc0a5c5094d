//! The caller's side of a call, and its idle connections.

use std::net::SocketAddr;
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::Mutex;
use std::time::Duration;
use std::{fmt, io};

use rustix::net::{Shutdown, shutdown};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::net::unix::pipe::Receiver;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::codegen::Bytes;
use tonic::metadata::{AsciiMetadataValue, BinaryMetadataValue};
use tonic::{Code, Request, Status, Streaming};
use zvolt_proto::peers::Part;
use zvolt_proto::peers::peers_client::PeersClient;

use super::meter::Meter;
use super::{
    ENCODED_MAX, LinkSettings, MESSAGE_MAX, PART_BYTES, PROOF_KEY, Peer, TOKEN_KEY, UPLOAD_KEY,
    claim, lock, plain,
};
use crate::channel::client::start_grpc;
use crate::channel::{self, CONNECT_TIMEOUT, NODE_ID_KEY, TCP_TIMEOUT, with_timeout};

/// How many idle connections are kept, for all peers together.
const IDLE_MAX: usize = 32;
/// How long an idle connection may take to accept a call, before a new one is made.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(super) struct Client {
    settings: LinkSettings,
    /// The last one was used most recently.
    pub(super) idle: Mutex<Vec<Connection>>,
}

pub(super) struct Connection {
    peer: Peer,
    /// Its first byte, which also says on which thread it runs.
    kind: u8,
    address: SocketAddr,
    channel: channel::Connection,
    proof: BinaryMetadataValue,
    pub(super) socket: OwnedFd,
}

/// The proof is never printed (rule 11).
impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Connection({})", self.address)
    }
}

/// The server learns of a cancelled call by this. The channel alone would stay open until it has sent all that it has buffered.
impl Drop for Connection {
    fn drop(&mut self) {
        let _ = shutdown(&self.socket, Shutdown::Both);
    }
}

/// A call that the server has accepted, and whose request is not sent yet.
struct Accepted {
    connection: Connection,
    outgoing: mpsc::Sender<Part>,
    incoming: Streaming<Part>,
    token: Option<Bytes>,
}

impl Client {
    pub(super) fn new(settings: LinkSettings) -> Self {
        Self {
            settings,
            idle: Mutex::default(),
        }
    }

    pub(super) async fn exchange(
        &self,
        peer: &Peer,
        kind: u8,
        request: Vec<u8>,
        upload: Option<(OwnedFd, Meter)>,
    ) -> io::Result<Vec<u8>> {
        if request.len() > MESSAGE_MAX {
            return Err(io::Error::other(format!(
                "the request has more than {MESSAGE_MAX} bytes"
            )));
        }
        let Accepted {
            connection,
            outgoing,
            mut incoming,
            token,
        } = self.begin(peer, kind, upload.is_some()).await?;
        let address = connection.address;
        // If the server takes no more, its answer or the loss of the connection says why. So errors of writing are ignored.
        let sending = async move {
            drop(
                outgoing
                    .send(Part {
                        data: request.into(),
                    })
                    .await,
            );
            let Some((pipe, meter)) = upload else {
                return Ok(());
            };
            let pipe = Receiver::from_owned_fd(pipe)?;
            let Some(token) = token else {
                return send_parts(pipe, outgoing, &meter).await;
            };
            let socket = with_timeout(CONNECT_TIMEOUT, dial(address)).await?;
            drop(plain::send(pipe, socket, &token, &meter).await);
            Ok::<(), io::Error>(())
        };
        let answer = tokio::select! {
            Err(error) = sending => return Err(error),
            answer = incoming.message() => answer.map_err(error_of)?,
        };
        let answer = answer
            .ok_or_else(|| io::Error::other("the other agent has not answered: see its log"))?;
        // A stream that is dropped before its end is reset, and HTTP/2 allows only so many resets on a connection.
        tokio::spawn(async move { drop(incoming.message().await) });
        self.keep(connection);
        Ok(answer.data.into())
    }

    /// Finds a connection on which the peer accepts the call. No request is sent before that, so trying another one repeats nothing.
    async fn begin(&self, peer: &Peer, kind: u8, has_upload: bool) -> io::Result<Accepted> {
        if let Some(connection) = self.take_idle(peer, kind) {
            if let Ok(accepted) =
                with_timeout(IDLE_TIMEOUT, self.offer(connection, has_upload)).await
            {
                return Ok(accepted);
            }
            lock(&self.idle).retain(|other| other.peer != *peer);
        }
        let mut failure = io::Error::other(format!("{} has no address for copies", peer.name));
        for &address in &peer.addresses {
            let attempt = async {
                let connection = self.connect(peer, kind, address).await?;
                self.offer(connection, has_upload).await
            };
            match with_timeout(CONNECT_TIMEOUT, attempt).await {
                Ok(accepted) => return Ok(accepted),
                Err(error) => {
                    failure = io::Error::new(
                        error.kind(),
                        format!("connect to {} at {address}: {error}", peer.name),
                    )
                }
            }
            if failure.kind() == io::ErrorKind::PermissionDenied {
                break;
            }
        }
        Err(failure)
    }

    async fn connect(&self, peer: &Peer, kind: u8, address: SocketAddr) -> io::Result<Connection> {
        let mut stream = with_timeout(TCP_TIMEOUT, dial(address)).await?;
        stream.write_u8(kind).await?;
        let socket = stream.as_fd().try_clone_to_owned()?;
        let channel = start_grpc(stream, address, &peer.key).await?;
        let signature = self
            .settings
            .key
            .sign(&claim(&self.settings.name, &peer.key));
        let proof = BinaryMetadataValue::from_bytes(signature.as_ref());
        Ok(Connection {
            peer: peer.clone(),
            kind,
            address,
            channel,
            proof,
            socket,
        })
    }

    async fn offer(&self, connection: Connection, has_upload: bool) -> io::Result<Accepted> {
        let (outgoing, parts) = mpsc::channel::<Part>(2);
        let mut request = Request::new(ReceiverStream::new(parts));
        let metadata = request.metadata_mut();
        metadata.insert_bin(
            NODE_ID_KEY,
            BinaryMetadataValue::from_bytes(self.settings.name.as_bytes()),
        );
        metadata.insert_bin(PROOF_KEY, connection.proof.clone());
        if has_upload {
            let wish = if self.settings.has_tls {
                "tls"
            } else {
                "plain"
            };
            metadata.insert(UPLOAD_KEY, AsciiMetadataValue::from_static(wish));
        }
        let mut client =
            PeersClient::new(connection.channel.clone()).max_decoding_message_size(ENCODED_MAX);
        let response = client.exchange(request).await.map_err(error_of)?;
        let token = response
            .metadata()
            .get_bin(TOKEN_KEY)
            .filter(|_| !self.settings.has_tls);
        let token = token.and_then(|token| token.to_bytes().ok());
        Ok(Accepted {
            connection,
            outgoing,
            incoming: response.into_inner(),
            token,
        })
    }

    fn take_idle(&self, peer: &Peer, kind: u8) -> Option<Connection> {
        let mut idle = lock(&self.idle);
        idle.retain(|other| other.peer.name != peer.name || other.peer == *peer);
        let newest = idle
            .iter()
            .rposition(|other| other.kind == kind && other.peer == *peer)?;
        Some(idle.remove(newest))
    }

    fn keep(&self, connection: Connection) {
        let mut idle = lock(&self.idle);
        if idle.len() == IDLE_MAX {
            idle.remove(0);
        }
        idle.push(connection);
    }
}

async fn dial(address: SocketAddr) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

async fn send_parts(
    mut pipe: Receiver,
    outgoing: mpsc::Sender<Part>,
    meter: &Meter,
) -> io::Result<()> {
    while let Ok(permit) = outgoing.reserve().await {
        meter.wait_for_turn().await;
        let mut data = Vec::<u8>::with_capacity(PART_BYTES);
        if pipe.read_buf(&mut data).await? == 0 {
            break;
        }
        meter.count(data.len());
        permit.send(Part { data: data.into() });
    }
    Ok(())
}

fn error_of(status: Status) -> io::Error {
    let message: String = status.message().chars().take(512).collect();
    match status.code() {
        Code::Unauthenticated => io::Error::new(io::ErrorKind::PermissionDenied, message),
        _ => io::Error::other(format!("the call to the other agent broke off: {message}")),
    }
}
