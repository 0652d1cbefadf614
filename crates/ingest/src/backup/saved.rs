//! Verifies and reads the collections of a backup directory. It changes nothing.
//!
//! A snapshot is the backup's copy of one collection. The module `frame` defines the file format.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, ErrorKind, Seek, SeekFrom};
use std::path::Path;

use menzil_journal::backup::MANIFEST;

use super::frame::{Frame, Indexes, Key, RuleChange, Snapshot, damage_error};
use super::{DOCUMENTS, INDEXES, RULES};
use crate::sqlite_directory;

/// The verified collections of a backup.
pub struct Saved {
    pub(super) is_sqlite: bool,
    damage: Vec<String>,
    documents: File,
    /// The snapshots, each with the offset of its rows in `documents`.
    snapshots: BTreeMap<Key, (Snapshot, u64)>,
    indexes: Vec<Indexes>,
    rules: Vec<RuleChange>,
}

impl Saved {
    /// Opens a backup and verifies all its files of collections. Returns `None` if `backup` is a
    /// plain data directory, or a backup of release 0.1.0, which has no collections.
    pub fn open(backup: &Path) -> Result<Option<Self>, String> {
        let directory = sqlite_directory(backup);
        if !backup.join(MANIFEST).exists() || !directory.exists() {
            return Ok(None);
        }
        let describe_damage = |name: &str, error: io::Error| {
            let reason = if error.kind() == ErrorKind::UnexpectedEof {
                "it is truncated".to_owned()
            } else {
                error.to_string()
            };
            format!(
                "collections/{name} is damaged or incomplete: {reason}. Use another backup, or move \
                 the directory collections out of this one to restore everything else"
            )
        };

        let saved = Self::scan(&directory).map_err(|error| describe_damage(DOCUMENTS, error))?;
        let indexes = read_indexes(&directory).map_err(|error| describe_damage(INDEXES, error))?;
        let rules = read_rules(&directory).map_err(|error| describe_damage(RULES, error))?;
        Ok(Some(Self {
            indexes,
            rules,
            ..saved
        }))
    }

    /// The server's files that were missing or damaged, so that the backup may lack documents.
    #[doc(hidden)]
    pub fn damage(&self) -> &[String] {
        &self.damage
    }

    /// Verifies the file of documents and locates its snapshots. The indexes and rules of the
    /// result are left empty.
    fn scan(directory: &Path) -> io::Result<Self> {
        let mut documents = File::open(directory.join(DOCUMENTS))?;
        let mut snapshots_by_key = BTreeMap::new();
        let mut rows_offset = 0;
        let mut row_count = 0;
        loop {
            match Frame::read(&mut documents)? {
                Frame::Rows(rows) => row_count += rows.len() as u64,
                Frame::Series(_) => {}
                Frame::Snapshot(snapshot) if snapshot.rows == row_count => {
                    snapshots_by_key.insert(snapshot.key.clone(), (snapshot, rows_offset));
                    rows_offset = documents.stream_position()?;
                    row_count = 0;
                }
                Frame::End {
                    is_sqlite,
                    snapshots,
                    damage,
                    ..
                } if snapshots == snapshots_by_key.len() && row_count == 0 => {
                    return Ok(Self {
                        is_sqlite,
                        damage,
                        documents,
                        snapshots: snapshots_by_key,
                        indexes: Vec::new(),
                        rules: Vec::new(),
                    });
                }
                Frame::Snapshot(_) | Frame::End { .. } | Frame::Indexes(_) | Frame::Rules(_) => {
                    return Err(damage_error("documents are missing"));
                }
            }
        }
    }

    pub(super) fn snapshot(&self, key: &Key) -> Option<&Snapshot> {
        self.snapshots.get(key).map(|(snapshot, _)| snapshot)
    }

    /// Reads the rows and the time series of a snapshot, frame by frame.
    pub(super) fn read_pages(
        &self,
        key: &Key,
        visit: &mut dyn FnMut(Frame) -> io::Result<()>,
    ) -> io::Result<()> {
        if let Some((_, rows_offset)) = self.snapshots.get(key) {
            let mut file = &self.documents;
            file.seek(SeekFrom::Start(*rows_offset))?;
            while let frame @ (Frame::Rows(_) | Frame::Series(_)) = Frame::read(&mut file)? {
                visit(frame)?;
            }
        }
        Ok(())
    }

    /// The ingest rules that the backup has observed for a collection, oldest first.
    pub(super) fn rule_changes(&self, key: &Key) -> impl Iterator<Item = &RuleChange> {
        self.rules.iter().filter(move |change| change.key == *key)
    }

    /// Returns the paths that were last indexed in a collection. `deletion_index` is the index of
    /// the journal record that deletes the collection; later changes belong to a successor of the
    /// same name.
    pub(super) fn indexed_paths(&self, key: &Key, deletion_index: u64) -> &[String] {
        self.indexes
            .iter()
            .rfind(|change| change.key == *key && change.seen < deletion_index)
            .map_or(&[], |change| &change.paths)
    }
}

fn read_indexes(directory: &Path) -> io::Result<Vec<Indexes>> {
    if let Frame::Indexes(indexes) = Frame::read(&mut File::open(directory.join(INDEXES))?)? {
        return Ok(indexes);
    }
    Err(damage_error("it has other contents"))
}

fn read_rules(directory: &Path) -> io::Result<Vec<RuleChange>> {
    let mut file = match File::open(directory.join(RULES)) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        file => file?,
    };
    if let Frame::Rules(rules) = Frame::read(&mut file)? {
        return Ok(rules);
    }
    Err(damage_error("it has other contents"))
}
