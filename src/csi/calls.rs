//! What all calls have in common: a tracing span, a deadline, a lock, and an answer in time (rule 10).

use std::future::Future;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use tokio::time::timeout_at;
use tonic::metadata::MetadataMap;
use tonic::{Code, Request, Response, Status};
use tracing::{Instrument, Span};

use super::requests::RpcRequest;
use crate::model::error::{Error, task_failed};
use crate::model::names::CSI_STRING_MAX;
use crate::ops::Running;
use crate::ops::clock;
use crate::ops::locks::Locks;
use crate::telemetry;

/// The longest deadline that a client can set.
const MAX_TIMEOUT: Duration = Duration::from_secs(3600);

/// Runs the calls of one service. Clones share their locks.
#[derive(Debug, Clone)]
pub struct Calls {
    default_timeout: Duration,
    locks: Locks,
    running: Running,
    count: Arc<AtomicU64>,
}

type WorkFuture<T> = Pin<Box<dyn Future<Output = Result<T, Error>> + Send>>;
/// Starts the work. Its argument is the deadline.
type StartWork<T> = Box<dyn FnOnce(Instant) -> WorkFuture<T> + Send>;

/// The work that a validated request needs.
pub enum Work<T> {
    /// There is nothing left to do, and this is the answer.
    Done(T),
    Start {
        /// The locks to take, named as in error messages: `volume pvc-1`. Empty for work that only reads.
        locks: Vec<String>,
        start: StartWork<T>,
    },
}

impl<T> Work<T> {
    /// Work that holds the lock of a volume.
    pub fn on_volume<F>(volume: String, start: impl FnOnce(Instant) -> F + Send + 'static) -> Self
    where
        F: Future<Output = Result<T, Error>> + Send + 'static,
    {
        Self::start(Some(format!("volume {volume}")), start)
    }

    /// Work that holds the lock of a snapshot or a group, given by its object's name. It does not lock the source volumes.
    pub fn on_snapshot<F>(object: &str, start: impl FnOnce(Instant) -> F + Send + 'static) -> Self
    where
        F: Future<Output = Result<T, Error>> + Send + 'static,
    {
        Self::start(Some(format!("snapshot {object}")), start)
    }

    /// Work that holds the lock of a pod's path. It does not lock the volume.
    pub fn on_path<F>(path: &Path, start: impl FnOnce(Instant) -> F + Send + 'static) -> Self
    where
        F: Future<Output = Result<T, Error>> + Send + 'static,
    {
        Self::start(None, start).and_on_path(path)
    }

    /// Adds the lock of this path.
    pub fn and_on_path(mut self, path: &Path) -> Self {
        if let Self::Start { locks, .. } = &mut self {
            locks.push(format!("path {}", path.display()));
        }
        self
    }

    /// Work that only reads, and takes no lock.
    pub fn read_only<F>(start: impl FnOnce(Instant) -> F + Send + 'static) -> Self
    where
        F: Future<Output = Result<T, Error>> + Send + 'static,
    {
        Self::start(None, start)
    }

    fn start<F>(lock: Option<String>, start: impl FnOnce(Instant) -> F + Send + 'static) -> Self
    where
        F: Future<Output = Result<T, Error>> + Send + 'static,
    {
        Self::Start {
            locks: Vec::from_iter(lock),
            start: Box::new(|deadline| Box::pin(start(deadline))),
        }
    }
}

/// The two deadlines of one call. Both are earlier than the client's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Deadlines {
    /// The work should end by itself before this.
    work: Instant,
    /// The answer is sent by this moment, so that it arrives before the client gives up.
    answer: Instant,
}

impl Deadlines {
    fn new(received: Instant, timeout: Duration) -> Self {
        let margin = (timeout / 20)
            .clamp(Duration::from_millis(50), Duration::from_secs(1))
            .min(timeout / 4);
        Self {
            work: received + (timeout - 2 * margin),
            answer: received + (timeout - margin),
        }
    }
}

impl Calls {
    /// `default_timeout` is for calls whose client sets no deadline.
    pub fn new(default_timeout: Duration, running: Running) -> Self {
        Self {
            default_timeout: default_timeout.min(MAX_TIMEOUT),
            locks: Locks::default(),
            running,
            count: Arc::default(),
        }
    }

    /// Answers one call: `start` checks the request and returns the work.
    pub async fn serve<M: RpcRequest, T: Send + 'static>(
        &self,
        request: Request<M>,
        start: impl FnOnce(M) -> Result<Work<T>, Error>,
    ) -> Result<Response<T>, Status> {
        let received = clock::now();
        let timeout = client_timeout(request.metadata())
            .unwrap_or(self.default_timeout)
            .min(MAX_TIMEOUT);
        let number = self.count.fetch_add(1, Ordering::Relaxed);
        let (method, message) = (M::METHOD, request.into_inner());
        // The volume ID is not validated yet, so escape it and truncate it to the length that CSI allows.
        let volume: String = message
            .volume()
            .escape_debug()
            .take(CSI_STRING_MAX)
            .collect();
        let trace_id = telemetry::trace_id(&volume);
        let span = tracing::info_span!("rpc", method, volume, request = number, trace_id);
        async {
            let (outcome, effect) = match start(message) {
                Ok(Work::Done(answer)) => (Ok(answer), Effect::ReadOnly),
                Ok(Work::Start { locks, start }) => {
                    let deadlines = Deadlines::new(received, timeout);
                    let effect = match locks.first() {
                        Some(_) => Effect::Change,
                        None => Effect::ReadOnly,
                    };
                    (self.run(method, &locks, deadlines, start).await, effect)
                }
                Err(refusal) => (Err(refusal), Effect::Change),
            };
            let logged = outcome.as_ref().map(drop).map_err(Error::clone);
            self.log_later(logged, effect, clock::since(received));
            outcome.map(Response::new).map_err(Status::from)
        }
        .instrument(span)
        .await
    }

    /// Logs in another thread, so that a slow reader of the log delays neither the answer nor other calls.
    fn log_later(&self, outcome: Result<(), Error>, effect: Effect, took: Duration) {
        let (running, span) = (self.running.clone(), Span::current());
        tokio::task::spawn_blocking(move || {
            let _running = running;
            span.in_scope(|| log(outcome, effect, took));
        });
    }

    /// Runs the work in its own task. The task holds the locks until the work ends, even if the client has disconnected or has already
    /// received DEADLINE_EXCEEDED.
    async fn run<T: Send + 'static>(
        &self,
        method: &str,
        locks: &[String],
        deadlines: Deadlines,
        start: StartWork<T>,
    ) -> Result<T, Error> {
        let take = |lock: &String| {
            let busy =
                || format!("another call for {lock} is running: try again when it has ended");
            self.locks.take(lock).ok_or_else(|| Error::aborted(busy()))
        };
        let held = locks.iter().map(take).collect::<Result<Vec<_>, _>>()?;
        let work = start(deadlines.work);
        let running = self.running.clone();
        let task = tokio::spawn(
            async move {
                let _guards = (held, running);
                work.await
            }
            .instrument(Span::current()),
        );
        match timeout_at(deadlines.answer.into(), task).await {
            Ok(ended) => ended.unwrap_or_else(|error| Err(task_failed(&error))),
            Err(_) => Err(Error::deadline_exceeded(match locks.first() {
                Some(lock) => format!(
                    "{method} for {lock} has not ended in time and goes on: a retry gets ABORTED until it has, \
                     then finds out what is left to do"
                ),
                None => format!("{method} has not ended in time: try again"),
            })),
        }
    }
}

/// Decides the log level of a success.
enum Effect {
    ReadOnly,
    Change,
}

/// This is the only place that logs a call's error.
fn log(outcome: Result<(), Error>, effect: Effect, took: Duration) {
    let ms = took.as_micros() as f64 / 1e3;
    match (outcome, effect) {
        (Ok(()), Effect::ReadOnly) => tracing::debug!(ms, "done"),
        (Ok(()), Effect::Change) => tracing::info!(ms, "done"),
        (Err(refusal), _) => {
            let error = refusal.to_string();
            let code = Status::from(refusal).code();
            if code == Code::Internal {
                tracing::error!(ms, ?code, error, "failed");
            } else {
                tracing::warn!(ms, ?code, error, "refused");
            }
        }
    }
}

/// Parses the client's `grpc-timeout` header: up to 8 digits and a unit (gRPC over HTTP/2, "Timeout").
fn client_timeout(metadata: &MetadataMap) -> Option<Duration> {
    let text = metadata.get("grpc-timeout")?.to_str().ok()?;
    let unit = text.chars().last()?;
    let digits = text.strip_suffix(unit)?;
    if digits.is_empty() || digits.len() > 8 || !digits.bytes().all(|b| b.is_ascii_digit()) {
        return None;
    }
    let count = digits.parse().ok()?;
    Some(match unit {
        'H' => Duration::from_secs(count * 3600),
        'M' => Duration::from_secs(count * 60),
        'S' => Duration::from_secs(count),
        'm' => Duration::from_millis(count),
        'u' => Duration::from_micros(count),
        'n' => Duration::from_nanos(count),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;

    use super::*;

    impl RpcRequest for () {
        const METHOD: &'static str = "Test";
    }

    fn calls() -> (Calls, mpsc::Receiver<!>) {
        let (running, ended) = mpsc::channel(1);
        (Calls::new(Duration::from_secs(60), running), ended)
    }

    fn request(timeout: &str) -> Request<()> {
        let mut request = Request::new(());
        request
            .metadata_mut()
            .insert("grpc-timeout", timeout.parse().unwrap());
        request
    }

    async fn call<T: Send + 'static>(
        calls: &Calls,
        timeout: &str,
        work: Work<T>,
    ) -> Result<Response<T>, Status> {
        calls.serve(request(timeout), |()| Ok(work)).await
    }

    #[test]
    fn the_grpc_timeout_header_is_parsed() {
        for (text, expected) in [
            ("1H", Some(Duration::from_secs(3600))),
            ("2M", Some(Duration::from_secs(120))),
            ("00000003S", Some(Duration::from_secs(3))),
            ("4m", Some(Duration::from_millis(4))),
            ("5u", Some(Duration::from_micros(5))),
            ("6n", Some(Duration::from_nanos(6))),
            ("", None),
            ("S", None),
            ("1", None),
            ("-1S", None),
            ("+1S", None),
            ("123456789S", None),
            ("1X", None),
        ] {
            assert_eq!(
                client_timeout(request(text).metadata()),
                expected,
                "{text:?}"
            );
        }
        assert_eq!(client_timeout(&MetadataMap::new()), None);
    }

    #[test]
    fn the_answer_leaves_before_the_client_gives_up() {
        let now = Instant::now();
        for timeout in [
            Duration::ZERO,
            Duration::from_millis(1),
            Duration::from_secs(5),
            MAX_TIMEOUT,
        ] {
            let deadlines = Deadlines::new(now, timeout);
            assert!(deadlines.work <= deadlines.answer && deadlines.answer <= now + timeout);
        }
        let deadlines = Deadlines::new(now, Duration::from_secs(60));
        assert_eq!(deadlines.answer, now + Duration::from_secs(59));
    }

    #[tokio::test]
    async fn rule_10_a_stuck_call_is_answered_in_time_and_keeps_its_lock() {
        let (mut calls, mut ended) = calls();
        let (free, stuck) = tokio::sync::oneshot::channel::<()>();
        let work = Work::on_volume("v".into(), |_| async move {
            let _ = stuck.await;
            Ok(())
        });
        let begin = Instant::now();
        let status = call(&calls, "200m", work).await.unwrap_err();
        assert_eq!(status.code(), Code::DeadlineExceeded);
        assert!(
            begin.elapsed() < Duration::from_millis(200),
            "{:?}",
            begin.elapsed()
        );
        let second = call(
            &calls,
            "1S",
            Work::on_volume("v".into(), |_| async { Ok(()) }),
        )
        .await
        .unwrap_err();
        assert_eq!(second.code(), Code::Aborted);
        assert!(
            second.message().contains("volume v"),
            "{}",
            second.message()
        );
        call(
            &calls,
            "1S",
            Work::on_volume("w".into(), |_| async { Ok(()) }),
        )
        .await
        .expect("another volume is not locked");
        free.send(()).unwrap();
        // The channel closes when all calls have ended: then the lock is free.
        let (running, _later) = mpsc::channel(1);
        calls.running = running;
        assert!(ended.recv().await.is_none());
        call(
            &calls,
            "1S",
            Work::on_volume("v".into(), |_| async { Ok(()) }),
        )
        .await
        .expect("the lock was released");
    }

    #[tokio::test]
    async fn calls_for_volumes_and_snapshots_and_reads_do_not_exclude_each_other() {
        let (calls, _ended) = calls();
        let (_free, stuck) = tokio::sync::oneshot::channel::<()>();
        let work = Work::on_volume("v".into(), |_| async move {
            let _ = stuck.await;
            Ok(())
        });
        let late = call(&calls, "50m", work).await.unwrap_err();
        assert_eq!(late.code(), Code::DeadlineExceeded);
        call(&calls, "1S", Work::on_snapshot("v", |_| async { Ok(()) }))
            .await
            .expect("a snapshot of that name has a lock of its own");
        call(&calls, "1S", Work::read_only(|_| async { Ok(()) }))
            .await
            .expect("reads take no lock");
    }

    #[tokio::test]
    async fn work_on_a_path_excludes_only_other_work_on_that_path() {
        let (calls, _ended) = calls();
        let (_free, stuck) = tokio::sync::oneshot::channel::<()>();
        let unpublish = Work::on_path(Path::new("/a"), |_| async move {
            let _ = stuck.await;
            Ok(())
        });
        call(&calls, "50m", unpublish).await.unwrap_err();
        let publish =
            |path| Work::on_volume("v".into(), |_| async { Ok(()) }).and_on_path(Path::new(path));
        let refused = call(&calls, "1S", publish("/a")).await.unwrap_err();
        assert_eq!(refused.code(), Code::Aborted);
        call(&calls, "1S", publish("/b")).await.unwrap();
    }

    #[tokio::test]
    async fn a_panic_is_an_internal_error_and_releases_the_lock() {
        let (calls, _ended) = calls();
        let work: Work<()> = Work::on_volume("v".into(), |_| async { panic!("test panic") });
        assert_eq!(
            call(&calls, "1S", work).await.unwrap_err().code(),
            Code::Internal
        );
        call(
            &calls,
            "1S",
            Work::on_volume("v".into(), |_| async { Ok(()) }),
        )
        .await
        .expect("the panic released the lock");
    }

    #[tokio::test]
    async fn a_huge_timeout_does_not_overflow() {
        let (calls, _ended) = calls();
        call(
            &calls,
            "99999999H",
            Work::on_volume("v".into(), |_| async { Ok(()) }),
        )
        .await
        .expect("a huge timeout is accepted");
    }
}
