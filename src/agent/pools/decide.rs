//! Decides what to do next with a pool that can move. Pure.

use crate::model::pool::Pool;

/// What is known of a pool with an address of its own.
#[derive(Debug, Clone, Default)]
pub(super) struct View<'a> {
    /// This host's node ID.
    pub(super) node: &'a str,
    /// Whether the pool is imported here.
    pub(super) is_here: bool,
    /// Whether it is imported here and must not be served: ZFS has stopped all its I/O, or another host may have taken it.
    pub(super) is_unusable: bool,
    /// Whether this host has its address, and its exports are linked.
    pub(super) is_served: bool,
    /// Its object; `None` if no host has ever reported it.
    pub(super) pool: Option<&'a Pool>,
    /// Whether the host that should have it could take it over.
    pub(super) is_awaited: bool,
    /// Whether the move that its object asks for has failed in a way that nodes have noticed.
    pub(super) is_given_up: bool,
    /// Whether another host says that it has the pool. That host may have gone since.
    pub(super) is_reported: bool,
    /// Whether it has left this host some time ago, and has not arrived anywhere.
    pub(super) is_abandoned: bool,
    /// Whether an import has to wait: another host is at it, or the last one here has just failed.
    pub(super) must_wait: bool,
    /// Whether somebody answers at the pool's address.
    pub(super) is_answering: bool,
    /// Whether this host takes over pools without being asked.
    pub(super) takes_over: bool,
}

/// What to do next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Next {
    /// Nothing, until something changes.
    Nothing,
    /// Take its address, and export its volumes.
    Serve,
    /// Let it go to the host that should have it.
    Leave,
    /// Make sure that this host does not have its address.
    Silence,
    /// Import it, if no other host does and ZFS finds that none uses it, and then serve it.
    Import,
}

pub(super) fn decide(view: &View<'_>) -> Next {
    if view.is_here {
        // A pool that has just come may still be meant for its last host, until the controller has taken note.
        let is_asked_to_leave = view
            .pool
            .is_some_and(|pool| pool.status.node == view.node && pool.spec.owner_node != view.node);
        return if view.is_unusable {
            Next::Silence
        } else if !view.is_served {
            Next::Serve
        } else if is_asked_to_leave && view.is_awaited && !view.is_given_up {
            // Without a host that takes it, nobody would serve it.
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
        assert_eq!(decide(&unknown), Next::Serve, "it was imported by hand");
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
            "somebody has exported it on purpose"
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
