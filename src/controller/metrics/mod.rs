//! The metrics that the controller reports about agents and replicas.

pub mod agents;
pub mod replicas;
