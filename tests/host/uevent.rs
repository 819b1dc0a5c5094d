//! Anybody may listen to the kernel's events, but sending to such a socket needs `CAP_NET_ADMIN`.

use std::os::fd::{AsFd, AsRawFd};
use std::time::Instant;

use nix::sys::socket::{MsgFlags, NetlinkAddr, getsockname, sendto};
use zvolt_kernel::uevent::{Received, UeventSocket, parse};

const ADD: &[u8] =
    b"add@/devices/forged\0ACTION=add\0DEVPATH=/devices/forged\0SUBSYSTEM=block\0SEQNUM=2089\0";

#[test]
fn a_message_from_another_process_is_ignored() {
    let forged = parse(ADD).unwrap();
    let socket = UeventSocket::open().unwrap();
    let address: NetlinkAddr = getsockname(socket.as_fd().as_raw_fd()).unwrap();
    let sender = UeventSocket::open().unwrap();
    sendto(sender.as_fd().as_raw_fd(), ADD, &address, MsgFlags::empty()).unwrap();
    while let Received::Event(event) = socket.recv(Some(Instant::now())).unwrap() {
        assert_ne!(event, forged, "a forged event was taken for the kernel's");
    }
}
