//! What the nodes of a cluster need of a store, besides [`super::Copies`].

use std::collections::BTreeSet;
use std::sync::Arc;
use std::{fs, io};

use super::{Database, Removable, Sink, Store, names, postgres, sqlite};
use crate::Error;

/// Lets only a current leader write to PostgreSQL. A connection takes the schema's lock from other
/// nodes of its cluster, and writes only if `check` succeeds once it has the lock. So no former
/// leader writes after its successor has.
pub struct Fence {
    /// The cluster's ID.
    pub cluster: String,
    /// Proves that this node was the leader at some time during the call.
    pub check: Box<dyn Fn() -> Result<(), Error> + Send + Sync>,
}

impl Store {
    /// Where the collections are, without credentials. All nodes of a cluster must have the same.
    pub fn location(&self) -> String {
        match &self.database {
            Database::Sqlite(_) => "SQLite files".to_owned(),
            Database::Postgres(server) => server.location(),
        }
    }

    /// The sink of a virtual host for one leadership. Dropping it releases PostgreSQL's lock.
    pub fn fenced_sink(&self, vhost: &str, fence: Fence) -> Arc<dyn Sink> {
        self.fenced(vhost, fence)
    }

    /// [`Store::drop_vhost`] in a cluster.
    pub fn drop_vhost_fenced(&self, vhost: &str, fence: Fence) -> Result<(), Error> {
        self.fenced(vhost, fence).remove()
    }

    fn fenced(&self, vhost: &str, fence: Fence) -> Arc<dyn Removable> {
        let Database::Postgres(server) = &self.database else {
            return self.removable(vhost);
        };
        let server = Arc::clone(server);
        let schema = names::of_vhost(vhost);
        Arc::new(postgres::Postgres::new(server, schema, Some(fence)))
    }

    /// Whether a virtual host has a SQLite file.
    pub fn has_file(&self, vhost: &str) -> bool {
        matches!(&self.database, Database::Sqlite(directory)
            if directory.join(Self::sqlite_file_name(vhost)).exists())
    }

    /// The names of the SQLite files of all virtual hosts, including those that are missing.
    pub fn files(&self) -> Result<Vec<String>, Error> {
        let Database::Sqlite(directory) = &self.database else {
            return Ok(Vec::new());
        };
        let list = || -> io::Result<Vec<_>> {
            let names = fs::read_dir(directory)?.map(|entry| Ok(entry?.file_name()));
            names.collect()
        };
        let names = match list() {
            Ok(names) => names,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            Err(error) => {
                let directory = directory.display();
                return Err(Error::Unavailable(format!(
                    "cannot read {directory}: {error}"
                )));
            }
        };
        let names = names.into_iter().filter_map(|name| name.into_string().ok());
        let is_ours = |name: &String| name.starts_with("menzil") && name.ends_with(".sqlite");
        let all: BTreeSet<_> = names
            .filter(is_ours)
            .chain(self.inventory.names())
            .collect();
        Ok(all.into_iter().collect())
    }

    /// Deletes one of [`Store::files`] if `is_unwanted`, which is asked while nothing can write to it.
    pub fn remove_file(&self, file: &str, is_unwanted: &dyn Fn() -> bool) -> Result<(), Error> {
        let Database::Sqlite(directory) = &self.database else {
            return Ok(());
        };
        let mut sinks = self.sinks.lock();
        let found = sinks
            .iter()
            .find(|(vhost, _)| Self::sqlite_file_name(vhost) == file);
        if let Some((vhost, sink)) = found.map(|(vhost, sink)| (vhost.clone(), Arc::clone(sink))) {
            if Arc::strong_count(&sink) > 2 {
                // It waits for running queries, which must not delay other virtual hosts.
                drop(sinks);
                return sink
                    .as_sqlite()
                    .map_or(Ok(()), |one| one.remove_if(is_unwanted));
            }
            sinks.remove(&vhost);
        }
        sqlite::Sqlite::new(directory, file, &self.inventory).remove_if(is_unwanted)
    }
}
