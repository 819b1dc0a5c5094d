//! Sends Ethernet frames (packet(7)). This needs `unsafe`, because the safe crates cannot build a link-layer address.

use std::os::fd::{AsRawFd, OwnedFd};

use nix::errno::Errno;
use nix::libc;

/// Broadcasts a frame on an interface. `socket` must be a `SOCK_DGRAM` packet socket, so that the kernel adds the Ethernet header.
pub(super) fn send_frame(
    socket: &OwnedFd,
    interface: u32,
    ethertype: u16,
    content: &[u8],
) -> Result<(), Errno> {
    let address = libc::sockaddr_ll {
        sll_family: libc::AF_PACKET as u16,
        sll_protocol: ethertype.to_be(),
        sll_ifindex: interface as i32,
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 6,
        sll_addr: [0xff; 8],
    };
    // SAFETY: content and address are live, and their lengths are right.
    let sent = unsafe {
        libc::sendto(
            socket.as_raw_fd(),
            content.as_ptr().cast(),
            content.len(),
            0,
            (&raw const address).cast(),
            size_of::<libc::sockaddr_ll>() as u32,
        )
    };
    Errno::result(sent).map(drop)
}
