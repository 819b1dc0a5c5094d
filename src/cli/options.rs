//! Parsers for the values of options, including those that the server commands have too.

use crate::model::names;
use crate::serve::options::values::accept_if;
pub(super) use crate::serve::options::values::{
    host_name, parse_directory, parse_file, parse_namespace, parse_network_domain, parse_node_id,
    parse_pool, parse_portal,
};

/// Splits the `NAMESPACE/NAME` of a Kubernetes object.
pub(super) fn split_namespaced(text: &str) -> Option<(String, String)> {
    let (namespace, name) = text.split_once('/')?;
    let is_valid = names::is_handle(namespace) && names::is_object_name(name);
    is_valid.then(|| (namespace.to_owned(), name.to_owned()))
}

pub(super) fn parse_handle(text: &str) -> Result<String, &'static str> {
    let expected = "expected a volume handle: 1 to 63 of a-z, 0-9 and '-'";
    accept_if(names::is_handle(text), text, expected)
}

pub(super) fn parse_storage_class(text: &str) -> Result<String, &'static str> {
    let is_valid = text.is_empty() || names::is_object_name(text);
    let expected = "expected the name of a StorageClass: a-z, 0-9, '-' and '.'";
    accept_if(is_valid, text, expected)
}
