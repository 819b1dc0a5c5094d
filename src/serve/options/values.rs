//! Parsers and defaults for the values of options.

use std::net::SocketAddr;
use std::path::{Component, Path, PathBuf};

use zvolt_kernel::net::OwnAddress;

use crate::model::names;
use crate::serve::registration;
use crate::serve::socket::Endpoint;

pub fn host_name() -> String {
    rustix::system::uname()
        .nodename()
        .to_string_lossy()
        .into_owned()
}

pub fn accept_if(
    is_valid: bool,
    text: &str,
    expected: &'static str,
) -> Result<String, &'static str> {
    is_valid.then(|| text.to_owned()).ok_or(expected)
}

pub fn parse_pool(text: &str) -> Result<String, &'static str> {
    let first = text.as_bytes().first().is_some_and(u8::is_ascii_alphabetic);
    let is_name = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.' | b':');
    let expected =
        "expected the name of a pool, as shown by zpool list; that includes all its datasets";
    accept_if(first && text.bytes().all(is_name), text, expected)
}

pub fn parse_node_id(text: &str) -> Result<String, &'static str> {
    let expected = "expected 1 to 256 bytes without control characters";
    accept_if(names::is_node_id(text), text, expected)
}

pub fn parse_network_domain(text: &str) -> Result<String, &'static str> {
    let expected = "expected a label value: 1 to 63 letters, digits, '.', '-' and '_', with a letter or digit at both ends";
    accept_if(names::is_label_value(text), text, expected)
}

pub fn parse_namespace(text: &str) -> Result<String, &'static str> {
    let expected = "expected the name of a namespace: 1 to 63 of a-z, 0-9 and '-'";
    accept_if(names::is_handle(text), text, expected)
}

pub fn parse_portal(text: &str) -> Result<SocketAddr, &'static str> {
    let portal: SocketAddr = text
        .parse()
        .map_err(|_| "expected an address and a port: 10.0.0.1:4420 or [fd00::1]:4420")?;
    if portal.ip().is_unspecified() || portal.port() == 0 {
        return Err("expected an address and a port that nodes can connect to");
    }
    Ok(portal)
}

/// Parses `POOL=ADDRESS/PREFIX`, optionally followed by `@INTERFACE`.
pub fn parse_pool_address(text: &str) -> Result<(String, OwnAddress), &'static str> {
    let (pool, address) = text
        .split_once('=')
        .ok_or("expected a pool and its address, as in tank=10.0.0.50/24")?;
    Ok((parse_pool(pool)?, address.parse()?))
}

pub fn parse_file(text: &str) -> Result<PathBuf, &'static str> {
    match text.ends_with('/') {
        true => Err("expected a file, not a directory"),
        false => parse_directory(text),
    }
}

pub fn parse_registration(text: &str) -> Result<Endpoint, String> {
    let socket = parse_directory(text)?.join(registration::socket_name());
    socket.to_string_lossy().parse()
}

pub fn parse_config_map(text: &str) -> Result<String, &'static str> {
    let expected = "expected lower-case letters, digits and '-', at most 63";
    accept_if(names::is_handle(text), text, expected)
}

pub fn parse_directory(text: &str) -> Result<PathBuf, &'static str> {
    let path = Path::new(text);
    let is_plain = path
        .components()
        .all(|c| matches!(c, Component::RootDir | Component::Normal(_)));
    if path.is_absolute() && is_plain && !text.contains(char::is_control) {
        return Ok(path.to_owned());
    }
    Err("expected an absolute path without '..'")
}
