//! The proxy by which the API server reaches the kubelets, for logs and commands in pods. There is no network between this host and
//! the lab's machines.

use std::io::{self, BufRead, BufReader, Write};
use std::net::Shutdown;
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::Arc;
use std::thread;

use crate::Lab;

/// The address at which a kubelet serves on its machine.
pub const KUBELET_SERVER: (&str, u16) = ("127.0.0.1", 10250);

/// Starts the proxy, which runs until the program ends.
pub fn start(listener: UnixListener, lab: Lab) {
    let lab = Arc::new(lab);
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let lab = Arc::clone(&lab);
            thread::spawn(move || {
                if let Err(error) = connect(&client, &lab) {
                    eprintln!("connecting the API server to a kubelet failed: {error}");
                }
            });
        }
    });
}

/// Answers `CONNECT NAME:PORT`, and then copies the data of both sides.
fn connect(client: &UnixStream, lab: &Lab) -> io::Result<()> {
    let mut lines = BufReader::new(client).lines();
    let first = lines.next().unwrap_or_else(|| Ok(String::new()))?;
    for line in lines {
        if line?.is_empty() {
            break;
        }
    }
    let wanted = lab
        .vms()
        .iter()
        .find(|vm| first.starts_with(&format!("CONNECT {}:", vm.name())));
    let vm = wanted
        .ok_or_else(|| io::Error::other(format!("{first}: the lab has no machine of that name")))?;
    let (host, port) = KUBELET_SERVER;
    let socket = vm.forward(&format!("{host}:{port}"));
    let kubelet = UnixStream::connect(socket.map_err(io::Error::other)?)?;
    let mut answer = client;
    answer.write_all(b"HTTP/1.1 200 OK\r\n\r\n")?;
    thread::scope(|scope| {
        scope.spawn(|| copy(client, &kubelet));
        copy(&kubelet, client);
    });
    Ok(())
}

/// Copies one direction until either side closes.
fn copy(mut from: &UnixStream, mut to: &UnixStream) {
    let _ = io::copy(&mut from, &mut to);
    let _ = to.shutdown(Shutdown::Write);
}
