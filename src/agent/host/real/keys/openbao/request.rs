//! Sends HTTP requests to OpenBao, and classifies its errors.

use std::sync::Arc;
use std::time::{Duration, Instant};

use serde_json::Value;
use ureq::http::{Method, Request, Response, StatusCode, header};
use ureq::tls::{Certificate, PemItem, RootCerts, TlsConfig, parse_pem};
use ureq::{Agent, Body};

use crate::agent::host::config::OpenBao;
use crate::agent::host::real::keys::job::{Problem, ProblemKind};
use crate::agent::host::real::keys::source::refused;

/// How long one request may take.
const TIMEOUT: Duration = Duration::from_secs(10);
/// How many redirects we follow. A standby server redirects to the active one.
const MAX_REDIRECTS: usize = 3;

/// Sends requests with a token and a namespace.
pub(super) struct Requests {
    agent: Agent,
    address: String,
    namespace: Option<String>,
    token: Option<String>,
    deadline: Instant,
}

impl Requests {
    pub(super) fn new(settings: &OpenBao, deadline: Instant) -> Result<Self, Problem> {
        let roots = match &settings.ca {
            None => RootCerts::PlatformVerifier,
            Some(path) => {
                let pem = std::fs::read(path);
                let pem = pem.map_err(|e| refused(format!("read {}: {e}", path.display())))?;
                let certificates = parse_pem(&pem).filter_map(|item| match item {
                    Ok(PemItem::Certificate(certificate)) => Some(certificate),
                    _ => None,
                });
                let certificates: Vec<Certificate<'static>> = certificates.collect();
                if certificates.is_empty() {
                    return Err(refused(format!("{} has no certificate", path.display())));
                }
                RootCerts::Specific(Arc::new(certificates))
            }
        };
        #[expect(deprecated, reason = "the other one needs a C compiler and CMake")]
        let crypto = Arc::new(rustls::crypto::ring::default_provider());
        let tls = TlsConfig::builder()
            .root_certs(roots)
            .unversioned_rustls_crypto_provider(crypto);
        // We handle error statuses and redirects ourselves.
        let agent = Agent::config_builder()
            .tls_config(tls.build())
            .http_status_as_error(false)
            .max_redirects(0)
            .proxy(None)
            .build();
        Ok(Self {
            agent: agent.new_agent(),
            address: settings.address.clone(),
            namespace: settings.namespace.clone(),
            token: None,
            deadline,
        })
    }

    pub(super) fn use_token(&mut self, token: String) {
        self.token = Some(token);
    }

    /// Returns `Null` if the engine has nothing at this path. For a deleted secret, returns its metadata.
    pub(super) fn get(&self, path: &str) -> Result<Value, Problem> {
        self.send(&Method::GET, path, None)
    }

    pub(super) fn post(&self, path: &str, body: &Value) -> Result<Value, Problem> {
        self.send(&Method::POST, path, Some(body))
    }

    pub(super) fn delete(&self, path: &str) -> Result<Value, Problem> {
        self.send(&Method::DELETE, path, None)
    }

    fn send(&self, method: &Method, path: &str, body: Option<&Value>) -> Result<Value, Problem> {
        let mut url = format!("{}/v1/{path}", self.address);
        for _ in 0..=MAX_REDIRECTS {
            let mut response = self.send_once(method, &url, body)?;
            let status = response.status();
            let is_redirect = matches!(
                status,
                StatusCode::TEMPORARY_REDIRECT | StatusCode::PERMANENT_REDIRECT
            );
            if is_redirect {
                let location = response.headers().get(header::LOCATION);
                let location = location.and_then(|l| l.to_str().ok()).unwrap_or_default();
                let (scheme, _) = self.address.split_once(':').unwrap_or_default();
                if !location.starts_with(&format!("{scheme}://")) {
                    return Err(self.no_answer(&format!("it sends on to {location:?}")));
                }
                location.clone_into(&mut url);
                continue;
            }
            if status == StatusCode::NO_CONTENT {
                return Ok(Value::Null);
            }
            let answer = response.body_mut().read_json::<Value>();
            if (status, method) == (StatusCode::NOT_FOUND, &Method::GET)
                && let Ok(answer) = &answer
            {
                // Only a secrets engine sends a 404 in one of these two forms. If no engine is mounted at the path, the answer contains an
                // error, and a proxy sends its own page.
                if answer["errors"].as_array().is_some_and(Vec::is_empty) {
                    return Ok(Value::Null);
                }
                if answer["data"].is_object() {
                    return Ok(answer.clone());
                }
            }
            return match (status.is_success(), answer) {
                (true, Ok(answer)) => Ok(answer),
                (true, Err(error)) => Err(self.no_answer(&error.to_string())),
                (false, answer) => Err(self.refusal(status, path, &answer.unwrap_or_default())),
            };
        }
        Err(self.no_answer("its servers send on to each other"))
    }

    fn send_once(
        &self,
        method: &Method,
        url: &str,
        body: Option<&Value>,
    ) -> Result<Response<Body>, Problem> {
        let mut request = Request::builder().method(method).uri(url);
        request = request.header("X-Vault-Request", "true");
        if let Some(token) = &self.token {
            request = request.header("X-Vault-Token", token);
        }
        if let Some(namespace) = &self.namespace {
            request = request.header("X-Vault-Namespace", namespace);
        }
        let left = self.deadline.saturating_duration_since(Instant::now());
        let timeout = Some(TIMEOUT.min(left));
        let invalid = |_| {
            refused("the address or the credentials of OpenBao have characters that HTTP does not allow".into())
        };
        let response = match body {
            Some(body) => {
                let request = request.header(header::CONTENT_TYPE, "application/json");
                let request = request.body(body.to_string()).map_err(invalid)?;
                let configured = self.agent.configure_request(request);
                self.agent.run(configured.timeout_global(timeout).build())
            }
            None => {
                let configured = self
                    .agent
                    .configure_request(request.body(()).map_err(invalid)?);
                self.agent.run(configured.timeout_global(timeout).build())
            }
        };
        response.map_err(|error| self.no_answer(&error.to_string()))
    }

    fn no_answer(&self, why: &str) -> Problem {
        let message = format!("OpenBao at {} does not answer: {why}", self.address);
        Problem::new(ProblemKind::Away, message)
    }

    /// Converts an error status into a `Problem`. OpenBao's error texts are safe to include: they name paths and policies, but do not echo
    /// the request.
    fn refusal(&self, status: StatusCode, path: &str, answer: &Value) -> Problem {
        let texts = answer["errors"].as_array().into_iter().flatten();
        let texts: Vec<&str> = texts.filter_map(Value::as_str).map(str::trim).collect();
        let why = format!("{} {}", status.as_u16(), texts.join("; "));
        let hint = match status {
            StatusCode::FORBIDDEN => {
                ": see the policy of its role, and whether its token has ended"
            }
            StatusCode::NOT_FOUND => ": see whether its engine is still at this path",
            StatusCode::SERVICE_UNAVAILABLE => ": it is sealed, or has no active server",
            _ => "",
        };
        let is_temporary = status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS;
        Problem {
            kind: match is_temporary {
                true => ProblemKind::Away,
                false if status == StatusCode::BAD_REQUEST => ProblemKind::Rejected,
                false => ProblemKind::Refused,
            },
            message: format!(
                "OpenBao at {} refuses {path}: {}{hint}",
                self.address,
                why.trim_end()
            ),
        }
    }
}
