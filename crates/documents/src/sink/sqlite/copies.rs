//! Keeps the SQLite files of a cluster's nodes equal, by copying rows from one to another.
//!
//! A *copy* is one node's table of a collection. The leader makes the rows from the messages in the
//! collection's *backlog*, an internal queue. A copy's *cursor* identifies the last message that it
//! has stored completely. Rows are sent between nodes in batches, called *pages*.
//!
//! Invariant: a copy has every row up to its cursor that retention has not deleted. While it
//! catches up, it also has consecutive rows after its cursor.
//!
//! The *reserve* is disk space that is set aside for deletions. It must be allocated before rows
//! are added.

use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use menzil_model::CollectionName;
use rusqlite::{Connection, Transaction, params};

use super::transaction::OpenTransaction;
use super::{Sqlite, checksums, export, read, write};
use crate::Error;
use crate::document::Row;
use crate::sink::names::SERIES_STATE;
use crate::sink::transaction::{Database, DeletionBody, TransactionBody};
use crate::sink::{Cursor, Removable, Sink, Store, errors, names};

/// A page ends with the row that reaches this size.
const PAGE_BYTES: usize = 4 << 20;

/// The most rows that one statement deletes.
const DELETIONS_MAX: u64 = 20_000;

const SCHEMA: &str = "
    CREATE TABLE IF NOT EXISTS _copies (
        name TEXT PRIMARY KEY,
        cluster TEXT NOT NULL,
        group_id INTEGER NOT NULL,
        backlog INTEGER NOT NULL,
        index_version INTEGER NOT NULL DEFAULT 0
    ) WITHOUT ROWID;
    CREATE TRIGGER IF NOT EXISTS _copies_drop AFTER DELETE ON _collections
    BEGIN DELETE FROM _copies WHERE name = old.name; END";

/// Distinguishes a collection from deleted collections of the same name. A later generation is
/// greater. The default stands for a collection of a single node or of another cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Generation {
    /// The replication group of its virtual host.
    pub group: u64,
    /// The queue ID of the collection's backlog.
    pub backlog: u64,
}

/// The state of one node's copy of a collection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CopyState {
    /// The collection.
    pub name: CollectionName,
    /// Which collection of that name it is.
    pub generation: Generation,
    /// The point up to which the copy is complete.
    pub cursor: Cursor,
    /// The id after which the copy needs rows. It is past the cursor while the copy catches up.
    pub position: u64,
    /// Retention has deleted all rows with a lower id.
    pub first_id: u64,
    /// Retention has deleted all rows with a lower `received_at`.
    pub first_received_at: u64,
    /// The paths that have an index.
    pub indexes: Vec<String>,
    /// Grows with every change of the indexes.
    pub index_version: u64,
}

impl CopyState {
    /// Returns a key that orders copies. The copy with the higher rank has all rows of the other.
    pub fn rank(&self) -> (u64, u64) {
        (self.cursor.last_id, self.cursor.sequence)
    }
}

/// Consecutive rows of a copy.
pub struct Page {
    /// The state of the copy from which the rows were read.
    pub source: CopyState,
    /// The id that the rows follow.
    pub after: u64,
    /// The rows.
    pub rows: Vec<Row>,
    /// Whether they reach the source's cursor.
    pub is_last: bool,
}

/// This node's copies of the collections of one virtual host. All calls use the connection that
/// writes, so queries cannot delay them and what they report is durable.
pub struct Copies {
    sink: Arc<dyn Removable>,
    cluster: String,
}

impl Store {
    /// Returns the copies of a virtual host without any I/O, or `None` with PostgreSQL.
    pub fn copies(&self, vhost: &str, cluster: &str) -> Option<Copies> {
        self.is_sqlite().then(|| Copies {
            sink: self.get_or_create_sink(vhost),
            cluster: cluster.to_owned(),
        })
    }
}

impl Copies {
    /// Lists all copies, without creating a file.
    pub fn list(&self) -> Result<Vec<CopyState>, Error> {
        if !self.sqlite()?.exists()? {
            return Ok(Vec::new());
        }
        self.transaction(|db| {
            read::collections(db)?
                .into_iter()
                .filter_map(|collection| self.state(db, &collection.name).transpose())
                .collect()
        })
    }

    /// Creates a copy if it is missing or of an earlier generation.
    pub fn open(&self, name: &CollectionName, generation: Generation) -> Result<CopyState, Error> {
        self.transaction(|db| self.open_in(db, name, generation))
    }

    /// Gives a generation to a collection that was written outside this cluster.
    pub fn adopt(&self, name: &CollectionName, generation: Generation) -> Result<(), Error> {
        self.transaction(|db| self.set_generation(db, name, generation))
    }

    /// Deletes a copy if it is of that generation.
    pub fn remove(&self, name: &CollectionName, generation: Generation) -> Result<(), Error> {
        self.sqlite()?.drop_if(name, |db| {
            db.execute_batch(SCHEMA)?;
            Ok(self
                .state(db, name)?
                .is_some_and(|state| state.generation == generation))
        })
    }

    /// The size of the file with its write-ahead log.
    #[doc(hidden)]
    pub fn disk_bytes(&self) -> u64 {
        super::damage::CollectionFile(Arc::clone(&self.sink)).disk_bytes()
    }

    /// Whether the file replaces a lost one, and so may lack rows that this node once had.
    #[doc(hidden)]
    pub fn is_fetching(&self) -> bool {
        self.sqlite().is_ok_and(Sqlite::is_fetching)
    }

    /// Identifies the current attempt to fetch a lost file's rows from other nodes. The number
    /// changes if the file is replaced again. Returns `None` if no fetch is in progress.
    #[doc(hidden)]
    pub fn fetch_attempt(&self) -> Option<u64> {
        let sqlite = self.sqlite().ok().filter(|sqlite| sqlite.is_fetching())?;
        // Replacing the file increments this counter.
        Some(sqlite.interruptions.load(Ordering::Relaxed))
    }

    /// Returns a guard that keeps a lost or damaged file from being replaced.
    #[doc(hidden)]
    pub fn prevent_replacement(&self) -> impl Sized + '_ {
        self.sqlite().ok().map(|sqlite| sqlite.replacement.lock())
    }

    /// Records that the file is about to lose rows, which it must fetch from other nodes.
    #[doc(hidden)]
    pub fn begin_fetch(&self) -> Result<(), Error> {
        let sqlite = self.sqlite()?;
        let _writer = sqlite.writer.lock();
        sqlite
            .inventory
            .update(&sqlite.name, |entry| entry.is_fetching = true)
    }

    /// Records that the file has the rows of all collections again.
    #[doc(hidden)]
    pub fn finish_fetch(&self) -> Result<(), Error> {
        self.sqlite()?.finish_fetch()
    }

    /// The rows that follow the id `after`, up to the cursor.
    pub fn read(&self, name: &CollectionName, after: u64) -> Result<Page, Error> {
        self.read_range(name, after, None)
    }

    /// A page with only the row of this id, if it exists. The row may be past the cursor.
    #[doc(hidden)]
    pub fn read_row(&self, name: &CollectionName, id: u64) -> Result<Page, Error> {
        self.read_range(name, id.saturating_sub(1), Some(id))
    }

    /// The checksums of the recent rows up to an id, for [`Copies::read_differing_row`].
    #[doc(hidden)]
    pub fn recent_checksums(&self, name: &CollectionName, id: u64) -> Result<Vec<u8>, Error> {
        self.sqlite()?
            .write_to_collection(name, |db| checksums::recent(db, name, id))
    }

    /// A page with the last row whose checksum differs from that in another copy's `checksums`. The
    /// page is empty if there is no such row.
    #[doc(hidden)]
    pub fn read_differing_row(
        &self,
        name: &CollectionName,
        id: u64,
        checksums: &[u8],
    ) -> Result<Page, Error> {
        let own = self.recent_checksums(name, id)?;
        // No row has the id 0.
        self.read_row(
            name,
            checksums::last_difference(&own, checksums).unwrap_or(0),
        )
    }

    fn read_range(
        &self,
        name: &CollectionName,
        after: u64,
        last_id: Option<u64>,
    ) -> Result<Page, Error> {
        self.sqlite()?.write_to_collection(name, |db| {
            db.execute_batch(SCHEMA)?;
            let source = self.require_state(db, name)?;
            let last_id = last_id.unwrap_or(source.cursor.last_id);
            let (rows, is_last) = export::read_row_range(db, name, after, last_id, PAGE_BYTES)?;
            Ok(Page {
                source,
                after,
                rows,
                is_last,
            })
        })
    }

    /// Stores a page if it continues this copy, and applies the source's deletions and index
    /// changes to this copy.
    pub fn write(&self, page: &Page) -> Result<CopyState, Error> {
        let source = &page.source;
        let name = &page.source.name;
        let sqlite = self.sqlite()?;
        let stored = self.transaction(|db| {
            let local = self.open_in(db, name, source.generation)?;
            if local.position == page.after {
                // Only the last page moves the cursor, and it never moves the cursor back.
                let is_complete = page.is_last && source.rank() > local.rank();
                let to = if is_complete {
                    source.cursor
                } else {
                    local.cursor
                };
                if !page.rows.is_empty() || is_complete {
                    sqlite.inventory.reserve.ensure_allocated()?;
                    write::append(db, name, &page.rows, local.cursor, to)?;
                }
                delete_expired(db, source, DELETIONS_MAX)?;
            }
            self.require_state(db, name)
        });

        if stored.as_ref().is_err_and(errors::is_disk_full) {
            // The disk is full. Apply the source's deletions now, so that there may be space when
            // the page is sent again.
            self.delete_expired_on_full_disk(source)?;
        }

        let state = stored?;
        let has_same_indexes =
            state.index_version == source.index_version && state.indexes == source.indexes;
        // Indexes are updated only after the last page, and never to an older version.
        if has_same_indexes || !page.is_last || state.index_version > source.index_version {
            return Ok(state);
        }
        self.set_indexes(&state, &source.indexes, source.index_version)
    }

    fn delete_expired_on_full_disk(&self, source: &CopyState) -> Result<(), Error> {
        let sqlite = self.sqlite()?;
        let step = |db: &Transaction<'_>, rows_max| {
            db.execute_batch(SCHEMA)?;
            match self.state(db, &source.name)? {
                Some(local) if local.generation == source.generation => {
                    delete_expired(db, source, rows_max)
                }
                Some(_) | None => Ok(0),
            }
        };
        while sqlite.write_even_if_full(step)? > 0 {}
        Ok(())
    }

    /// Deletes the rows beyond the cursor, so that they can be made again from the backlog.
    pub fn truncate(&self, state: &CopyState) -> Result<(), Error> {
        let after_cursor = format!("id > {}", state.cursor.last_id);
        self.transaction(|db| {
            if self.require_state(db, &state.name)?.cursor != state.cursor {
                return Err(errors::cursor_moved(&state.name));
            }
            while delete_where(db, &state.name, &after_cursor, DELETIONS_MAX)? > 0 {}
            Ok(())
        })
    }

    /// Returns a database whose transactions fail unless the copy has the given generation.
    #[doc(hidden)]
    pub fn database<'a>(
        &'a self,
        name: &'a CollectionName,
        generation: Generation,
    ) -> impl Database + 'a {
        CopyDatabase {
            copies: self,
            name,
            generation,
        }
    }

    pub(crate) fn sink(&self) -> Result<&dyn Sink, Error> {
        Ok(self.sqlite()?)
    }

    /// Adds `step` to the version of a copy's indexes, and makes it at least `minimum`.
    pub fn raise_index_version(
        &self,
        name: &CollectionName,
        step: u64,
        minimum: u64,
    ) -> Result<CopyState, Error> {
        self.sqlite()?.write_even_if_full(|db, _| {
            db.execute_batch(SCHEMA)?;
            db.execute(
                "UPDATE _copies SET index_version = max(index_version + ?2, ?3) WHERE name = ?1",
                params![name.as_str(), step, minimum],
            )?;
            self.require_state(db, name)
        })
    }

    fn sqlite(&self) -> Result<&Sqlite, Error> {
        self.sink.as_sqlite().ok_or_else(errors::table_not_found)
    }

    fn transaction<T>(
        &self,
        work: impl FnOnce(&Connection) -> Result<T, Error>,
    ) -> Result<T, Error> {
        self.sqlite()?.write(|db| {
            db.execute_batch(SCHEMA)?;
            work(db)
        })
    }

    /// Implements [`Copies::open`] within a transaction.
    fn open_in(
        &self,
        db: &Connection,
        name: &CollectionName,
        generation: Generation,
    ) -> Result<CopyState, Error> {
        match self.state(db, name)? {
            Some(state) if state.generation == generation => return Ok(state),
            Some(state) if state.generation > generation => return Err(errors::cursor_moved(name)),
            Some(_) | None => write::drop_collection(db, name)?,
        }
        write::open_collection(db, name)?;
        self.set_generation(db, name, generation)?;
        self.require_state(db, name)
    }

    fn set_generation(
        &self,
        db: &Connection,
        name: &CollectionName,
        to: Generation,
    ) -> Result<(), Error> {
        db.execute(
            "INSERT OR REPLACE INTO _copies VALUES (?1, ?2, ?3, ?4, 0)",
            params![name.as_str(), self.cluster, to.group, to.backlog],
        )?;
        Ok(())
    }

    fn require_state(&self, db: &Connection, name: &CollectionName) -> Result<CopyState, Error> {
        self.state(db, name)?
            .ok_or_else(|| errors::collection_not_found(name))
    }

    fn state(&self, db: &Connection, name: &CollectionName) -> Result<Option<CopyState>, Error> {
        let Some(cursor) = write::collection_state(db, name)?.map(|state| state.cursor) else {
            return Ok(None);
        };
        let table = names::table(name);
        let mut select = db.prepare_cached(&format!(
            "SELECT (SELECT min(id) FROM {table}), (SELECT max(id) FROM {table}), \
             (SELECT min(received_at) FROM {table}), group_id, backlog, index_version, \
             (SELECT json_group_array(path ORDER BY path) FROM _indexes WHERE collection = ?1) \
             FROM (SELECT 1) LEFT JOIN _copies ON name = ?1 AND cluster = ?2"
        ))?;
        let state = select.query_one([name.as_str(), &self.cluster], |row| {
            // The `LEFT JOIN` gives a row of nulls, and so the default generation, if `_copies`
            // does not list the collection for this cluster.
            let number = |column: usize| row.get::<_, Option<u64>>(column);
            let max_id = number(1)?;
            let position = cursor.last_id.max(max_id.unwrap_or(0));
            Ok(CopyState {
                name: name.clone(),
                generation: Generation {
                    group: number(3)?.unwrap_or(0),
                    backlog: number(4)?.unwrap_or(0),
                },
                cursor,
                position,
                first_id: number(0)?.unwrap_or(position + 1),
                first_received_at: number(2)?.unwrap_or(0),
                indexes: serde_json::from_str(&row.get::<_, String>(6)?).unwrap_or_default(),
                index_version: number(5)?.unwrap_or(0),
            })
        });
        Ok(Some(state?))
    }
}

/// Runs transactions on one generation of a collection's copy.
struct CopyDatabase<'a> {
    copies: &'a Copies,
    name: &'a CollectionName,
    generation: Generation,
}

impl CopyDatabase<'_> {
    fn check_generation<'a>(&self, db: &'a Connection) -> Result<OpenTransaction<'a>, Error> {
        let Self {
            copies,
            name,
            generation,
        } = self;
        db.execute_batch(SCHEMA)?;
        if copies.require_state(db, name)?.generation != *generation {
            return Err(errors::cursor_moved(name));
        }
        Ok(OpenTransaction(db))
    }
}

impl Database for CopyDatabase<'_> {
    fn run_read(&self, _: Instant, work: &mut TransactionBody<'_>) -> Result<(), Error> {
        self.copies
            .sqlite()?
            .write_to_collection(self.name, |db| work(&mut self.check_generation(db)?))
    }

    fn run_write(&self, work: &mut TransactionBody<'_>) -> Result<(), Error> {
        self.copies.sqlite()?.inventory.reserve.ensure_allocated()?;
        // `run_read` also uses the connection that writes, and ignores the deadline.
        self.run_read(Instant::now(), work)
    }

    fn run_deletion(&self, work: &mut DeletionBody<'_>) -> Result<(), Error> {
        let sqlite = self.copies.sqlite()?;
        let work = RefCell::new(work);
        if !sqlite.exists()? {
            return Err(errors::table_not_found());
        }
        sqlite.write_even_if_full(|db, rows_max| {
            work.borrow_mut()(&mut self.check_generation(db)?, rows_max)
        })
    }
}

/// Gives a collection in a new file the generation that it has in the damaged file `db`, if that
/// can be read.
pub(super) fn copy_generation(
    db: &Connection,
    new: &Connection,
    name: &CollectionName,
) -> Result<(), Error> {
    let select = "SELECT cluster, group_id, backlog FROM _copies WHERE name = ?1";
    let found = db.query_one(select, [name.as_str()], |row| {
        <(String, u64, u64)>::try_from(row)
    });
    if let Ok((cluster, group, backlog)) = found {
        new.execute_batch(SCHEMA)?;
        new.execute(
            "INSERT INTO _copies VALUES (?1, ?2, ?3, ?4, 0)",
            params![name.as_str(), cluster, group, backlog],
        )?;
    }
    Ok(())
}

/// Deletes rows that retention has deleted from `source`, and returns their number.
fn delete_expired(db: &Connection, source: &CopyState, rows_max: u64) -> Result<usize, Error> {
    let time = source.first_received_at;
    let last_id = source.cursor.last_id;
    if write::has_table(db, SERIES_STATE)? {
        // This node computes time series from its own rows. If the source has deleted rows that the
        // series do not include yet, set `has_gap`, so that the series are copied from another node
        // instead.
        db.execute(
            &format!(
                "UPDATE {SERIES_STATE} SET has_gap = 1 WHERE collection = ?1 AND has_gap = 0 \
                 AND counted_id < min(?2, ?3)"
            ),
            params![source.name.as_str(), source.first_id, last_id],
        )?;
    }
    let is_older = format!("id < {}", source.first_id);
    // The unary plus makes SQLite use the index of `received_at` instead of the primary key.
    let is_expired = format!("received_at < {time} AND +id <= {last_id}");
    Ok(delete_where(db, &source.name, &is_older, rows_max)?
        + delete_where(db, &source.name, &is_expired, rows_max)?)
}

/// Deletes a bounded number of the rows that meet a condition, and returns that number.
fn delete_where(
    db: &Connection,
    name: &CollectionName,
    condition: &str,
    rows_max: u64,
) -> Result<usize, Error> {
    let table = names::table(name);
    let mut delete = db.prepare(&format!(
        "DELETE FROM {table} WHERE id IN \
         (SELECT id FROM {table} WHERE {condition} LIMIT {rows_max}) \
         RETURNING octet_length(json(doc))"
    ))?;
    let sizes = delete
        .query_map([], |row| row.get(0))?
        .collect::<Result<Vec<u64>, _>>()?;
    if !sizes.is_empty() {
        write::subtract_deleted_rows(db, name, sizes.len() as u64, sizes.iter().sum())?;
    }
    Ok(sizes.len())
}
