//! Gets the allocated or changed blocks of a snapshot from its agent.

pub mod pages;
pub mod route;
