//! Checks and repairs the SQLite files of a data directory while no server writes to them.
//!
//! Invariant: a file that is missing or damaged is never replaced by an empty one silently. A
//! cluster member fetches the documents from other nodes, and a single node does not start until a
//! repair has accepted the loss.
//!
//! Each virtual host with collections (tables of documents) has one file. The inventory lists the
//! files that must exist. A backlog is the queue in the journal in which messages wait to be stored
//! in a collection.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use menzil_base::{log, trial};
use menzil_core::{BacklogView, Shard};
use menzil_documents::Error;
use menzil_documents::sink::{CollectionFile, Store};
use menzil_model::{Name, text_of};
use menzil_node::driver::Node;
use menzil_node::startup::lock_directory;

use crate::{identity, sqlite_directory};

/// At startup, files are checked completely up to this total size, smallest first. The others are
/// checked completely in the background.
const STARTUP_CHECK_BYTES_MAX: u64 = 64 << 20;

/// The SQLite files of a data directory.
pub struct CollectionFiles {
    data_dir: PathBuf,
    store: Store,
    /// Whether the directory belongs to a member of a cluster.
    is_member: bool,
    /// The files of the virtual hosts that have collections, by name.
    needed: BTreeMap<String, NeededFile>,
}

struct NeededFile {
    vhost: String,
    /// Whether the journal shows that documents were stored.
    has_documents: bool,
}

/// A file that is missing, damaged or incomplete.
pub struct Problem {
    /// Describes the problem in a sentence without a full stop.
    pub text: String,
    /// Whether documents are certainly affected. A directory of release 0.2.0 does not record
    /// whether it used PostgreSQL, in which case no file is expected.
    pub is_certain: bool,
    file: CollectionFile,
}

impl CollectionFiles {
    /// Opens the files without changing them. `vhosts` has the backlogs of each virtual host in the
    /// journal.
    pub fn open(
        data_dir: &Path,
        is_member: bool,
        vhosts: impl IntoIterator<Item = (Name, Vec<BacklogView>)>,
    ) -> Result<Self, Error> {
        let mut needed = BTreeMap::new();
        for (name, backlogs) in vhosts {
            if backlogs.is_empty() {
                continue;
            }
            let file = NeededFile {
                vhost: text_of(name.as_bytes()),
                // A backlog that has had entries and is now empty has passed them on to the file.
                has_documents: backlogs
                    .iter()
                    .any(|backlog| backlog.last.0 > 0 && backlog.head.is_none()),
            };
            needed.insert(Store::sqlite_file_name(&file.vhost), file);
        }
        Ok(Self {
            data_dir: data_dir.to_owned(),
            store: Store::sqlite_with_inventory(&sqlite_directory(data_dir))?,
            is_member,
            needed,
        })
    }

    /// Reads every file completely, and returns the problems that it finds.
    pub fn verify(&self) -> Result<Vec<Problem>, Error> {
        let mut problems = self.missing_files()?;
        for (name, file) in self.files_to_keep()? {
            let is_thorough = true;
            let text = match file.inspect(is_thorough)? {
                Some(damage) => damage,
                None if file.is_fetching() => {
                    format!("collections/{name} has not been fetched completely")
                }
                None => continue,
            };
            problems.push(self.new_problem(&name, file, &text));
        }
        Ok(problems)
    }

    /// Repairs the files by giving up the lost documents, and returns a report. A cluster member's
    /// file is left alone until the member has tried to fetch a new copy.
    pub fn repair(&self) -> Result<Vec<String>, Error> {
        let _lock = lock_directory(&self.data_dir).map_err(Error::Unavailable)?;
        let mut report = Vec::new();
        for Problem { text, file, .. } in self.verify()? {
            report.push(text);
            if self.is_member && !file.is_fetching() {
                report.push("effect: none; at its start, the node fetches a new copy".to_owned());
            } else {
                report.extend(file.repair()?.iter().map(|line| format!("effect: {line}")));
            }
        }
        Ok(report)
    }

    /// Adds the intact files to the inventory, and returns the problems that prevent a start.
    fn check_at_startup(&self) -> Result<Vec<Problem>, Error> {
        let mut problems = self.missing_files()?;
        let mut files = self.files_to_keep()?;
        let mut bytes = 0;
        files.sort_by_key(|(_, file)| file.bytes());
        let mut intact = Vec::new();
        for (name, file) in files {
            bytes += file.bytes();
            let is_thorough = bytes <= STARTUP_CHECK_BYTES_MAX;
            match file.inspect(is_thorough) {
                Ok(None) => intact.push(file),
                Ok(Some(text)) => problems.push(self.new_problem(&name, file, &text)),
                // The node can start: the messages for this file wait in the journal.
                Err(error) => warn(&error),
            }
        }

        if self.is_member {
            for problem in problems.drain(..) {
                discard_for_refetch(&problem.file, &problem.text)?;
            }
        }
        if problems.is_empty() {
            // Only warn about a failure, because a full disk must not prevent the start.
            self.update_inventory(&intact)
                .unwrap_or_else(|error| warn(&error));
        }
        Ok(problems)
    }

    /// Lists the intact files in the inventory, and deletes the empty files that are not needed.
    fn update_inventory(&self, intact: &[CollectionFile]) -> Result<(), Error> {
        intact
            .iter()
            .try_for_each(CollectionFile::record_in_inventory)?;
        if !self.needed.is_empty() {
            self.store.store_inventory()?;
        }
        for name in self.store.files()? {
            if !self.must_keep(&name)
                && let Some(file) = self.store.closed_file(&name)
            {
                file.remove_if_empty()?;
            }
        }
        Ok(())
    }

    fn files_to_keep(&self) -> Result<Vec<(String, CollectionFile)>, Error> {
        let files = self
            .store
            .files()?
            .into_iter()
            .filter(|name| self.must_keep(name))
            .filter_map(|name| {
                let file = self.store.closed_file(&name)?;
                Some((name, file))
            });
        Ok(files.collect())
    }

    /// Whether a file must be kept. A cluster member keeps all files, because they can contain
    /// collections that its journal does not have yet.
    fn must_keep(&self, name: &str) -> bool {
        self.is_member || self.needed.contains_key(name)
    }

    /// Finds the missing files of a directory without an inventory, where only the journal shows
    /// that they existed.
    fn missing_files(&self) -> Result<Vec<Problem>, Error> {
        // The identity file is created for PostgreSQL, so its presence shows that the collections
        // are in PostgreSQL.
        if self.is_member || self.store.has_inventory() || identity::path(&self.data_dir).exists() {
            return Ok(Vec::new());
        }
        let known = self.store.files()?;
        let is_certain = sqlite_directory(&self.data_dir).exists();
        let mut problems = Vec::new();
        for (name, needed) in &self.needed {
            if needed.has_documents
                && !known.contains(name)
                && let Some(file) = self.store.closed_file(name)
            {
                let mut problem =
                    self.new_problem(name, file, &format!("collections/{name} is missing"));
                problem.is_certain = is_certain;
                problems.push(problem);
            }
        }
        Ok(problems)
    }

    fn new_problem(&self, name: &str, file: CollectionFile, text: &str) -> Problem {
        let text = match self.needed.get(name) {
            Some(NeededFile { vhost, .. }) => {
                format!("{text} (documents of virtual host {vhost:?})")
            }
            None => text.to_owned(),
        };
        Problem {
            text,
            is_certain: true,
            file,
        }
    }
}

/// Opens the store of a node that has opened its journal. Fails if documents have been lost.
pub fn open_store(node: &Node) -> Result<Store, String> {
    let data_dir = &node.settings.data_dir;
    let url = &node.settings.ingest_url;
    if !url.is_empty() {
        let store = if trial::is_active() {
            Store::postgres_unavailable(url, trial::REFUSAL)
        } else {
            Store::postgres_with_identity(url, identity::load(data_dir)?)
        };
        return store.map_err(|error| format!("ingest_url: {error}"));
    }

    let dir = data_dir.display();
    let describe_error = |error: Error| format!("data directory {dir}: {error}");
    let vhosts = node
        .shards
        .all()
        .map(|shard| (shard.name.clone(), shard.inspect(Shard::backlogs)));
    let files =
        CollectionFiles::open(data_dir, node.cluster.is_some(), vhosts).map_err(describe_error)?;
    let problems = files.check_at_startup().map_err(describe_error)?;
    if problems.is_empty() {
        return Ok(files.store);
    }
    let texts: Vec<_> = problems.into_iter().map(|problem| problem.text).collect();
    Err(format!(
        "data directory {dir}: {}. Put the files back or restore a backup; or keep a copy and run \
         `menzil journal repair {dir}` to continue without the lost documents",
        texts.join("; ")
    ))
}

/// Discards a member's lost file, so that its documents are fetched from other nodes.
pub(crate) fn discard_for_refetch(file: &CollectionFile, reason: &str) -> Result<(), Error> {
    log::warn(
        "a file of collections is lost; fetching its documents from other nodes",
        &[("why", &reason)],
    );
    file.quarantine_for_refetch()
}

fn warn(error: &Error) {
    log::warn(
        "cannot check or list a file of collections",
        &[("why", &error.to_string())],
    );
}
