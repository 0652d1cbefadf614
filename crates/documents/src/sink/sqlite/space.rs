//! Deletes documents on a full disk, and returns their space to the file system.
//!
//! Invariant: the database file has room for every committed page, so a checkpoint needs no free
//! space. After a checkpoint, a deletion needs space only in the write-ahead log, and only for one
//! transaction at a time.
//!
//! The reserve is a file that holds disk space for that log, and is released when the disk is full.

use std::ops::ControlFlow::{Break, Continue};
use std::sync::atomic::Ordering;
use std::time::Duration;

use menzil_model::CollectionName;
use rusqlite::{Connection, Transaction};

use super::reserve::RESERVE_BYTES;
use super::{Sqlite, write};
use crate::Error;
use crate::sink::trim::DOCUMENTS_MAX;
use crate::sink::{Retention, errors};

/// A file is normally shrunk only if it has at least this many unused pages, and they exceed a
/// quarter of it. Smaller amounts are kept for new documents.
const UNUSED_PAGES_MIN: u64 = 2048;

/// How long shrinking waits for the writer. A longer transaction, such as a new index, must not
/// delay the files of other virtual hosts.
const WRITER_TIMEOUT: Duration = Duration::from_secs(1);

/// Converts a transaction's limit on rows into a limit on the pages that it vacuums.
const ROWS_PER_VACUUMED_PAGE: u64 = 4;

/// The part of a released reserve that is allocated to the write-ahead log.
const WAL_RESERVE_BYTES: u64 = RESERVE_BYTES / 4 * 3;

impl Sqlite {
    /// Runs a transaction that must also work on a full disk. `change` receives the most rows that
    /// it may delete. While the disk is full, the reserve is released and the transaction is
    /// retried with fewer rows.
    pub(super) fn write_even_if_full<T>(
        &self,
        change: impl Fn(&Transaction<'_>, u64) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let mut rows_max = DOCUMENTS_MAX;
        loop {
            match self.write(|transaction| change(transaction, rows_max)) {
                Err(error) if errors::is_disk_full(&error) && rows_max > 1 => {
                    self.give_reserve_to_wal();
                }
                outcome => return outcome,
            }
            rows_max /= 4;
        }
    }

    /// Deletes a collection if the condition holds. On a full disk, its rows are first deleted in
    /// batches.
    pub(super) fn drop_if(
        &self,
        name: &CollectionName,
        condition: impl Fn(&Connection) -> Result<bool, Error>,
    ) -> Result<(), Error> {
        let keep_nothing = Retention {
            documents_max: Some(0),
            ..Retention::default()
        };
        let step = |db: &Transaction<'_>, rows_max: u64| {
            if write::collection_state(db, name)?.is_none() || !condition(db)? {
                return Ok(Break(()));
            }
            // `write_even_if_full` lowers `rows_max` only after it has found the disk full.
            let is_disk_full = rows_max < DOCUMENTS_MAX;
            if is_disk_full && write::trim(db, name, keep_nothing, rows_max, i64::MAX)? > 0 {
                return Ok(Continue(()));
            }
            write::drop_collection(db, name)?;
            Ok(Break(()))
        };
        while self.write_even_if_full(step)?.is_continue() {}
        self.is_shrinking.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Releases some unused space, and returns whether more can be released at once.
    pub(super) fn shrink(&self, is_disk_low: bool) -> Result<bool, Error> {
        let usage = match self.writer.try_lock_for(WRITER_TIMEOUT).as_deref() {
            Some(Some(writer)) => self.run_and_record_damage(|| writer.usage())?,
            // The file is not open, or its writer is busy.
            Some(None) | None => return Ok(false),
        };

        let is_urgent = is_disk_low || self.inventory.reserve.ensure_allocated().is_err();
        // A file without incremental vacuum must be rebuilt as a whole, so wait until half is
        // unused.
        let sparse_divisor = if usage.is_incremental { 4 } else { 2 };
        let is_sparse = usage.unused_pages > usage.pages / sparse_divisor;
        let is_worthwhile = is_sparse && usage.unused_pages >= UNUSED_PAGES_MIN;
        // The flag is set by an unfinished vacuum, by the deletion of a collection and by a full
        // disk.
        let was_shrinking = self.is_shrinking.swap(false, Ordering::Relaxed);
        if !was_shrinking && !is_worthwhile && !is_urgent {
            return Ok(false);
        }

        if usage.is_incremental && usage.unused_pages > 0 {
            self.is_shrinking.store(true, Ordering::Relaxed);
            self.vacuum_incrementally()?;
            return Ok(true);
        }
        if let Some(writer) = &mut *self.writer.lock() {
            self.run_and_record_damage(|| {
                writer.truncate_wal()?;
                if is_sparse {
                    writer.rebuild(&usage)
                } else {
                    Ok(())
                }
            })?;
            // Try to restore the reserve. If that fails, the next append reports it.
            let _ = self.inventory.reserve.ensure_allocated();
        }
        Ok(false)
    }

    /// Removes a bounded number of unused pages from the file.
    fn vacuum_incrementally(&self) -> Result<(), Error> {
        self.write_even_if_full(|db, rows_max| {
            let pages = rows_max / ROWS_PER_VACUUMED_PAGE + 1;
            let mut vacuum = db.prepare(&format!("PRAGMA incremental_vacuum({pages})"))?;
            let mut steps = vacuum.query([])?;
            // The pragma frees pages only as its result is read.
            while steps.next()?.is_some() {}
            Ok(())
        })
    }

    /// Lets the next transaction use all of the write-ahead log, and gives the reserve to that log.
    fn give_reserve_to_wal(&self) {
        self.interrupt_integrity_check();
        self.is_shrinking.store(true, Ordering::Relaxed);
        let writer = self.writer.lock();
        self.inventory.reserve.release();
        if let Some(writer) = &*writer {
            writer.restart_wal(WAL_RESERVE_BYTES);
        }
    }
}
