//! Computes the maximum number of volumes on this node.

use std::path::Path;

use zvolt_kernel::nvme;

use crate::node::Node;

/// The range of local ports for outgoing connections, below `/proc`.
const PORT_RANGE: &str = "sys/net/ipv4/ip_local_port_range";
/// Number of ports in the kernel's default range, 32768 to 60999.
const DEFAULT_PORTS: u32 = 28_232;

impl Node {
    /// The maximum number of volumes on this node: the configured value, or else as many as the local port range allows.
    ///
    /// In the worst case each volume has a controller of its own: one TCP connection for the admin queue and one for each I/O
    /// queue. When all of them go to the same portal, each needs its own local port. Half of the ports are left for
    /// connections in TIME_WAIT, after all controllers have reconnected, and for other programs. The kernel's other limits,
    /// a million controllers and a million block devices, are far higher.
    pub fn max_volumes(&self) -> u32 {
        self.config.max_volumes.unwrap_or_else(|| {
            let queues = self.config.nr_io_queues;
            let queues = queues.unwrap_or_else(nvme::default_queues);
            volumes_for(local_ports(&self.config.roots.proc), queues)
        })
    }
}

fn volumes_for(ports: u32, nr_io_queues: u32) -> u32 {
    (ports / 2 / nr_io_queues.saturating_add(1)).max(1)
}

fn local_ports(proc: &Path) -> u32 {
    let text = std::fs::read_to_string(proc.join(PORT_RANGE)).unwrap_or_default();
    let mut range = text.split_whitespace().map(str::parse::<u32>);
    match (range.next(), range.next()) {
        (Some(Ok(first)), Some(Ok(last))) if first <= last => last - first + 1,
        _ => DEFAULT_PORTS,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_volume_limit_follows_from_the_local_port_range() {
        let proc = tempfile::tempdir().unwrap();
        assert_eq!(local_ports(proc.path()), DEFAULT_PORTS);
        let file = proc.path().join(PORT_RANGE);
        std::fs::create_dir_all(file.parent().unwrap()).unwrap();
        std::fs::write(&file, "32768\t60999\n").unwrap();
        assert_eq!(volumes_for(local_ports(proc.path()), 4), 2823);
        std::fs::write(&file, "50000\t50009\n").unwrap();
        assert_eq!(volumes_for(local_ports(proc.path()), 4), 1);
        std::fs::write(&file, "9 1\n").unwrap();
        assert_eq!(local_ports(proc.path()), DEFAULT_PORTS);
        assert_eq!(volumes_for(28_232, u32::MAX), 1);
    }
}
