//! Exports spans to an OpenTelemetry collector (OTLP over gRPC): one for each finished operation, with a child span for each of its steps.
//! They are built from the journal in the background, so no call waits for them.
//!
//! All operations on a volume are one trace, whichever process ran them: the trace ID is derived from the volume's
//! handle.

use std::time::Duration;

use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::collector::trace::v1::trace_service_client::TraceServiceClient;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::common::v1::{AnyValue, InstrumentationScope, KeyValue};
use opentelemetry_proto::tonic::resource::v1::Resource;
use opentelemetry_proto::tonic::trace::v1::span::SpanKind;
use opentelemetry_proto::tonic::trace::v1::status::StatusCode;
use opentelemetry_proto::tonic::trace::v1::{ResourceSpans, ScopeSpans, Span, Status};
use tokio::time::{Instant, sleep_until};
use tonic::transport::Endpoint;
use uuid::Uuid;

use crate::model::names;
use crate::ops::{Journal, Operation};

/// How long the collector may take to accept a connection, and to answer.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The delay before we resend spans that the collector did not accept. We have to poll, because nothing tells us when it is back.
const RETRY_PAUSE: Duration = Duration::from_secs(15);

/// The process that ran the operations: an instance of the service `zvolt`, as OpenTelemetry calls it.
#[derive(Debug, Clone)]
pub struct ServiceInstance {
    /// `controller`, `agent`, `node` or `standalone`.
    pub mode: &'static str,
    /// The name of its host or pod.
    pub host: String,
}

/// Parses `http://HOST:PORT`, for clap.
pub fn parse_collector(text: &str) -> Result<Endpoint, &'static str> {
    let expected = "expected http://HOST:PORT of a collector that accepts OTLP over gRPC";
    let endpoint = Endpoint::from_shared(text.to_owned()).map_err(|_| expected)?;
    let uri = endpoint.uri();
    let is_plain = uri.scheme_str() == Some("http") && uri.port().is_some();
    match is_plain && uri.path() == "/" && uri.query().is_none() {
        true => Ok(endpoint.timeout(TIMEOUT).connect_timeout(TIMEOUT)),
        false => Err(expected),
    }
}

/// Sends the spans of each operation once it has ended. Never returns. While the collector is down, operations wait in the journal. If the
/// journal drops an operation before the collector is back, its spans are lost.
pub async fn export(collector: Endpoint, journal: Journal, instance: ServiceInstance) {
    let mut client = TraceServiceClient::new(collector.connect_lazy());
    let (mut sent, mut is_failing) = (0, false);
    loop {
        journal.wait_for_more_than(sent).await;
        let (operations, ended) = journal.since(sent);
        match client.export(request(&operations, &instance)).await {
            Ok(_) => (sent, is_failing) = (ended, false),
            Err(status) => {
                if !is_failing {
                    let collector = collector.uri();
                    tracing::warn!(%collector, code = ?status.code(), error = status.message(), "the collector accepts no spans: trying again");
                }
                is_failing = true;
                sleep_until(Instant::now() + RETRY_PAUSE).await;
            }
        }
    }
}

fn request(operations: &[Operation], instance: &ServiceInstance) -> ExportTraceServiceRequest {
    let attributes = vec![
        attribute("service.name", "zvolt"),
        attribute("service.version", env!("CARGO_PKG_VERSION")),
        attribute(
            "service.instance.id",
            &format!("{}/{}", instance.mode, instance.host),
        ),
        attribute("host.name", &instance.host),
    ];
    let scope = InstrumentationScope {
        name: "zvolt".into(),
        ..Default::default()
    };
    let scope_spans = ScopeSpans {
        scope: Some(scope),
        spans: operations.iter().flat_map(spans).collect(),
        ..Default::default()
    };
    ExportTraceServiceRequest {
        resource_spans: vec![ResourceSpans {
            resource: Some(Resource {
                attributes,
                ..Default::default()
            }),
            scope_spans: vec![scope_spans],
            ..Default::default()
        }],
    }
}

/// A span for each step, and after them the parent span of the operation.
fn spans(operation: &Operation) -> Vec<Span> {
    let trace_id = names::trace_id(&operation.volume).as_bytes().to_vec();
    let span =
        |name: &str, parent: &[u8], (offset, duration): (u64, u64), error: Option<&String>| {
            let start = operation.started + offset;
            Span {
                trace_id: trace_id.clone(),
                span_id: Uuid::new_v4().as_bytes()[8..].to_vec(),
                parent_span_id: parent.to_vec(),
                name: name.to_owned(),
                kind: SpanKind::Internal.into(),
                start_time_unix_nano: start,
                end_time_unix_nano: start + duration,
                attributes: vec![attribute("zvolt.volume", &operation.volume)],
                status: error.map(|error| Status {
                    message: error.clone(),
                    code: StatusCode::Error.into(),
                }),
                ..Default::default()
            }
        };
    let mut parent = span(
        &operation.name,
        &[],
        (0, operation.total),
        operation.error.as_ref(),
    );
    for (key, value) in [
        ("zvolt.pod", &operation.pod),
        ("zvolt.since", &operation.since),
    ] {
        parent
            .attributes
            .extend(value.as_ref().map(|value| attribute(key, value)));
    }
    let steps = operation.steps.iter().map(|step| {
        let interval = (step.offset, step.duration);
        span(&step.name, &parent.span_id, interval, step.error.as_ref())
    });
    let mut spans: Vec<_> = steps.collect();
    spans.push(parent);
    spans
}

fn attribute(key: &str, value: &str) -> KeyValue {
    KeyValue {
        key: key.to_owned(),
        value: Some(AnyValue {
            value: Some(Value::StringValue(value.to_owned())),
        }),
        ..Default::default()
    }
}

#[cfg(test)]
mod tests {
    use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceResponse;
    use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{
        TraceService, TraceServiceServer,
    };
    use tokio::net::TcpListener;
    use tokio::sync::mpsc;
    use tokio_stream::wrappers::TcpListenerStream;
    use tonic::{Request, Response};

    use super::*;
    use crate::ops::Timeline;

    struct Collector(mpsc::UnboundedSender<ExportTraceServiceRequest>);

    #[tonic::async_trait]
    impl TraceService for Collector {
        async fn export(
            &self,
            request: Request<ExportTraceServiceRequest>,
        ) -> Result<Response<ExportTraceServiceResponse>, tonic::Status> {
            self.0.send(request.into_inner()).unwrap();
            Ok(Response::new(ExportTraceServiceResponse::default()))
        }
    }

    #[tokio::test]
    async fn operations_of_all_processes_form_one_trace_with_steps_as_child_spans() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = format!("http://{}", listener.local_addr().unwrap());
        let (sender, mut received) = mpsc::unbounded_channel();
        let server = tonic::transport::Server::builder()
            .add_service(TraceServiceServer::new(Collector(sender)))
            .serve_with_incoming(TcpListenerStream::new(listener));
        tokio::spawn(server);
        let mut spans = Vec::new();
        for mode in ["agent", "node"] {
            let journal = Journal::new(8);
            let instance = ServiceInstance {
                mode,
                host: "h".into(),
            };
            let collector = parse_collector(&address).unwrap();
            tokio::spawn(export(collector, journal.clone(), instance));
            let mut timeline = Timeline::start(mode, "pvc-1", Some(&journal));
            let _ = timeline.step("fails", || Err::<(), _>("no"));
            timeline.finish(Err("no".into()));
            let mut sent = received.recv().await.unwrap().resource_spans.remove(0);
            let resource = sent.resource.take().unwrap();
            let id = attribute("service.instance.id", &format!("{mode}/h"));
            assert!(resource.attributes.contains(&id), "{resource:?}");
            let [step, parent] = <[Span; 2]>::try_from(sent.scope_spans.remove(0).spans).unwrap();
            assert_eq!((&*step.name, &*parent.name), ("fails", mode));
            assert_eq!(step.parent_span_id, parent.span_id);
            assert!(parent.start_time_unix_nano <= step.start_time_unix_nano);
            assert!(parent.end_time_unix_nano >= step.end_time_unix_nano);
            assert_eq!(step.status.as_ref().unwrap().message, "no");
            spans.extend([step, parent]);
        }
        let trace_id = names::trace_id("pvc-1").as_bytes().to_vec();
        assert!(spans.iter().all(|span| span.trace_id == trace_id));
    }

    #[test]
    fn a_collector_is_given_by_host_and_port_alone() {
        assert!(parse_collector("http://otel-collector.monitoring:4317").is_ok());
        assert!(parse_collector("http://[fd00::1]:4317").is_ok());
        for bad in [
            "",
            "h:4317",
            "https://h:4317",
            "http://h",
            "http://h:4317/v1/traces",
            "http://h:4317?a",
        ] {
            assert!(parse_collector(bad).is_err(), "{bad}");
        }
    }
}
