//! Removes a replaced *history*, which is the backup of one server or of one cluster.
//!
//! Invariants:
//! - Nothing is deleted until the history that remains, the *successor*, has been read completely.
//! - A restore sees all of the history or none of it, because a [`Marker`] hides it first.

mod refusal;

use menzil_base::clock::system_ms;

use crate::archive::Archive;
use crate::archive::marker::{End, Marker};
use crate::continuation::admit_successors;
use crate::error::Error;
use crate::history::{Choice, Summary, choose};
use crate::mirror::Progress;
use crate::names::{LogPosition, block_key};
use crate::read_back::{no_base_error, read_back};
use crate::replicas::{newest_catalog, plan};
use crate::survey::{Writer, read_writers};
pub use refusal::RemovalError;

/// The maximum number of log object keys that are listed before the objects are deleted.
const PAGE_KEYS_MAX: usize = 10_000;

pub struct RemovalOptions {
    /// Whether the history may have writes that no other has.
    pub allows_loss: bool,
    /// How long ago the history must have been written last.
    pub idle_seconds: u64,
}

/// A removal that has passed the checks that need no download.
pub struct Removal<'a> {
    archive: &'a Archive,
    id: &'a str,
    options: RemovalOptions,
    marker: Marker,
    /// `None` if the history has no base, or its removal has already begun.
    history: Option<Summary>,
    successor: Summary,
    /// The IDs of the successor's writers, except for nodes that have left its cluster.
    successor_writers: Vec<String>,
}

/// Returns the histories that `own` has replaced, if it is the default.
pub(crate) fn replaced_by(own: &str, histories: &[Summary]) -> Vec<Summary> {
    let Some(own) = default_of(histories).filter(|default| default.id == own) else {
        return Vec::new();
    };
    histories
        .iter()
        .filter(|other| other.id != own.id && !other.is_single && other.error.is_none())
        .filter(|other| own.outranks(other))
        .cloned()
        .collect()
}

/// Returns the IDs of the histories whose removal was interrupted.
pub(crate) fn unfinished(archive: &Archive) -> Result<Vec<String>, Error> {
    Ok(Marker::read_all(archive)?.into_keys().collect())
}

impl<'a> Removal<'a> {
    /// Checks that the history `id` may be removed. It changes nothing.
    pub fn plan(
        archive: &'a Archive,
        id: &'a str,
        options: RemovalOptions,
    ) -> Result<Self, RemovalError> {
        let ids = archive.list_writer_ids()?;
        let mut writers = read_writers(archive, &ids)?;
        admit_successors(archive, &mut writers)?;
        // A backup without manifests can also be removed alone, under its own ID.
        for writer in writers.iter_mut().filter(|writer| writer.id != id) {
            writer.identify_member(archive)?;
        }
        let histories = Summary::of_writers(&writers);
        let (own, others): (Vec<_>, Vec<_>) = writers
            .into_iter()
            .partition(|writer| writer.source_id() == id || writer.is_unfinished_member_of(id));
        if let Some(member) = others.iter().find(|writer| writer.id == id) {
            let cluster = member.source_id().to_owned();
            return Err(RemovalError::Member { cluster });
        }
        let marker = if own.is_empty() {
            Marker::read_all(archive)?
                .remove(id)
                .ok_or(RemovalError::NotFound)?
        } else {
            marker_of(&own)
        };
        let successor = choose_successor(id, &histories)?;
        let removal = Self {
            archive,
            id,
            options,
            marker,
            history: histories.into_iter().find(|history| history.id == id),
            successor_writers: current_writers(&others, &successor.id),
            successor,
        };

        let idle_seconds = removal.options.idle_seconds;
        let is_recent = |writer: &Writer| {
            system_ms().abs_diff(writer.time_ms.max(writer.written_ms)) / 1000 < idle_seconds
        };
        if own.iter().any(is_recent) {
            return Err(RemovalError::StillWritten { idle_seconds });
        }
        // With an outdated key, the replaced backup would pass for the successor.
        let may_be_current = |writer: &Writer| {
            writer.has_other_key_or_format() && writer.time_ms > removal.successor.time_ms
        };
        if own.iter().any(may_be_current) {
            return Err(RemovalError::UnreadableAndNewer {
                successor: removal.successor.id,
            });
        }
        // The log of a backup without a base can be restored only on top of its predecessor.
        let needs_history = |next: &Summary| {
            next.descends_from(id)
                && next.id != removal.successor.id
                && !removal.successor.outranks(next)
        };
        if let Some(next) = Summary::of_unfinished(&others)
            .into_iter()
            .find(needs_history)
        {
            let error = no_base_error(&next.id);
            return Err(RemovalError::Unverified {
                successor: next.id,
                error,
            });
        }
        if !own.is_empty() {
            removal.check_contained_in(&removal.successor)?;
        }
        Ok(removal)
    }

    /// Describes the history that is removed.
    pub fn description(&self) -> String {
        let incomplete = || format!("the incomplete backup {}", self.id);
        self.history
            .as_ref()
            .map_or_else(incomplete, Summary::describe)
    }

    pub fn successor_description(&self) -> String {
        self.successor.describe()
    }

    /// Reads the successor, and then hides the history from restores. Call [`Removal::finish`] next.
    pub fn begin(&self, progress: &Progress) -> Result<(), RemovalError> {
        let verified = self
            .verify_successor(progress)
            .map_err(|error| self.unverified(error))?;
        if self.history.is_some() {
            self.check_contained_in(&verified)?;
        }
        if self.marker.has_later_objects(self.archive)? {
            let idle_seconds = self.options.idle_seconds;
            return Err(RemovalError::StillWritten { idle_seconds });
        }
        let key = Marker::key(self.id);
        let mut json = serde_json::to_vec(&self.marker).map_err(Error::from)?;
        self.archive.put(&key, &mut json)?;

        // Of two removals that each rely on the other's history, at least one sees a marker here.
        let visible = self.archive.list_writer_ids()?;
        if let Some(id) = self
            .successor_writers
            .iter()
            .find(|id| !visible.contains(id))
        {
            if self.history.is_some() {
                self.archive.delete(&key)?;
            }
            return Err(self.unverified(no_base_error(id)));
        }
        Ok(())
    }

    /// Deletes the history's objects, and then its marker.
    pub fn finish(&self) -> Result<(), Error> {
        let archive = self.archive;
        // The manifests go first, so that release 0.3.0, which ignores the marker, cannot restore a
        // shortened log.
        for id in self.marker.writers.keys() {
            for base in archive.list_bases(id, None)? {
                archive.delete(&base.key(id))?;
            }
        }
        for id in self.marker.writers.keys() {
            delete_log(archive, id)?;
            let blocks = archive.list_blocks(id, 0..=u64::MAX)?;
            let keys: Vec<_> = blocks.keys().map(|name| block_key(id, name)).collect();
            archive.delete_all(&keys)?;
        }
        archive.delete(&Marker::key(self.id))
    }

    fn check_contained_in(&self, successor: &Summary) -> Result<(), RemovalError> {
        let is_contained =
            |history: &Summary| history.unknown_ends.is_empty() && successor.contains(history);
        if self.options.allows_loss || self.history.as_ref().is_some_and(is_contained) {
            return Ok(());
        }
        Err(RemovalError::UniqueWrites(self.description()))
    }

    /// Reads the successor's objects, and summarizes what they restore.
    fn verify_successor(&self, progress: &Progress) -> Result<Summary, Error> {
        let ids = self.successor_writers.iter().map(String::as_str);
        let states = ids
            .clone()
            .map(|id| read_back(self.archive, id, progress))
            .collect::<Result<Vec<_>, _>>()?;
        if states.is_empty() {
            return Err(no_base_error(&self.successor.id));
        }
        let members: Vec<_> = states
            .iter()
            .filter_map(|state| state.cluster.as_ref())
            .collect();
        let missing = plan(&members, None).missing_vhosts;
        if !missing.is_empty() {
            return Err(Error::Unreadable(format!(
                "no member's backup has the virtual hosts {missing:?}"
            )));
        }
        Ok(Summary::of_states(ids.zip(&states)))
    }

    fn unverified(&self, error: Error) -> RemovalError {
        if matches!(error, Error::Store(_)) {
            return RemovalError::Failed(error);
        }
        let successor = self.successor.id.clone();
        RemovalError::Unverified { successor, error }
    }
}

fn default_of(histories: &[Summary]) -> Option<&Summary> {
    match choose(histories) {
        Choice::One(default) => Some(default),
        Choice::Nothing | Choice::Conflict(_) => None,
    }
}

/// Returns the history that a restore takes once `id` is gone. Among rivals, it prefers a readable
/// one that has the writes of `id`.
fn choose_successor(id: &str, histories: &[Summary]) -> Result<Summary, RemovalError> {
    let (own, rest): (Vec<_>, Vec<_>) = histories
        .iter()
        .cloned()
        .partition(|history| history.id == id);
    if let Some(default) = default_of(histories) {
        if default.id == id {
            return Err(RemovalError::Default);
        }
        if default_of(&rest).is_none_or(|next| next.id != default.id) {
            return Err(RemovalError::ChangesDefault);
        }
    }
    let successor = match choose(&rest) {
        Choice::Nothing => None,
        Choice::One(default) => Some(default),
        Choice::Conflict(rivals) => rivals.into_iter().max_by_key(|rival| {
            (
                rival.error.is_none(),
                own.iter().all(|own| rival.contains(own)),
            )
        }),
    };
    successor.cloned().ok_or(RemovalError::Default)
}

/// Returns the IDs of a history's writers that have a base and have not left its cluster.
fn current_writers(writers: &[Writer], history: &str) -> Vec<String> {
    let writers = writers
        .iter()
        .filter(|writer| writer.source_id() == history && writer.has_uploaded_base());
    let states: Vec<_> = writers.clone().filter_map(Writer::cluster).collect();
    let catalog = newest_catalog(&states);
    let is_member = |writer: &&Writer| {
        let states = writer.cluster().zip(catalog);
        states.is_none_or(|(state, catalog)| catalog.members.contains(&state.member))
    };
    writers
        .filter(is_member)
        .map(|writer| writer.id.clone())
        .collect()
}

fn delete_log(archive: &Archive, id: &str) -> Result<(), Error> {
    let mut from = LogPosition::default();
    loop {
        let mut keys = Vec::new();
        archive.for_each_log_key(id, from, &mut |log, key, _| {
            from = log.position();
            keys.push(key.to_owned());
            keys.len() < PAGE_KEYS_MAX
        })?;
        archive.delete_all(&keys)?;
        if keys.len() < PAGE_KEYS_MAX {
            return Ok(());
        }
    }
}

fn marker_of(writers: &[Writer]) -> Marker {
    let entry = |writer: &Writer| {
        let end = End {
            base: writer.bases.last().copied(),
            generation: writer.log_end().generation,
            next_log: writer.log_end().number,
        };
        (writer.id.clone(), end)
    };
    Marker {
        writers: writers.iter().map(entry).collect(),
    }
}
