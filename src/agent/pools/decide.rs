//! Decides what to do next with a movable pool. Pure.

use crate::model::pool::Pool;

/// The facts about one movable pool on which the decision is based.
#[derive(Debug, Clone, Default)]
pub(super) struct View<'a> {
    /// This host's node ID.
    pub(super) node: &'a str,
    /// Whether the pool is imported here.
    pub(super) is_here: bool,
    /// Whether the pool is imported here but must not be served, because it is suspended or another host may have taken it over.
    pub(super) is_unusable: bool,
    /// Whether the pool's address is configured on this host, and its exports are linked.
    pub(super) is_served: bool,
    /// The Pool object; `None` if no host has ever reported the pool.
    pub(super) pool: Option<&'a Pool>,
    /// Whether the host in `spec.ownerNode` reports that it could take over the pool.
    pub(super) is_awaited: bool,
    /// Whether we gave up on the requested move, because an attempt failed in a way that disturbed nodes.
    pub(super) is_given_up: bool,
    /// Whether another host reports the pool as imported. That host may have died since.
    pub(super) is_reported: bool,
    /// Whether the pool left this host some time ago, and no other host has claimed it.
    pub(super) is_abandoned: bool,
    /// Whether an import has to wait, because another host is importing the pool or our last attempt has just failed.
    pub(super) must_wait: bool,
    /// Whether any host answers at the pool's address.
    pub(super) is_answering: bool,
    /// Whether this host takes over pools without being asked.
    pub(super) takes_over: bool,
}

/// What to do next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Next {
    /// Nothing, until something changes.
    Nothing,
    /// Add the pool's address to this host, and export its volumes.
    Serve,
    /// Hand the pool over to the host in `spec.ownerNode`.
    Leave,
    /// Make sure that the pool's address is not configured on this host.
    Silence,
    /// Import the pool and serve it, unless another host is importing it or ZFS finds it in use.
    Import,
}

pub(super) fn decide(view: &View<'_>) -> Next {
    if view.is_here {
        // Check the status too. Right after a takeover, the spec still names the previous host until the controller updates it.
        let is_asked_to_leave = view
            .pool
            .is_some_and(|pool| pool.status.node == view.node && pool.spec.owner_node != view.node);
        return if view.is_unusable {
            Next::Silence
        } else if !view.is_served {
            Next::Serve
        } else if is_asked_to_leave && view.is_awaited && !view.is_given_up {
            // We only get here if the new host is ready. Otherwise nobody would serve the pool.
            Next::Leave
        } else {
            Next::Nothing
        };
    }
    let Some(pool) = view.pool else {
        return Next::Silence;
    };
    let is_wanted_here = pool.spec.owner_node == view.node;
    let takes_over = view.takes_over && pool.admits(view.node);
    let has_silent_host = view.is_reported && !view.is_answering;
    let should_import = (is_wanted_here && !view.is_reported)
        || ((is_wanted_here || takes_over) && has_silent_host)
        || (view.is_abandoned && !view.is_answering);
    match should_import && !view.must_wait {
        true => Next::Import,
        false => Next::Silence,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pool(owner: &str) -> Pool {
        let mut pool = Pool::new("7", owner);
        pool.status.node = "a".into();
        pool
    }

    #[test]
    fn a_pool_leaves_only_for_a_host_that_takes_it() {
        let (own, other, just_taken) = (pool("a"), pool("b"), Pool::new("7", "b"));
        let view = |pool, is_awaited, is_served| View {
            node: "a",
            is_here: true,
            is_served,
            pool: Some(pool),
            is_awaited,
            ..View::default()
        };
        assert_eq!(decide(&view(&own, false, false)), Next::Serve);
        assert_eq!(decide(&view(&own, false, true)), Next::Nothing);
        assert_eq!(decide(&view(&other, false, true)), Next::Nothing);
        assert_eq!(decide(&view(&other, false, false)), Next::Serve);
        assert_eq!(decide(&view(&other, true, true)), Next::Leave);
        assert_eq!(decide(&view(&just_taken, true, true)), Next::Nothing);
        let given_up = View {
            is_given_up: true,
            ..view(&other, true, true)
        };
        assert_eq!(decide(&given_up), Next::Nothing);
        for is_served in [false, true] {
            let suspended = View {
                is_unusable: true,
                ..view(&other, true, is_served)
            };
            assert_eq!(decide(&suspended), Next::Silence);
        }
        let unknown = View {
            pool: None,
            ..view(&own, false, false)
        };
        assert_eq!(
            decide(&unknown),
            Next::Serve,
            "a pool that was imported by hand is served"
        );
    }

    #[test]
    fn a_pool_is_taken_when_it_is_free_or_its_host_is_silent() {
        let (own, other, mut of_others) = (pool("a"), pool("b"), pool("b"));
        of_others.spec.hosts = vec!["b".into(), "c".into()];
        let view = |pool, is_reported, is_answering, takes_over| View {
            node: "a",
            pool: Some(pool),
            is_reported,
            is_answering,
            takes_over,
            ..View::default()
        };
        assert_eq!(decide(&view(&own, false, false, false)), Next::Import);
        assert_eq!(decide(&view(&own, true, true, false)), Next::Silence);
        assert_eq!(decide(&view(&own, true, false, false)), Next::Import);
        assert_eq!(decide(&view(&other, true, false, false)), Next::Silence);
        assert_eq!(decide(&view(&other, true, false, true)), Next::Import);
        assert_eq!(decide(&view(&of_others, true, false, true)), Next::Silence);
        assert_eq!(decide(&view(&other, true, true, true)), Next::Silence);
        assert_eq!(
            decide(&view(&other, false, false, true)),
            Next::Silence,
            "a pool that was exported by hand is not taken over"
        );
        let waiting = View {
            must_wait: true,
            ..view(&own, false, false, false)
        };
        assert_eq!(decide(&waiting), Next::Silence);
        for (is_answering, next) in [(false, Next::Import), (true, Next::Silence)] {
            let abandoned = View {
                is_abandoned: true,
                ..view(&other, false, is_answering, false)
            };
            assert_eq!(decide(&abandoned), next);
        }
    }
}
