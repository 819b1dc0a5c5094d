//! A reason says in one word why an object is not ready or what has happened to it. One declaration produces both the constant that the
//! driver uses and the entry in docs/observability.md, so every reason is documented.

use super::{event, volume, volume_import};

/// A reason of conditions and Events, as the documentation describes it.
#[derive(Debug, Clone, Copy)]
pub struct Reason {
    /// The word itself, in CamelCase.
    pub name: &'static str,
    /// The kinds of objects that have Events with this reason.
    pub on: &'static str,
    /// What has happened.
    pub meaning: &'static str,
    /// What somebody should do about it.
    pub remedy: &'static str,
}

/// Whether this reason is declared, and therefore documented.
pub fn is_declared(name: &str) -> bool {
    let all = [
        volume::reason::ALL,
        volume_import::reason::ALL,
        event::reason::ALL,
    ];
    all.into_iter().flatten().any(|reason| reason.name == name)
}

/// Declares a constant for each reason, and `ALL`, which lists them. The doc comment of a reason becomes its `meaning`.
macro_rules! reasons {
    ($($(#[doc = $meaning:literal])+ $constant:ident = $name:literal, on $on:literal, remedy $remedy:literal;)+) => {
        $($(#[doc = $meaning])+ pub const $constant: &str = $name;)+

        /// All reasons of this module.
        pub const ALL: &[$crate::model::reason::Reason] = &[$($crate::model::reason::Reason {
            name: $name,
            on: $on,
            meaning: concat!($($meaning),+),
            remedy: $remedy,
        }),+];
    };
}
pub(super) use reasons;
