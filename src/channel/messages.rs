//! Converts between the messages of `access.proto` and the model. Nothing in a message is trusted.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use zvolt_proto::access as proto;

use crate::model::host_access::AccessLevel;
use crate::model::login::{Login, Secret};
use crate::model::volume::NamespaceAdmission;

/// The message for a login. `tls_ports` has the port for TLS that belongs to each plain port.
pub fn encode_login(pool: u64, login: &Login, tls_ports: &BTreeMap<u16, u16>) -> proto::Login {
    let ports = tls_ports.iter();
    proto::Login {
        pool,
        secret: login.secret().map(|secret| proto::Secret {
            value: secret.bytes().to_vec(),
        }),
        has_tls: login.level() == AccessLevel::Tls,
        tls_ports: ports
            .map(|(plain, tls)| ((*plain).into(), (*tls).into()))
            .collect(),
        is_only: false,
    }
}

/// The login in a message, and its ports for TLS; `None` if the message is invalid.
pub fn decode_login(message: &proto::Login) -> Option<(Login, BTreeMap<u16, u16>)> {
    let login = match (&message.secret, message.has_tls) {
        (None, _) => Login::Open,
        (Some(secret), false) => Login::Chap(Secret::from_bytes(&secret.value)?),
        (Some(secret), true) => Login::Tls(Secret::from_bytes(&secret.value)?),
    };
    let port = |number: &u32| u16::try_from(*number).ok();
    let ports = message
        .tls_ports
        .iter()
        .map(|(plain, tls)| port(plain).zip(port(tls)));
    Some((login, ports.collect::<Option<_>>()?))
}

/// Writes addresses as text.
pub fn texts_of(addresses: &[impl ToString]) -> Vec<String> {
    addresses.iter().map(ToString::to_string).collect()
}

/// Parses addresses with ports, and skips invalid ones.
pub fn addresses_in(texts: &[String]) -> Vec<SocketAddr> {
    texts.iter().filter_map(|text| text.parse().ok()).collect()
}

/// The message that names the namespace or the share of an admission.
pub fn encode_export(admission: &NamespaceAdmission) -> proto::Export {
    proto::Export {
        name: admission.target_nqn.clone(),
        namespace_uuid: admission.device_uuid.map(String::from).unwrap_or_default(),
    }
}
