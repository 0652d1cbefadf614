//! The list of the SQLite files that a data directory must have (ADR 0024).
//!
//! Invariant: a commit is recorded here before it is reported, and a file is unlisted before it is
//! removed. So a listed file that is absent or has fewer commits has lost documents.
//!
//! Slots are overwritten in place. That needs no free space, and no slot crosses a sector.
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

use super::file::{failed, sync_parent};
use super::reserve::Reserve;
use crate::Error;

const SLOT_BYTES: usize = 128;
const SLOTS_PER_PAGE: usize = 32;

#[derive(Default)]
pub(in crate::sink) struct Inventory {
    /// `None` if the list is only in memory.
    path: Option<PathBuf>,
    state: Mutex<State>,
    pub(super) reserve: Reserve,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Entry {
    /// 0 if the file need not exist.
    pub(super) commits: u64,
    /// Damage was found, so the next start reads all of the file.
    pub(super) is_suspect: bool,
    /// The file replaces one that was lost, and lacks documents that other nodes have.
    pub(super) is_fetching: bool,
}

#[derive(Default)]
struct State {
    /// By file name, with the number of the slot.
    entries: BTreeMap<String, (usize, Entry)>,
    slots: usize,
    /// Whether the file has all slots as they are here.
    is_stored: bool,
    /// What is wrong with each damaged file.
    damage: BTreeMap<String, String>,
}

impl Inventory {
    /// Skips slots that are damaged. It changes nothing.
    pub(in crate::sink) fn read(data_dir: &Path) -> Result<Self, Error> {
        let path = data_dir.join("collections-inventory");
        let bytes = match fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            bytes => bytes.map_err(|error| failed("read", &path, &error))?,
        };
        let mut state = State {
            slots: bytes.len().div_ceil(SLOT_BYTES),
            is_stored: !bytes.is_empty() && bytes.len() % (SLOTS_PER_PAGE * SLOT_BYTES) == 0,
            ..State::default()
        };
        for (number, slot) in bytes.chunks(SLOT_BYTES).enumerate() {
            match decode(slot) {
                Some(("", _)) => {}
                Some((name, entry)) => _ = state.entries.insert(name.to_owned(), (number, entry)),
                None => state.is_stored = false,
            }
        }
        Ok(Self {
            path: Some(path),
            state: Mutex::new(state),
            reserve: Reserve::new(data_dir.join("collections-reserve")),
        })
    }

    /// Whether the list exists and is undamaged.
    pub(in crate::sink) fn is_intact(&self) -> bool {
        self.state.lock().is_stored
    }

    pub(in crate::sink) fn names(&self) -> Vec<String> {
        self.state.lock().entries.keys().cloned().collect()
    }

    /// The default if the file is not listed.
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
        let found = state.entries.get(name).copied();
        let before = found.map_or_else(Entry::default, |(_, entry)| entry);
        let mut entry = before;
        change(&mut entry);
        if entry == before && (state.is_stored || found.is_none()) {
            return Ok(());
        }
        let number = found.map_or_else(|| state.free_slot(), |(number, _)| number);
        let slot = if entry == Entry::default() {
            state.entries.remove(name);
            encode("", entry)
        } else {
            state.entries.insert(name.to_owned(), (number, entry));
            encode(name, entry)
        };
        if state.entries.is_empty() {
            self.reserve.release();
        }
        let written = self.write(&mut state, Some((number, &slot)));
        // The syncs of different virtual hosts overlap.
        drop(state);
        self.sync(written)
    }

    /// Writes the list if it is missing or damaged.
    pub(in crate::sink) fn store(&self) -> Result<(), Error> {
        let written = self.write(&mut self.state.lock(), None);
        self.sync(written)
    }

    pub(super) fn damage(&self, name: &str) -> Option<String> {
        self.state.lock().damage.get(name).cloned()
    }

    /// Keeps the first reason that is given for a file.
    pub(super) fn note_damage(&self, name: &str, why: &str) {
        self.state
            .lock()
            .damage
            .entry(name.to_owned())
            .or_insert_with(|| why.to_owned());
        // Without the mark, the damage is found again after the next start.
        let _ = self.update(name, |entry| entry.is_suspect = true);
    }

    /// Call it when a file has been deleted or replaced.
    pub(super) fn reset(&self, name: &str, to: Entry) -> Result<(), Error> {
        self.update(name, |entry| *entry = to)?;
        self.state.lock().damage.remove(name);
        Ok(())
    }

    /// Writes one slot, or all if the file is not as expected.
    fn write(&self, state: &mut State, slot: Option<(usize, &[u8])>) -> io::Result<Option<File>> {
        let Some(path) = &self.path else {
            return Ok(None);
        };
        let was_stored = std::mem::take(&mut state.is_stored);
        state.slots = state.slots.max(1).next_multiple_of(SLOTS_PER_PAGE);
        let mut options = File::options();
        let file = options.write(true).create(true).mode(0o600).open(path)?;
        if !was_stored || file.metadata()?.len() != (state.slots * SLOT_BYTES) as u64 {
            let mut slots = vec![encode("", Entry::default()); state.slots];
            for (name, (number, entry)) in &state.entries {
                if let Some(slot) = slots.get_mut(*number) {
                    *slot = encode(name, *entry);
                }
            }
            file.write_all_at(&slots.concat(), 0)?;
            sync_parent(path)?;
        } else if let Some((number, slot)) = slot {
            file.write_all_at(slot, (number * SLOT_BYTES) as u64)?;
        }
        state.is_stored = true;
        Ok(Some(file))
    }

    fn sync(&self, written: io::Result<Option<File>>) -> Result<(), Error> {
        written
            .and_then(|file| file.map_or(Ok(()), |file| file.sync_data()))
            .map_err(|error| {
                self.state.lock().is_stored = false;
                failed(
                    "write",
                    self.path.as_deref().unwrap_or_else(|| Path::new("")),
                    &error,
                )
            })
    }
}

impl State {
    fn free_slot(&mut self) -> usize {
        let mut used: Vec<_> = self.entries.values().map(|(number, _)| *number).collect();
        used.sort_unstable();
        let number = used
            .iter()
            .zip(0..)
            .take_while(|(one, at)| *one == at)
            .count();
        self.slots = self.slots.max(number + 1);
        number
    }
}

fn encode(name: &str, entry: Entry) -> Vec<u8> {
    let flags = u8::from(entry.is_suspect) | u8::from(entry.is_fetching) << 1;
    let mut body = [&entry.commits.to_le_bytes()[..], &[flags], name.as_bytes()].concat();
    body.resize(SLOT_BYTES - 4, 0);
    [&crc_fast::crc32_iscsi(&body).to_le_bytes()[..], &body].concat()
}

/// The name is empty in a free slot.
fn decode(slot: &[u8]) -> Option<(&str, Entry)> {
    let (checksum, body) = slot.split_first_chunk()?;
    let (commits, rest) = body.split_first_chunk()?;
    let (flags, name) = rest.split_first()?;
    let entry = Entry {
        commits: u64::from_le_bytes(*commits),
        is_suspect: flags & 1 != 0,
        is_fetching: flags & 2 != 0,
    };
    let name = str::from_utf8(name).ok()?.trim_end_matches('\0');
    (u32::from_le_bytes(*checksum) == crc_fast::crc32_iscsi(body)).then_some((name, entry))
}
