//! Reads, writes and watches zvolt's objects.

use std::sync::Arc;

use tokio::sim;
use tokio::sync::mpsc;

use super::super::network::HOSTS;
use super::kinds::Kind;
use super::table::{Rows, Table};
use super::{ApiServer, SimStore, new_uid};
use crate::model::object::Metadata;
use crate::model::workload::Update;
use crate::store::{Change, Error, ObjectList, Objects, Watch, check_name, time};

impl<T: Kind> Objects<T> for SimStore {
    async fn create(&self, mut object: T) -> Result<T, Error> {
        let Metadata {
            name,
            finalizers,
            annotations,
            ..
        } = std::mem::take(object.metadata_mut());
        check_name(&name)?;
        let create = |server: &ApiServer| {
            if T::table(server).get(&name).is_some() {
                return Err(Error::Exists(T::KIND, name));
            }
            object.reset_status();
            *object.metadata_mut() = Metadata {
                name: name.clone(),
                uid: new_uid(),
                resource_version: server.next_version(),
                generation: 1,
                creation_timestamp: time::now(),
                finalizers,
                annotations,
                ..Metadata::default()
            };
            sim::note(format_args!("store: {} {name} is created", T::KIND));
            T::table(server).set(&name, Some(object.clone()));
            Ok(object)
        };
        self.link.write(create).await?
    }

    async fn get(&self, name: &str) -> Result<Option<T>, Error> {
        check_name(name)?;
        let get = |server: &ApiServer| match T::table(server).is_readable(name) {
            true => Ok(T::table(server).get(name).as_deref().cloned()),
            false => Err(Error::Unreadable {
                kind: T::KIND,
                name: name.to_owned(),
                place: format!("{}/{name}", T::PLURAL),
                problem: "a field has an unknown format".into(),
            }),
        };
        self.link.request(get).await?
    }

    async fn list(&self) -> Result<ObjectList<T>, Error> {
        let table = T::table(&self.link.server);
        let mut list = ObjectList {
            objects: Vec::new(),
            unreadable: Vec::new(),
        };
        for (name, object) in self.link.request(|_| table.rows()).await? {
            match table.is_readable(&name) {
                true => list.objects.push(T::clone(&object)),
                false => list.unreadable.push(name),
            }
        }
        Ok(list)
    }

    async fn update_spec(&self, object: T) -> Result<T, Error> {
        let change = |next: &mut T| {
            if next.take_spec(&object) {
                next.metadata_mut().generation += 1;
            }
            next.metadata_mut()
                .finalizers
                .clone_from(&object.metadata().finalizers);
        };
        self.update(object.metadata(), &change).await
    }

    async fn update_status(&self, object: T) -> Result<T, Error> {
        let change = |next: &mut T| next.take_status(&object);
        self.update(object.metadata(), &change).await
    }

    async fn update_status_fields(
        &self,
        object: T,
        fields: &'static [&'static str],
    ) -> Result<T, Error> {
        let change = |next: &mut T| {
            for field in fields {
                next.take_status_field(&object, field);
            }
        };
        self.update(object.metadata(), &change).await
    }

    async fn annotate(&self, object: T) -> Result<T, Error> {
        let change = |next: &mut T| {
            let annotations = &mut next.metadata_mut().annotations;
            let mut value = serde_json::json!(annotations);
            super::merge(&mut value, serde_json::json!(object.metadata().annotations));
            *annotations = serde_json::from_value(value).unwrap();
        };
        self.update(object.metadata(), &change).await
    }

    async fn delete(&self, object: &T) -> Result<(), Error> {
        let change = |next: &mut T| {
            if !next.is_deleting() {
                next.metadata_mut().deletion_timestamp = Some(time::now());
                next.metadata_mut().generation += 1;
            }
        };
        self.update(object.metadata(), &change).await.map(drop)
    }

    fn watch(&self, name: Option<&str>) -> Watch<T> {
        let (sender, receiver) = mpsc::unbounded_channel();
        let link = self.link.clone();
        let name = name.map(str::to_owned);
        let mut closed = self.open.subscribe();
        tokio::spawn(async move {
            let table = T::table(&link.server);
            let mut changes = Changes {
                table,
                sender: &sender,
                reported: Rows::new(),
            };
            tokio::select! {
                () = sender.closed() => {}
                _ = closed.changed() => {}
                () = link.follow(table, name.as_deref(), |update| changes.apply(update)) => {}
            }
        });
        Watch(receiver)
    }
}

impl SimStore {
    /// Changes the stored object, if it still is the one that was `read`.
    async fn update<T: Kind>(
        &self,
        read: &Metadata,
        change: &(dyn Fn(&mut T) + Sync),
    ) -> Result<T, Error> {
        let name = &read.name;
        check_name(name)?;
        let update = |server: &ApiServer| {
            let table = T::table(server);
            let now = table
                .get(name)
                .ok_or_else(|| Error::NotFound(T::KIND, name.clone()))?;
            if now.metadata().resource_version != read.resource_version {
                return Err(Error::Conflict(T::KIND, name.clone()));
            }
            let mut next = T::clone(&now);
            change(&mut next);
            admit(&self.link.machine, &*now, &next)?;
            if next.is_deleting() && next.metadata().finalizers.is_empty() {
                sim::note(format_args!("store: {} {name} is removed", T::KIND));
                table.set(name, None);
            } else if next != *now {
                next.metadata_mut().resource_version = server.next_version();
                table.set(name, Some(next.clone()));
            }
            Ok(next)
        };
        self.link.write(update).await?
    }
}

/// Validates a change, and applies the chart's admission policy for agents.
fn admit<T: Kind>(machine: &str, now: &T, next: &T) -> Result<(), Error> {
    let [old, new] = [now, next].map(T::metadata);
    let refuse = |code, reason: &str, message: &str| {
        let error = Error::Refused {
            verb: "write".into(),
            path: format!("{}/{}", T::PLURAL, old.name),
            code,
            reason: reason.into(),
            message: message.into(),
        };
        sim::note(format_args!("store: {error}"));
        Err(error)
    };
    if let Some(rule) = now.broken_rule(next) {
        return refuse(422, "Invalid", rule);
    }
    if now.is_deleting()
        && new
            .finalizers
            .iter()
            .any(|one| !old.finalizers.contains(one))
    {
        return refuse(
            422,
            "Invalid",
            "an object that is being deleted gets no new finalizer",
        );
    }
    let suits_an_agent = now.owner().is_none_or(|owner| owner == machine)
        && new.generation == old.generation
        && new.annotations == old.annotations
        && (new.finalizers == old.finalizers || now.is_deleting());
    if HOSTS.contains(&machine) && !suits_an_agent {
        let message =
            "ValidatingAdmissionPolicy: an agent writes only the status of its own objects";
        return refuse(403, "Forbidden", message);
    }
    Ok(())
}

/// Reports each state once, so that a new list yields only the differences.
struct Changes<'a, T> {
    table: &'a Table<T>,
    sender: &'a mpsc::UnboundedSender<Change<T>>,
    reported: Rows<T>,
}

impl<T: Kind> Changes<'_, T> {
    fn apply(&mut self, update: Update<Arc<T>>) {
        match update {
            Update::One(name, Some(object)) => self.stored(name, object),
            Update::One(name, None) => self.removed(name),
            Update::All(all) => {
                let mut gone = Vec::from_iter(self.reported.keys().cloned());
                gone.retain(|name| all.iter().all(|(listed, _)| listed != name));
                for name in gone {
                    self.removed(name);
                }
                for (name, object) in all {
                    self.stored(name, object);
                }
            }
        }
    }

    fn stored(&mut self, name: String, object: Arc<T>) {
        match self.reported.get(&name) {
            Some(last) if Arc::ptr_eq(last, &object) => return,
            Some(last) if last.metadata().uid != object.metadata().uid => {
                self.removed(name.clone())
            }
            _ => {}
        }
        if self.table.is_readable(&name) {
            drop(self.sender.send(Change::Stored(object.clone())));
        }
        self.reported.insert(name, object);
    }

    fn removed(&mut self, name: String) {
        self.reported.remove(&name);
        drop(self.sender.send(Change::Removed(name)));
    }
}
