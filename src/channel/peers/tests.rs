//! Calls over loopback.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::thread::{self, JoinHandle};
use std::time::Instant;

use super::*;

const LONG: Duration = Duration::from_secs(20);

/// Knows the caller `a`. It answers with the upload, of which it reads as many bytes as the request says, or else with the request.
struct Echo {
    key: PublicKey,
    events: mpsc::Sender<&'static str>,
}

impl Handler for Echo {
    fn key_of(&self, peer: &str) -> Option<PublicKey> {
        (peer == "a").then(|| self.key.clone())
    }

    fn answer(&self, _: &str, request: &[u8], stream: Option<OwnedFd>) -> Vec<u8> {
        let Some(stream) = stream else {
            return request.to_vec();
        };
        let _ = self.events.send("begun");
        let (most, mut data) = (u64::from_be_bytes(request.try_into().unwrap()), Vec::new());
        File::from(stream)
            .take(most)
            .read_to_end(&mut data)
            .unwrap();
        let _ = self.events.send("ended");
        data
    }
}

fn links(name: &str, has_tls: bool, bandwidth: Option<u64>) -> Links {
    let (key, addresses) = (
        ServerKey::generate().unwrap(),
        vec!["127.0.0.1:0".parse().unwrap()],
    );
    Links::start(LinkSettings {
        name: name.into(),
        key,
        addresses,
        bandwidth,
        has_tls,
    })
    .unwrap()
}

fn server_for(caller: &Links, has_tls: bool) -> (Links, Peer, mpsc::Receiver<&'static str>) {
    let (b, (events, seen)) = (links("b", has_tls, None), mpsc::channel());
    let key = caller.settings.key.public().clone();
    let addresses = server::start(&b, Arc::new(Echo { key, events })).unwrap();
    let peer = Peer {
        name: "b".into(),
        key: b.settings.key.public().clone(),
        addresses,
    };
    (b, peer, seen)
}

fn data(bytes: usize) -> Vec<u8> {
    let mut data = (0..251).collect::<Vec<u8>>().repeat(bytes / 251 + 1);
    data.truncate(bytes);
    data
}

/// Begins an upload of which the server reads at most `most` bytes.
fn upload(caller: &Links, peer: &Peer, pace: Pace, most: u64) -> (Call, File) {
    let (read, write) = pipe().unwrap();
    let call = caller.call(
        peer,
        most.to_be_bytes().to_vec(),
        Some(Upload { pipe: read, pace }),
    );
    (call, write.into())
}

/// The thread returns whether it could write everything.
fn fill(mut write: File, bytes: usize) -> JoinHandle<bool> {
    thread::spawn(move || write.write_all(&data(bytes)).is_ok())
}

fn ask(caller: &Links, peer: &Peer, request: &[u8]) -> io::Result<Vec<u8>> {
    caller
        .call(peer, request.to_vec(), None)
        .wait(LONG)
        .unwrap()
}

#[test]
fn replica_calls_need_the_right_keys_on_both_sides() {
    let a = links("a", true, None);
    let (_b, peer, _) = server_for(&a, true);
    assert!(ask(&a, &peer, &data(MESSAGE_MAX)).unwrap() == data(MESSAGE_MAX));
    assert!(ask(&a, &peer, &data(MESSAGE_MAX + 1)).is_err());
    for name in ["a", "c"] {
        let error = ask(&links(name, true, None), &peer, b"x").unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::PermissionDenied, "{error}");
    }
    let changed = Peer {
        key: a.settings.key.public().clone(),
        ..peer
    };
    let error = ask(&a, &changed, b"x").unwrap_err();
    assert!(error.to_string().contains("another key"), "{error}");
}

#[test]
fn replica_calls_reuse_a_connection_and_replace_a_dead_one() {
    let a = links("a", true, None);
    let (_b, peer, _) = server_for(&a, true);
    let socket_of_a_call = || {
        assert_eq!(ask(&a, &peer, b"x").unwrap(), b"x");
        let idle = lock(&a.client.idle);
        assert_eq!(idle.len(), 1);
        TcpStream::from(idle[0].socket.try_clone().unwrap())
    };
    let first = socket_of_a_call();
    for _ in 0..20 {
        assert_eq!(
            socket_of_a_call().local_addr().unwrap(),
            first.local_addr().unwrap()
        );
    }
    first.shutdown(std::net::Shutdown::Both).unwrap();
    socket_of_a_call();
}

/// Puts a relay in front of the peer, which reports the first byte of each connection.
fn relay(peer: &mut Peer) -> mpsc::Receiver<u8> {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let target = std::mem::replace(&mut peer.addresses[0], listener.local_addr().unwrap());
    let (kinds, seen) = mpsc::channel();
    thread::spawn(move || {
        for near in listener.incoming() {
            let (near, far, mut kind) = (near.unwrap(), TcpStream::connect(target).unwrap(), [0]);
            assert_eq!(near.peek(&mut kind).unwrap(), 1);
            kinds.send(kind[0]).unwrap();
            for (mut from, mut to) in [
                (near.try_clone().unwrap(), far.try_clone().unwrap()),
                (far, near),
            ] {
                to.set_nodelay(true).unwrap();
                thread::spawn(move || {
                    drop(io::copy(&mut from, &mut to));
                    drop(to.shutdown(std::net::Shutdown::Write));
                });
            }
        }
    });
    seen
}

#[test]
fn replica_uploads_arrive_whole_and_are_plain_only_if_both_sides_agree() {
    for (here, there) in [(true, true), (true, false), (false, true), (false, false)] {
        let a = links("a", here, None);
        let (_b, mut peer, _) = server_for(&a, there);
        let kinds = relay(&mut peer);
        let (mut call, write) = upload(&a, &peer, Pace::Limited, u64::MAX);
        fill(write, 3 << 20);
        assert!(call.wait(LONG).unwrap().unwrap() == data(3 << 20));
        assert_eq!(call.sent(), 3 << 20);
        assert_eq!(kinds.try_iter().any(|kind| kind == PLAIN), !here && !there);
    }
}

#[test]
fn replica_an_early_answer_ends_the_upload() {
    for has_tls in [true, false] {
        let a = links("a", has_tls, None);
        let (_b, peer, _) = server_for(&a, has_tls);
        for most in [0, 1 << 20] {
            let (mut call, write) = upload(&a, &peer, Pace::Unlimited, most as u64);
            let writer = fill(write, 64 << 20);
            assert!(call.wait(LONG).unwrap().unwrap() == data(most));
            assert!(!writer.join().unwrap());
        }
        // The pipe stays open after the last byte.
        let (mut call, mut write) = upload(&a, &peer, Pace::Unlimited, 3);
        write.write_all(b"end").unwrap();
        assert_eq!(call.wait(LONG).unwrap().unwrap(), b"end");
    }
}

#[test]
fn replica_a_cancelled_call_and_a_lost_peer_close_both_pipes() {
    for (has_tls, is_lost) in [(true, true), (true, false), (false, true), (false, false)] {
        let a = links("a", has_tls, None);
        let (b, peer, events) = server_for(&a, has_tls);
        let (mut call, write) = upload(&a, &peer, Pace::Limited, u64::MAX);
        assert_eq!(events.recv_timeout(LONG), Ok("begun"));
        assert!(call.wait(Duration::ZERO).is_none());
        if is_lost {
            drop(b);
            assert!(call.wait(LONG).unwrap().is_err());
        } else {
            drop(call);
        }
        assert_eq!(events.recv_timeout(LONG), Ok("ended"));
        assert!(!fill(write, 4 << 20).join().unwrap());
    }
}

#[test]
fn replica_only_limited_uploads_share_the_bandwidth() {
    for has_tls in [true, false] {
        let a = links("a", has_tls, Some(128 << 10));
        let (_b, peer, _) = server_for(&a, has_tls);
        let start = Instant::now();
        // Within the limit, the first upload would take longer than we wait.
        let limited = (Pace::Limited, 96 << 10);
        let calls = [(Pace::Unlimited, 4 << 20), limited, limited].map(|(pace, bytes)| {
            let (call, write) = upload(&a, &peer, pace, u64::MAX);
            fill(write, bytes);
            (call, bytes)
        });
        for (mut call, bytes) in calls {
            assert_eq!(call.wait(LONG).unwrap().unwrap().len(), bytes);
        }
        assert!(start.elapsed() > Duration::from_millis(1300));
    }
}

#[test]
fn replica_uploads_make_way_for_publishes_but_never_starve() {
    let a = links("a", true, None);
    let (b, peer, _) = server_for(&a, true);
    for host in [&a, &b] {
        let began = Instant::now();
        host.make_way();
        let (mut call, write) = upload(&a, &peer, Pace::Limited, u64::MAX);
        fill(write, 1 << 20);
        let answer = loop {
            assert!(began.elapsed() < LONG, "the upload starves");
            match call.wait(Duration::from_millis(1)) {
                Some(answer) => break answer.unwrap(),
                None => host.make_way(),
            }
        };
        assert!(began.elapsed() >= REST && answer == data(1 << 20));
    }
}
