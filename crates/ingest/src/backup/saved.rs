//! Verifies and reads the collections of a backup directory. It changes nothing.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, ErrorKind, Seek, SeekFrom};
use std::path::Path;

use menzil_journal::backup::MANIFEST;

use super::frame::{Frame, Indexes, Key, RuleChange, Snapshot, damaged};
use super::{DOCUMENTS, INDEXES, RULES};
use crate::rules::Rules;
use crate::sqlite_directory;

/// The verified collections of a backup.
pub struct Saved {
    pub(super) is_sqlite: bool,
    damage: Vec<String>,
    documents: File,
    /// Each with the offset of its rows.
    snapshots: BTreeMap<Key, (Snapshot, u64)>,
    indexes: Vec<Indexes>,
    rules: Vec<RuleChange>,
}

impl Saved {
    /// Reads and checks everything. Returns `None` for a data directory, and for a backup of
    /// release 0.1.0.
    pub fn open(backup: &Path) -> Result<Option<Self>, String> {
        let directory = sqlite_directory(backup);
        if !backup.join(MANIFEST).exists() || !directory.exists() {
            return Ok(None);
        }
        let failed = |name: &str, error: io::Error| {
            let why = if error.kind() == ErrorKind::UnexpectedEof {
                "it is truncated".to_owned()
            } else {
                error.to_string()
            };
            format!(
                "collections/{name} is damaged or incomplete: {why}. Use another backup, or move \
                 the directory collections out of this one to restore everything else"
            )
        };
        let saved = Self::scan(&directory).map_err(|error| failed(DOCUMENTS, error))?;
        let indexes = read_indexes(&directory).map_err(|error| failed(INDEXES, error))?;
        let rules = read_rules(&directory).map_err(|error| failed(RULES, error))?;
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

    fn scan(directory: &Path) -> io::Result<Self> {
        let mut documents = File::open(directory.join(DOCUMENTS))?;
        let mut found = BTreeMap::new();
        let mut start = 0;
        let mut count = 0;
        loop {
            match Frame::read(&mut documents)? {
                Frame::Rows(rows) => count += rows.len() as u64,
                Frame::Series(_) => {}
                Frame::Snapshot(snapshot) if snapshot.rows == count => {
                    found.insert(snapshot.key.clone(), (snapshot, start));
                    start = documents.stream_position()?;
                    count = 0;
                }
                Frame::End {
                    is_sqlite,
                    snapshots,
                    damage,
                } if snapshots == found.len() && count == 0 => {
                    return Ok(Self {
                        is_sqlite,
                        damage,
                        documents,
                        snapshots: found,
                        indexes: Vec::new(),
                        rules: Vec::new(),
                    });
                }
                Frame::Snapshot(_) | Frame::End { .. } | Frame::Indexes(_) | Frame::Rules(_) => {
                    return Err(damaged("documents are missing"));
                }
            }
        }
    }

    pub(super) fn snapshot(&self, key: &Key) -> Option<&Snapshot> {
        self.snapshots.get(key).map(|(snapshot, _)| snapshot)
    }

    /// Reads the rows and the series of a snapshot, page by page.
    pub(super) fn pages(
        &self,
        key: &Key,
        each: &mut dyn FnMut(Frame) -> io::Result<()>,
    ) -> io::Result<()> {
        if let Some((_, start)) = self.snapshots.get(key) {
            let mut file = &self.documents;
            file.seek(SeekFrom::Start(*start))?;
            while let frame @ (Frame::Rows(_) | Frame::Series(_)) = Frame::read(&mut file)? {
                each(frame)?;
            }
        }
        Ok(())
    }

    /// The rules that a collection has had, each with the time from which they apply.
    pub(super) fn rules(&self, key: &Key) -> Vec<(u64, Rules)> {
        self.rules
            .iter()
            .filter(|change| change.key == *key)
            .map(|one| (one.since_ms, Rules::new(&one.rules, &key.collection)))
            .collect()
    }

    /// The last indexed paths of a collection that was deleted by its shard's record `deleted`.
    pub(super) fn paths(&self, key: &Key, deleted: u64) -> &[String] {
        let mut changes = self.indexes.iter();
        let last = changes.rfind(|change| change.key == *key && change.seen < deleted);
        last.map_or(&[], |change| &change.paths)
    }
}

fn read_indexes(directory: &Path) -> io::Result<Vec<Indexes>> {
    if let Frame::Indexes(indexes) = Frame::read(&mut File::open(directory.join(INDEXES))?)? {
        return Ok(indexes);
    }
    Err(damaged("it has other contents"))
}

fn read_rules(directory: &Path) -> io::Result<Vec<RuleChange>> {
    let mut file = match File::open(directory.join(RULES)) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        file => file?,
    };
    if let Frame::Rules(rules) = Frame::read(&mut file)? {
        return Ok(rules);
    }
    Err(damaged("it has other contents"))
}
