//! Works out which volume a device belongs to.

use std::fmt;

use zvolt_kernel::nvme;

use crate::model::names::{self, Tag};
use crate::model::subsystem::Subsystem;

/// The volume that a device belongs to, as far as the device itself identifies it.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum Owner {
    /// The volume with this handle, which is part of the name of its zvol or of its per-volume subsystem.
    Handle(String),
    /// A pooled volume, identified by its tag (a hash of the handle). Its subsystem is shared, and the NGUID has room only for the tag.
    Tag(Tag),
}

impl Owner {
    /// The owner of a namespace in the subsystem `nqn`; `None` if it is not a volume of this driver.
    pub(crate) fn of_namespace(namespace: &nvme::Namespace, nqn: &str) -> Option<Self> {
        match Subsystem::parse(nqn)?.handle() {
            Some(handle) => Some(Self::Handle(handle.to_owned())),
            None => namespace
                .nguid
                .as_ref()
                .map(names::nguid_tag)
                .map(Self::Tag),
        }
    }

    /// The two `Owner` values under which a device of this volume can be indexed.
    pub(crate) fn candidates(handle: &str) -> [Self; 2] {
        [
            Self::Handle(handle.to_owned()),
            Self::Tag(names::tag(handle)),
        ]
    }

    /// The tag of the volume.
    pub(crate) fn tag(&self) -> Tag {
        match self {
            Self::Handle(handle) => names::tag(handle),
            Self::Tag(tag) => *tag,
        }
    }

    /// Whether the owner is the volume with this handle.
    pub(crate) fn is_volume(&self, handle: &str) -> bool {
        match self {
            Self::Handle(own) => own == handle,
            Self::Tag(tag) => *tag == names::tag(handle),
        }
    }
}

impl fmt::Display for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Handle(handle) => write!(f, "volume {handle}"),
            Self::Tag(tag) => {
                f.write_str("the pooled volume of tag ")?;
                tag.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::tests::fixtures::{own_nqn, pooled_nqn};

    #[test]
    fn rule_03_a_namespace_belongs_to_the_volume_of_its_subsystem_or_tag() {
        let pooled = pooled_nqn();
        let namespace = |nguid| nvme::Namespace {
            block: "nvme0n7".into(),
            uuid: None,
            nguid,
            nsid: 700,
        };
        let tagged = namespace(Some(names::Identity::new(1, 2).tagged("pvc-1").nguid));
        let by_tag = Owner::of_namespace(&tagged, &pooled).unwrap();
        let by_nqn = Owner::of_namespace(&namespace(None), &own_nqn("pvc-1")).unwrap();
        for owner in [&by_tag, &by_nqn] {
            assert!(
                owner.is_volume("pvc-1") && !owner.is_volume("pvc-2"),
                "{owner}"
            );
            assert!(Owner::candidates("pvc-1").contains(owner));
        }
        assert_eq!(
            Owner::of_namespace(&namespace(None), &pooled),
            None,
            "nobody's"
        );
        assert_eq!(
            Owner::of_namespace(&tagged, "nqn.2014-08.org.example:x"),
            None
        );
    }
}
