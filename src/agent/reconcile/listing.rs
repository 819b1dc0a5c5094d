//! Lists objects from a store that may not be reachable yet.

use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use crate::model::object::Object;
use crate::ops::backoff::Backoff;
use crate::store::{self, ObjectList, Objects};

/// The first pause before we retry an unreachable store. It doubles with each retry. We poll, because no event announces that the store is
/// back.
const FIRST_PAUSE: Duration = Duration::from_millis(200);
const LONGEST_PAUSE: Duration = Duration::from_secs(5);

/// Lists all objects of a kind, and tries again until the store answers. A storage host may be up before the API server
/// is, and only this agent can restore its exports.
pub(crate) async fn list_when_reachable<T: Object>(
    objects: &impl Objects<T>,
) -> Result<ObjectList<T>, store::Error> {
    let mut backoff = Backoff::new(FIRST_PAUSE, LONGEST_PAUSE);
    loop {
        match objects.list().await {
            Err(error) if error.is_transient() => {
                tracing::warn!(
                    %error,
                    kind = T::KIND,
                    "the objects cannot be listed yet, and this is tried again: nothing is exported before"
                );
            }
            outcome => return outcome,
        }
        sleep_until(Instant::now() + backoff.next_pause()).await;
    }
}
