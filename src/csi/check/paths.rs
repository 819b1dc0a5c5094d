//! Validates the paths in node calls.

use std::path::{Component, Path, PathBuf};

use crate::model::error::Error;
use crate::model::quote;
use crate::node::KubeletDir;

/// The longest path that the kernel accepts, in bytes, including its NUL.
const PATH_MAX: usize = 4096;

/// Checks a path that is only used for a lookup. It may point anywhere, because the lookup finds nothing outside kubelet's directory.
pub fn any_path(field: &str, text: &str) -> Result<PathBuf, Error> {
    let problem = match text {
        "" => return Err(Error::invalid(format!("{field} is missing"))),
        text if text.len() >= PATH_MAX => "at most 4095 bytes are allowed",
        text if text.chars().any(char::is_control) => "control characters are not allowed",
        text => return Ok(PathBuf::from(text)),
    };
    Err(Error::invalid(format!(
        "{field} is {}: {problem}",
        quote(text)
    )))
}

pub fn optional_path(field: &str, text: &str) -> Result<Option<PathBuf>, Error> {
    match text {
        "" => Ok(None),
        text => any_path(field, text).map(Some),
    }
}

/// Checks that a path lies below kubelet's directory. Symlinks that lead out of it are refused when the path is
/// opened.
pub fn kubelet_path(field: &str, text: &str, kubelet_dir: &KubeletDir) -> Result<PathBuf, Error> {
    let refuse = |why: &str| Err(Error::invalid(format!("{field} is {}: {why}", quote(text))));
    let path = any_path(field, text)?;
    let Some(below) = kubelet_dir.below(&path) else {
        return refuse(&format!(
            "it must lie below {kubelet_dir}; --kubelet-dir is kubelet's own --root-dir"
        ));
    };
    if below == Path::new("")
        || !below
            .components()
            .all(|c| matches!(c, Component::Normal(_)))
    {
        return refuse(&format!(
            "it must name something below {kubelet_dir}, without '..'"
        ));
    }
    Ok(path)
}
