//! The objects that the store should have, and what is known about their condition. It does no I/O.
//!
//! Invariant: an object is entered after its upload and removed before its deletion, so neither
//! can be mistaken for damage.

use std::collections::{BTreeMap, BTreeSet};
use std::time::SystemTime;

use menzil_base::clock::system_ms;
use menzil_base::log;

use super::Verification;
use super::record::{Damage, Object, ReadProgress, Record, first_base};
use crate::archive::Archive;
use crate::error::Error;
use crate::format::Manifest;
use crate::names::{BaseName, LogName, LogPosition};

/// The maximum number of damaged objects that are remembered. With more, the repair is a full base.
const DAMAGED_OBJECTS_MAX: usize = 1000;
/// The maximum number of log objects whose sizes are remembered.
const LOG_OBJECTS_MAX: usize = 30_000;
const READ_AGAIN_AFTER_MS: u64 = 30 * 24 * 3600 * 1000;

#[derive(Default)]
pub(crate) struct Inventory {
    pub(super) record: Record,
    /// The retained bases, oldest first.
    pub(super) bases: Vec<StoredBase>,
    pub(super) blocks: BTreeMap<String, StoredBlock>,
    /// The blocks that must be read again, because the store has modified them.
    pub(super) modified_blocks: BTreeSet<String>,
    /// The newest log objects, with their sizes.
    pub(super) logs: BTreeMap<LogPosition, (LogName, u64)>,
    /// The names and sizes of an interrupted base's blocks that have been read back.
    pub(crate) intact_leftovers: BTreeSet<(String, u64)>,
    /// The log has everything that was committed before this time.
    pub(crate) uploaded_until_ms: u64,
    /// Whether the server is a member of a cluster.
    pub(crate) is_member: bool,

    /// The number of times that the uploader has connected.
    pub(super) connection: u64,
    pub(crate) is_connected: bool,
    pub(crate) is_closed: bool,
    /// Whether the store has lost the end of the log, which the uploader then cannot continue.
    pub(crate) is_log_end_lost: bool,
    pub(super) reads_back: bool,
    /// The bytes that may be read back beyond the rate. `None` unless retention waits for that.
    read_credit_bytes: Option<u64>,

    pub(super) is_comparison_due: bool,
    /// The numbers of the last explicit check that was requested, and that was answered.
    pub(crate) requested_check: u64,
    pub(crate) answered_check: u64,
    /// The number of objects that comparisons have listed, which shows that the store responds.
    pub(crate) listed_objects: u64,
    /// The last comparison that found no damage in the newest base and its log.
    pub(super) verified: Option<Verified>,
    pub(super) read_back_ms: Option<u64>,
    pub(super) compare_error: Option<Error>,
    pub(super) read_error: Option<Error>,
    repairs: u64,
    /// The number of repairs since a base and its log were last found intact.
    pub(crate) consecutive_repairs: u32,
}

pub(super) struct StoredBase {
    pub(super) name: BaseName,
    /// The listed size of the manifest, once this process has read it.
    pub(super) bytes: Option<u64>,
}

pub(super) struct StoredBlock {
    pub(super) bytes: u64,
    /// The number of the last base that uses the block.
    pub(super) last_base: u64,
    /// The modification time in the last listing.
    pub(super) modified: Option<SystemTime>,
}

#[derive(Clone, Copy)]
pub(super) struct Verified {
    pub(super) base: u64,
    pub(super) at_ms: u64,
    pub(super) restorable_ms: u64,
}

impl Inventory {
    pub(super) fn load(&mut self, mut record: Record, reads_back: bool) {
        record.needs_full_base |= self.record.needs_full_base;
        self.record = record;
        self.reads_back = reads_back;
    }

    /// Returns a position that the log of backup `id` is known to have reached.
    pub(crate) fn known_log_end(&self, id: &str) -> LogPosition {
        if self.record.id == id {
            self.record.log_end
        } else {
            LogPosition::default()
        }
    }

    /// Starts from the bases that the store lists, and from the position of the next log object.
    pub(crate) fn connect(&mut self, id: &str, bases: &[BaseName], log_end: LogPosition) {
        if self.record.id != id {
            // A store that loses every backup must not cause uploads without a pause.
            self.consecutive_repairs += u32::from(self.is_log_end_lost);
            self.record = Record {
                id: id.to_owned(),
                url: std::mem::take(&mut self.record.url),
                needs_full_base: self.record.needs_full_base,
                ..Record::default()
            };
            self.blocks.clear();
            self.logs.clear();
        }
        let newest = bases.last().map_or(0, |base| base.number);
        if newest < self.record.newest_base {
            // Nothing recent is known about the blocks of the base that remains.
            self.record.needs_full_base = true;
        }
        self.record.newest_base = newest.max(self.record.newest_base);
        self.record.log_end = log_end;
        self.bases = bases
            .iter()
            .filter(|base| base.number >= self.record.oldest_base)
            .map(|&name| StoredBase { name, bytes: None })
            .collect();
        self.intact_leftovers.clear();
        self.connection += 1;
        self.is_connected = true;
        self.is_log_end_lost = false;
        self.is_comparison_due = true;
        self.verified = None;
        self.read_back_ms = None;
        self.compare_error = None;
    }

    pub(crate) fn add_log(&mut self, name: LogName, bytes: u64) {
        self.record.log_end = self.record.log_end.max(name.position().next());
        self.logs.insert(name.position(), (name, bytes));
        self.add_read_credit(bytes);
        if self.logs.len() > LOG_OBJECTS_MAX {
            self.logs.pop_first();
        }
    }

    pub(crate) fn next_base_number(&self) -> u64 {
        self.record.newest_base + 1
    }

    pub(crate) fn add_base(&mut self, archive: &Archive, name: BaseName, manifest: &Manifest) {
        let was_damaged = self.is_damaged();
        self.bases.push(StoredBase { name, bytes: None });
        self.record.newest_base = name.number;
        self.add_blocks(archive, name.number, manifest);
        for block in &manifest.blocks {
            if first_base(&block.name) == name.number {
                self.add_read_credit(archive.stored_bytes(block));
            }
        }
        self.intact_leftovers.clear();
        self.is_comparison_due = true;
        if was_damaged {
            self.consecutive_repairs += 1;
        }
        if was_damaged && !self.is_damaged() {
            self.repairs += 1;
            log::info("a new base has repaired the backup", &[]);
        }
    }

    pub(super) fn add_blocks(&mut self, archive: &Archive, base: u64, manifest: &Manifest) {
        for block in &manifest.blocks {
            let known = self.blocks.get(&block.name);
            if known.is_none_or(|known| known.last_base < base) {
                let stored = StoredBlock {
                    bytes: archive.stored_bytes(block),
                    last_base: base,
                    modified: known.and_then(|known| known.modified),
                };
                self.blocks.insert(block.name.clone(), stored);
            }
        }
        // A base can have reused a block just before its damage was found.
        for damage in &mut self.record.damage {
            if let Object::Block(name) = &damage.object
                && let Some(block) = self.blocks.get(name)
            {
                damage.last_base = block.last_base.max(damage.last_base);
            }
        }
    }

    /// Returns the base before which retention may delete, if the bases before `wanted` have
    /// expired. It has no known damage, and it or a later base has been verified.
    pub(crate) fn oldest_base_to_keep(&mut self, wanted: &BaseName) -> Option<BaseName> {
        self.restart_reading_if_due(system_ms());
        let has_expired = self
            .bases
            .first()
            .is_some_and(|base| base.name.number < wanted.number);
        let waits_for_reading = has_expired && self.record.read.base < wanted.number;
        self.read_credit_bytes = waits_for_reading.then_some(self.read_credit_bytes.unwrap_or(0));
        let compared = self.verified?.base;
        let verified = if self.reads_back {
            self.record.read.base.min(compared)
        } else {
            compared
        };
        let is_intact = |base: &BaseName| !self.record.damage.iter().any(|one| one.is_in(base));
        let mut intact = self.bases.iter().map(|base| base.name).filter(is_intact);
        if !intact.clone().any(|base| base.number == verified) {
            return None;
        }
        intact.rfind(|base| base.number <= wanted.number.min(verified))
    }

    /// Lets the reader exceed its rate by `bytes`, if retention is waiting for it.
    pub(crate) fn add_read_credit(&mut self, bytes: u64) {
        if let Some(credit) = &mut self.read_credit_bytes {
            *credit = credit.saturating_add(bytes);
        }
    }

    pub(super) fn take_read_credit(&mut self, bytes: u64) -> bool {
        let rest = self
            .read_credit_bytes
            .and_then(|credit| credit.checked_sub(bytes));
        self.read_credit_bytes = rest.or(self.read_credit_bytes);
        rest.is_some()
    }

    /// Forgets the objects that retention is about to delete.
    pub(crate) fn expire_before(&mut self, kept: &BaseName) {
        self.record.oldest_base = kept.number;
        self.record.damage.retain(|one| one.is_needed_from(kept));
        self.bases.retain(|base| base.name.number >= kept.number);
        self.blocks
            .retain(|_, block| block.last_base >= kept.number);
        self.logs = self.logs.split_off(&kept.log_start());
    }

    pub(super) fn restart_reading_if_due(&mut self, now_ms: u64) {
        let finished_ms = self.record.read.first_finished_ms;
        if finished_ms.is_some_and(|time_ms| time_ms.abs_diff(now_ms) >= READ_AGAIN_AFTER_MS) {
            self.record.read = ReadProgress::default();
            self.read_back_ms = None;
            if let Some(base) = self.bases.last_mut() {
                base.bytes = None;
            }
            self.is_comparison_due = true;
        }
    }

    /// Returns the newest base, if the log that is being written continues it.
    pub(super) fn current_base(&self) -> Option<BaseName> {
        let base = self.bases.last()?.name;
        (base.generation == self.record.log_end.generation).then_some(base)
    }

    /// Returns the time up to which a restore has everything, if the objects are intact. A cluster's
    /// restore compares the members by their logs, so it may not use a base that is ahead of its log.
    pub(super) fn covered_until_ms(&self) -> u64 {
        match self.current_base() {
            Some(base) if !self.is_member => self.uploaded_until_ms.max(base.time_ms),
            Some(_) | None => self.uploaded_until_ms,
        }
    }

    pub(super) fn record_verified(&mut self, verified: Verified) {
        if !self.is_damaged() {
            self.verified = Some(verified);
            if !self.reads_back {
                self.consecutive_repairs = 0;
            }
        }
    }

    /// Records an object whose size or contents are wrong.
    pub(super) fn record_damaged(&mut self, object: Object, description: String) {
        if crate::planted::is_planted("ignores_damage") {
            return;
        }
        self.record_listed(&object);
        self.add_damage(object, description, false);
    }

    pub(super) fn record_unlisted(&mut self, object: Object, key: &str) {
        if crate::planted::is_planted("ignores_gaps") {
            return;
        }
        self.add_damage(object, format!("object {key} is missing"), true);
    }

    pub(super) fn record_listed(&mut self, object: &Object) {
        let damage = &mut self.record.damage;
        damage.retain(|one| !one.is_unlisted || one.object != *object);
    }

    fn add_damage(&mut self, object: Object, description: String, is_unlisted: bool) {
        let last_base = match &object {
            Object::Block(name) => self.blocks.get(name).map_or(0, |block| block.last_base),
            Object::Manifest(_) | Object::Log(_) => 0,
        };
        let damage = Damage {
            object,
            description,
            found_ms: system_ms(),
            is_unlisted,
            last_base,
        };
        let known = &self.record.damage;
        let oldest = self.bases.first();
        let is_retained = oldest.is_some_and(|base| damage.is_needed_from(&base.name));
        if !is_retained || known.iter().any(|one| one.object == damage.object) {
            return;
        }
        let is_current = self.is_current(&damage);
        if known.is_empty() || (is_current && !self.is_damaged()) {
            log::warn("the backup is damaged", &[("why", &damage.description)]);
        }
        if known.len() >= DAMAGED_OBJECTS_MAX {
            if !is_current {
                return;
            }
            self.record.damage.pop();
            self.record.needs_full_base = true;
        }
        if is_current {
            self.verified = None;
            self.read_back_ms = None;
        }
        self.record.damage.push(damage);
    }

    fn is_current(&self, damage: &Damage) -> bool {
        let newest = self.bases.last();
        newest.is_none_or(|base| damage.is_needed_from(&base.name))
    }

    /// Whether the newest base or its log is damaged.
    pub(crate) fn is_damaged(&self) -> bool {
        self.record.damage.iter().any(|one| self.is_current(one))
    }

    pub(crate) fn has_older_damage(&self) -> bool {
        self.record.damage.iter().any(|one| !self.is_current(one))
    }

    pub(crate) fn damaged_blocks(&self) -> BTreeSet<String> {
        let block = |damage: &Damage| match &damage.object {
            Object::Block(name) => Some(name.clone()),
            Object::Manifest(_) | Object::Log(_) => None,
        };
        self.record.damage.iter().filter_map(block).collect()
    }

    pub(crate) fn needs_full_base(&self) -> bool {
        self.record.needs_full_base
    }

    pub(crate) fn may_reuse_blocks(&self) -> bool {
        !self.record.needs_full_base && !self.record.is_reuse_unsafe
    }

    pub(crate) fn forbid_reuse(&mut self) {
        self.record.is_reuse_unsafe = true;
    }

    pub(crate) fn set_needs_full_base(&mut self, is_needed: bool) {
        self.record.is_reuse_unsafe = false;
        self.record.needs_full_base = is_needed;
        // A comparison also saves the record.
        self.is_comparison_due = true;
    }

    pub(crate) fn describe(&self) -> Verification {
        let (current, older): (Vec<_>, Vec<_>) = self
            .record
            .damage
            .iter()
            .partition(|one| self.is_current(one));
        let error = self.compare_error.as_ref().or(self.read_error.as_ref());
        // After a restart, the time that a member's log covers is 0 until an upload has succeeded.
        let is_known = |time_ms: &u64| *time_ms > 0;
        let read_back_ms = self.read_back_ms.filter(is_known);
        Verification {
            restorable_ms: self
                .verified
                .map(|verified| verified.restorable_ms)
                .filter(is_known),
            verified_ms: self.verified.map(|verified| verified.at_ms),
            read_back_ms,
            read_since_ms: read_back_ms.and(self.record.read.began_ms),
            damage: summarize(&current),
            older_damage: summarize(&older),
            repairs: self.repairs,
            lacks_base: self.connection > 0 && self.current_base().is_none(),
            is_full_base_pending: self.record.needs_full_base,
            damaged_since_ms: current.iter().map(|damage| damage.found_ms).min(),
            error: error.map(Error::to_string),
        }
    }
}

fn summarize(damage: &[&Damage]) -> Option<String> {
    let description = &damage.last()?.description;
    Some(match damage.len() {
        1 => description.clone(),
        count => format!("{description} (one of at least {count} damaged objects)"),
    })
}
