//! Connects to the API server.
//!
//! A server whose machine loses power sends no reset, and a watch sends nothing that could go unanswered. So we let the kernel probe each
//! connection, and close it when the other side has gone silent. The default client of the crate `kube` has no setting for that, so we
//! assemble the same layers on a connector of our own.
//!
//! The kernel's probes are still answered if the server is frozen, or dead behind a load balancer. So watches use HTTP/2, which has pings.
//! Other requests have a timeout, and stay on HTTP/1.1.

use std::path::Path;
use std::time::Duration;

use http::Request;
use hyper_rustls::{FixedServerNameResolver, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client as HttpClient;
use hyper_util::client::legacy::connect::{HttpConnector, capture_connection};
use hyper_util::rt::{TokioExecutor, TokioTimer};
use kube::client::retry::RetryPolicy;
use kube::client::{Body, ConfigExt as _};
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Client, Config};
use rustls::pki_types::ServerName;
use tower::retry::{Policy, RetryLayer};
use tower::timeout::Timeout;
use tower::{BoxError, ServiceBuilder, ServiceExt as _};

use super::api::{ANSWER_TIMEOUT, ForWatch, is_watch, selects_by_name, with_causes};
use crate::store::Error;

/// How long the server's machine may acknowledge nothing before we close a connection. A retry may pick an idle connection that is dead
/// but not closed yet, so it can take twice as long until we use a new one.
pub(crate) const SILENCE_LIMIT: Duration = Duration::from_secs(12);
/// The time for a new connection. If the server's name has several addresses, each gets an equal part of it.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The same with the TLS handshake. hyper goes on with that in the background if its request has got another connection.
const HANDSHAKE_TIMEOUT: Duration = CONNECT_TIMEOUT.saturating_add(ANSWER_TIMEOUT);
/// After how much silence a watch pings the server, and how long the answer may take. kubelet has the same times.
const PING_AFTER: Duration = Duration::from_secs(30);
const PING_TIMEOUT: Duration = Duration::from_secs(15);
/// Watches that begin within this time of each other share a connection, and so its pings. A later one gets a new connection, with which
/// it can leave a stuck server behind a load balancer.
const SHARING_TIME: Duration = Duration::from_secs(1);

/// A client for the cluster that [`read_config`] finds. Does not contact the API server.
pub(super) async fn new_client(kubeconfig: Option<&Path>) -> Result<Client, Error> {
    build(read_config(kubeconfig).await?, SILENCE_LIMIT)
}

/// Reads a kubeconfig file. Without one, finds the cluster that kubectl would use, or the one in which this pod runs.
pub(super) async fn read_config(kubeconfig: Option<&Path>) -> Result<Config, Error> {
    let Some(path) = kubeconfig else {
        return Config::infer().await.map_err(no_client);
    };
    let read = Kubeconfig::read_from(path).map_err(no_client)?;
    let config = Config::from_custom_kubeconfig(read, &KubeConfigOptions::default()).await;
    config.map_err(no_client)
}

fn build(config: Config, silence_limit: Duration) -> Result<Client, Error> {
    // The message leaves out the proxy's URL, because it may contain a password.
    if config.proxy_url.is_some() {
        return Err(Error::NoClient(
            "zvolt cannot reach the API server through a proxy: remove proxy-url from the kubeconfig, and unset HTTPS_PROXY and \
             https_proxy for this program"
                .into(),
        ));
    }
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    // HTTP/2 begins with several small writes, of which the second would wait for a delayed ACK.
    tcp.set_nodelay(true);
    tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
    // An idle connection gets three probes. The user timeout ends it when none is answered, and also ends a connection whose request
    // is not acknowledged (tcp(7)).
    tcp.set_keepalive(Some(silence_limit / 4));
    tcp.set_keepalive_interval(Some(silence_limit / 4));
    tcp.set_tcp_user_timeout(Some(silence_limit));

    let tls = config.rustls_client_config().map_err(no_client)?;
    let server_name = config.tls_server_name.clone().map(ServerName::try_from);
    let server_name = server_name.transpose().map_err(no_client)?;
    let connector = || {
        let mut builder = HttpsConnectorBuilder::new()
            .with_tls_config(tls.clone())
            .https_or_http();
        if let Some(name) = server_name.clone() {
            builder = builder.with_server_name_resolver(FixedServerNameResolver::new(name));
        }
        builder.enable_http1()
    };
    let limited = |connector| Timeout::new(connector, HANDSHAKE_TIMEOUT).map_future(Box::pin);
    let requests = HttpClient::builder(TokioExecutor::new())
        .build(limited(connector().wrap_connector(tcp.clone())));
    let pinging = |pooled_connections| {
        HttpClient::builder(TokioExecutor::new())
            .pool_max_idle_per_host(pooled_connections)
            .pool_idle_timeout(SHARING_TIME)
            .timer(TokioTimer::new())
            .http2_keep_alive_interval(PING_AFTER)
            .http2_keep_alive_timeout(PING_TIMEOUT)
            // Outside a pool, hyper takes a connection with one stream for idle.
            .http2_keep_alive_while_idle(true)
            .build(limited(
                connector().enable_http2().wrap_connector(tcp.clone()),
            ))
    };
    // Each CSI call watches its object by name, on its own connection. By default, the server allows 100 streams on one, and hyper would
    // queue the rest.
    let (list_watches, object_watches) = (pinging(1), pinging(0));
    let service = ServiceBuilder::new()
        .layer(config.base_uri_layer())
        .layer(RetryLayer::new(ExceptWatches(RetryPolicy::server_retry())))
        .option_layer(config.auth_layer().map_err(no_client)?)
        .layer(config.extra_headers_layer().map_err(no_client)?)
        .map_err(BoxError::from)
        .service_fn(move |mut request: Request<Body>| {
            let (client, shared) = match is_watch(request.uri()) {
                true if selects_by_name(request.uri()) => (&object_watches, None),
                true => (&list_watches, Some(capture_connection(&mut request))),
                false => (&requests, None),
            };
            let answer = client.request(request);
            async move {
                let answer = answer.await?;
                // Retries follow each other so closely that they would stay with the server that refuses them.
                if let Some(shared) = shared.filter(|_| !answer.status().is_success())
                    && let Some(connection) = &*shared.connection_metadata()
                {
                    connection.poison();
                }
                Ok::<_, BoxError>(answer)
            }
        });
    Ok(Client::new(service, config.default_namespace))
}

/// Retries all requests except those [`ForWatch`].
#[derive(Clone)]
struct ExceptWatches<P>(P);

impl<P: Policy<Request<Body>, Res, E>, Res, E> Policy<Request<Body>, Res, E> for ExceptWatches<P> {
    type Future = P::Future;

    fn retry(
        &mut self,
        request: &mut Request<Body>,
        result: &mut Result<Res, E>,
    ) -> Option<P::Future> {
        self.0.retry(request, result)
    }

    fn clone_request(&mut self, request: &Request<Body>) -> Option<Request<Body>> {
        match request.extensions().get() {
            Some(ForWatch) => None,
            None => self.0.clone_request(request),
        }
    }
}

fn no_client(error: impl std::error::Error) -> Error {
    Error::NoClient(with_causes(&error))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use socket2::SockRef;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, TcpStream};
    use tokio::time::timeout;

    use super::super::api;
    use super::super::objects::KubeObjects;
    use super::*;
    use crate::model::volume::Volume;
    use crate::store::Objects as _;

    /// The kernel counts the time between probes in whole seconds.
    const SHORT_LIMIT: Duration = Duration::from_secs(4);
    /// Less than every timeout of the store itself.
    const PATIENCE: Duration = Duration::from_secs(20);

    /// A server on loopback, and a client with a token for it.
    async fn server_and_client() -> (TcpListener, Client) {
        let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", server.local_addr().unwrap());
        let mut config = Config::new(url.parse().unwrap());
        config.root_cert = Some(Vec::new());
        config.auth_info.token = Some("the-token".to_owned().into());
        (server, build(config, SHORT_LIMIT).unwrap())
    }

    /// Reads a request that has no body.
    async fn read_request(connection: &mut TcpStream) -> String {
        let mut request = String::new();
        while !request.ends_with("\r\n\r\n") {
            request.push(connection.read_u8().await.unwrap().into());
        }
        request
    }

    /// Answers a request. `head` is the status, with any further headers.
    async fn answer(connection: &mut TcpStream, head: &str, body: &Value) {
        let body = body.to_string();
        let length = body.len();
        let text = format!("HTTP/1.1 {head}\r\ncontent-length: {length}\r\n\r\n{body}");
        connection.write_all(text.as_bytes()).await.unwrap();
    }

    /// Makes the kernel drop every packet for this socket before TCP sees it, so that nothing is acknowledged and no reset is sent.
    fn drop_packets(connection: &TcpStream) {
        // The client sends with a lower TTL. A socket filter would need root on some kernels.
        SockRef::from(connection).set_min_ttl_v4(255).unwrap();
    }

    #[tokio::test]
    async fn a_watch_resumes_on_a_new_connection_only_when_its_packets_are_dropped() {
        let (server, client) = server_and_client().await;
        let volumes = KubeObjects::<Volume>::new(&client, "ns");
        let _watch = volumes.watch(None);
        let (mut connection, _) = server.accept().await.unwrap();
        read_request(&mut connection).await;
        let list = json!({"metadata": {"resourceVersion": "7"}, "items": []});
        answer(&mut connection, "200 OK\r\nconnection: close", &list).await;
        let (mut connection, _) = server.accept().await.unwrap();
        assert!(read_request(&mut connection).await.contains("watch=true"));
        let head = b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n";
        connection.write_all(head).await.unwrap();

        let early = timeout(SHORT_LIMIT * 3 / 2, server.accept()).await;
        assert!(early.is_err(), "a watch without events is left alone");
        drop_packets(&connection);
        let accepted = timeout(PATIENCE, server.accept()).await;
        let (mut next, _) = accepted.expect("a new connection").unwrap();
        let request = read_request(&mut next).await;
        assert!(request.contains("resourceVersion=7"), "{request}");
    }

    #[tokio::test]
    async fn a_watch_lists_again_if_the_server_was_away_but_not_if_it_is_busy() {
        // The watch of an agent begins by asking whether the server can select its objects.
        for (host, start) in [(None, "watch=true"), (Some("storage0"), "%3Dnone")] {
            let (server, client) = server_and_client().await;
            let volumes = KubeObjects::<Volume>::new(&client, "ns");
            let _watch = host.map_or_else(|| volumes.watch(None), |h| volumes.watch_of_host(h));
            let list = json!({"metadata": {"resourceVersion": "7"}, "items": []});
            let refusal = json!("from a proxy");
            for (expected, status, body) in [
                ("limit=", "200 OK", &list),
                (start, "429 Too Many Requests", &refusal),
                (start, "503 Service Unavailable", &refusal),
                ("limit=", "200 OK", &list),
            ] {
                let (mut connection, _) =
                    timeout(PATIENCE, server.accept()).await.unwrap().unwrap();
                let request = read_request(&mut connection).await;
                assert!(request.contains(expected), "{request}");
                let head = format!("{status}\r\nconnection: close");
                answer(&mut connection, &head, body).await;
            }
        }
    }

    #[tokio::test]
    async fn a_refused_watch_is_retried_on_a_new_connection() {
        let (server, client) = server_and_client().await;
        let volumes = KubeObjects::<Volume>::new(&client, "ns");
        let _watch = volumes.watch(None);
        let list = json!({"metadata": {"resourceVersion": "7"}, "items": []});
        let (refusal, mut open) = (json!("from a proxy"), Vec::new());
        for (expected, status, body) in [
            ("limit=", "200 OK", &list),
            ("watch=true", "429 Too Many Requests", &refusal),
            ("watch=true", "429 Too Many Requests", &refusal),
        ] {
            let accepted = timeout(PATIENCE, server.accept()).await;
            let (mut connection, _) = accepted.expect("a new connection").unwrap();
            assert!(read_request(&mut connection).await.contains(expected));
            answer(&mut connection, status, body).await;
            open.push(connection);
        }
    }

    #[tokio::test]
    async fn a_handshake_ends_even_if_no_timeout_of_a_request_covers_it() {
        let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("https://{}", server.local_addr().unwrap());
        let mut config = Config::new(url.parse().unwrap());
        config.root_cert = Some(Vec::new());
        let client = build(config, SHORT_LIMIT).unwrap();
        let request = Request::get("/?watch=true").body(Body::empty()).unwrap();
        let sent = tokio::spawn(async move { client.send(request).await.is_ok() });
        let (mut frozen, _) = server.accept().await.unwrap();
        frozen.read_u8().await.unwrap();
        tokio::time::pause();
        let ended = timeout(Duration::from_secs(60), sent).await;
        assert!(!ended.expect("the end of the handshake").unwrap());
    }

    #[tokio::test]
    async fn a_request_fails_early_when_its_packets_are_dropped() {
        let (server, client) = server_and_client().await;
        let serve_once = async {
            let (mut connection, _) = server.accept().await.unwrap();
            read_request(&mut connection).await;
            answer(&mut connection, "200 OK", &json!({})).await;
            connection
        };
        let (connection, first) = tokio::join!(serve_once, api::read(&client, "/first"));
        first.unwrap();
        // The client needs a moment to put the connection back into its pool.
        let other = timeout(Duration::from_millis(500), server.accept()).await;
        assert!(other.is_err(), "the client has only this connection");
        drop_packets(&connection);
        let second = timeout(PATIENCE, api::read(&client, "/second")).await;
        let error = second.expect("an end before the timeout").unwrap_err();
        assert!(error.is_transient(), "{error}");
        assert!(error.to_string().contains("timed out"), "{error}");
    }

    #[tokio::test]
    async fn a_request_carries_the_token_and_is_repeated_for_a_busy_server() {
        let (server, client) = server_and_client().await;
        let serve = async {
            for status in ["429 Too Many Requests", "200 OK"] {
                let (mut connection, _) = server.accept().await.unwrap();
                let request = read_request(&mut connection).await;
                assert!(request.contains("Bearer the-token"), "{request}");
                let head = format!("{status}\r\nconnection: close");
                answer(&mut connection, &head, &json!(status)).await;
            }
        };
        let both = async { tokio::join!(serve, api::read(&client, "/busy")) };
        let ((), read) = timeout(PATIENCE, both).await.expect("a second request");
        assert_eq!(read.unwrap(), "200 OK");
    }

    #[test]
    fn a_proxy_is_neither_bypassed_nor_named() {
        let mut config = Config::new("https://127.0.0.1:1".parse().unwrap());
        config.proxy_url = Some("http://user:secret@127.0.0.1:2".parse().unwrap());
        let error = build(config, SHORT_LIMIT).err().unwrap().to_string();
        assert!(error.contains("HTTPS_PROXY"), "{error}");
        assert!(!error.contains("secret"), "{error}");
    }
}
