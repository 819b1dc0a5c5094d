//! The kernel's NFS server.
//!
//! The server has no export table of its own. It makes upcalls through three SunRPC caches (`/proc/net/rpc/…/channel`) to ask who a client
//! is, how the client may use a path, and which path a file handle belongs to. [`Upcalls`] reads these upcalls and writes the answers,
//! which is normally the job of `rpc.mountd`. The kernel caches each answer until it expires, so clients keep working while no process
//! answers. [`Server`] starts the server's threads through the `nfsd` filesystem.
//!
//! Needs `CAP_SYS_ADMIN`, and must run in the network namespace where the server should listen. The kernel resolves the paths in an answer
//! in the writer's mount namespace. It keeps a reference to the mount that it found, even after that namespace is gone. By then, nothing is
//! mounted below that mount any more.
//!
//! Other programs on the host share this server. `exportfs` flushes its caches, and `zfs` runs `exportfs` whenever it mounts or unmounts a
//! dataset. Every process that has a cache open receives every upcall, and the last answer wins.

mod clients;
mod daemon;
mod requests;
mod server;
mod threads;
mod upcalls;
mod words;

pub use clients::{Client, clients};
pub use daemon::{Daemon, find_daemon};
#[cfg(debug_assertions)]
pub(crate) use requests::fuzz as fuzz_requests;
pub use requests::{Request, requests};
pub use server::{Listen, PORT, Server, State, state};
pub use threads::{
    HiddenCopies, RequestCounters, Thread, Work, busy_threads, copies_in_background,
};
pub use upcalls::{Export, Handle, KnownHandle, NOBODY, Rights, RootMapping, Upcall, Upcalls};
