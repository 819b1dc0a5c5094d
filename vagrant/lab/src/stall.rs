//! Stalls the network in the middle of a node's NVMe reconnect.

use anyhow::{Context, Result};

use crate::Vm;

/// Resets the node's connections to port 4420 of the host. When the node has connected its admin queue again, and sends the Connect of its
/// first I/O queue, all its packets to the host are dropped for 15 s. Returns when they pass again.
///
/// The node needs a live controller at that port, over IPv4 and without TLS. Unless its driver intervenes, the target then refuses the
/// Connect, and Linux 6.12 removes the controller with its disks.
pub fn during_reconnect(host: &Vm, node: &Vm) -> Result<()> {
    let address = node.ipv4();
    let from_node = format!("protocol ip u32 match ip src {address}/32");
    // The headers of IP and TCP take 52 bytes. A command capsule (4) follows, with a fabrics command (0x7f) of the type Connect (1). The ID
    // of its queue is at byte 42 of the command.
    let is_connect = "match ip dport 4420 0xffff match u8 4 0xff at 52 match u8 0x7f 0xff at 60 match u8 1 0xff at 64 match u8 1 0xff at 102";
    host.ok(&format!(
        "(set -e; tc qdisc add dev lan0 ingress; trap 'tc qdisc del dev lan0 ingress' EXIT; \
          tc filter add dev lan0 ingress prio 2 {from_node} {is_connect} action drop; \
          ss -K -tn dst {address} sport = :4420 > /dev/null; \
          end=$((SECONDS + 120)); \
          until tc -s filter show dev lan0 ingress | grep 'dropped [1-9]' > /dev/null; do [ $SECONDS -lt $end ] || exit 1; sleep 0.2; done; \
          tc filter add dev lan0 ingress prio 1 {from_node} action drop; \
          sleep 15)"
    ))
    .with_context(|| format!("the reconnect of {} was not stalled", node.name()))
    .map(drop)
}
