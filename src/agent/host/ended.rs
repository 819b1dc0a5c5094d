//! The entries of a dataset's record of ended admissions. An admission keeps its entry when its volume moves.

use sha2::{Digest, Sha256};
use zvolt_kernel::zfs::PIN;

use super::properties::ENDED_DIGITS;
use crate::model::share::Share;
use crate::model::volume::{Admission, ShareAdmission};

/// The entry that stands for a namespace or a share in the record.
pub fn digest(target: &str, nsid: u32) -> String {
    let digest = Sha256::digest(format!("{target} {nsid}"));
    let bytes = digest.iter().take(ENDED_DIGITS / 2);
    bytes.map(|byte| format!("{byte:02x}")).collect()
}

/// The entry that stands for an admission in the record.
pub fn entry(admission: &Admission) -> String {
    match admission {
        Admission::Namespace(admission) => digest(&admission.target_nqn, admission.nsid),
        Admission::Share(admission) => share_entry(&admission.share),
    }
}

/// The form of an entry that later detaches do not push out of the record. It contains the entry, which is all that a search looks for.
pub fn pinned(entry: &str) -> String {
    format!("{entry}{PIN}")
}

/// A second entry, for an admission whose volume has lost writes. The first does not keep readers away, because they can do no harm.
pub fn stale_entry(admission: &Admission) -> String {
    digest(&format!("stale {}", entry(admission)), 0)
}

/// The entry that stands for a share in the record.
pub fn share_entry(share: &Share) -> String {
    digest(&share.path(), ShareAdmission::STORED_NSID)
}
