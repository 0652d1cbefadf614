//! Rebuilds the SQLite collections of documents as they were at the restore point, the time to
//! which a backup is restored.
//!
//! A snapshot is the backup's copy of one collection. Each collection gets the rows of its snapshot
//! that precede the restore point, and then the messages of the restored journal that the snapshot
//! lacks. A backlog is the queue in the journal through which messages reach a collection. The
//! inventory lists the SQLite files that must exist, so that the server notices a lost file.

use std::path::Path;
use std::{fs, io};

use menzil_documents::document::Row;
use menzil_documents::document::description::element_index;
use menzil_documents::series::correction::Correction;
use menzil_documents::series::{Repeats, Rewind, Series, Settings, mark_as_scattered};
use menzil_documents::sink::{Cursor, Sink, Store};
use menzil_documents::{Error, query};
use menzil_journal::OsDisk;
use menzil_model::{CollectionName, Name, text_of};
use menzil_node::driver::Node;
use menzil_node::metadata::changes;

use super::backlogs::{Backlog, BacklogId, Backlogs};
use super::frame::{Frame, Snapshot};
use super::history::History;
use super::receiver::{create_directory, create_private_file, sync_directory};
use super::saved::Saved;
use super::staging::StagingDatabase;
use crate::rules::{Entry, Rules};
use crate::{identity, sqlite_directory};

/// The marker file that exists from a restore until the first start.
const RESTORED_MARKER_FILE: &str = "restored";
/// The temporary database in which the journal's messages are sorted.
const STAGING_FILE: &str = "staging.tmp";

/// A transaction ends with the row that reaches this size.
const BATCH_BYTES: usize = 8 << 20;

/// Restores the collections of the journal in `target`, which was restored from `backup`. Returns
/// warnings about documents that are not restored.
pub fn restore(backup: &OsDisk, saved: Option<&Saved>, target: &OsDisk) -> io::Result<Vec<String>> {
    let mut backlogs = Backlogs::read(target)?;
    if saved.is_some_and(|saved| !saved.is_sqlite) {
        // The collections are in PostgreSQL. Mark the directory as restored, so that it cannot use
        // the original broker's schemas until an operator allows that.
        identity::create(target.path(), identity::Origin::Restored)?;
    }
    if backlogs.by_id.is_empty() {
        return Ok(Vec::new());
    }

    let directory = sqlite_directory(target.path());
    let store = Store::sqlite_with_inventory(&directory).map_err(io::Error::other)?;
    store.store_inventory().map_err(io::Error::other)?;
    let Some(saved) = saved.filter(|saved| saved.is_sqlite) else {
        return Ok(vec![no_documents_warning(saved).to_owned()]);
    };

    backlogs.read_after_restore_point(backup, saved)?;
    create_directory(&directory)?;
    let mut warnings = restore_collections(&directory, target, &backlogs, saved)?;
    for name in store.files().map_err(io::Error::other)? {
        add_to_inventory(&store, &name)?;
    }
    for damage in saved.damage() {
        warnings.push(format!(
            "documents may be missing, because on the server {damage}"
        ));
    }

    fs::remove_file(directory.join(STAGING_FILE))?;
    create_private_file(&directory.join(RESTORED_MARKER_FILE))?;
    sync_directory(&directory)?;
    Ok(warnings)
}

/// Explains why a backup has no documents to restore.
fn no_documents_warning(saved: Option<&Saved>) -> &'static str {
    if saved.is_some() {
        "the collections are in PostgreSQL and are not part of this backup; restore the \
         database, if necessary, before you start the server. Once it replaces the original \
         one, run `menzil documents take-over` for each virtual host. The restored limits of \
         collections then also delete documents of a newer database, so check the ingest rules first"
    } else {
        "the documents of collections are not restored: the backup has no directory \
         collections, because it was taken with release 0.1.0 or copied incompletely"
    }
}

/// Replaces the collections of a virtual host in the restored directory `to` by those in `from`.
pub fn move_file(from: &Path, to: &Path, vhost: &Name) -> io::Result<()> {
    let name = Store::sqlite_file_name(&text_of(vhost.as_bytes()));
    let source = sqlite_directory(from).join(&name);
    let directory = sqlite_directory(to);
    let store = Store::sqlite_with_inventory(&directory).map_err(io::Error::other)?;
    if directory.join(&name).exists() {
        // The callback confirms that the file is still unwanted, which is always so here.
        store
            .remove_file(&name, &|| true)
            .map_err(io::Error::other)?;
    }
    if !source.exists() {
        return Ok(());
    }

    if !directory.exists() {
        create_directory(&directory)?;
    }
    for suffix in ["", "-wal"] {
        let name = format!("{name}{suffix}");
        if source.with_file_name(&name).exists() {
            fs::rename(source.with_file_name(&name), directory.join(name))?;
        }
    }
    sync_directory(&directory)?;
    add_to_inventory(&store, &name)
}

fn add_to_inventory(store: &Store, file_name: &str) -> io::Result<()> {
    match store.closed_file(file_name) {
        Some(file) => file.record_in_inventory().map_err(io::Error::other),
        None => Ok(()),
    }
}

/// Clears the list of virtual hosts whose collections await deletion, if this is the first start
/// after a restore. Call it at every start, before [`crate::Ingest::run`].
///
/// A virtual host is added to that list before it is deleted, so a restore point between the two
/// steps would otherwise lose its collections. Restored files hold only collections that must stay.
pub fn finish_restore(node: &Node) -> Result<(), String> {
    let directory = sqlite_directory(&node.settings.data_dir);
    let marker = directory.join(RESTORED_MARKER_FILE);
    if !marker.exists() {
        return Ok(());
    }
    let result = changes::change_catalog(node, &Name::from("menzil"), |draft| {
        Ok(draft.catalog.deleted_collections.remove_where(|_| true))
    });
    result.map_err(|error| format!("cannot finish the restore of collections: {error}"))?;
    fs::remove_file(&marker)
        .and_then(|()| sync_directory(&directory))
        .map_err(|error| format!("cannot delete {}: {error}", marker.display()))
}

/// Restores the collection of each backlog into `directory`, and returns the warnings.
fn restore_collections(
    directory: &Path,
    journal: &OsDisk,
    backlogs: &Backlogs,
    saved: &Saved,
) -> io::Result<Vec<String>> {
    let path = directory.join(STAGING_FILE);
    create_private_file(&path)?;
    let staging =
        StagingDatabase::load_from_journal(&path, journal, backlogs).map_err(io::Error::other)?;
    let mut warnings = Vec::new();
    for (id, backlog) in &backlogs.by_id {
        let vhost = &backlog.key.vhost;
        let name = &backlog.key.collection;
        let describe = |text: &dyn std::fmt::Display| {
            format!("collection {name} of virtual host {vhost:?}: {text}")
        };
        let sink = Store::sqlite(directory).sink(vhost);
        match restore_collection(sink.as_ref(), *id, backlog, saved, &staging, journal) {
            Ok(warning) => warnings.extend(warning.map(|text| describe(&text))),
            // SQLite cannot create this collection, for example because of its name. The running
            // server cannot create it either, and keeps its messages in the backlog.
            Err(Error::Invalid(reason)) => warnings.push(describe(&reason)),
            Err(error) => return Err(io::Error::other(describe(&error))),
        }
    }
    Ok(warnings)
}

/// Restores one collection. Returns a warning if the result may be inexact.
fn restore_collection(
    sink: &dyn Sink,
    id: BacklogId,
    backlog: &Backlog,
    saved: &Saved,
    staging: &StagingDatabase,
    disk: &OsDisk,
) -> Result<Option<&'static str>, Error> {
    let name = backlog.key.collection.parse().map_err(Error::Invalid)?;
    let mut writer = CollectionWriter::open(sink, name)?;
    let snapshot = backlog.snapshot(saved);
    let later = &backlog.after_restore_point;
    if let Some(snapshot) = snapshot {
        writer
            .copy_rows(saved, snapshot, backlog)
            .map_err(|error| Error::Unavailable(error.to_string()))?;
    }

    let mut history = History::new(backlog, saved);
    let Replayed {
        last_id,
        is_damaged,
        first_waiting,
    } = writer.replay(staging, id, snapshot, &mut history)?;
    writer.commit(Cursor {
        sequence: first_waiting.map_or(backlog.last_sequence, |sequence| sequence - 1),
        // The ids of the documents after the restore point are skipped, so that they are not
        // assigned a second time.
        last_id: later.last_id.max(last_id + later.not_in_snapshot),
    })?;

    let has_later_readings = snapshot.is_some()
        && writer
            .copy_series(saved, backlog, last_id)
            .map_err(|error| Error::Unavailable(error.to_string()))?;
    let precedes_snapshot = later.in_snapshot > 0;
    history.repeat(
        Series::new(sink.database()?, &writer.name),
        precedes_snapshot,
        disk,
    )?;
    for path in saved.indexed_paths(&backlog.key, later.deletion_index.unwrap_or(u64::MAX)) {
        query::create_index(sink, &writer.name, path)?;
    }

    let lacks_older_documents = snapshot.is_none() && backlog.predates_journal;
    let may_lack_trimmed_documents =
        snapshot.is_some_and(|snapshot| snapshot.is_capped) && later.overlaps_snapshot;
    Ok(if lacks_older_documents {
        Some(
            "older documents are not restored, because it was deleted before the backup had \
             copied it; use an earlier backup",
        )
    } else if history.has_later_correction() {
        Some(
            "a correction from after the restore point is not undone, because the backup copied the \
             collection later; use an earlier backup",
        )
    } else if may_lack_trimmed_documents {
        Some(
            "documents that retention deleted before the backup had copied it are not restored; \
             use an earlier backup or a later restore point",
        )
    } else if has_later_readings {
        Some(
            "some rollups also have readings from after the restore point, because retention had \
             deleted their earlier documents; use an earlier backup or a later restore point",
        )
    } else {
        is_damaged.then_some("documents whose journal records are damaged are not restored")
    })
}

/// The result of adding the journal's messages to a collection.
struct Replayed {
    /// The last id that has been assigned.
    last_id: u64,
    /// Whether a message was skipped because its records are damaged.
    is_damaged: bool,
    /// The sequence of the first entry that is left to the restored server.
    first_waiting: Option<u64>,
}

/// A collection that is being filled.
struct CollectionWriter<'a> {
    sink: &'a dyn Sink,
    name: CollectionName,
    cursor: Cursor,
    /// The rows that wait for the next transaction.
    rows: Vec<Row>,
    /// The size of the documents in `rows`.
    bytes: usize,
    /// The first and last id of all rows that have been added.
    ids: Option<(u64, u64)>,
    /// The recent readings with their settings, while the rules drop repeats.
    repeats: Option<(Settings, Repeats)>,
}

impl<'a> CollectionWriter<'a> {
    fn open(sink: &'a dyn Sink, name: CollectionName) -> Result<Self, Error> {
        Ok(Self {
            cursor: sink.open_collection(&name)?,
            sink,
            name,
            rows: Vec::new(),
            bytes: 0,
            ids: None,
            repeats: None,
        })
    }

    /// Adds the rows of a snapshot that precede the restore point.
    ///
    /// A row's id is normally the sequence of its backlog entry, but it can be higher, for example
    /// if the clock was behind after an earlier restore. A row is therefore kept if either its id
    /// or the count of earlier messages places it before the restore point.
    fn copy_rows(
        &mut self,
        saved: &Saved,
        snapshot: &Snapshot,
        backlog: &Backlog,
    ) -> io::Result<()> {
        let messages = snapshot.rows.saturating_sub(snapshot.continuations);
        let mut earlier_messages = messages.saturating_sub(backlog.after_restore_point.in_snapshot);
        // Whether the current message is kept, or `None` before the first row.
        let mut is_kept = None;
        saved.read_pages(&backlog.key, &mut |frame| {
            let Frame::Rows(rows) = frame else {
                return Ok(());
            };
            for row in rows {
                // All rows of one message are kept or dropped together. If the message was a split
                // array, `element_index` returns the row's position in that array.
                let starts_message = snapshot.continuations == 0
                    || element_index(&row).is_none_or(|number| number == 0);
                if is_kept.is_none() || starts_message {
                    is_kept = Some(earlier_messages > 0 || row.id <= backlog.last_sequence);
                    earlier_messages = earlier_messages.saturating_sub(1);
                }
                if is_kept == Some(true) {
                    self.push(row).map_err(io::Error::other)?;
                }
            }
            Ok(())
        })
    }

    /// Adds the journal's messages that follow the snapshot.
    fn replay(
        &mut self,
        staging: &StagingDatabase,
        backlog: BacklogId,
        snapshot: Option<&Snapshot>,
        history: &mut History<'_>,
    ) -> Result<Replayed, Error> {
        let stored_sequence = snapshot.map_or(0, |snapshot| snapshot.sequence);
        let mut last_id = snapshot.map_or(0, |snapshot| snapshot.last_id);
        let mut is_damaged = false;
        let mut first_waiting = None;
        let mut later_corrections = history.corrections().into_iter().peekable();
        let mut corrections = Vec::new();
        staging.read(backlog, stored_sequence, &mut |staged| {
            if first_waiting.is_some() {
                return Ok(());
            }
            let Some(message) = staged.message else {
                is_damaged = true;
                return Ok(());
            };
            let entry = Entry {
                receipt: staged.receipt,
                splits_arrays: staged.splits_arrays,
                message: &message,
            };
            let Some(rules) = history.rules_of(staged.sequence, entry.receipt.received_at) else {
                first_waiting = Some(staged.sequence);
                return Ok(());
            };

            let first_id = staged.sequence.max(last_id + 1);
            let mut rows = Vec::new();
            let mut ignored_warnings = Vec::new();
            rules.append_rows(first_id, entry, &mut rows, &mut ignored_warnings);
            while let Some(correction) =
                later_corrections.next_if(|next| next.position.last_id() < first_id)
            {
                corrections.push(correction);
                self.repeats = None;
            }
            let rows = self.mark_repeats(rules, rows, &corrections)?;
            last_id = rows.last().map_or(first_id, |row| row.id);
            rows.into_iter().try_for_each(|mut row| {
                if history.was_marked(&row) {
                    mark_as_scattered(&mut row);
                }
                history.add_document(staged.sequence, &row);
                self.push(row)
            })
        })?;
        Ok(Replayed {
            last_id,
            is_damaged,
            first_waiting,
        })
    }

    /// Marks the repeated readings among the rows of a message, as the server did after applying
    /// `corrections`.
    fn mark_repeats(
        &mut self,
        rules: &Rules,
        rows: Vec<Row>,
        corrections: &[&Correction],
    ) -> Result<Vec<Row>, Error> {
        let previous = self.repeats.take();
        let Some(Some(settings)) = rules.drops_repeats().then(|| rules.series_settings()) else {
            return Ok(rows);
        };
        let mut repeats = match previous {
            Some((previous_settings, repeats)) if previous_settings == settings => repeats,
            Some(_) | None => {
                self.commit(self.cursor)?;
                let series = Series::new(self.sink.database()?, &self.name);
                Repeats::load(series, &settings, corrections)?
            }
        };
        let rows = repeats.mark(&rows).into_owned();
        self.repeats = Some((settings, repeats));
        Ok(rows)
    }

    /// Adds the time series of a snapshot as they were at the restore point. Returns whether some
    /// rollups (summaries of a period) still include values from after the restore point.
    fn copy_series(&self, saved: &Saved, backlog: &Backlog, last_id: u64) -> io::Result<bool> {
        let series = Series::new(self.sink.database().map_err(io::Error::other)?, &self.name);
        // Without rows, use an empty range of ids.
        let (first_id, last_row_id) = self.ids.unwrap_or((i64::MAX.cast_unsigned(), 0));
        // If the restore point precedes the snapshot, `last_id` also covers rows that were not
        // restored, so use the id of the last restored row.
        let precedes_snapshot = backlog.after_restore_point.in_snapshot > 0;
        let last_id = if precedes_snapshot {
            last_row_id
        } else {
            last_id
        };
        let mut rewind = Rewind::new(first_id, last_id.max(backlog.last_sequence));
        saved.read_pages(&backlog.key, &mut |frame| {
            if let Frame::Series(mut page) = frame {
                rewind.apply(&mut page);
                series.write_page(&page).map_err(io::Error::other)?;
            }
            Ok(())
        })?;
        Ok(rewind.is_inexact)
    }

    fn push(&mut self, row: Row) -> Result<(), Error> {
        self.bytes += row.doc.len();
        let first_id = self.ids.map_or(row.id, |(first_id, _)| first_id);
        self.ids = Some((first_id, row.id));
        self.rows.push(row);
        if self.bytes < BATCH_BYTES {
            return Ok(());
        }
        self.commit(self.cursor)
    }

    /// Stores the waiting rows and moves the collection's cursor in one transaction.
    fn commit(&mut self, cursor: Cursor) -> Result<(), Error> {
        self.sink
            .append(&self.name, &self.rows, self.cursor, cursor)?;
        self.rows.clear();
        self.cursor = cursor;
        self.bytes = 0;
        Ok(())
    }
}
