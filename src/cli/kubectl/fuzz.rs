//! The fuzz target for what the plugin reads: its arguments, logs, and the objects of a cluster.

use serde_json::Value;

use super::attach_mode::verdict::Verdict;
use super::cluster::Cluster;
use super::lists::{Lists, Scope};
use super::show::{FOR_PROBLEMS, Status};
use super::subject::Subject;
use super::views::{AttachmentRow, Row, SnapshotRow};
use super::{bundle, client, redact};
use crate::model::names;

/// Treats the input as an argument, as the text around a secret, and as an object of every kind.
pub fn kubectl(data: &[u8]) {
    let text: &str = &String::from_utf8_lossy(data);
    assert!(client::parse_timeout(text) != Ok(std::time::Duration::ZERO));
    drop(Verdict::of_refusal(&format!(
        "attach.mode cannot change from {text}"
    )));
    let token = "0123456789abcdef0123456789abcdef";
    if !text.contains(token) {
        let log = redact::text(&format!("{text} /pvc-1.{token} {text}"));
        assert!(!log.contains(token), "{log}");
    }
    let mut object: Value = serde_json::from_slice(data).unwrap_or_default();
    let lists = Lists(
        FOR_PROBLEMS
            .map(|kind| (kind, Ok(vec![object.clone()])))
            .into(),
    );
    let cluster = Cluster::new("zvolt", 0, &lists);
    let views = Status::new(&cluster).render(usize::MAX)
        + &AttachmentRow::table(&AttachmentRow::all(&cluster))
        + &SnapshotRow::table(&SnapshotRow::all(&cluster));
    assert!(!views.contains('\u{1b}'), "{views}");
    if let Ok(subject) = Subject::parse(text, None) {
        assert!(names::is_object_name(&subject.name));
        drop(subject.find(&cluster, &Scope::All));
    }
    bundle::select(&cluster, &lists);
    redact::user_pod(&object);
    redact::object(&mut object);
}
