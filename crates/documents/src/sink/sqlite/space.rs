//! Deletes documents on a full disk, and returns their space to the file system.
//!
//! Invariant: the database file has room for every committed page, so a checkpoint needs no free
//! space. After one, a deletion needs only a write-ahead log that is as large as one of its steps.

use std::sync::atomic::Ordering;
use std::time::Duration;

use menzil_model::CollectionName;
use rusqlite::{Connection, Transaction};

use super::reserve::RESERVE_BYTES;
use super::{Sqlite, write};
use crate::Error;
use crate::sink::trim::DOCUMENTS_MAX;
use crate::sink::{Retention, errors};

/// Up to this many unused pages, and up to a quarter of the file, are kept for new documents.
const UNUSED_PAGES_MIN: u64 = 2048;

/// How long shrinking waits for the writer. A longer transaction, such as a new index, must not
/// delay the files of other virtual hosts.
const WRITER_TIMEOUT: Duration = Duration::from_secs(1);

impl Sqlite {
    /// Runs a transaction that deletes at most a number of rows. While the disk is full, it is
    /// repeated with the reserve and with smaller numbers.
    pub(super) fn free<T>(
        &self,
        change: impl Fn(&Transaction<'_>, u64) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let mut rows_max = DOCUMENTS_MAX;
        loop {
            match self.write(|transaction| change(transaction, rows_max)) {
                Err(error) if error == errors::full() && rows_max > 1 => self.make_room(),
                outcome => return outcome,
            }
            rows_max /= 4;
        }
    }

    /// Deletes a collection if the condition holds. On a full disk, its rows may have to go first.
    pub(super) fn drop_if(
        &self,
        name: &CollectionName,
        condition: impl Fn(&Connection) -> Result<bool, Error>,
    ) -> Result<(), Error> {
        let keep_nothing = Retention {
            documents_max: Some(0),
            ..Retention::default()
        };
        // Each step returns whether it was the last. `rows_max` is reduced only on a full disk.
        let step = |db: &Transaction<'_>, rows_max: u64| {
            if write::state(db, name)?.is_none() || !condition(db)? {
                return Ok(true);
            }
            if rows_max < DOCUMENTS_MAX
                && write::trim(db, name, keep_nothing, rows_max, i64::MAX)? > 0
            {
                return Ok(false);
            }
            write::drop_collection(db, name)?;
            Ok(true)
        };
        while !self.free(step)? {}
        self.is_shrinking.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Releases some unused space, and returns whether more can be released at once.
    pub(super) fn shrink(&self, is_disk_low: bool) -> Result<bool, Error> {
        let usage = match self.writer.try_lock_for(WRITER_TIMEOUT).as_deref() {
            Some(Some(writer)) => self.noting_damage(|| writer.usage())?,
            Some(None) | None => return Ok(false),
        };

        let is_urgent = is_disk_low || self.inventory.reserve.keep().is_err();
        let sparse_divisor = if usage.is_incremental { 4 } else { 2 };
        let is_sparse = usage.unused_pages > usage.pages / sparse_divisor;
        let is_due = is_sparse && usage.unused_pages >= UNUSED_PAGES_MIN;
        let was_shrinking = self.is_shrinking.swap(false, Ordering::Relaxed);
        if !was_shrinking && !is_due && !is_urgent {
            return Ok(false);
        }

        if usage.is_incremental && usage.unused_pages > 0 {
            self.is_shrinking.store(true, Ordering::Relaxed);
            self.free(|db, rows_max| {
                let pages = rows_max / 4 + 1;
                let mut vacuum = db.prepare(&format!("PRAGMA incremental_vacuum({pages})"))?;
                let mut steps = vacuum.query([])?;
                while steps.next()?.is_some() {}
                Ok(true)
            })
        } else if let Some(writer) = &mut *self.writer.lock() {
            self.noting_damage(|| {
                writer.empty_wal()?;
                if is_sparse {
                    writer.rebuild(&usage)
                } else {
                    Ok(())
                }
            })?;
            let _ = self.inventory.reserve.keep();
            Ok(false)
        } else {
            Ok(false)
        }
    }

    /// Lets the next transaction use all of the write-ahead log, and gives the reserve to that log.
    fn make_room(&self) {
        self.interrupt_check();
        self.is_shrinking.store(true, Ordering::Relaxed);
        let writer = self.writer.lock();
        self.inventory.reserve.release();
        if let Some(writer) = &*writer {
            writer.restart_wal(RESERVE_BYTES / 4 * 3);
        }
    }
}
