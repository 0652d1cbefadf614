//! The inventory: the list of the files that a data directory must have.
//!
//! Invariant: a file is listed after it is durable and before anything depends on it, and it is
//! taken off the list before it is removed. A listed file that is absent was therefore lost, never
//! left out by a crash.
//!
//! The list is stored twice. The two files are overwritten in place, one after the other, so an
//! update needs no free space and a crash can tear only one of them. Each sector has a checksum,
//! which tells an interrupted update from damage.
//!
//! ```text
//!  0            8             12          16                            508   512
//! ┌────────────┬─────────────┬───────────┬─────────────────────────────┬─────┬───────────
//! │ generation │ list length │ list crc  │ the next part of the list   │ crc │ sector…
//! └────────────┴─────────────┴───────────┴─────────────────────────────┴─────┴───────────
//! list := (file name "\n")*
//! ```

use std::collections::BTreeSet;
use std::io;

use crate::disk::{Disk, DiskFile, is_disk_full, read_all};
use crate::format::names::{FORMAT, FileName, INVENTORIES, write_atomic};
use crate::format::version::{FORMAT_VERSION, format_file_content};
use crate::layout::{PAGE, SECTOR, checksum, to_u32, to_usize, u32_at, u64_at, write_field};

/// The list of required files, and the state of its two copies on disk.
#[derive(Clone, Debug, Default)]
pub(crate) struct FileInventory {
    /// The names of the required files, or `None` if neither copy of the inventory can be read.
    required_files: Option<BTreeSet<FileName>>,
    /// The version number of the list, which increases with every write.
    generation: u64,
    copies: [CopyState; 2],
    /// Whether the `format` file says that the directory has a list of required files.
    is_required: bool,
}

/// The state of one copy of the inventory, ordered from worst to best.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum CopyState {
    #[default]
    Absent,
    Damaged,
    /// A crash interrupted an update.
    Torn,
    /// The file is intact and holds this generation (version number) of the inventory.
    Intact(u64),
}

impl FileInventory {
    /// Reads both copies of the inventory and uses the newer one.
    pub(crate) fn read<D: Disk>(disk: &D, is_required: bool) -> io::Result<Self> {
        let mut inventory = Self {
            is_required,
            ..Self::default()
        };
        let mut permission_error = None;
        for (name, state) in INVENTORIES.into_iter().zip(&mut inventory.copies) {
            let decoded = match disk.open(name).and_then(|file| read_all(&file)) {
                Ok(bytes) => decode(&bytes),
                Err(error) if error.kind() == io::ErrorKind::NotFound => Err(CopyState::Absent),
                Err(error) => {
                    if error.kind() == io::ErrorKind::PermissionDenied {
                        permission_error = Some(error);
                    }
                    Err(CopyState::Damaged)
                }
            };
            *state = match decoded {
                Ok((generation, names)) => {
                    if generation >= inventory.generation {
                        inventory.generation = generation;
                        inventory.required_files = Some(names);
                    }
                    CopyState::Intact(generation)
                }
                Err(state) => state,
            };
        }

        // If no copy was readable, report a permission error as such rather than as damage.
        match permission_error {
            Some(error) if inventory.required_files.is_none() => Err(error),
            Some(_) | None => Ok(inventory),
        }
    }

    /// The files that the directory must have, if that is known.
    pub(crate) fn required_files(&self) -> Option<&BTreeSet<FileName>> {
        self.required_files.as_ref()
    }

    /// Whether the directory had a list of required files that cannot be read any more.
    pub(crate) fn is_unreadable(&self) -> bool {
        let had_inventory = self.is_required || self.copies != [CopyState::Absent; 2];
        had_inventory && self.required_files.is_none()
    }

    /// Returns an error message for each copy of the inventory that is missing or damaged.
    pub(crate) fn problem_descriptions(&self) -> Vec<String> {
        let problem = |(name, state): (&str, CopyState)| match state {
            CopyState::Absent if self.is_required => Some(format!("{name} is missing")),
            CopyState::Damaged => Some(format!("{name} is damaged")),
            CopyState::Torn if self.required_files.is_none() => Some(format!("{name} is damaged")),
            CopyState::Absent | CopyState::Torn | CopyState::Intact(_) => None,
        };
        INVENTORIES
            .into_iter()
            .zip(self.copies)
            .filter_map(problem)
            .collect()
    }

    /// Replaces the list of required files with `names`. Use it for the first write after
    /// [`read`](Self::read).
    pub(crate) fn write_initial_list<D: Disk>(
        &mut self,
        disk: &D,
        names: BTreeSet<FileName>,
    ) -> io::Result<()> {
        // Sync both copies first: a killed process may have left one unsynced, and a crash during
        // the update could then corrupt both.
        for (name, state) in INVENTORIES.into_iter().zip(self.copies) {
            if matches!(state, CopyState::Intact(_)) {
                disk.open(name)?.sync_data()?;
            }
        }
        self.write_both_copies(disk, names)
    }

    /// Applies `change` to the list of required files, and writes the list unless both copies are
    /// up to date.
    pub(crate) fn update<D: Disk>(
        &mut self,
        disk: &D,
        change: impl FnOnce(&mut BTreeSet<FileName>),
    ) -> io::Result<()> {
        let mut names = self.required_files.clone().unwrap_or_default();
        change(&mut names);
        if self.are_both_copies_current() && self.required_files() == Some(&names) {
            return Ok(());
        }
        self.write_both_copies(disk, names)
    }

    /// Extends both copies, if necessary, so that they can list the checkpoints of this number of
    /// shards without taking more disk space.
    pub(crate) fn make_room_for_checkpoints<D: Disk>(
        &self,
        disk: &D,
        shards: usize,
    ) -> io::Result<()> {
        let names = self.required_files.iter().flatten();
        let data_files = names.filter(|name| name.checkpoint_position().is_none());
        let list_bytes =
            data_files.count() * DATA_LINE_BYTES + 2 * shards * CHECKPOINT_LINE_BYTES_MAX;
        let required_length = (sector_count(list_bytes) as u64 * SECTOR).next_multiple_of(PAGE);
        for (name, state) in INVENTORIES.into_iter().zip(self.copies) {
            if !matches!(state, CopyState::Intact(_)) {
                continue;
            }
            let file = disk.open(name)?;
            let length = file.len()?;
            if length < required_length {
                file.write_at(&vec![0; to_usize(required_length - length)], length)?;
                file.sync_data()?;
            }
        }
        Ok(())
    }

    fn are_both_copies_current(&self) -> bool {
        self.copies == [CopyState::Intact(self.generation); 2]
    }

    /// Writes both copies of the inventory, starting with a missing, damaged or older one, so that
    /// a crash cannot destroy the only good copy. If there is no space to create a file, the next
    /// update tries again.
    fn write_both_copies<D: Disk>(
        &mut self,
        disk: &D,
        names: BTreeSet<FileName>,
    ) -> io::Result<()> {
        self.generation += 1;
        let bytes = encode(self.generation, &names);
        self.required_files = Some(names);
        let mut copies: Vec<_> = INVENTORIES.into_iter().zip(&mut self.copies).collect();
        copies.sort_by_key(|(_, state)| **state);
        for (name, state) in copies {
            // A torn or intact file is overwritten in place, and counts as torn until that
            // succeeds. A missing or damaged file is created again.
            if matches!(state, CopyState::Torn | CopyState::Intact(_)) {
                *state = CopyState::Torn;
                overwrite(&disk.open(name)?, &bytes)?;
            } else {
                let headroom = vec![0; to_usize(preallocated_file_length(&bytes)) - bytes.len()];
                match write_atomic(disk, name, &[&bytes, &headroom]) {
                    Err(error) if is_disk_full(&error) => continue,
                    created => created?,
                }
            }
            *state = CopyState::Intact(self.generation);
        }
        if !self.is_required && self.are_both_copies_current() {
            // Raise the format version to the one that requires an inventory. Only one byte
            // changes, so the write is atomic and needs no space.
            let format = disk.open(FORMAT)?;
            format.write_at(format_file_content(FORMAT_VERSION).as_bytes(), 0)?;
            format.sync_data()?;
            self.is_required = true;
        }
        Ok(())
    }
}

/// Overwrites an inventory file. While the disk has space, it also extends the file for future
/// growth.
fn overwrite(file: &impl DiskFile, bytes: &[u8]) -> io::Result<()> {
    let length = file.len()?;
    let target_length = preallocated_file_length(bytes);
    if length < target_length {
        match file.write_at(&vec![0; to_usize(target_length - length)], length) {
            Err(error) if is_disk_full(&error) && bytes.len() as u64 <= length => {}
            extended => extended?,
        }
    }
    file.write_at(bytes, 0)?;
    file.sync_data()
}

/// Returns the file length to allocate for an encoded inventory, with room for about 200 more
/// names.
fn preallocated_file_length(bytes: &[u8]) -> u64 {
    (bytes.len() as u64).next_multiple_of(PAGE) + PAGE
}

fn encode(generation: u64, names: &BTreeSet<FileName>) -> Vec<u8> {
    let lines: Vec<String> = names.iter().map(|name| format!("{name}\n")).collect();
    let list = lines.concat().into_bytes();
    let length = to_u32(list.len());
    let crc = checksum(&list);
    let mut bytes = vec![0; sector_count(list.len()) * to_usize(SECTOR)];
    let mut parts = list.chunks(CRC_OFFSET - LIST_OFFSET);
    for sector in bytes.chunks_mut(to_usize(SECTOR)) {
        write_field(sector, 0, &generation.to_le_bytes());
        write_field(sector, 8, &length.to_le_bytes());
        write_field(sector, 12, &crc.to_le_bytes());
        write_field(sector, LIST_OFFSET, parts.next().unwrap_or_default());
        let crc = checksum(sector.get(..CRC_OFFSET).unwrap_or_default());
        write_field(sector, CRC_OFFSET, &crc.to_le_bytes());
    }
    bytes
}

/// Decodes an inventory file into its generation and its list of names.
fn decode(bytes: &[u8]) -> Result<(u64, BTreeSet<FileName>), CopyState> {
    // Verify the first sector before trusting the header fields in it.
    verified_sector_data(bytes).ok_or(CopyState::Damaged)?;
    let generation = u64_at(bytes, 0).ok_or(CopyState::Damaged)?;
    let length = u32_at(bytes, 8).ok_or(CopyState::Damaged)?;
    let crc = u32_at(bytes, 12).ok_or(CopyState::Damaged)?;

    let mut list = Vec::new();
    let mut sectors = bytes.chunks(to_usize(SECTOR));
    for _ in 0..sector_count(length as usize) {
        let sector = sectors.next().ok_or(CopyState::Damaged)?;
        // A sector of zeros was preallocated, and the update did not reach it.
        if sector.iter().all(|byte| *byte == 0) {
            return Err(CopyState::Torn);
        }
        list.extend_from_slice(verified_sector_data(sector).ok_or(CopyState::Damaged)?);
    }
    list.truncate(length as usize);
    // Every sector is intact, so a mismatch means that they come from different updates.
    if checksum(&list) != crc {
        return Err(CopyState::Torn);
    }
    let names = String::from_utf8_lossy(&list);
    Ok((generation, names.lines().map(FileName::parse).collect()))
}

/// Returns the inventory data in a sector, if the sector's checksum is valid.
fn verified_sector_data(sector: &[u8]) -> Option<&[u8]> {
    if u32_at(sector, CRC_OFFSET)? != checksum(sector.get(..CRC_OFFSET)?) {
        return None;
    }
    sector.get(LIST_OFFSET..CRC_OFFSET)
}

fn sector_count(list_bytes: usize) -> usize {
    list_bytes.div_ceil(CRC_OFFSET - LIST_OFFSET).max(1)
}

/// The length of a segment's line in the list. That of a cold file is shorter.
const DATA_LINE_BYTES: usize = 19;
const CHECKPOINT_LINE_BYTES_MAX: usize = 48;
const LIST_OFFSET: usize = 16;
const CRC_OFFSET: usize = 508;

#[cfg(test)]
mod tests {
    use super::*;

    fn segment_names(ids: std::ops::Range<u64>) -> BTreeSet<FileName> {
        ids.map(FileName::Segment).collect()
    }

    #[test]
    fn every_flipped_byte_is_damage() {
        let bytes = encode(7, &segment_names(0..60));
        assert_eq!(decode(&bytes), Ok((7, segment_names(0..60))));
        assert_eq!(
            decode(&encode(1, &segment_names(0..0))),
            Ok((1, segment_names(0..0)))
        );
        for at in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[at] ^= 1;
            assert_eq!(decode(&damaged), Err(CopyState::Damaged), "byte {at}");
        }
    }

    #[test]
    fn an_interrupted_update_is_not_damage() {
        let mut old = encode(7, &segment_names(0..40));
        let new = encode(8, &segment_names(1..61));
        old.resize(new.len(), 0);
        for written in 1..7 {
            let sector = |at: usize| {
                let source = if written >> at & 1 == 1 { &new } else { &old };
                &source[at * 512..][..512]
            };
            let found = decode(&[sector(0), sector(1), sector(2)].concat());
            assert!(
                found == Err(CopyState::Torn) || found == Ok((7, segment_names(0..40))),
                "{written:03b}"
            );
        }
    }
}
