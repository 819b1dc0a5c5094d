//! A TCP relay on this machine's loopback, by which a test decides where connections lead, and whether anything passes.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::thread;

/// Dropping the value closes the port and all connections.
pub(super) struct Relay {
    port: u16,
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    /// The port to which connections lead. Without one they are closed at once.
    target: Option<u16>,
    is_cut: bool,
    has_ended: bool,
    streams: Vec<Arc<TcpStream>>,
}

impl Relay {
    /// Listens on a free port. It leads nowhere yet.
    pub(super) fn start() -> Self {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let relay = Self {
            port: listener.local_addr().unwrap().port(),
            shared: Arc::default(),
        };
        let shared = Arc::clone(&relay.shared);
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                if shared.state.lock().unwrap().has_ended {
                    return;
                }
                let shared = Arc::clone(&shared);
                thread::spawn(move || shared.serve(client));
            }
        });
        relay
    }

    pub(super) fn port(&self) -> u16 {
        self.port
    }

    /// Leads new connections to this port of the loopback, and closes those that lead to another one.
    pub(super) fn lead_to(&self, port: u16) {
        self.change(|state| {
            if state.target.replace(port) != Some(port) {
                state.close_all();
            }
        });
    }

    /// Holds back all data and tells neither side, as a pulled cable does.
    pub(super) fn cut(&self) {
        self.change(|state| state.is_cut = true);
    }

    /// Delivers what was held back, as TCP does when the cable is back.
    pub(super) fn restore(&self) {
        self.change(|state| state.is_cut = false);
    }

    fn change(&self, change: impl FnOnce(&mut State)) {
        change(&mut self.shared.state.lock().unwrap());
        self.shared.changed.notify_all();
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.change(|state| {
            state.close_all();
            *state = State {
                has_ended: true,
                ..State::default()
            };
        });
        // Wakes the thread that accepts.
        let _ = TcpStream::connect((Ipv4Addr::LOCALHOST, self.port));
    }
}

impl State {
    fn close_all(&mut self) {
        for stream in self.streams.drain(..) {
            let _ = stream.shutdown(Shutdown::Both);
        }
    }
}

impl Shared {
    fn wait_while_cut(&self) -> MutexGuard<'_, State> {
        let state = self.state.lock().unwrap();
        self.changed.wait_while(state, |s| s.is_cut).unwrap()
    }

    fn serve(&self, client: TcpStream) {
        let mut state = self.wait_while_cut();
        let connect = |port| TcpStream::connect((Ipv4Addr::LOCALHOST, port)).ok();
        let Some(server) = state.target.and_then(connect) else {
            return;
        };
        let both = [client, server].map(Arc::new);
        state.streams.extend(both.clone());
        drop(state);
        thread::scope(|scope| {
            scope.spawn(|| self.copy(&both[0], &both[1]));
            self.copy(&both[1], &both[0]);
        });
        let streams = &mut self.state.lock().unwrap().streams;
        streams.retain(|stream| !both.iter().any(|own| Arc::ptr_eq(own, stream)));
    }

    fn copy(&self, mut from: &TcpStream, mut to: &TcpStream) {
        let _ = to.set_nodelay(true);
        let mut buffer = [0; 16 << 10];
        loop {
            let count = from.read(&mut buffer).unwrap_or(0);
            // Nor does the end of a connection pass a cut.
            drop(self.wait_while_cut());
            if count == 0 || to.write_all(&buffer[..count]).is_err() {
                let _ = to.shutdown(Shutdown::Both);
                return;
            }
        }
    }
}
