//! Builds the history of a new writer, and keeps it in the file `backup-history`.

use std::cmp::Reverse;
use std::fs;
use std::ops::Range;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::{Account, History, Origin, Predecessor, Summary};
use crate::archive::Archive;
use crate::begun_uploads::BegunUploads;
use crate::error::Error;
use crate::format::State;
use crate::target::write_json;

const FILE: &str = "backup-history";
/// The maximum number of other writers that a history records.
pub(super) const OTHERS_MAX: usize = 64;

/// A history that is being derived from another.
pub(crate) struct Descent(History);

/// A data directory's copy of its history. It can be older than the store's.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct HistoryFile {
    /// The ID of the writer; empty until the directory has connected to a store.
    pub(crate) id: String,
    /// The store to which the directory last connected, or from which it was restored.
    pub(crate) url: String,
    pub(crate) is_encrypted: bool,
    /// Whether no server has started since the restore, so that `state` has no position yet.
    pub(crate) is_unused: bool,
    pub(crate) is_repaired: bool,
    /// The runs of the writer, if a repair or another key has ended it.
    pub(crate) runs: Vec<u64>,
    /// The last uploads of those runs.
    pub(crate) begun: Option<BegunUploads>,
    /// The batches that each of the last starts has written, oldest first.
    pub(crate) starts: Vec<Range<u64>>,
    /// The time up to which the server or its restore found all other histories replaced, or 0.
    pub(crate) unrivalled_ms: u64,
    /// The history, with the position up to which the journal was examined.
    pub(crate) state: State,
}

impl Descent {
    /// Begins a history that contains all of `from`.
    pub(crate) fn new(origin: Origin, from: &Summary) -> Self {
        let mut others = from.accounts.clone();
        for (_, account) in others
            .iter_mut()
            .filter(|(id, _)| from.writer_ids.contains(*id))
        {
            account.depth = from.depth + 1;
        }
        let cluster = (!from.writer_ids.contains(&from.id)).then_some(&from.id);
        Self(History {
            origin,
            clusters: cluster
                .into_iter()
                .chain(&from.clusters)
                .take(OTHERS_MAX)
                .cloned()
                .collect(),
            predecessor: Some(Predecessor {
                id: from.id.clone(),
                time_ms: from.time_ms,
            }),
            depth: from.depth + 1,
            others,
            has_empty_start: from.has_empty_start,
            replaced_until_ms: from.replaced_until_ms,
            ..History::default()
        })
    }

    /// Continues a history in order to give others up.
    pub(crate) fn amend(history: History) -> Self {
        Self(history)
    }

    /// Records that the history may have only a part of its ancestors, up to `time_ms`.
    pub(crate) fn cut(mut self, time_ms: u64) -> Self {
        for account in self.0.others.values_mut() {
            account.contained_batch = 0;
        }
        if let Some(predecessor) = &mut self.0.predecessor {
            predecessor.time_ms = time_ms;
        }
        self
    }

    /// Claims the ancestor `id` only up to `last_batch` and `end_ms`. The later changes in the
    /// journal become this history's own.
    pub(crate) fn limit(mut self, id: &str, last_batch: u64, end_ms: u64) -> Self {
        let Some(account) = self.0.others.get_mut(id) else {
            return self;
        };
        account.contained_batch = account.contained_batch.min(last_batch);
        account.accounted_batch = account.accounted_batch.min(last_batch);
        account.end_ms = account.end_ms.min(end_ms);
        if let Some(writes) = &mut account.writes {
            let own = &mut self.0.writes;
            if writes.last_batch > last_batch {
                own.last_batch = std::mem::replace(&mut writes.last_batch, last_batch);
                own.is_uncertain = true;
            }
            if writes.minor_batch > last_batch {
                own.minor_batch = std::mem::replace(&mut writes.minor_batch, last_batch);
            }
        }
        self
    }

    /// Records that the ancestor `id` has uploaded more than this directory has.
    pub(crate) fn roll_back(mut self, id: &str) -> Self {
        if let Some(account) = self.0.others.get_mut(id) {
            account.is_rolled_back = true;
        }
        self
    }

    /// Records an operator's decision against what these histories have so far.
    pub(crate) fn give_up(mut self, histories: &[Summary]) -> Self {
        for history in histories {
            self.0.depth = self.0.depth.max(history.depth + 1);
            if history.error.is_some() {
                let account = self.0.others.entry(history.id.clone()).or_default();
                account.depth = self.0.depth;
            }
            for (id, account) in &history.accounts {
                let depth = if history.writer_ids.contains(id) {
                    history.depth + 1
                } else {
                    account.depth
                };
                let given_up = Account {
                    writes: None,
                    contained_batch: 0,
                    depth,
                    ..*account
                };
                self.0
                    .others
                    .entry(id.clone())
                    .or_default()
                    .merge(&given_up);
            }
        }
        // This comes after the merges, because another history may know only an earlier end.
        for (id, end_ms) in histories.iter().flat_map(|history| &history.unknown_ends) {
            self.0.others.entry(id.clone()).or_default().end_ms = *end_ms;
        }
        // A history that no other one continues is reachable only through its own account.
        let is_last = |one: &&Summary| {
            !histories
                .iter()
                .any(|other| other.id != one.id && other.succeeds(one) && other.replaces(one))
        };
        for id in histories
            .iter()
            .filter(is_last)
            .flat_map(|one| &one.writer_ids)
        {
            self.0.others.entry(id.clone()).or_default().depth = self.0.depth;
        }
        self
    }

    pub(crate) fn finish(self) -> History {
        let mut others: Vec<_> = self.0.others.into_iter().collect();
        others.sort_by_key(|(_, account)| {
            Reverse((account.depth, account.writes.is_some(), account.end_ms))
        });
        others.truncate(OTHERS_MAX);
        History {
            others: others.into_iter().collect(),
            ..self.0
        }
    }

    /// Returns the file for a directory that was restored from `archive`.
    pub(crate) fn into_file(self, archive: &Archive) -> HistoryFile {
        HistoryFile {
            url: archive.to_string(),
            is_encrypted: archive.envelope.is_encrypted(),
            is_unused: true,
            state: State {
                history: Some(self.finish()),
                ..State::default()
            },
            ..HistoryFile::default()
        }
    }
}

impl HistoryFile {
    pub(crate) fn load(data_dir: &Path) -> Option<Self> {
        serde_json::from_slice(&fs::read(data_dir.join(FILE)).ok()?).ok()
    }

    pub(crate) fn store(&self, data_dir: &Path) -> Result<(), Error> {
        write_json(&data_dir.join(FILE), self)
    }
}
