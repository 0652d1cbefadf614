//! A checksum for each row of a collection. SQLite itself notices only damage to its structure.
//!
//! An *entry* is the id and the checksum of one row. A *chunk* is a sequence of entries, and is
//! stored as one record of the separate table `_checksums`. Rows that release 0.2.0 stored have no
//! entry.
//!
//! ```text
//! _checksums.entries := (id 8 │ checksum 4)*     from first_id up to the next row's first_id
//! ```

use std::collections::HashMap;

use crc_fast::crc32_iscsi;
use menzil_model::CollectionName;
use rusqlite::{Connection, Row, params};

use crate::Error;
use crate::sink::names;

pub(super) const SCHEMA: &str = "
    CREATE TABLE IF NOT EXISTS _checksums (
        collection TEXT NOT NULL,
        first_id INTEGER NOT NULL,
        entries BLOB NOT NULL,
        PRIMARY KEY (collection, first_id)
    ) WITHOUT ROWID;
    CREATE TRIGGER IF NOT EXISTS _checksums_drop AFTER DELETE ON _collections
    BEGIN DELETE FROM _checksums WHERE collection = old.name; END;";

const ID_BYTES: usize = 8;
const ENTRY_BYTES: usize = ID_BYTES + 4;

/// The largest chunk. A larger chunk would need an overflow page in SQLite.
const CHUNK_BYTES: usize = 64 * ENTRY_BYTES;

/// The chunks that two copies compare. They have more entries than the largest batch has rows.
const RECENT_CHUNKS_MAX: usize = 2048;

/// Checks the rows of one collection within one transaction.
pub(super) struct RowVerifier<'a> {
    db: &'a Connection,
    name: &'a CollectionName,
    /// The chunk that was read last. It usually has the entry of the next row too.
    chunk: Vec<u8>,
}

impl<'a> RowVerifier<'a> {
    pub(super) fn new(db: &'a Connection, name: &'a CollectionName) -> Self {
        Self {
            db,
            name,
            chunk: Vec::new(),
        }
    }

    /// Whether a row matches its checksum or has none. The row must begin with the columns `id`,
    /// `topic`, `received_at` and `doc`.
    pub(super) fn is_intact(&mut self, row: &Row<'_>) -> rusqlite::Result<bool> {
        let entry = compute_entry(row)?;
        if self.entries().contains(&entry) {
            return Ok(true);
        }

        // The cached chunk has no matching entry, so load the chunk that covers this row's id.
        let select = "SELECT entries FROM _checksums WHERE collection = ?1 AND first_id <= ?2 \
                      ORDER BY first_id DESC LIMIT 1";
        let key = params![self.name.as_str(), row.get::<_, i64>(0)?];
        let chunk = self
            .db
            .prepare_cached(select)
            .and_then(|mut select| select.query_one(key, |row| row.get(0)));
        // If the checksums cannot be read, treat the document as having none, so that it is kept.
        self.chunk = chunk.unwrap_or_default();
        let stored = self
            .entries()
            .iter()
            .find(|stored| stored.first_chunk::<ID_BYTES>() == entry.first_chunk());
        Ok(stored.is_none_or(|stored| *stored == entry))
    }

    fn entries(&self) -> &[[u8; ENTRY_BYTES]] {
        let (entries, _) = self.chunk.as_chunks();
        entries
    }
}

/// Records the checksums of newly inserted rows, whose ids are `first_id` or higher.
pub(super) fn record(db: &Connection, name: &CollectionName, first_id: u64) -> Result<(), Error> {
    db.prepare_cached("DELETE FROM _checksums WHERE collection = ?1 AND first_id >= ?2")?
        .execute(params![name.as_str(), first_id])?;
    let mut insert = db.prepare_cached("INSERT OR FAIL INTO _checksums VALUES (?1, ?2, ?3)")?;
    let mut select = db.prepare_cached(&format!(
        "SELECT id, topic, received_at, doc FROM {} WHERE id >= ?1 ORDER BY id",
        names::table(name)
    ))?;
    let entries = select
        .query_map([first_id], compute_entry)?
        .collect::<Result<Vec<_>, _>>()?;
    for chunk in entries.as_flattened().chunks(CHUNK_BYTES) {
        let first = chunk.first_chunk().copied().map(i64::from_le_bytes);
        insert.execute(params![name.as_str(), first, chunk])?;
    }
    Ok(())
}

/// Deletes the checksums that precede a collection's first row.
pub(super) fn prune(db: &Connection, name: &CollectionName) -> Result<(), Error> {
    let mut delete = db.prepare_cached(&format!(
        "DELETE FROM _checksums WHERE collection = ?1 AND first_id < \
         (SELECT max(first_id) FROM _checksums WHERE collection = ?1 AND first_id <= \
         coalesce((SELECT min(id) FROM {}), {}))",
        names::table(name),
        i64::MAX
    ))?;
    delete.execute([name.as_str()])?;
    Ok(())
}

/// Calls `each` with the ids that have a checksum, until the table cannot be read any further.
pub(super) fn for_each_id(
    db: &Connection,
    name: &CollectionName,
    each: &mut dyn FnMut(u64),
) -> rusqlite::Result<()> {
    let mut select = db.prepare("SELECT entries FROM _checksums WHERE collection = ?1")?;
    for chunk in select.query_map([name.as_str()], |row| row.get::<_, Vec<u8>>(0))? {
        let chunk = chunk?;
        for id in chunk.chunks(ENTRY_BYTES).filter_map(<[u8]>::first_chunk) {
            each(u64::from_le_bytes(*id));
        }
    }
    Ok(())
}

/// Returns the entries of the last chunks that begin at or before an id.
pub(super) fn recent(db: &Connection, name: &CollectionName, id: u64) -> Result<Vec<u8>, Error> {
    let mut select = db.prepare_cached(
        "SELECT entries FROM _checksums WHERE collection = ?1 AND first_id <= ?2 \
         ORDER BY first_id DESC LIMIT ?3",
    )?;
    let chunks = select
        .query_map(params![name.as_str(), id, RECENT_CHUNKS_MAX], |row| {
            row.get(0)
        })?
        .collect::<Result<Vec<Vec<u8>>, _>>()?;
    Ok(chunks.concat())
}

/// Returns the highest id for which two sequences of entries have different checksums.
pub(super) fn last_difference(own: &[u8], other: &[u8]) -> Option<u64> {
    if own == other {
        return None;
    }
    let checksums: HashMap<_, _> = split_entries(own).collect();
    split_entries(other)
        .filter(|(id, checksum)| checksums.get(id).is_some_and(|own| own != checksum))
        .map(|(id, _)| id)
        .max()
}

fn split_entries(entries: &[u8]) -> impl Iterator<Item = (u64, &[u8])> {
    entries.chunks(ENTRY_BYTES).filter_map(|entry| {
        let (id, checksum) = entry.split_first_chunk()?;
        Some((u64::from_le_bytes(*id), checksum))
    })
}

/// Computes the entry of a row with the columns `id`, `topic`, `received_at` and `doc`.
fn compute_entry(row: &Row<'_>) -> rusqlite::Result<[u8; ENTRY_BYTES]> {
    let id: i64 = row.get(0)?;
    let received_at: i64 = row.get(2)?;
    let doc = row.get_ref(3)?.as_bytes()?;
    let topic = row.get_ref(1)?.as_bytes()?;
    // The rotations keep equal checksums of two columns from cancelling out.
    let checksum = crc32_iscsi(doc)
        ^ crc32_iscsi(topic).rotate_left(11)
        ^ crc32_iscsi(&received_at.to_le_bytes()).rotate_left(22);
    let mut entry = [0; ENTRY_BYTES];
    let (id_bytes, checksum_bytes) = entry.split_at_mut(ID_BYTES);
    id_bytes.copy_from_slice(&id.to_le_bytes());
    checksum_bytes.copy_from_slice(&checksum.to_le_bytes());
    Ok(entry)
}
