//! The checks that the driver may skip. Any other skip is a failure: csi-test skips what a driver does not offer, and this
//! one shall offer everything else.

const NODE_INFO: &str = "ControllerGetNodeInfo is optional, and alpha since CSI 1.14";

/// The names of the checks in csi-test, and why each may be skipped.
const OPTIONAL: [(&str, &str); 8] = [
    (
        "Controller Service [Controller Server] ListVolumes pagination should detect volumes added between \
         pages and accept tokens when the last volume from a page is deleted",
        "csi-test itself has disabled it, because CSI does not say what happens to volumes that come or go between pages",
    ),
    (
        "Controller Service [Controller Server] ControllerPublishVolume should fail when publishing more \
         volumes than the node max attach limit",
        "max_volumes_per_node is optional, and csi-test would have to attach that many volumes",
    ),
    (
        "CreateSnapshot [Controller Server] should succeed when creating a snapshot with accessibility \
         requirements",
        "the plugin capability SNAPSHOT_ACCESSIBILITY_CONSTRAINTS is optional, and alpha",
    ),
    (
        "ControllerGetNodeInfo [Controller Server] should fail when no node id is provided",
        NODE_INFO,
    ),
    (
        "ControllerGetNodeInfo [Controller Server] should fail when the node does not exist",
        NODE_INFO,
    ),
    (
        "ControllerGetNodeInfo [Controller Server] should return appropriate values",
        NODE_INFO,
    ),
    (
        "ControllerGetNodeInfo [Controller Server] should not return a volume after it is unpublished",
        NODE_INFO,
    ),
    (
        "Node Service NodeGetInfo should return appropriate values when controller_get_node_info is set",
        NODE_INFO,
    ),
];

/// Why a check may be skipped; `None` if it may not.
pub(super) fn reason(check: &str) -> Option<&'static str> {
    OPTIONAL
        .iter()
        .find(|(name, _)| *name == check)
        .map(|(_, reason)| *reason)
}

/// The names of the checks that may be skipped.
#[cfg(test)]
pub(super) fn all() -> impl Iterator<Item = &'static str> {
    OPTIONAL.iter().map(|(name, _)| *name)
}
