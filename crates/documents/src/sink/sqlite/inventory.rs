//! The list of the SQLite files that a data directory must have (ADR 0024).
//!
//! Invariant: a commit is recorded here before its success is reported to the caller, and a file is
//! unlisted before it is removed. So a listed file that is absent or has fewer commits has lost
//! documents.
//!
//! The list is stored as slots of a fixed size, one for each SQLite file. A slot is overwritten in
//! place, which needs no free space. No slot crosses a disk sector, so a crash cannot tear it.
//!
//! ```text
//! slot:  CRC-32C of the rest 4 │ commits 8 │ flags 1 │ file name, padded with zeros 115
//! ```

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use super::file::{io_error, sync_parent};
use super::reserve::DiskReserve;
use crate::Error;

const SLOT_BYTES: usize = 128;
/// The stored list grows in whole pages of 4 KiB.
const SLOTS_PER_PAGE: usize = 32;
const CHECKSUM_BYTES: usize = 4;

const FLAG_NEEDS_INTEGRITY_CHECK: u8 = 1;
const FLAG_FETCHING: u8 = 2;

#[derive(Default)]
pub(in crate::sink) struct Inventory {
    /// The inventory's file, or `None` if the list is only in memory.
    path: Option<PathBuf>,
    state: Mutex<State>,
    /// The disk space that all files share for deletions on a full disk.
    pub(super) reserve: DiskReserve,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Entry {
    /// The number of commits that the file must have, or 0 if it need not exist.
    pub(super) commits: u64,
    /// Damage was found, so the next start reads all of the file.
    pub(super) needs_integrity_check: bool,
    /// The file replaces one that was lost, and lacks documents that other nodes have.
    pub(super) is_fetching: bool,
}

#[derive(Default)]
struct State {
    /// The slot number and the entry of each file, by name.
    entries: BTreeMap<String, (usize, Entry)>,
    /// The number of slots, including free ones.
    slots: usize,
    /// Whether the stored list matches this state.
    is_stored: bool,
    /// What is wrong with each damaged file.
    damage: BTreeMap<String, String>,
}

impl Inventory {
    /// Reads the inventory of a data directory without changing it. Damaged slots are skipped.
    pub(in crate::sink) fn read(data_dir: &Path) -> Result<Self, Error> {
        let path = data_dir.join("collections-inventory");
        let bytes = match fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            bytes => bytes.map_err(|error| io_error("read", &path, &error))?,
        };
        let mut state = State {
            slots: bytes.len().div_ceil(SLOT_BYTES),
            is_stored: !bytes.is_empty() && bytes.len() % (SLOTS_PER_PAGE * SLOT_BYTES) == 0,
            ..State::default()
        };
        for (slot_number, slot) in bytes.chunks(SLOT_BYTES).enumerate() {
            match decode(slot) {
                // An empty name marks a free slot.
                Some(("", _)) => {}
                Some((name, entry)) => {
                    state.entries.insert(name.to_owned(), (slot_number, entry));
                }
                None => state.is_stored = false,
            }
        }
        Ok(Self {
            path: Some(path),
            state: Mutex::new(state),
            reserve: DiskReserve::new(data_dir.join("collections-reserve")),
        })
    }

    /// Whether the list exists and is undamaged.
    pub(in crate::sink) fn is_intact(&self) -> bool {
        self.state.lock().is_stored
    }

    pub(in crate::sink) fn names(&self) -> Vec<String> {
        self.state.lock().entries.keys().cloned().collect()
    }

    /// Returns the entry of a file, which is the default if the file is not listed.
    pub(super) fn entry(&self, name: &str) -> Entry {
        let state = self.state.lock();
        state
            .entries
            .get(name)
            .map_or_else(Entry::default, |(_, entry)| *entry)
    }

    /// Changes an entry durably. Setting it to the default unlists the file.
    pub(super) fn update(&self, name: &str, change: impl FnOnce(&mut Entry)) -> Result<(), Error> {
        let mut state = self.state.lock();
        let existing = state.entries.get(name).copied();
        let before = existing.map_or_else(Entry::default, |(_, entry)| entry);
        let mut entry = before;
        change(&mut entry);
        let needs_rewrite = existing.is_some() && !state.is_stored;
        if entry == before && !needs_rewrite {
            return Ok(());
        }

        let slot_number =
            existing.map_or_else(|| state.allocate_slot(), |(slot_number, _)| slot_number);
        let slot = if entry == Entry::default() {
            state.entries.remove(name);
            encode("", entry)
        } else {
            state.entries.insert(name.to_owned(), (slot_number, entry));
            encode(name, entry)
        };
        // Without any file, no deletion can need the reserved space.
        if state.entries.is_empty() {
            self.reserve.release();
        }
        let written = self.write(&mut state, Some((slot_number, &slot)));
        // Unlock before the sync, so that the syncs of different virtual hosts can overlap.
        drop(state);
        self.sync(written)
    }

    /// Writes the list if it is missing or damaged.
    pub(in crate::sink) fn ensure_written(&self) -> Result<(), Error> {
        let written = self.write(&mut self.state.lock(), None);
        self.sync(written)
    }

    pub(super) fn damage(&self, name: &str) -> Option<String> {
        self.state.lock().damage.get(name).cloned()
    }

    /// Records that a file is damaged. Only the first reason is kept.
    pub(super) fn record_damage(&self, name: &str, reason: &str) {
        self.state
            .lock()
            .damage
            .entry(name.to_owned())
            .or_insert_with(|| reason.to_owned());
        // If the flag cannot be stored, the damage is found again after the next start.
        let _ = self.update(name, |entry| entry.needs_integrity_check = true);
    }

    /// Replaces the entry of a file that was deleted or replaced, and forgets its damage.
    pub(super) fn reset(&self, name: &str, to: Entry) -> Result<(), Error> {
        self.update(name, |entry| *entry = to)?;
        self.state.lock().damage.remove(name);
        Ok(())
    }

    /// Writes `slot`, which is a slot's number and bytes. If the stored list is outdated or has the
    /// wrong size, writes all slots instead. Returns the file to sync, or `None` for a list in
    /// memory.
    fn write(&self, state: &mut State, slot: Option<(usize, &[u8])>) -> io::Result<Option<File>> {
        let Some(path) = &self.path else {
            return Ok(None);
        };
        // The flag stays cleared if this write fails, so that the next one rewrites everything.
        let was_stored = std::mem::take(&mut state.is_stored);
        state.slots = state.slots.max(1).next_multiple_of(SLOTS_PER_PAGE);
        let mut options = File::options();
        let file = options.write(true).create(true).mode(0o600).open(path)?;
        if !was_stored || file.metadata()?.len() != (state.slots * SLOT_BYTES) as u64 {
            let mut slots = vec![encode("", Entry::default()); state.slots];
            for (name, (slot_number, entry)) in &state.entries {
                if let Some(slot) = slots.get_mut(*slot_number) {
                    *slot = encode(name, *entry);
                }
            }
            file.write_all_at(&slots.concat(), 0)?;
            sync_parent(path)?;
        } else if let Some((slot_number, slot)) = slot {
            file.write_all_at(slot, (slot_number * SLOT_BYTES) as u64)?;
        }
        state.is_stored = true;
        Ok(Some(file))
    }

    /// Syncs the result of [`Inventory::write`]. After an error, the next write rewrites all slots.
    fn sync(&self, written: io::Result<Option<File>>) -> Result<(), Error> {
        written
            .and_then(|file| file.map_or(Ok(()), |file| file.sync_data()))
            .map_err(|error| {
                self.state.lock().is_stored = false;
                io_error(
                    "write",
                    self.path.as_deref().unwrap_or_else(|| Path::new("")),
                    &error,
                )
            })
    }
}

impl State {
    /// Returns the lowest unused slot, and adds one if all are in use.
    fn allocate_slot(&mut self) -> usize {
        let mut used: Vec<_> = self
            .entries
            .values()
            .map(|(slot_number, _)| *slot_number)
            .collect();
        used.sort_unstable();
        let mut slot_number = 0;
        while used.get(slot_number) == Some(&slot_number) {
            slot_number += 1;
        }
        self.slots = self.slots.max(slot_number + 1);
        slot_number
    }
}

fn encode(name: &str, entry: Entry) -> Vec<u8> {
    let mut flags = 0;
    if entry.needs_integrity_check {
        flags |= FLAG_NEEDS_INTEGRITY_CHECK;
    }
    if entry.is_fetching {
        flags |= FLAG_FETCHING;
    }

    let mut body = Vec::with_capacity(SLOT_BYTES);
    body.extend(entry.commits.to_le_bytes());
    body.push(flags);
    body.extend(name.as_bytes());
    body.resize(SLOT_BYTES - CHECKSUM_BYTES, 0);

    let mut slot = Vec::with_capacity(SLOT_BYTES);
    slot.extend(crc_fast::crc32_iscsi(&body).to_le_bytes());
    slot.extend(body);
    slot
}

/// Decodes a slot into its file name and entry, or `None` if it is damaged. A free slot has an
/// empty name.
fn decode(slot: &[u8]) -> Option<(&str, Entry)> {
    let (checksum, body) = slot.split_first_chunk()?;
    let (commits, rest) = body.split_first_chunk()?;
    let (flags, name) = rest.split_first()?;
    let entry = Entry {
        commits: u64::from_le_bytes(*commits),
        needs_integrity_check: flags & FLAG_NEEDS_INTEGRITY_CHECK != 0,
        is_fetching: flags & FLAG_FETCHING != 0,
    };
    let name = str::from_utf8(name).ok()?.trim_end_matches('\0');
    (u32::from_le_bytes(*checksum) == crc_fast::crc32_iscsi(body)).then_some((name, entry))
}
