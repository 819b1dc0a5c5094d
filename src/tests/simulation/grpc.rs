//! The channel on the simulated network. The services and their messages are real, but there is no TLS and no HTTP/2 between them.

use std::collections::BTreeMap;
use std::future::{pending, poll_fn};
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Mutex;
use std::task::{Context, Poll};

use http::{Request, Response};
use http_body::{Body as _, Frame};
use tokio::sim::{self, Process};
use tokio::sync::{mpsc, watch};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Bytes};
use tonic::service::Routes;
use tonic::transport::server::TcpConnectInfo;
use tonic::transport::{Channel, Error};
use tower::{Service, ServiceExt as _};

use super::network::{self, CONTROLLERS, SERVICE, address_of, shared};
use crate::channel::{PublicKey, ServerKey};

#[derive(Default)]
struct Ports(Mutex<BTreeMap<SocketAddr, Port>>);

/// A server that listens.
#[derive(Debug, Clone)]
pub struct Port {
    address: SocketAddr,
    process: Process,
    key: watch::Receiver<Option<ServerKey>>,
    routes: Routes,
}

/// A connection of the channel in a unit test.
#[derive(Debug, Clone)]
pub enum Connection {
    /// Outside a simulation.
    Real(Channel),
    /// Inside one.
    Simulated(Port),
}

pub(crate) async fn serve(
    address: SocketAddr,
    key: watch::Receiver<Option<ServerKey>>,
    routes: Routes,
) -> Result<(), Error> {
    let port = Port {
        address,
        process: Process::current(),
        key,
        routes: routes.prepare(),
    };
    shared::<Ports>().0.lock().unwrap().insert(address, port);
    pending().await
}

pub(crate) async fn connect(mut address: SocketAddr, key: &PublicKey) -> io::Result<Connection> {
    if address == SERVICE {
        address.set_ip(address_of(CONTROLLERS[sim::random(0..2) as usize]));
    }
    sim::delay(sim::millis(2..6)).await;
    network::until_open(
        Process::current().machine(),
        network::machine_of(address.ip()).unwrap(),
    )
    .await;
    let port = shared::<Ports>().0.lock().unwrap().get(&address).cloned();
    let port = port
        .filter(|port| port.process.is_alive())
        .ok_or(io::ErrorKind::ConnectionRefused)?;
    if port.key.borrow().as_ref().map(ServerKey::public) != Some(key) {
        return Err(io::Error::other("the server has another key"));
    }
    Ok(Connection::Simulated(port))
}

impl Service<Request<Body>> for Connection {
    type Response = Response<Body>;
    type Error = Status;
    type Future = BoxFuture<Response<Body>, Status>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        match self.clone() {
            Self::Real(channel) => Box::pin(async {
                channel
                    .oneshot(request)
                    .await
                    .map_err(|error| Status::from_error(error.into()))
            }),
            Self::Simulated(port) => Box::pin(port.call(request)),
        }
    }
}

fn broken() -> Status {
    Status::unavailable("the connection broke")
}

impl Port {
    async fn call(self, mut request: Request<Body>) -> Result<Response<Body>, Status> {
        let client = Process::current();
        let server = self.process;
        request.extensions_mut().insert(TcpConnectInfo {
            local_addr: Some(self.address),
            remote_addr: Some(SocketAddr::new(address_of(client.machine()), 40_000)),
        });
        let request = request.map(|body| forward(body, &client, &server));
        let exchange = async {
            network::carry(client.machine(), server.machine()).await;
            let answer = server.spawn(self.routes.oneshot(request)).await;
            network::carry(server.machine(), client.machine()).await;
            let Ok(response) = answer.map_err(|_| broken())?;
            Ok(response.map(|body| forward(body, &server, &client)))
        };
        tokio::select! {
            response = exchange => response,
            () = network::until_timed_out(client.machine(), server.machine()) => Err(broken()),
        }
    }
}

/// A frame, or the orderly end of a body.
type Part = Option<Result<Frame<Bytes>, Status>>;

/// The body as the other end gets it. That end learns of the sender's death only when a packet gets through, or by its keep-alive.
fn forward(mut body: Body, from: &Process, to: &Process) -> Body {
    let (send, mut on_the_way) = mpsc::unbounded_channel::<Part>();
    let (deliver, arrived) = mpsc::unbounded_channel();
    from.spawn(async move {
        loop {
            let part = tokio::select! {
                part = poll_fn(|context| Pin::new(&mut body).poll_frame(context)) => part,
                () = send.closed() => return,
            };
            let is_last = !matches!(part, Some(Ok(_)));
            if send.send(part).is_err() || is_last {
                return;
            }
        }
    });
    let [from, to] = [from, to].map(|process| process.machine().to_owned());
    Process::new("network", "").spawn(async move {
        let carry_all = async {
            while let Some(part) = on_the_way.recv().await {
                network::carry(&from, &to).await;
                drop(deliver.send(part));
            }
            network::carry(&from, &to).await;
        };
        let reset = async {
            deliver.closed().await;
            network::carry(&to, &from).await;
        };
        tokio::select! {
            () = carry_all => {}
            () = reset => {}
            () = network::until_timed_out(&from, &to) => {}
        }
    });
    Body::new(Arrived(arrived))
}

struct Arrived(mpsc::UnboundedReceiver<Part>);

impl http_body::Body for Arrived {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Part> {
        self.0
            .poll_recv(context)
            .map(|part| part.unwrap_or_else(|| Some(Err(broken()))))
    }
}
