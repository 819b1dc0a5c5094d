//! Converts ZFS errors into failures of a volume.

use zvolt_kernel::{users, zfs};

use crate::agent::host::failure::Failure;
use crate::model::volume::reason;

/// Treats a destroy as successful if the dataset or snapshot `name` does not exist. If the error names the pool instead, the pool is not
/// imported, so `name` may still exist and the error is kept.
pub(crate) fn succeed_if_gone(
    name: &str,
    destroyed: Result<(), zfs::Error>,
) -> Result<(), zfs::Error> {
    match destroyed {
        Err(zfs::Error::NotFound { name: missing }) if missing == name => Ok(()),
        outcome => outcome,
    }
}

/// The failure to report for an error of ZFS.
pub(crate) fn zfs_failure(error: zfs::Error) -> Failure {
    match &error {
        zfs::Error::NoSpace { .. } => Failure::permanent(
            reason::NO_SPACE,
            format!("{error}: free some space, or ask for less"),
        ),
        zfs::Error::BadProperty { .. } => {
            Failure::permanent(reason::BAD_PROPERTY, error.to_string())
        }
        zfs::Error::Busy { name, .. } => {
            // The datasets of unit tests are not on this machine, so its processes are not searched.
            let users = if cfg!(test) {
                None
            } else {
                users::of_dataset(name)
            };
            let users = users.map(|users| format!("; it is held by {users}"));
            let users = users.unwrap_or_default();
            Failure::transient(
                reason::BUSY,
                format!(
                    "{error}{users}; the agent destroys nothing that depends on it, and tries again"
                ),
            )
        }
        zfs::Error::NotFound { name } if !name.contains('/') => {
            Failure::permanent(reason::POOL_NOT_FOUND, format!("pool {error}: import it"))
        }
        _ => Failure::kernel(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rule_02_nothing_is_treated_as_destroyed_while_its_pool_is_not_imported() {
        let destroy = |missing: &str| {
            let name = missing.to_owned();
            succeed_if_gone("tank/csi/block/v", Err(zfs::Error::NotFound { name }))
        };
        assert!(destroy("tank/csi/block/v").is_ok());
        let failure = zfs_failure(destroy("tank").unwrap_err());
        assert_eq!(failure.reason, reason::POOL_NOT_FOUND);
    }
}
