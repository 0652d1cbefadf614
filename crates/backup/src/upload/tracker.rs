//! Keeps the history of a running server, and continues it when the backup takes a new ID.
//!
//! Invariant: a new writer claims only the part of its predecessor that is known to be in this
//! journal. Everything later counts as its own writes.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use menzil_base::clock::system_ms;
use menzil_base::{host, log};
use menzil_journal::backup::TailPosition;
use menzil_node::cluster::state::Cluster;
use menzil_node::driver::Node;

use super::counter::WriteCounter;
use super::{Uploader, cluster_encryption};
use crate::archive::Archive;
use crate::error::Error;
use crate::format::{ClusterState, Continuation, State};
use crate::history::{Descent, History, HistoryFile, Origin, Start, Summary};
use crate::identity::Identity;
use crate::survey::{Writer, read_writers};

/// The file that records that the store lost this directory's backup, until an operator deletes it.
pub const VANISHED_FILE: &str = "backup-vanished";
const STORE_EVERY: Duration = Duration::from_mins(1);
/// The number of starts whose batches are remembered, in case they ended before their upload.
const STARTS_MAX: usize = 16;

/// What a data directory had before the server started.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum DirectoryContents {
    Nothing,
    /// Only the credentials that `menzil cluster init` creates.
    Credentials,
    Journal,
}

pub(super) struct HistoryTracker<'a> {
    uploader: &'a Uploader<'a>,
    pub(super) counter: WriteCounter,
    /// The contents of the file as of the last connection to the store.
    file: HistoryFile,
    /// Why the backup has taken a new ID, if it has.
    next_origin: Origin,
    stored_at: Instant,
}

/// Records where the history of a new or restored directory begins. Call it after recovery and
/// before clients can connect, even if the server has no backup.
pub fn record_start(node: &Arc<Node>, contents: DirectoryContents) -> Start {
    let data_dir = &node.settings.data_dir;
    let is_new = contents != DirectoryContents::Journal;
    // In this order, a commit between the two calls cannot extend the range backward.
    let batch_count = node.journal.counters().batches;
    let mark = node.journal.tail().position().clone();
    let next_batch = mark.last_batch + 1;

    let mut file = HistoryFile::load(data_dir);
    if is_new && (file.is_some() || !node.settings.backup_url.is_empty()) {
        let has_joined = node.cluster.is_some() && contents == DirectoryContents::Nothing;
        let history = file
            .insert(HistoryFile::default())
            .state
            .history
            .insert(History::default());
        history.origin = if has_joined {
            Origin::Join
        } else {
            Origin::New
        };
    }
    let mut batches = file.as_ref().map_or_default(|file| file.starts.clone());
    // The file is newer than the journal if only the journal was rolled back.
    batches.retain(|range| range.end <= next_batch);
    // A member can receive the writes of other members' clients while it starts.
    if node.cluster.is_none() && batch_count > 0 {
        batches.push(next_batch.saturating_sub(batch_count)..next_batch);
        batches.drain(..batches.len().saturating_sub(STARTS_MAX));
    }
    if let Some(mut file) = file {
        if is_new || file.is_unused {
            file.is_unused = false;
            file.state.history.get_or_insert_default().counted_batch = mark.last_batch;
            file.state.mark = mark;
        }
        file.starts.clone_from(&batches);
        store_or_warn(&file, data_dir);
    }
    cluster_encryption::start(node);
    Start {
        batches,
        new_member_at: (is_new && node.cluster.is_some()).then(Instant::now),
    }
}

/// Whether the data directory has had a backup in `archive`, or was restored from it.
pub fn has_used_store(data_dir: &Path, archive: &Archive) -> bool {
    match HistoryFile::load(data_dir) {
        Some(file) => file.url == archive.to_string(),
        // Release 0.3.0 did not record the URL.
        None => Identity::read(data_dir).is_some_and(|identity| identity.has_base),
    }
}

/// Without the file, later starts only count more writes than there were.
fn store_or_warn(file: &HistoryFile, data_dir: &Path) {
    if let Err(error) = file.store(data_dir) {
        log::warn(
            "cannot record the history of the backup",
            &[("why", &error.to_string())],
        );
    }
}

impl<'a> HistoryTracker<'a> {
    pub(super) fn new(uploader: &'a Uploader<'a>, identity: &Identity) -> Self {
        let previous = identity.previous.as_ref();
        let mut file =
            HistoryFile::load(&uploader.node.settings.data_dir).unwrap_or_else(|| HistoryFile {
                id: previous
                    .map_or(&identity.id, |previous| &previous.id)
                    .clone(),
                ..HistoryFile::default()
            });
        if let Some(previous) = previous {
            file.is_encrypted |= previous.is_encrypted;
            file.runs.clone_from(&previous.runs);
            file.begun = previous.begun;
        }
        let mut history = file.state.history.clone().unwrap_or_default();
        let mut mark = file.state.mark.clone();
        if file.state.history.is_none() || file.is_unused {
            mark = uploader.node.journal.tail().position().clone();
            history.assume_write(mark.last_batch);
        }
        let next_origin = match previous {
            _ if file.is_repaired => Origin::Repair,
            Some(previous) if previous.is_same_directory => Origin::Reconfiguration,
            Some(_) | None => Origin::Copy,
        };
        let start = uploader.monitor.histories.start();
        Self {
            uploader,
            counter: WriteCounter::new(history, mark, start),
            file,
            next_origin,
            stored_at: Instant::now(),
        }
    }

    /// Fails if this server would begin a backup in plain text after an encrypted one.
    pub(super) fn check_encryption(&self, identity: &Identity) -> Result<(), Error> {
        let archive = self.uploader.archive;
        if archive.envelope.is_encrypted() || self.uploader.node.settings.backup_allow_unencrypted {
            return Ok(());
        }
        let is_known_store = self.file.url.is_empty() || self.file.url == archive.to_string();
        if identity.has_base && is_known_store {
            return Ok(());
        }
        if self.file.is_encrypted || cluster_encryption::is_key_needed(self.uploader.node) {
            return Err(Error::EncryptionRemoved);
        }
        let writers = read_writers(archive, &archive.list_writer_ids()?)?;
        // An operator has already accepted plain text after the backups that this one continues.
        let unknown = writers
            .iter()
            .filter(|writer| !self.counter.history.others.contains_key(&writer.id));
        for writer in unknown {
            if writer.needs_key(archive)? {
                return Err(Error::EncryptionRemoved);
            }
        }
        Ok(())
    }

    /// Records that the store has no base of this backup, which therefore takes a new ID.
    pub(super) fn record_missing_backup(&mut self, identity: &Identity) {
        self.next_origin = Origin::NewStore;
        self.file.begun = identity.begun;
        let data_dir = &self.uploader.node.settings.data_dir;
        if has_used_store(data_dir, self.uploader.archive) {
            // The loss is also logged, in case the file cannot be written.
            let _ = fs::write(data_dir.join(VANISHED_FILE), &identity.id);
        }
    }

    /// Records that another process has continued the backup. `shared` is the last state that this
    /// directory may have uploaded before that.
    pub(super) fn record_divergence(&mut self, shared: Option<&State>) {
        self.next_origin = Origin::Copy;
        if !shared.is_some_and(|state| self.continue_if_in_journal(state)) {
            self.return_to_file();
        }
    }

    fn return_to_file(&mut self) {
        self.counter.history = self.file.state.history.clone().unwrap_or_default();
        self.counter.mark = self.file.state.mark.clone();
    }

    /// Takes over the last state that the store has of this directory's writer `id`.
    pub(super) fn resume(&mut self, id: &str, state: &State, continues_log: bool) {
        let is_later = state.mark.last_batch >= self.counter.mark.last_batch;
        if continues_log || is_later || self.file.id != id || self.file.state.history.is_none() {
            id.clone_into(&mut self.file.id);
            self.continue_from(state);
        }
    }

    fn continue_from(&mut self, state: &State) {
        let stored = History::of(state);
        let local = &mut self.counter.history;
        if state.history.is_none() && local.predecessor.is_some() {
            // Release 0.3.0 has run in between, and has left the descent out.
            local.assume_write(state.mark.last_batch);
        } else {
            *local = stored;
        }
        self.counter.mark = state.mark.clone();
        self.file.state.cluster.clone_from(&state.cluster);
    }

    fn continue_if_in_journal(&mut self, state: &State) -> bool {
        let mut tail = self.uploader.node.journal.tail();
        let is_at_end = tail.position().last_batch == state.mark.last_batch;
        let is_in_journal = tail.resume(state.mark.clone()).unwrap_or(false)
            && (is_at_end || matches!(tail.next_step(), Ok(Some(_))));
        if is_in_journal {
            self.continue_from(state);
        }
        is_in_journal
    }

    /// Returns the point of this store from which the directory was restored, unless the directory
    /// has connected to a store or was repaired since.
    pub(super) fn restored_point(&self) -> Option<&Continuation> {
        if self.file.is_repaired || self.file.url != self.uploader.archive.to_string() {
            return None;
        }
        self.file.state.continues.as_ref()
    }

    /// Returns the history with which the writer `id` begins to upload at `mark`.
    pub(super) fn connect(&mut self, id: &str, mark: &TailPosition) -> Result<History, Error> {
        let Uploader { node, archive, .. } = *self.uploader;
        if self.file.id.is_empty() {
            if self.counter.history.origin == Origin::New && self.has_other_histories()? {
                self.counter.history.origin = Origin::Empty;
            }
            // A restored directory can start with another key than the restore had.
            if self.unrivalled_ms() > 0 {
                let writers = read_writers(archive, &archive.list_writer_ids()?)?;
                if writers.iter().any(Writer::has_other_key_or_format) {
                    self.record_unreadable(&writers);
                }
            }
        } else if self.file.id != id {
            self.branch(mark)?;
        }
        id.clone_into(&mut self.file.id);
        self.follow_cluster()?;
        if node.cluster.is_some() && self.file.url != archive.to_string() {
            self.find_earlier_rollbacks()?;
        }
        self.counter.catch_up(node, mark);
        self.file = HistoryFile {
            id: id.to_owned(),
            url: archive.to_string(),
            is_encrypted: archive.envelope.is_encrypted(),
            state: self.state(),
            starts: std::mem::take(&mut self.file.starts),
            unrivalled_ms: self.unrivalled_ms(),
            ..HistoryFile::default()
        };
        self.store();
        Ok(self.advance(mark))
    }

    fn cluster_id(&self) -> Option<String> {
        let cluster = self.uploader.node.cluster.as_ref()?;
        Some(cluster.peers.credentials().cluster_id().to_owned())
    }

    fn has_other_histories(&self) -> Result<bool, Error> {
        let archive = self.uploader.archive;
        let writers = read_writers(archive, &archive.list_writer_ids()?)?;
        let own = self.cluster_id();
        Ok(writers
            .iter()
            .any(|writer| writer.has_uploaded_base() && Some(writer.source_id()) != own.as_deref()))
    }

    /// Begins a history that descends from the directory's previous writer.
    fn branch(&mut self, mark: &TailPosition) -> Result<(), Error> {
        let Uploader { node, archive, .. } = *self.uploader;
        let old_id = self.file.id.clone();
        let writers = read_writers(archive, &archive.list_writer_ids()?)?;
        let old = writers.iter().find(|writer| writer.id == old_id);
        // With another tail, the state counts writes that are beyond its position.
        let old_state = old
            .filter(|writer| matches!(writer.tail, crate::tail::Tail::Whole))
            .and_then(|writer| writer.state.as_ref().ok());
        let has_no_record = self.file.state.history.is_none();
        let is_outdated = old.is_some_and(|old| !self.has_written_end_of(old));
        let origin = if self.next_origin == Origin::Reconfiguration && is_outdated {
            Origin::Copy
        } else {
            self.next_origin
        };
        let has_old_end = if origin == Origin::Copy {
            old_state.is_some_and(|state| self.continue_if_in_journal(state))
        } else {
            origin == Origin::NewStore || !is_outdated
        };
        if matches!(origin, Origin::Reconfiguration | Origin::NewStore) {
            self.counter.catch_up(node, mark);
        } else if !has_old_end && has_no_record {
            self.return_to_file();
        }
        if has_no_record && let Some(old) = old {
            self.counter.history.writes.unrecorded_ms = old.time_ms;
        }

        let mut state = self.state();
        if !has_old_end {
            state.time_ms = self.file.state.time_ms;
        }
        let mut descent = Descent::new(origin, &Summary::of_states([(&*old_id, &state)]));
        if old.is_none()
            && let Some(begun) = self.file.begun
        {
            // If this directory is a snapshot, the old writer has continued in another store.
            let recorded = &self.file.state;
            descent = descent.limit(
                &old_id,
                begun.last_batch.max(recorded.mark.last_batch),
                begun.time_ms.max(recorded.time_ms),
            );
        }
        if is_outdated && !has_old_end {
            descent = descent.roll_back(&old_id);
        }
        if origin == Origin::Repair {
            descent = descent.cut(state.time_ms);
        }
        if has_old_end && (origin == Origin::Repair || old.is_some_and(|old| old.state.is_err())) {
            descent = descent.give_up(&Summary::of_writers(old));
        }
        self.counter.history = descent.finish();
        self.record_unreadable(&writers);
        if origin == Origin::Repair {
            self.counter.history.assume_write(mark.last_batch);
            self.counter.advance(mark);
        }
        Ok(())
    }

    /// Whether this directory has uploaded the newest object of `old`, as far as its key shows.
    /// Otherwise the directory is an outdated copy or snapshot.
    fn has_written_end_of(&self, old: &Writer) -> bool {
        old.last_run()
            .is_some_and(|run| self.file.runs.contains(&run))
            && self
                .file
                .begun
                .is_none_or(|begun| begun.covers(&old.bases, old.log_end()))
    }

    /// Records the end of the writers that have another key or have lost their bases, and that have
    /// not continued since this server found that it had replaced them.
    fn record_unreadable(&mut self, writers: &[Writer]) {
        let unrivalled_ms = self.unrivalled_ms();
        let history = &mut self.counter.history;
        history.replaced_until_ms = writers
            .iter()
            .filter(|writer| writer.state.is_err() && writer.time_ms <= unrivalled_ms)
            .map(|writer| writer.time_ms)
            .fold(history.replaced_until_ms, u64::max);
    }

    /// When this directory's history was last found to have replaced all others in the store, or 0.
    fn unrivalled_ms(&self) -> u64 {
        if self.file.url != self.uploader.archive.to_string() {
            return 0;
        }
        let surveyed_ms = self.uploader.monitor.histories.unrivalled_ms();
        surveyed_ms.unwrap_or(self.file.unrivalled_ms)
    }

    /// Marks this member's earlier writers that have uploaded more than the directory has of them.
    /// A directory that first used another store after its rollback could not see that until now.
    fn find_earlier_rollbacks(&mut self) -> Result<(), Error> {
        let Uploader { node, archive, .. } = *self.uploader;
        let member = node.cluster.as_ref().map(Cluster::local_id);
        let accounts = &mut self.counter.history.others;
        let mut ids = archive.list_writer_ids()?;
        if ids.contains(&self.file.id) {
            // Only the address of the store has changed.
            return Ok(());
        }
        ids.retain(|id| accounts.contains_key(id));
        let cluster_id = self.file.state.cluster.as_ref().map(|own| &own.id);
        for writer in read_writers(archive, &ids)? {
            if let Some(state) = writer.newest_state()
                && let Some(cluster) = &state.cluster
                && Some(&cluster.id) == cluster_id
                && Some(cluster.member) == member
                && let Some(account) = accounts.get_mut(&writer.id)
            {
                // The end of a base is recorded only after its upload, so only the log is evidence.
                let counted_batch = state
                    .history
                    .as_ref()
                    .map_or(u64::MAX, |history| history.counted_batch);
                account.is_rolled_back |=
                    state.mark.last_batch.min(counted_batch) > account.accounted_batch;
            }
        }
        Ok(())
    }

    /// Gives up the other members of a cluster that `menzil cluster recover` has replaced.
    fn follow_cluster(&mut self) -> Result<(), Error> {
        let archive = self.uploader.archive;
        let id = self.cluster_id();
        if let Some(old) = &self.file.state.cluster
            && id.as_ref().is_some_and(|id| *id != old.id)
        {
            let mut members = read_writers(archive, &archive.list_writer_ids()?)?;
            members.retain(|writer| writer.source_id() == old.id && writer.id != self.file.id);
            let history = std::mem::take(&mut self.counter.history);
            self.counter.history = Descent::amend(history)
                .give_up(&Summary::of_writers(&members))
                .finish();
        }
        self.file.state.cluster = id.map(|id| ClusterState {
            id,
            ..ClusterState::default()
        });
        Ok(())
    }

    /// Returns the history at `mark`, up to which the counter has scanned the journal.
    pub(super) fn advance(&mut self, mark: &TailPosition) -> History {
        self.counter.advance(mark);
        self.uploader
            .monitor
            .histories
            .set_own(&self.file.id, self.state());
        if self.stored_at.elapsed() >= STORE_EVERY {
            self.store();
        }
        self.counter.history.clone()
    }

    /// Updates the file, unless this process has never connected to the store.
    pub(super) fn finish(&mut self) {
        if self
            .uploader
            .monitor
            .status()
            .is_some_and(|status| !status.id.is_empty())
        {
            self.store();
        }
    }

    fn store(&mut self) {
        self.stored_at = Instant::now();
        let file = HistoryFile {
            state: self.state(),
            unrivalled_ms: self.unrivalled_ms(),
            ..self.file.clone()
        };
        store_or_warn(&file, &self.uploader.node.settings.data_dir);
    }

    fn state(&self) -> State {
        State {
            time_ms: system_ms(),
            node: host::node_name().to_owned(),
            mark: self.counter.mark.clone(),
            history: Some(self.counter.history.clone()),
            cluster: self.file.state.cluster.clone(),
            ..State::default()
        }
    }
}
