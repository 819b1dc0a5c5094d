//! The private network: an Ethernet hub in user space that connects the machines' network cards. It needs no privileges,
//! and can cut a machine off.
//!
//! QEMU is connected by `-netdev socket,fd=N`: each frame follows its length, four bytes in big endian.

use std::io::{self, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use zvolt_support::threads::lock;

/// The size of the largest frame: a card's offloads make frames of up to 64 KiB.
const MAX_FRAME: usize = 68 * 1024;
/// How many milliseconds a frame waits for a machine that does not read. Then it is dropped.
const SEND_TIMEOUT: u16 = 50;

/// The first five bytes of the MAC addresses on the network. The last one is the machine's number.
pub(crate) const MAC_PREFIX: [u8; 5] = [0x52, 0x54, 0x00, 0x77, 0x00];

/// One machine's port.
#[derive(Debug, Default)]
struct Port {
    number: u8,
    is_cut: AtomicBool,
    stream: Mutex<Option<UnixStream>>,
}

/// The hub.
#[derive(Debug, Clone)]
pub(crate) struct Hub {
    ports: Arc<Vec<Port>>,
}

impl Hub {
    /// A hub for machines with these numbers.
    pub(crate) fn new(numbers: impl IntoIterator<Item = u8>) -> Self {
        let ports = numbers
            .into_iter()
            .map(|number| Port {
                number,
                ..Port::default()
            })
            .collect();
        Self {
            ports: Arc::new(ports),
        }
    }

    /// Connects a machine, and gives the socket for its card. It is closed on exec.
    pub(crate) fn connect(&self, number: u8) -> io::Result<OwnedFd> {
        let (ours, theirs) = UnixStream::pair()?;
        let Some(index) = self.ports.iter().position(|p| p.number == number) else {
            return Err(io::Error::new(io::ErrorKind::NotFound, "no such port"));
        };
        let reader = ours.try_clone()?;
        *lock(&self.ports[index].stream) = Some(ours);
        let hub = self.clone();
        thread::Builder::new()
            .name(format!("hub-{number}"))
            .spawn(move || hub.forward(index, reader))?;
        Ok(theirs.into())
    }

    /// Drops all frames from and to a machine from now on. Its card keeps its carrier, as behind a dead switch.
    pub(crate) fn cut(&self, number: u8) {
        self.set_cut(number, true);
    }

    /// The opposite of [`Hub::cut`].
    pub(crate) fn restore(&self, number: u8) {
        self.set_cut(number, false);
    }

    fn set_cut(&self, number: u8, is_cut: bool) {
        for port in self.ports.iter().filter(|p| p.number == number) {
            port.is_cut.store(is_cut, Ordering::SeqCst);
        }
    }

    /// Forwards a machine's frames until its card is gone.
    fn forward(&self, from: usize, mut reader: UnixStream) {
        let mut buffer = vec![0; 4 + MAX_FRAME];
        loop {
            let mut length = [0; 4];
            if reader.read_exact(&mut length).is_err() {
                return;
            }
            let size = u32::from_be_bytes(length) as usize;
            if size > MAX_FRAME {
                return;
            }
            let message = &mut buffer[..4 + size];
            message[..4].copy_from_slice(&length);
            if reader.read_exact(&mut message[4..]).is_err() {
                return;
            }
            if size >= 6 && !self.ports[from].is_cut.load(Ordering::Relaxed) {
                self.deliver(from, message);
            }
        }
    }

    fn deliver(&self, from: usize, message: &[u8]) {
        let destination = &message[4..10];
        let receiver = (destination[..5] == MAC_PREFIX)
            .then(|| self.ports.iter().position(|p| p.number == destination[5]))
            .flatten();
        for (index, port) in self.ports.iter().enumerate() {
            let is_receiver = receiver.is_none_or(|receiver| receiver == index);
            if is_receiver && index != from && !port.is_cut.load(Ordering::Relaxed) {
                port.send(message);
            }
        }
    }
}

impl Port {
    fn send(&self, message: &[u8]) {
        let mut connection = lock(&self.stream);
        let Some(stream) = connection.as_mut() else {
            return;
        };
        // A socket that polls as writable has room for more than one frame, so the write below does not block.
        let mut sockets = [PollFd::new(stream.as_fd(), PollFlags::POLLOUT)];
        if !matches!(poll(&mut sockets, PollTimeout::from(SEND_TIMEOUT)), Ok(1)) {
            return;
        }
        if stream.write_all(message).is_err() {
            *connection = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    fn card(hub: &Hub, number: u8) -> UnixStream {
        let stream = UnixStream::from(hub.connect(number).unwrap());
        stream
            .set_read_timeout(Some(Duration::from_millis(300)))
            .unwrap();
        stream
    }

    fn frame(to: u8, text: &[u8]) -> Vec<u8> {
        let mut frame = MAC_PREFIX.to_vec();
        frame.push(to);
        frame.extend(text);
        let mut message = u32::try_from(frame.len()).unwrap().to_be_bytes().to_vec();
        message.extend(frame);
        message
    }

    fn receive(card: &mut UnixStream) -> Option<Vec<u8>> {
        let mut length = [0; 4];
        card.read_exact(&mut length).ok()?;
        let mut frame = vec![0; u32::from_be_bytes(length) as usize];
        card.read_exact(&mut frame).unwrap();
        Some(frame[6..].to_vec())
    }

    #[test]
    fn a_frame_reaches_one_machine_and_a_broadcast_all_others() {
        let hub = Hub::new([1, 2, 3]);
        let (mut one, mut two, mut three) = (card(&hub, 1), card(&hub, 2), card(&hub, 3));
        one.write_all(&frame(2, b"hello")).unwrap();
        assert_eq!(receive(&mut two).unwrap(), b"hello");
        assert_eq!(receive(&mut three), None);
        let mut broadcast = frame(0, b"all");
        broadcast[4..10].fill(0xff);
        one.write_all(&broadcast).unwrap();
        assert_eq!(receive(&mut two).unwrap(), b"all");
        assert_eq!(receive(&mut three).unwrap(), b"all");
        assert_eq!(
            receive(&mut one),
            None,
            "a sender does not receive its own broadcast"
        );
    }

    #[test]
    fn a_cut_machine_neither_sends_nor_receives_until_it_is_restored() {
        let hub = Hub::new([1, 2]);
        let (mut one, mut two) = (card(&hub, 1), card(&hub, 2));
        hub.cut(2);
        one.write_all(&frame(2, b"lost")).unwrap();
        two.write_all(&frame(1, b"lost")).unwrap();
        assert_eq!((receive(&mut one), receive(&mut two)), (None, None));
        hub.restore(2);
        one.write_all(&frame(2, b"back")).unwrap();
        assert_eq!(receive(&mut two).unwrap(), b"back");
    }

    #[test]
    fn a_machine_that_does_not_read_does_not_block_the_others() {
        let hub = Hub::new([1, 2, 3]);
        let (mut one, _stuck, mut three) = (card(&hub, 1), card(&hub, 2), card(&hub, 3));
        three
            .set_read_timeout(Some(Duration::from_secs(5)))
            .unwrap();
        let big = vec![0; 60_000];
        for _ in 0..10 {
            one.write_all(&frame(2, &big)).unwrap();
        }
        one.write_all(&frame(3, b"on")).unwrap();
        assert_eq!(receive(&mut three).unwrap(), b"on");
    }
}
