//! Decides what happens when a mount has failed. Direct attach hears the reports, and carries out the steps.

pub mod plan;
