//! The objects of one kind, with the log of changes that watches read.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use tokio::sync::watch;
use tokio::time::Instant;

pub(super) type Rows<T> = BTreeMap<String, Arc<T>>;
type Observer<T> = Arc<dyn Fn(Option<&T>, Option<&T>) + Send + Sync>;

pub(super) struct Table<T> {
    state: Mutex<State<T>>,
    /// The objects that clients cannot parse.
    pub(super) unreadable: Mutex<BTreeSet<String>>,
    changed: watch::Sender<()>,
}

struct State<T> {
    rows: Rows<T>,
    log: Vec<Arc<Entry<T>>>,
    /// The position of the log's first entry.
    start: usize,
    observers: Vec<Observer<T>>,
}

pub(super) struct Entry<T> {
    pub(super) at: Instant,
    pub(super) name: String,
    pub(super) object: Option<Arc<T>>,
}

/// The log no longer has this position.
pub(super) struct Gone;

impl<T> Default for Table<T> {
    fn default() -> Self {
        Self {
            state: Mutex::new(State {
                rows: Rows::new(),
                log: Vec::new(),
                start: 0,
                observers: Vec::new(),
            }),
            unreadable: Mutex::default(),
            changed: watch::Sender::default(),
        }
    }
}

impl<T> Table<T> {
    pub(super) fn get(&self, name: &str) -> Option<Arc<T>> {
        self.state.lock().unwrap().rows.get(name).cloned()
    }

    pub(super) fn all(&self) -> Vec<Arc<T>> {
        self.state.lock().unwrap().rows.values().cloned().collect()
    }

    pub(super) fn rows(&self) -> Rows<T> {
        self.state.lock().unwrap().rows.clone()
    }

    pub(super) fn is_readable(&self, name: &str) -> bool {
        !self.unreadable.lock().unwrap().contains(name)
    }

    /// Stores or removes an object.
    pub(super) fn set(&self, name: &str, object: Option<T>) {
        let new = object.map(Arc::new);
        let mut state = self.state.lock().unwrap();
        let old = match &new {
            Some(new) => state.rows.insert(name.to_owned(), new.clone()),
            None => state.rows.remove(name),
        };
        if old.is_none() && new.is_none() {
            return;
        }
        state.log.push(Arc::new(Entry {
            at: Instant::now(),
            name: name.to_owned(),
            object: new.clone(),
        }));
        let observers = state.observers.clone();
        drop(state);
        self.changed.send_replace(());
        for observer in observers {
            observer(old.as_deref(), new.as_deref());
        }
    }

    pub(super) fn observe(&self, observer: Observer<T>) {
        self.state.lock().unwrap().observers.push(observer);
    }

    pub(super) fn changes(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// The position of the next change.
    pub(super) fn end(&self) -> usize {
        let state = self.state.lock().unwrap();
        state.start + state.log.len()
    }

    pub(super) fn entry(&self, position: usize) -> Result<Option<Arc<Entry<T>>>, Gone> {
        let state = self.state.lock().unwrap();
        let index = position.checked_sub(state.start).ok_or(Gone)?;
        Ok(state.log.get(index).cloned())
    }

    /// Makes every watch list again, even one that has seen all changes.
    pub(super) fn compact(&self) {
        let mut state = self.state.lock().unwrap();
        state.start += state.log.len() + 1;
        state.log.clear();
        self.changed.send_replace(());
    }

    pub(super) fn restore(&self, rows: &Rows<T>) {
        self.state.lock().unwrap().rows.clone_from(rows);
        self.compact();
    }
}
