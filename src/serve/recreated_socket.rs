//! A listening unix socket that is recreated when its file is removed. Otherwise, if someone emptied its directory, the driver would keep
//! listening on a socket that no client can reach. It can also be recreated on request, because kubelet reacts only to new sockets.

use std::future::Future;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use rustix::io::Errno;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::Notify;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_stream::Stream;

use super::socket::{Endpoint, Error, ListeningSocket};
use crate::ops::Locked as _;
use crate::ops::backoff::Backoff;

/// Pause after a failed accept(2). It fails at once while the process has no free file descriptor.
const ACCEPT_PAUSE: Duration = Duration::from_secs(1);

/// Exponential backoff between retries.
pub(super) const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

/// A listening socket whose file is recreated when it is removed, until the socket is closed.
#[derive(Debug, Clone)]
pub struct RecreatedSocket(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    endpoint: Endpoint,
    state: Mutex<State>,
    /// Notified when there is a new listener.
    renewed: Notify,
}

#[derive(Debug)]
enum State {
    Open(ListeningSocket),
    /// The last attempt to recreate the socket has failed.
    Lost,
    /// Closed on purpose: never recreated.
    Closed,
}

impl RecreatedSocket {
    pub fn new(endpoint: Endpoint, listening: ListeningSocket) -> Self {
        Self(Arc::new(Inner {
            endpoint,
            state: Mutex::new(State::Open(listening)),
            renewed: Notify::new(),
        }))
    }

    /// The socket's connections, for one server. The file is watched and recreated only while this stream is polled.
    pub fn incoming(&self) -> Result<Incoming, Error> {
        let mut acceptor = Acceptor {
            socket: self.clone(),
            open: None,
            retry: None,
            backoff: BACKOFF,
        };
        acceptor.open()?;
        Ok(Incoming(Box::pin(acceptor.next())))
    }

    pub fn path(&self) -> &Path {
        self.0.endpoint.path()
    }

    /// Removes the file permanently, so that no new client can connect.
    pub fn close(&self) {
        *self.state() = State::Closed;
    }

    /// Replaces the socket with a new one. Existing connections stay open.
    pub async fn renew(&self) -> Result<(), Error> {
        let socket = self.clone();
        match spawn_blocking(move || socket.renew_now()).await {
            Ok(outcome) => outcome,
            Err(_) => Ok(()), // The runtime is shutting down.
        }
    }

    fn renew_now(&self) -> Result<(), Error> {
        let mut state = self.state();
        if matches!(*state, State::Closed) {
            return Ok(());
        }
        // The old listener is dropped first: it removes its file, which would be in the way of the new one.
        *state = State::Lost;
        *state = State::Open(ListeningSocket::bind(&self.0.endpoint)?);
        drop(state);
        self.0.renewed.notify_one();
        Ok(())
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.locked()
    }
}

/// A stream of accepted connections. Never ends by itself.
pub struct Incoming(Pin<Box<dyn Future<Output = (UnixStream, Acceptor)> + Send>>);

impl Stream for Incoming {
    type Item = io::Result<UnixStream>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let (accepted, acceptor) = ready!(self.0.as_mut().poll(cx));
        self.0 = Box::pin(acceptor.next());
        Poll::Ready(Some(Ok(accepted)))
    }
}

struct Acceptor {
    socket: RecreatedSocket,
    /// `None` while there is no socket.
    open: Option<Open>,
    /// When to try again to recreate the socket.
    retry: Option<Instant>,
    backoff: Backoff,
}

struct Open {
    listener: UnixListener,
    /// `None` if the kernel refuses another inotify watch.
    watch: Option<DirWatch>,
}

enum Event {
    Accepted(io::Result<UnixStream>),
    Renewed,
    DirChanged,
}

impl Acceptor {
    async fn next(mut self) -> (UnixStream, Self) {
        loop {
            let event = match self.retry {
                Some(retry) => timeout_at(retry, self.event()).await,
                None => Ok(self.event().await),
            };
            match event {
                Ok(Event::Accepted(Ok(accepted))) => return (accepted, self),
                Ok(Event::Accepted(Err(error))) => self.pause_accepting(&error).await,
                Ok(Event::Renewed) => self.reopen(),
                Ok(Event::DirChanged) if self.is_in_place() => {}
                Ok(Event::DirChanged) | Err(_) => self.renew().await,
            }
        }
    }

    async fn event(&self) -> Event {
        let socket_event = async {
            let Some(Open { listener, watch }) = &self.open else {
                return std::future::pending().await;
            };
            let changed = async {
                match watch {
                    Some(watch) => watch.changed.notified().await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                accepted = listener.accept() => Event::Accepted(accepted.map(|(stream, _)| stream)),
                () = changed => Event::DirChanged,
            }
        };
        tokio::select! {
            event = socket_event => event,
            () = self.socket.0.renewed.notified() => Event::Renewed,
        }
    }

    /// Waits before the next accept(2), or until the socket was renewed.
    async fn pause_accepting(&mut self, error: &io::Error) {
        let socket = &self.socket.0.endpoint;
        tracing::error!(%socket, %error, again_in = ?ACCEPT_PAUSE, "cannot accept a connection: clients wait");
        let renewed = timeout(ACCEPT_PAUSE, self.socket.0.renewed.notified()).await;
        if renewed.is_ok() {
            self.reopen();
        }
    }

    /// Switches to the current listener, and watches its directory. The watch starts before we check that the file exists, so that no
    /// removal is missed.
    fn open(&mut self) -> Result<(), Error> {
        self.open = None;
        let state = self.socket.state();
        let State::Open(listening) = &*state else {
            return Ok(());
        };
        let path = self.socket.0.endpoint.path();
        let watch = DirWatch::new(path.parent().unwrap_or(Path::new("/")));
        let watch = watch.inspect_err(|error| {
            tracing::warn!(%error, socket = %path.display(), "the socket's directory cannot be watched: if the socket is removed, it stays away until the next start");
        });
        let open = Open {
            listener: listening.listener()?,
            watch: watch.ok(),
        };
        drop(state);
        self.open = Some(open);
        self.retry = (!self.is_in_place()).then(Instant::now);
        Ok(())
    }

    /// Like `open`, but if that fails, schedules an attempt to recreate the socket.
    fn reopen(&mut self) {
        match self.open() {
            Ok(()) => self.backoff = BACKOFF,
            Err(error) => self.retry_later(&error),
        }
    }

    fn is_in_place(&self) -> bool {
        match &*self.socket.state() {
            State::Open(listening) => listening.is_in_place(),
            State::Lost => false,
            State::Closed => true, // The file is meant to be gone.
        }
    }

    async fn renew(&mut self) {
        let socket = &self.socket.0.endpoint;
        tracing::warn!(%socket, "the socket was removed: recreating it");
        match self.socket.renew().await {
            Ok(()) => self.retry = None,
            Err(error) => self.retry_later(&error),
        }
    }

    fn retry_later(&mut self, error: &Error) {
        let pause = self.backoff.next_pause();
        let socket = &self.socket.0.endpoint;
        tracing::error!(%socket, %error, again_in = ?pause, "the socket cannot be recreated: no client can connect");
        self.retry = Some(Instant::now() + pause);
    }
}

/// Notifies when a directory entry, or the directory itself, is removed or moved.
struct DirWatch {
    inotify: Arc<OwnedFd>,
    descriptor: i32,
    changed: Arc<Notify>,
}

impl DirWatch {
    fn new(dir: &Path) -> io::Result<Self> {
        let inotify = Arc::new(inotify::init(CreateFlags::CLOEXEC)?);
        let removals = WatchFlags::DELETE
            | WatchFlags::MOVED_FROM
            | WatchFlags::DELETE_SELF
            | WatchFlags::MOVE_SELF
            | WatchFlags::ONLYDIR;
        let descriptor = inotify::add_watch(&inotify, dir, removals)?;
        let changed = Arc::new(Notify::new());
        let (fd, notify) = (inotify.clone(), changed.clone());
        std::thread::Builder::new()
            .name("socket-watch".into())
            .spawn(move || forward_events(&fd, &notify))?;
        Ok(Self {
            inotify,
            descriptor,
            changed,
        })
    }
}

impl Drop for DirWatch {
    fn drop(&mut self) {
        // The kernel answers with IN_IGNORED, which ends the thread.
        let _ = inotify::remove_watch(&*self.inotify, self.descriptor);
    }
}

/// Notifies `changed` of each inotify event, without details: the receiver checks the socket file itself.
fn forward_events(inotify: &OwnedFd, changed: &Notify) {
    let mut buffer = [MaybeUninit::uninit(); 4096];
    let mut events = inotify::Reader::new(inotify, &mut buffer);
    loop {
        match events.next() {
            Ok(event) => {
                changed.notify_one();
                if event.events().contains(ReadFlags::IGNORED) {
                    return;
                }
            }
            Err(Errno::INTR) => {}
            Err(_) => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use rustix::net::{AddressFamily, SocketType};

    use super::*;

    #[tokio::test]
    async fn a_failed_accept_is_followed_by_a_pause() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("csi.sock");
        let endpoint: Endpoint = path.to_str().unwrap().parse().unwrap();
        let listening = ListeningSocket::bind(&endpoint).unwrap();
        let socket = RecreatedSocket::new(endpoint, listening);
        // accept(2) fails at once on a socket that does not listen.
        let not_listening =
            rustix::net::socket(AddressFamily::UNIX, SocketType::STREAM, None).unwrap();
        let not_listening = std::os::unix::net::UnixListener::from(not_listening);
        not_listening.set_nonblocking(true).unwrap();
        let acceptor = Acceptor {
            socket: socket.clone(),
            open: Some(Open {
                listener: UnixListener::from_std(not_listening).unwrap(),
                watch: None,
            }),
            retry: None,
            backoff: BACKOFF,
        };
        let mut next = pin!(acceptor.next());
        let soon = timeout(ACCEPT_PAUSE / 10, &mut next).await;
        assert!(
            soon.is_err(),
            "an accept error would make the server retry in a busy loop"
        );
        socket.renew().await.unwrap();
        let _client = UnixStream::connect(&path).await.unwrap();
        let accepted = timeout(Duration::from_secs(10), next).await;
        assert!(accepted.is_ok(), "the new socket is used");
    }
}
