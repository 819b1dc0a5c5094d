//! What a node says to controllers and agents, and what it hears from them.

pub mod admissions;
pub mod keys;
mod to_controller;
