//! The operations of a store that a cluster needs, besides [`super::Copies`]: fencing for
//! PostgreSQL, and listing and deleting SQLite files.
//!
//! A sink is the storage of one virtual host's collections. All nodes share one PostgreSQL
//! database, so former leaders must be kept from writing. With SQLite, each node has its own files.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use super::{Database, Removable, Sink, Store, names, postgres, sqlite};
use crate::Error;

/// Lets only a current leader write to PostgreSQL. A connection takes the schema's lock from other
/// nodes of its cluster, and writes only if `check` succeeds once it has the lock. A former leader
/// therefore cannot write once its successor has written.
pub struct Fence {
    /// The cluster's ID.
    pub cluster: String,
    /// Proves that this node was the leader at some time during the call.
    pub check: Box<dyn Fn() -> Result<(), Error> + Send + Sync>,
}

impl Store {
    /// Describes where the collections are, without credentials. All nodes of a cluster must agree
    /// on it.
    pub fn location(&self) -> String {
        match &self.database {
            Database::Sqlite(_) => "SQLite files".to_owned(),
            Database::Postgres(server) => server.location(),
        }
    }

    /// The sink of a virtual host for one term as leader. Dropping it releases PostgreSQL's lock.
    pub fn fenced_sink(&self, vhost: &str, fence: Fence) -> Arc<dyn Sink> {
        self.removable_with_fence(vhost, fence)
    }

    /// Deletes all collections of a virtual host, like [`Store::drop_vhost`]. With PostgreSQL, it
    /// fails unless `fence` confirms the leadership.
    pub fn drop_vhost_fenced(&self, vhost: &str, fence: Fence) -> Result<(), Error> {
        self.removable_with_fence(vhost, fence).remove()
    }

    fn removable_with_fence(&self, vhost: &str, fence: Fence) -> Arc<dyn Removable> {
        let Database::Postgres(server) = &self.database else {
            return self.get_or_create_sink(vhost);
        };
        let server = Arc::clone(server);
        let schema = names::vhost_storage_name(vhost);
        Arc::new(postgres::Postgres::new(server, schema, Some(fence)))
    }

    /// Whether a virtual host has a SQLite file.
    pub fn has_file(&self, vhost: &str) -> bool {
        matches!(&self.database, Database::Sqlite(directory)
            if directory.join(Self::sqlite_file_name(vhost)).exists())
    }

    /// The names of the SQLite files of all virtual hosts, including files that should exist but
    /// are missing from the disk.
    pub fn files(&self) -> Result<Vec<String>, Error> {
        let Database::Sqlite(directory) = &self.database else {
            return Ok(Vec::new());
        };
        let mut names = match sqlite_file_names(directory) {
            Ok(names) => names,
            Err(error) if error.kind() == io::ErrorKind::NotFound => BTreeSet::new(),
            Err(error) => {
                let directory = directory.display();
                return Err(Error::Unavailable(format!(
                    "cannot read {directory}: {error}"
                )));
            }
        };
        names.extend(self.inventory.names());
        Ok(names.into_iter().collect())
    }

    /// Deletes one of [`Store::files`] if `is_unwanted` returns true. Nothing can write to the file
    /// during that call.
    pub fn remove_file(&self, file: &str, is_unwanted: &dyn Fn() -> bool) -> Result<(), Error> {
        let Database::Sqlite(directory) = &self.database else {
            return Ok(());
        };
        let mut sinks = self.sinks.lock();
        let found = sinks
            .iter()
            .find(|(vhost, _)| Self::sqlite_file_name(vhost) == file)
            .map(|(vhost, sink)| (vhost.clone(), Arc::clone(sink)));
        if let Some((vhost, sink)) = found {
            // The map and this function each hold one reference.
            let is_in_use = Arc::strong_count(&sink) > 2;
            if is_in_use {
                // The removal waits for running queries, which must not delay other virtual hosts.
                drop(sinks);
                return sink
                    .as_sqlite()
                    .map_or(Ok(()), |sqlite| sqlite.remove_if(is_unwanted));
            }
            sinks.remove(&vhost);
        }
        // `sinks` stays locked, so that no other thread can open the file meanwhile.
        sqlite::Sqlite::new(directory, file, &self.inventory).remove_if(is_unwanted)
    }
}

fn sqlite_file_names(directory: &Path) -> io::Result<BTreeSet<String>> {
    let mut names = BTreeSet::new();
    for entry in fs::read_dir(directory)? {
        if let Ok(name) = entry?.file_name().into_string()
            && name.starts_with("menzil")
            && name.ends_with(".sqlite")
        {
            names.insert(name);
        }
    }
    Ok(names)
}
