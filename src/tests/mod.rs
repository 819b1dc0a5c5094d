//! Tests that join several roles.

pub(crate) mod simulation;
