//! The messages and services of CSI 1.13.0, of registration with kubelet, and of zvolt itself.

#[cfg(test)]
mod tests;

/// The type of timestamps in the messages.
pub use prost_types::Timestamp;

/// Package `csi.v1`. `{:?}` of a message does not show its secrets.
#[allow(clippy::all, clippy::pedantic, missing_docs, reason = "generated")]
pub mod csi {
    tonic::include_proto!("csi.v1");
    include!(concat!(env!("OUT_DIR"), "/redacted.rs"));
}

/// Package `pluginregistration`: the API by which a plugin registers with kubelet.
#[allow(clippy::all, clippy::pedantic, missing_docs, reason = "generated")]
pub mod registration {
    tonic::include_proto!("pluginregistration");
}

/// Package `zvolt.v1`: the Trace service.
#[allow(clippy::all, clippy::pedantic, missing_docs, reason = "generated")]
pub mod trace {
    tonic::include_proto!("zvolt.v1");
}

/// Package `zvolt.channel.v1`: the channel between the controller and the nodes.
#[allow(clippy::all, clippy::pedantic, missing_docs, reason = "generated")]
pub mod channel {
    tonic::include_proto!("zvolt.channel.v1");
}

/// Package `zvolt.access.v1`: how nodes get their keys. `{:?}` of a message does not show its secrets.
#[allow(clippy::all, clippy::pedantic, missing_docs, reason = "generated")]
pub mod access {
    tonic::include_proto!("zvolt.access.v1");

    impl std::fmt::Debug for Secret {
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.write_str("<redacted>")
        }
    }
}

/// Package `zvolt.peers.v1`: the calls between agents.
#[allow(clippy::all, clippy::pedantic, missing_docs, reason = "generated")]
pub mod peers {
    tonic::include_proto!("zvolt.peers.v1");
}
