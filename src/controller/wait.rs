//! Helpers that wait for the store and for the agent, but no longer than the call's deadline.

use std::future::Future;
use std::sync::Arc;
use std::time::Instant;

use tokio::time::timeout_at;

use crate::model::error::{Error, ErrorKind};
use crate::model::marks::YES;
use crate::model::object::{Condition, Object};
use crate::model::snapshot::Snapshot;
use crate::model::volume;
use crate::model::volume::Volume;
use crate::store::{self, Change, Objects, Watch};

/// An object that an agent reconciles.
pub trait Reconciled: Object {
    /// The storage host whose agent reconciles it.
    fn owner_node(&self) -> &str;
    fn was_ready(&self) -> bool;
    fn ready_condition(&self) -> Option<&Condition>;
    /// The problem that the agent reports, if there is one.
    fn problem(&self) -> Option<&str> {
        self.ready_condition()
            .filter(|condition| condition.status != "True")
            .map(|condition| condition.message.as_str())
    }
}

impl Reconciled for Volume {
    fn owner_node(&self) -> &str {
        &self.spec.owner_node
    }

    fn was_ready(&self) -> bool {
        self.status.was_ready
    }

    fn ready_condition(&self) -> Option<&Condition> {
        self.condition("Ready")
    }

    fn problem(&self) -> Option<&str> {
        let refusal = self.refusal().map(|c| c.message.as_str());
        self.why_not_ready().or(refusal)
    }
}

impl Reconciled for Snapshot {
    fn owner_node(&self) -> &str {
        &self.spec.owner_node
    }

    fn was_ready(&self) -> bool {
        self.status.was_ready
    }

    fn ready_condition(&self) -> Option<&Condition> {
        self.ready_condition()
    }
}

/// The error for a call that creates an object while an older one with this name is being deleted.
pub fn being_deleted<T: Object>(name: &str) -> Error {
    Error::aborted(format!(
        "{} {name} is being deleted: try again when it is gone",
        T::KIND
    ))
}

/// The error if the agent has failed to create the object.
pub fn creation_failed<T: Reconciled>(object: &T) -> Error {
    let ready = object.ready_condition();
    let (reason, message) = ready.map_or(("", "no reason was given"), |c| {
        (c.reason.as_str(), c.message.as_str())
    });
    let (name, owner) = (&object.metadata().name, object.owner_node());
    Error::new(
        kind_of_reason(reason),
        format!("{} {name} on {owner}: {message}", T::KIND),
    )
}

/// Waits for the store's answer, at most until the deadline.
///
/// A request holds several copies of its object, and each `async fn` that took it as an argument would double its size. So it is boxed
/// first, which keeps the futures of all calls small.
fn answer<T>(
    deadline: Instant,
    request: impl Future<Output = T>,
) -> impl Future<Output = Result<T, Error>> {
    let request = Box::pin(request);
    async move {
        timeout_at(deadline.into(), request).await.map_err(|_| {
            Error::deadline_exceeded(
                "the store has not answered in time: see whether it is reachable, then try again",
            )
        })
    }
}

/// Waits for one store request, at most until the deadline.
pub fn within<T>(
    deadline: Instant,
    request: impl Future<Output = Result<T, store::Error>>,
) -> impl Future<Output = Result<T, Error>> {
    let answered = answer(deadline, request);
    async move { Ok(answered.await??) }
}

/// Waits for one write, at most until the deadline. Returns `None` on a conflict with another write.
pub fn write<T>(
    deadline: Instant,
    request: impl Future<Output = Result<T, store::Error>>,
) -> impl Future<Output = Result<Option<T>, Error>> {
    let answered = answer(deadline, request);
    async move {
        match answered.await? {
            Err(store::Error::Conflict(..)) => Ok(None),
            outcome => Ok(Some(outcome?)),
        }
    }
}

/// Creates the object, or returns the one that another controller has created meanwhile.
pub async fn create_or_get<T: Object>(
    objects: &impl Objects<T>,
    object: T,
    deadline: Instant,
) -> Result<T, Error> {
    let request = async {
        match objects.create(object).await {
            Err(store::Error::Exists(_, name)) => {
                let existing = objects.get(&name).await?;
                existing.ok_or(store::Error::Conflict(T::KIND, name))
            }
            outcome => outcome,
        }
    };
    within(deadline, request).await
}

/// Waits until `judge` returns a result. `judge` is called with each new state of the object, or with `None` once the object is gone.
/// `what` completes the timeout message "volume x … in time".
pub async fn wait_until<T: Reconciled, R>(
    watch: &mut Watch<T>,
    current: Option<T>,
    deadline: Instant,
    what: &str,
    mut judge: impl FnMut(Option<&T>) -> Option<Result<R, Error>>,
) -> Result<R, Error> {
    let mut newest = current.map(Arc::new);
    let waiting = async {
        loop {
            if let Some(result) = judge(newest.as_deref()) {
                return result;
            }
            match watch.next().await {
                Some(Change::Stored(object)) => newest = Some(object),
                Some(Change::Removed(_)) => newest = None,
                None => {
                    return Err(Error::unavailable("the store's watch has ended: try again"));
                }
            }
        }
    };
    let outcome = timeout_at(deadline.into(), waiting).await;
    outcome.unwrap_or_else(|_| Err(timed_out(newest.as_deref(), what)))
}

/// Deletes the object and waits until it is gone. If another controller changes the object first, `may_delete` is checked again on the new
/// state. A new object with the same name is never deleted.
pub async fn delete_and_wait<T: Reconciled>(
    objects: &impl Objects<T>,
    watch: &mut Watch<T>,
    object: T,
    may_delete: impl Fn(&T) -> Result<(), Error>,
    deadline: Instant,
) -> Result<(), Error> {
    let deleting = request_deletion(objects, object, may_delete, Cause::Call, deadline).await?;
    wait_until_gone(watch, deleting, deadline).await
}

async fn wait_until_gone<T: Reconciled>(
    watch: &mut Watch<T>,
    deleting: Option<T>,
    deadline: Instant,
) -> Result<(), Error> {
    let Some(deleting) = deleting else {
        return Ok(());
    };
    let uid = deleting.metadata().uid.clone();
    let is_gone = |object: Option<&T>| {
        let is_there = object.is_some_and(|object| object.metadata().uid == uid);
        (!is_there).then_some(Ok(()))
    };
    wait_until(watch, Some(deleting), deadline, "is not gone", is_gone).await
}

/// Deletes an object that the agent has failed to create, so that a refused call leaves nothing behind (rule 7). It is
/// kept if it has become ready meanwhile (rule 2).
pub async fn delete_failed<T: Reconciled>(
    objects: &impl Objects<T>,
    watch: &mut Watch<T>,
    object: T,
    deadline: Instant,
) -> Result<(), Error> {
    let was_never_ready = |object: &T| match object.was_ready() {
        false => Ok(()),
        true => Err(Error::aborted(format!(
            "the {} has become ready meanwhile: try again",
            T::KIND
        ))),
    };
    let cause = Cause::FailedCreation;
    let deleting = request_deletion(objects, object, was_never_ready, cause, deadline).await?;
    wait_until_gone(watch, deleting, deadline).await
}

/// Why an object is deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Cause {
    /// A client has asked for that, and means whatever data there is.
    Call,
    /// The controller takes it back. If the store is from a backup, it may have data that somebody wants.
    FailedCreation,
}

/// Requests the deletion, unless it is requested already. Returns the object, or `None` if it is gone.
async fn request_deletion<T: Reconciled>(
    objects: &impl Objects<T>,
    mut object: T,
    may_delete: impl Fn(&T) -> Result<(), Error>,
    cause: Cause,
    deadline: Instant,
) -> Result<Option<T>, Error> {
    while !object.is_deleting() {
        may_delete(&object)?;
        match answer(deadline, delete_with_data(objects, &object, cause)).await? {
            Ok(()) => break,
            Err(store::Error::NotFound(..)) => return Ok(None),
            // Another write came first, so read the object and check it again.
            Err(store::Error::Conflict(..)) => {}
            Err(error) => return Err(error.into()),
        }
        let metadata = object.metadata();
        match within(deadline, objects.get(&metadata.name)).await? {
            Some(newest) if newest.metadata().uid == metadata.uid => object = newest,
            _ => return Ok(None),
        }
    }
    Ok(Some(object))
}

/// Deletes the object, and tells its agent that the data is meant too (rule 15).
async fn delete_with_data<T: Reconciled>(
    objects: &impl Objects<T>,
    object: &T,
    cause: Cause,
) -> Result<(), store::Error> {
    let is_unfinished = cause == Cause::Call && !object.was_ready();
    if !is_unfinished && !object.metadata().guards_data(object.was_ready()) {
        return objects.delete(object).await;
    }
    let mut meant = object.clone();
    meant.metadata_mut().annotations.destroy_data = Some(YES.to_owned());
    objects.annotate_and_delete(meant).await
}

fn timed_out<T: Reconciled>(object: Option<&T>, what: &str) -> Error {
    let kind = T::KIND;
    let Some(object) = object else {
        return Error::deadline_exceeded(format!("the {kind} {what} in time: try again"));
    };
    let owner = object.owner_node();
    let why = match object.problem() {
        Some(problem) => format!("its agent on {owner} says: {problem}"),
        None => format!("see whether the agent on {owner} is running and upgraded, then try again"),
    };
    Error::deadline_exceeded(format!(
        "{kind} {} {what} in time; {why}",
        object.metadata().name
    ))
}

/// Maps the reason of a false condition to an error kind. The agent keeps retrying the failures that map to `Internal`.
pub fn kind_of_reason(reason: &str) -> ErrorKind {
    match reason {
        volume::reason::POOL_NOT_FOUND
        | volume::reason::BASE_MISSING
        | volume::reason::BAD_PROPERTY => ErrorKind::InvalidArgument,
        volume::reason::NO_SPACE => ErrorKind::ResourceExhausted,
        volume::reason::SOURCE_MISSING => ErrorKind::NotFound,
        volume::reason::POOL_REPLACED
        | volume::reason::POOL_FORGOTTEN
        | volume::reason::DATASET_MISSING
        | volume::reason::DATASET_FOREIGN
        | volume::reason::FOREIGN_DATA
        | volume::reason::KEY_REFUSED
        | volume::reason::NODE_SECRET => ErrorKind::FailedPrecondition,
        _ => ErrorKind::Internal,
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::sync::mpsc::unbounded_channel;

    use super::*;
    use crate::model::error::ErrorKind;

    fn in_ten_seconds() -> Instant {
        Instant::now() + Duration::from_secs(10)
    }

    #[tokio::test]
    async fn the_wait_fails_when_the_watch_ends() {
        let (changes, from) = unbounded_channel();
        drop(changes);
        let outcome = wait_until(
            &mut Watch::<Volume>(from),
            None,
            in_ten_seconds(),
            "is",
            |_| None::<Result<(), _>>,
        )
        .await;
        assert_eq!(outcome.unwrap_err().kind, ErrorKind::Unavailable);
    }

    #[tokio::test]
    async fn rule_10_a_store_that_does_not_answer_ends_the_call() {
        let deadline = Instant::now() + Duration::from_millis(20);
        let outcome = within(deadline, std::future::pending::<Result<(), store::Error>>()).await;
        assert_eq!(outcome.unwrap_err().kind, ErrorKind::DeadlineExceeded);
    }

    #[tokio::test]
    async fn a_condition_that_holds_already_needs_no_change() {
        let (_changes, from) = unbounded_channel();
        let gone = |volume: Option<&Volume>| volume.is_none().then_some(Ok(()));
        assert_eq!(
            wait_until(&mut Watch(from), None, Instant::now(), "is", gone).await,
            Ok(())
        );
    }

    #[test]
    fn every_condition_reason_has_its_kind() {
        use volume::reason;
        for (reason, expected) in [
            (reason::POOL_NOT_FOUND, ErrorKind::InvalidArgument),
            (reason::BAD_PROPERTY, ErrorKind::InvalidArgument),
            (reason::NO_SPACE, ErrorKind::ResourceExhausted),
            (reason::SOURCE_MISSING, ErrorKind::NotFound),
            (reason::BUSY, ErrorKind::Internal),
            (reason::POOL_REPLACED, ErrorKind::FailedPrecondition),
            (reason::DATASET_MISSING, ErrorKind::FailedPrecondition),
            (reason::DATASET_FOREIGN, ErrorKind::FailedPrecondition),
            (reason::KERNEL, ErrorKind::Internal),
            ("SomethingElse", ErrorKind::Internal),
        ] {
            assert_eq!(kind_of_reason(reason), expected, "{reason}");
        }
    }
}
