//! Finds out whether a virtual host's SQLite file is missing, outdated or damaged, and replaces it.
//!
//! Invariant: once damage is known, the file answers no query and takes no document, so new
//! messages stay in the journal, the broker's own durable log.
//!
//! The inventory lists the files that must exist, each with its number of commits. A damaged file
//! is quarantined, which means that it is renamed and kept. A cluster member then fetches the
//! documents from other nodes into a new file.
//!
//! A file is *closed* if nothing has it open, as during an inspection or a repair of a stopped
//! broker.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use rusqlite::Connection;

use super::inventory::{Entry, Inventory};
use super::{INSTRUCTIONS_PER_CHECK, Sqlite, export, file, read, salvage};
use crate::Error;
use crate::sink::{Database, Removable, Store, errors};

/// The largest file on which a running broker performs SQLite's integrity check. That check is one
/// read transaction, during which the write-ahead log keeps growing.
const STRUCTURE_CHECK_BYTES_MAX: u64 = 1 << 30;

const MISSING: &str = "is missing";

/// The SQLite file of a virtual host.
pub struct CollectionFile(pub(super) Arc<dyn Removable>);

#[doc(hidden)]
impl Store {
    /// Returns a store for the files in `directory`, whose parent has the inventory and the file
    /// that reserves disk space for deletions.
    pub fn sqlite_with_inventory(directory: &Path) -> Result<Self, Error> {
        let inventory = Inventory::read(directory.parent().unwrap_or(directory))?;
        Ok(Self {
            inventory: Arc::new(inventory),
            ..Self::sqlite(directory)
        })
    }

    /// Whether the inventory exists and is undamaged.
    pub fn has_inventory(&self) -> bool {
        self.inventory.is_intact()
    }

    /// Writes the inventory if it is missing or damaged.
    pub fn store_inventory(&self) -> Result<(), Error> {
        self.inventory.ensure_written()
    }

    /// Whether the inventory lists any file.
    pub fn has_listed_files(&self) -> bool {
        !self.inventory.names().is_empty()
    }

    /// Returns the file of a virtual host if the inventory lists it, without any I/O.
    pub fn listed_file(&self, vhost: &str) -> Option<CollectionFile> {
        let is_listed = self.inventory.entry(&Self::sqlite_file_name(vhost)) != Entry::default();
        is_listed.then(|| CollectionFile(self.get_or_create_sink(vhost)))
    }

    /// Returns a handle on a file that nothing in this process has opened, or `None` with
    /// PostgreSQL.
    pub fn closed_file(&self, name: &str) -> Option<CollectionFile> {
        let Database::Sqlite(directory) = &self.database else {
            return None;
        };
        let sqlite = Sqlite::new(directory, name, &self.inventory);
        Some(CollectionFile(Arc::new(sqlite)))
    }
}

impl CollectionFile {
    /// Describes the known damage in a clause that begins with the file's name, without any I/O.
    pub fn damage(&self) -> Option<String> {
        self.0.as_sqlite()?.damage()
    }

    /// Whether the file replaces a lost one, and has yet to get its documents from other nodes.
    pub fn is_fetching(&self) -> bool {
        self.0.as_sqlite().is_some_and(Sqlite::is_fetching)
    }

    /// The size of the file, or 0 if it is missing.
    pub fn bytes(&self) -> u64 {
        self.0.as_sqlite().map_or(0, Sqlite::bytes)
    }

    /// Frees the page caches of the connections that are not in use.
    pub fn release_memory(&self) {
        let Some(sqlite) = self.0.as_sqlite() else {
            return;
        };
        // A connection must not close while the files are being replaced.
        if let Some(_files) = sqlite.files.try_read() {
            sqlite.readers.close_idle();
        }
        if let Some(Some(writer)) = sqlite.writer.try_lock().as_deref() {
            writer.release_memory();
        }
    }

    /// The size of the file together with its write-ahead log.
    pub fn disk_bytes(&self) -> u64 {
        let wal = self
            .0
            .as_sqlite()
            .and_then(|sqlite| fs::metadata(file::with_suffix(&sqlite.path, "-wal")).ok());
        self.bytes() + wal.map_or(0, |metadata| metadata.len())
    }

    /// Releases some unused space, and returns whether more can be released at once. This also
    /// detects a deleted file.
    pub fn shrink(&self, is_disk_low: bool) -> Result<bool, Error> {
        let sqlite = self.sqlite()?;
        // Skip the check while the file is being removed or replaced on purpose.
        if let Some(_files) = sqlite.files.try_read() {
            sqlite.check_writable()?;
        }
        sqlite.shrink(is_disk_low)
    }

    /// Reads the whole file while it is in use. [`CollectionFile::damage`] then has the result.
    pub fn check_integrity(&self) -> Result<(), Error> {
        let sqlite = self.sqlite()?;
        let _files = sqlite.files.read();
        sqlite.check_writable()?;
        sqlite.run_and_record_damage(|| {
            let Some(mut db) = file::open_reader(&sqlite.path)? else {
                return Ok(());
            };
            let interruptions = Arc::clone(&sqlite.interruptions);
            let interruptions_at_start = interruptions.load(Ordering::Relaxed);
            let is_interrupted =
                move || interruptions.load(Ordering::Relaxed) != interruptions_at_start;
            db.progress_handler(INSTRUCTIONS_PER_CHECK, Some(is_interrupted))?;
            let is_small = sqlite.bytes() <= STRUCTURE_CHECK_BYTES_MAX;
            verify_documents(&mut db)?;
            if is_small {
                verify_structure(&db)?;
            }
            Ok(())
        })
    }

    /// Describes the damage of a closed file, without changing it. Only the list of collections is
    /// read, unless `is_thorough` is set or damage was found earlier.
    pub fn inspect(&self, is_thorough: bool) -> Result<Option<String>, Error> {
        let sqlite = self.sqlite()?;
        match sqlite.inspect(is_thorough) {
            Ok(()) => Ok(None),
            Err(error) => match offline_damage(&error) {
                Some(reason) => Ok(Some(sqlite.describe(&reason))),
                None => Err(error),
            },
        }
    }

    /// Records the current state of a closed file in the inventory.
    pub fn record_in_inventory(&self) -> Result<(), Error> {
        let sqlite = self.sqlite()?;
        let db = file::open_offline(&sqlite.path)?;
        let entry = Entry {
            commits: db.map_or(Ok(0), |db| file::read_commit_count(&db))?,
            needs_integrity_check: false,
            is_fetching: sqlite.is_fetching(),
        };
        sqlite.inventory.reset(&sqlite.name, entry)
    }

    /// Deletes a closed file if it has no collections.
    pub fn remove_if_empty(&self) -> Result<(), Error> {
        let sqlite = self.sqlite()?;
        let collections = match file::open_offline(&sqlite.path)? {
            Some(db) => read::collections(&db)?,
            None => Vec::new(),
        };
        if collections.is_empty() {
            sqlite.remove()?;
        }
        Ok(())
    }

    /// Quarantines the file of a cluster member, and records that a replacement must be fetched.
    pub fn quarantine_for_refetch(&self) -> Result<(), Error> {
        let sqlite = self.sqlite()?;
        let _replacement = sqlite.replacement.lock();
        sqlite.while_closed(&|| true, || {
            let quarantined = file::quarantine_path(&sqlite.path, file::REFETCH_QUARANTINE_NUMBER);
            // If a fetch was already under way, keep the file that was quarantined first. It has
            // more documents than its unfinished replacement.
            if !(sqlite.is_fetching() && file::exists(&quarantined)?) {
                file::remove(&quarantined)?;
                file::rename(&sqlite.path, &quarantined)?;
            }
            file::remove(&sqlite.path)?;
            let fetching = Entry {
                is_fetching: true,
                ..Entry::default()
            };
            sqlite.inventory.reset(&sqlite.name, fetching)
        })
    }

    /// Keeps the intact documents of a closed file, and gives up the others. Returns a report.
    pub fn repair(&self) -> Result<Vec<String>, Error> {
        let sqlite = self.sqlite()?;
        let path = &sqlite.path;
        let quarantined = file::quarantine_path(&sqlite.path, file::REFETCH_QUARANTINE_NUMBER);
        let report = match verify_and_count_documents(path) {
            // Nothing was fetched, so recover what is left in the quarantined original.
            Ok(0) if sqlite.is_fetching() && file::exists(&quarantined)? => {
                salvage::run(&quarantined, path)?
            }
            Ok(count) => vec![format!("{count} documents were kept")],
            Err(error) if offline_damage(&error).is_some() => salvage::run(path, path)?,
            Err(error) => return Err(error),
        };
        sqlite.inventory.reset(&sqlite.name, Entry::default())?;
        self.record_in_inventory()?;
        sqlite.inventory.ensure_written()?;
        Ok(report)
    }

    fn sqlite(&self) -> Result<&Sqlite, Error> {
        self.0.as_sqlite().ok_or_else(errors::table_not_found)
    }
}

impl Sqlite {
    /// Runs `work`. If its error reports damage, records that in the inventory and adds the file's
    /// name to the error.
    pub(super) fn run_and_record_damage<T>(
        &self,
        work: impl FnOnce() -> Result<T, Error>,
    ) -> Result<T, Error> {
        work().map_err(|error| match errors::as_damage(&error) {
            Some(reason) => {
                self.inventory.record_damage(&self.name, reason);
                errors::damaged_file(&self.describe(reason))
            }
            None => error,
        })
    }

    /// Fails if the file is missing. The caller keeps it from being removed meanwhile.
    pub(super) fn check_file_exists(&self) -> Result<(), Error> {
        self.run_and_record_damage(|| {
            if self.inventory.entry(&self.name).commits > 0 && !file::exists(&self.path)? {
                return Err(errors::damage_detected(MISSING));
            }
            Ok(())
        })
    }

    /// Fails if the file is missing or known to be damaged.
    pub(super) fn check_writable(&self) -> Result<(), Error> {
        self.check_undamaged()?;
        self.check_file_exists()
    }

    pub(super) fn check_undamaged(&self) -> Result<(), Error> {
        match self.damage() {
            Some(damage) => Err(errors::damaged_file(&damage)),
            None => Ok(()),
        }
    }

    /// Fails if a read could miss documents.
    pub(super) fn check_complete(&self) -> Result<(), Error> {
        if self.is_fetching() {
            return Err(errors::fetch_in_progress());
        }
        self.check_file_exists()
    }

    pub(super) fn is_fetching(&self) -> bool {
        self.inventory.entry(&self.name).is_fetching
    }

    pub(super) fn finish_fetch(&self) -> Result<(), Error> {
        let _writer = self.writer.lock();
        self.check_writable()?;
        if self.is_fetching() {
            self.inventory
                .update(&self.name, |entry| entry.is_fetching = false)?;
            file::remove(&file::quarantine_path(
                &self.path,
                file::REFETCH_QUARANTINE_NUMBER,
            ))?;
        }
        Ok(())
    }

    /// Ends a running [`CollectionFile::check_integrity`], which would delay a deletion or a
    /// checkpoint.
    pub(super) fn interrupt_integrity_check(&self) {
        self.interruptions.fetch_add(1, Ordering::Relaxed);
    }

    /// Fails if a file has fewer commits than the inventory records.
    pub(super) fn check_commit_count(&self, commits: u64) -> Result<(), Error> {
        if commits < self.inventory.entry(&self.name).commits {
            return Err(errors::damage_detected(
                "lacks its latest writes: its -wal file was deleted or damaged, or it is an older \
                 copy",
            ));
        }
        Ok(())
    }

    fn inspect(&self, is_thorough: bool) -> Result<(), Error> {
        let entry = self.inventory.entry(&self.name);
        if entry.commits > 0 && !file::exists(&self.path)? {
            return Err(errors::damage_detected(MISSING));
        }
        let Some(mut db) = file::open_offline(&self.path)? else {
            // A file without tables has no commits, which is damage if the inventory expects some.
            return self.check_commit_count(0);
        };
        self.check_commit_count(file::read_commit_count(&db)?)?;
        read::collections(&db)?;
        if is_thorough || entry.needs_integrity_check {
            verify_documents(&mut db)?;
            verify_structure(&db)?;
        }
        Ok(())
    }

    fn damage(&self) -> Option<String> {
        Some(self.describe(&self.inventory.damage(&self.name)?))
    }

    fn describe(&self, reason: &str) -> String {
        format!("collections/{} {reason}", self.name)
    }

    fn bytes(&self) -> u64 {
        fs::metadata(&self.path).map_or(0, |metadata| metadata.len())
    }
}

/// Returns the damage that an error of a closed file shows. No concurrent deletion is possible in
/// such a file, so a missing table or column also counts as damage.
fn offline_damage(error: &Error) -> Option<String> {
    // SQLite has no specific error code for these failures.
    match errors::as_sqlite_failure(error)
        .filter(|reason| reason.starts_with("no such ") || reason.starts_with("unsupported file"))
    {
        Some(reason) => Some(format!("is damaged: {reason}")),
        None => errors::as_damage(error).map(str::to_owned),
    }
}

/// Verifies a closed file, and returns the number of its documents.
fn verify_and_count_documents(path: &Path) -> Result<u64, Error> {
    let Some(mut db) = file::open_offline(path)? else {
        return Ok(0);
    };
    verify_documents(&mut db)?;
    verify_structure(&db)?;
    let collections = read::collections(&db)?;
    Ok(collections.iter().map(|collection| collection.count).sum())
}

/// Reads every document, which verifies its checksum. Each batch is one short transaction.
fn verify_documents(db: &mut Connection) -> Result<(), Error> {
    for collection in read::collections(db)? {
        let mut after = 0;
        while let Some((_, rows)) = export::read_page(db, &collection.name, after)?
            && let Some(last) = rows.last()
        {
            after = last.id;
        }
    }
    Ok(())
}

/// Runs SQLite's integrity check, up to the first problem.
fn verify_structure(db: &Connection) -> Result<(), Error> {
    let verdict: String = db.query_row("PRAGMA integrity_check(1)", [], |row| row.get(0))?;
    if verdict != "ok" {
        let problem = verdict.lines().last().unwrap_or_default();
        return Err(errors::damage_detected(&format!("is damaged: {problem}")));
    }
    Ok(())
}
