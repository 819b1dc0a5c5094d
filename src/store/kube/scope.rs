//! Which objects of a kind a list or a watch asks for.

/// The fields that the definitions make selectable. Kubernetes 1.30 and older definitions refuse a selector with them.
pub(super) const HOST_FIELD: &str = "spec.ownerNode";
pub(super) const POOL_FIELD: &str = "status.poolGUID";

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Scope {
    All,
    Named(String),
    /// Those that this host serves.
    Host(String),
    /// Those in the pool with this GUID.
    Pool(u64),
    /// Those whose status names no pool.
    WithoutPool,
}

impl Scope {
    /// A host beside the cluster can have any name. One that a selector would have to escape gets all objects.
    pub(super) fn of_host(host: &str) -> Self {
        match host
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "-._".contains(c))
        {
            true => Self::Host(host.to_owned()),
            false => Self::All,
        }
    }

    /// The parameter of the query.
    pub(super) fn selector(&self) -> String {
        match self {
            Self::All => String::new(),
            Self::Named(name) => format!("fieldSelector=metadata.name%3D{name}"),
            Self::Host(host) => format!("fieldSelector={HOST_FIELD}%3D{host}"),
            Self::Pool(guid) => format!("fieldSelector={POOL_FIELD}%3D{guid}"),
            Self::WithoutPool => format!("fieldSelector={POOL_FIELD}%3D"),
        }
    }
}
