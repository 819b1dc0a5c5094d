//! The server's side of a call.

use std::collections::HashMap;
use std::io;
use std::net::{self, SocketAddr};
use std::sync::{Arc, Mutex};

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::net::unix::pipe::Sender;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::codegen::BoxStream;
use tonic::metadata::{BinaryMetadataValue, MetadataMap};
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming};
use uuid::Uuid;
use zvolt_proto::peers::Part;
use zvolt_proto::peers::peers_server::{Peers, PeersServer};

use super::{
    BULK, ENCODED_MAX, Handler, LinkSettings, Links, PART_BYTES, PLAIN, PROOF_KEY, QUICK,
    TOKEN_KEY, UPLOAD_KEY, claim, lock, pipe, plain,
};
use crate::channel::server::{self, accept_each};
use crate::channel::{CONNECT_TIMEOUT, NODE_ID_KEY, with_timeout};
use crate::model::quote;

/// How many bytes of an upload with TLS may be on their way. This bounds its memory on both sides, and what it sends in a round trip.
const WINDOW_BYTES: u32 = 768 << 10;

/// Listens, and returns the addresses.
pub(super) fn start(links: &Links, handler: Arc<dyn Handler>) -> io::Result<Vec<SocketAddr>> {
    let service = Arc::new(Service {
        settings: links.settings.clone(),
        handler,
        tokens: Mutex::default(),
    });
    let router = Arc::new(Router {
        quick: Server::start(&links.quick.runtime, service.clone()),
        bulk: Server::start(&links.bulk.runtime, service.clone()),
        service,
    });
    let _runtime = links.quick.runtime.enter();
    let mut addresses = Vec::new();
    for address in &links.settings.addresses {
        let listener = server::bind(*address).map_err(|error| {
            let message = format!("listen on {address}: {error}");
            io::Error::new(error.kind(), message)
        })?;
        addresses.push(listener.local_addr()?);
        let router = router.clone();
        tokio::spawn(accept_each(listener, move |stream| {
            router.clone().route(stream)
        }));
    }
    Ok(addresses)
}

/// The gRPC server on one thread.
struct Server {
    runtime: Handle,
    grpc: server::Server,
}

impl Server {
    fn start(runtime: &Handle, service: Arc<Service>) -> Self {
        let settings = tonic::transport::Server::builder()
            .initial_stream_window_size(WINDOW_BYTES)
            .initial_connection_window_size(WINDOW_BYTES)
            .max_frame_size(2 * PART_BYTES as u32);
        let (_, key) = watch::channel(Some(service.settings.key.clone()));
        let routes =
            Routes::new(PeersServer::from_arc(service).max_decoding_message_size(ENCODED_MAX));
        let (grpc, serving) = server::Server::new(settings, key, routes);
        runtime.spawn(async move {
            if let Err(error) = serving.await {
                tracing::error!(%error, "other agents cannot copy to this one any more: restart it");
            }
        });
        Self {
            runtime: runtime.clone(),
            grpc,
        }
    }
}

/// Hands each new connection to the thread or the call that it is for.
struct Router {
    service: Arc<Service>,
    quick: Server,
    bulk: Server,
}

impl Router {
    async fn route(self: Arc<Self>, mut stream: TcpStream) -> io::Result<()> {
        let server = match stream.read_u8().await? {
            QUICK => &self.quick,
            BULK => &self.bulk,
            PLAIN => {
                let token = Uuid::from_u128(stream.read_u128().await?);
                let call = lock(&self.service.tokens).remove(&token);
                let call = call.ok_or_else(|| io::Error::other("no call has this token"))?;
                drop(call.send(stream.into_std()?));
                return Ok(());
            }
            _ => return Err(io::Error::other("the caller is not an agent")),
        };
        let stream = stream.into_std()?;
        let grpc = server.grpc.clone();
        let handshake = with_timeout(CONNECT_TIMEOUT, async move {
            grpc.take(TcpStream::from_std(stream)?).await
        });
        server.runtime.spawn(handshake).await?
    }
}

struct Service {
    settings: LinkSettings,
    handler: Arc<dyn Handler>,
    /// The calls that wait for the connection with their plain upload.
    tokens: Mutex<HashMap<Uuid, oneshot::Sender<net::TcpStream>>>,
}

/// Where an upload comes from.
enum Source {
    Call,
    Plain(oneshot::Receiver<net::TcpStream>),
}

impl Service {
    /// Returns the name of the caller.
    fn authenticate(&self, metadata: &MetadataMap) -> Result<String, Status> {
        let [name, proof] = [NODE_ID_KEY, PROOF_KEY].map(|key| {
            let value = metadata
                .get_bin(key)
                .and_then(|value| value.to_bytes().ok());
            value.unwrap_or_default()
        });
        let name = String::from_utf8_lossy(&name).into_owned();
        let signed = claim(&name, self.settings.key.public());
        match self.handler.key_of(&name) {
            Some(key) if key.has_signed(&signed, &proof) => Ok(name),
            _ => Err(Status::unauthenticated(format!(
                "it knows no host {} with this key: a standalone host needs a --peer for it, and an agent in a cluster reads the key from \
                 the StorageNode",
                quote(&name)
            ))),
        }
    }

    /// Makes a token that admits one plain connection, and adds it to the metadata for the caller.
    fn expect_plain(&self, metadata: &mut MetadataMap) -> Source {
        let (token, (sender, connection)) = (Uuid::new_v4(), oneshot::channel());
        metadata.insert_bin(TOKEN_KEY, BinaryMetadataValue::from_bytes(token.as_bytes()));
        let mut tokens = lock(&self.tokens);
        tokens.retain(|_, call| !call.is_closed());
        tokens.insert(token, sender);
        Source::Plain(connection)
    }
}

#[tonic::async_trait]
impl Peers for Service {
    async fn exchange(
        &self,
        request: Request<Streaming<Part>>,
    ) -> Result<Response<BoxStream<Part>>, Status> {
        let peer = self.authenticate(request.metadata())?;
        let (outgoing, parts) = mpsc::channel::<Result<Part, Status>>(1);
        let parts: BoxStream<Part> = Box::pin(ReceiverStream::new(parts));
        let mut response = Response::new(parts);
        let source = request.metadata().get(UPLOAD_KEY).map(|wish| {
            match wish.as_encoded_bytes() == b"plain" && !self.settings.has_tls {
                true => self.expect_plain(response.metadata_mut()),
                false => Source::Call,
            }
        });
        let (handler, mut incoming) = (self.handler.clone(), request.into_inner());
        tokio::spawn(async move {
            let outcome = tokio::select! {
                outcome = answer(handler, peer, &mut incoming, source) => outcome,
                () = outgoing.closed() => return,
            };
            drop(outgoing.send(outcome).await);
            drop(outgoing);
            // The caller stops when it has the answer. What it has sent until then must not stay in the way of its next call.
            while let Ok(Some(_)) = incoming.message().await {}
        });
        Ok(response)
    }
}

/// Runs the handler, and feeds its pipe meanwhile.
async fn answer(
    handler: Arc<dyn Handler>,
    peer: String,
    incoming: &mut Streaming<Part>,
    source: Option<Source>,
) -> Result<Part, Status> {
    let request = incoming.message().await?;
    let request = request.ok_or_else(|| Status::invalid_argument("the call has no request"))?;
    let (read, write) = source.is_some().then(pipe).transpose()?.unzip();
    let write = write.map(Sender::from_owned_fd).transpose()?;
    let answering = spawn_blocking(move || handler.answer(&peer, &request.data, read));
    let feeding = async move {
        // The handler has either closed its pipe or now finds it cut short, and answers accordingly.
        if let Some((source, write)) = source.zip(write)
            && let Err(error) = feed(source, incoming, write).await
        {
            tracing::debug!(%error, "an upload has ended early");
        }
        std::future::pending().await
    };
    let outcome = tokio::select! {
        outcome = answering => outcome,
        never = feeding => never,
    };
    let data = outcome.map_err(|error| Status::internal(error.to_string()))?;
    Ok(Part { data: data.into() })
}

async fn feed(source: Source, incoming: &mut Streaming<Part>, mut write: Sender) -> io::Result<()> {
    if let Source::Plain(connection) = source {
        let socket = timeout(CONNECT_TIMEOUT, connection)
            .await?
            .map_err(io::Error::other)?;
        return plain::receive(TcpStream::from_std(socket)?, write).await;
    }
    while let Some(part) = incoming.message().await.map_err(io::Error::other)? {
        write.write_all(&part.data).await?;
    }
    Ok(())
}
