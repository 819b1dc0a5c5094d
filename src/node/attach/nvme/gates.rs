//! Keeps stages and connects away from a subsystem while its controllers switch to a new login, or are deleted.
//!
//! Without that, a stage could connect with the old login after the node has given it up, or limit the request size of only the old path.

use std::collections::HashMap;
use std::sync::{Condvar, Mutex};
use std::time::Instant;

use crate::node::Error;
use crate::ops::{Locked as _, threads};

/// Who is at work on each subsystem, by its NQN.
#[derive(Debug, Default)]
pub(crate) struct Gates {
    taken: Mutex<HashMap<String, (Purpose, usize)>>,
    released: Condvar,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// Any number of stages and connects can run together. They do not wait for a switch that has not begun.
    Connect,
    /// A switch or a disconnect runs alone.
    Replace,
}

/// Lets others in when it is dropped.
pub(crate) struct Entered<'a>(&'a Gates, &'a str);

impl Gates {
    pub(crate) fn enter<'a>(
        &'a self,
        nqn: &'a str,
        purpose: Purpose,
        deadline: Instant,
    ) -> Result<Entered<'a>, Error> {
        let is_shut = |taken: &HashMap<String, (Purpose, usize)>| {
            taken
                .get(nqn)
                .is_some_and(|(other, _)| [purpose, *other].contains(&Purpose::Replace))
        };
        let mut taken = threads::wait_while(&self.taken, &self.released, deadline, is_shut);
        if is_shut(&taken) {
            return Err(Error::unavailable(format!(
                "the connection to {nqn} is being changed: try again"
            )));
        }
        taken.entry(nqn.to_owned()).or_insert((purpose, 0)).1 += 1;
        Ok(Entered(self, nqn))
    }

    /// The subsystems on which somebody is at work.
    pub(crate) fn busy(&self) -> Vec<String> {
        self.taken.locked().keys().cloned().collect()
    }
}

impl Drop for Entered<'_> {
    fn drop(&mut self) {
        let mut taken = self.0.taken.locked();
        match taken.get_mut(self.1) {
            Some((_, count @ 2..)) => *count -= 1,
            _ => drop(taken.remove(self.1)),
        }
        self.0.released.notify_all();
    }
}
