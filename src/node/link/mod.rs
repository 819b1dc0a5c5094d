//! What a node says to controllers and agents, and what it hears from them.

pub mod admissions;
pub mod keys;
mod linked_node;
mod to_controller;

pub(crate) use self::linked_node::LinkedNode;
