//! Uploads without TLS. splice(2) moves their bytes between pipe and socket, so they never enter this process.

use std::io;
use std::os::fd::AsFd;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::net::sockopt;
use rustix::pipe::{SpliceFlags, splice};
use tokio::io::{AsyncWriteExt as _, Interest};
use tokio::net::TcpStream;
use tokio::net::unix::pipe::{Receiver, Sender};
use tokio::task::yield_now;

use super::meter::Meter;
use super::{PART_BYTES, PIPE_BYTES, PLAIN};
use crate::channel::KEEP_ALIVE;

/// Sends the token, and then all that comes from the pipe.
pub(super) async fn send(
    pipe: Receiver,
    mut socket: TcpStream,
    token: &[u8],
    meter: &Meter,
) -> io::Result<()> {
    let mut greeting = vec![PLAIN];
    greeting.extend_from_slice(token);
    socket.write_all(&greeting).await?;
    let most = if meter.bucket.is_some() {
        PART_BYTES
    } else {
        PIPE_BYTES
    };
    loop {
        pipe.readable().await?;
        socket.writable().await?;
        meter.wait_for_turn().await;
        match splice(&pipe, None, &socket, None, most, SpliceFlags::NONBLOCK) {
            Ok(0) => return Ok(()),
            Ok(bytes) => meter.count(bytes),
            Err(Errno::AGAIN | Errno::INTR) => {
                drop(pipe.try_io(|| check_ready(&pipe, PollFlags::IN)));
                drop(socket.try_io(Interest::WRITABLE, || check_ready(&socket, PollFlags::OUT)));
            }
            Err(errno) => return Err(errno.into()),
        }
        yield_now().await;
    }
}

/// Passes all that comes from the socket to the pipe.
pub(super) async fn receive(socket: TcpStream, pipe: Sender) -> io::Result<()> {
    // A firewall can drop this connection and leave that of the call alone.
    sockopt::set_tcp_keepidle(&socket, KEEP_ALIVE)?;
    sockopt::set_tcp_keepintvl(&socket, Duration::from_secs(5))?;
    sockopt::set_tcp_keepcnt(&socket, 3)?;
    sockopt::set_socket_keepalive(&socket, true)?;
    loop {
        socket.readable().await?;
        pipe.writable().await?;
        match splice(
            &socket,
            None,
            &pipe,
            None,
            PIPE_BYTES,
            SpliceFlags::NONBLOCK,
        ) {
            Ok(0) => return Ok(()),
            Ok(_) => {}
            Err(Errno::AGAIN | Errno::INTR) => {
                drop(socket.try_io(Interest::READABLE, || check_ready(&socket, PollFlags::IN)));
                drop(pipe.try_io(|| check_ready(&pipe, PollFlags::OUT)));
            }
            Err(errno) => return Err(errno.into()),
        }
        yield_now().await;
    }
}

/// Fails with `WouldBlock` if this end is not ready, which makes `try_io` wait for its next event. splice does not say which end it was,
/// and an end that is ready may never have another event.
fn check_ready(end: &impl AsFd, flags: PollFlags) -> io::Result<()> {
    let at_once = Timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    match poll(&mut [PollFd::new(end, flags)], Some(&at_once))? {
        0 => Err(io::ErrorKind::WouldBlock.into()),
        _ => Ok(()),
    }
}
