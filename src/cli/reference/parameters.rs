//! Generates the tables of StorageClass parameters and of supported mkfs options.

use super::{code, format_table};
use crate::model::mkfs;
use crate::model::parameters::{Given, TABLE};

/// The table of parameters, followed by the notes that are too long for a cell.
pub(super) fn table() -> String {
    let rows = TABLE.iter().map(|known| {
        let given = match known.given {
            Given::AtCreation => "creation",
            Given::AnyTime => "creation, later",
            Given::Later => "later",
        };
        [
            code(known.key),
            known.meaning.into(),
            known.values.into(),
            given.into(),
        ]
    });
    let mut text = format_table(["parameter", "what it does", "values", "given at"], rows);
    text.push('\n');
    for known in TABLE.iter().filter(|known| !known.note.is_empty()) {
        text.push_str(&format!("- `{}`: {}\n", known.key, known.note));
    }
    text
}

pub(super) fn mkfs_options() -> String {
    let rows = mkfs::supported().into_iter();
    let rows = rows.map(|(fs_type, options)| [fs_type.as_str().to_owned(), options]);
    format_table(["filesystem", "options"], rows)
}
