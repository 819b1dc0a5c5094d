//! Reports on this node's volumes, for CSI and for the command line. Only the removal of an orphan changes anything.

mod dry_run;
pub(super) mod faults;
pub mod health;
pub mod holders;
pub mod orphans;
pub(super) mod stats;
pub mod survey;
