//! Reads, writes and lists the objects of backups, with encryption and integrity checks.
//!
//! A *writer* is a data directory that uploads objects under its own ID. Its backup consists of
//! *bases*, which are full copies, and *log objects*, which hold the changes since a base. The data
//! of a base is stored in *blocks*, which its *manifest* lists.

pub(crate) mod marker;
pub(crate) mod parts;

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use menzil_journal::backup::MANIFEST;
use menzil_objects::{ErrorKind, Store};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::data_disk::DataDisk;
use crate::envelope::Envelope;
use crate::error::Error;
use crate::format::{Block, LogEntry, Manifest, VERSION};
use crate::names::{self, BaseName, LogName, LogPosition};
use crate::packing::{self, Effort, Format, Layout};

/// The largest object that is read. The manifest of a base of several terabytes fits.
const OBJECT_BYTES_MAX: u64 = 256 << 20;
/// The largest body that is compressed or expanded.
pub(crate) const EXPANDED_BYTES_MAX: usize = 16 << 20;

/// An object store with an optional encryption key. It is cheap to clone.
#[derive(Clone)]
pub struct Archive {
    pub(crate) store: Store,
    /// Limits the uploads of a server's jobs if the store is on its data disk.
    pub(crate) data_disk: Option<DataDisk>,
    /// Adds and verifies the checksum or the encryption of each object.
    pub(crate) envelope: Envelope,
    /// The format of new objects, once it has been chosen.
    pub(crate) format: Arc<OnceLock<Format>>,
    reads: Arc<ReadCounters>,
}

/// Counts downloads and listings, which show whether the store is alive.
#[derive(Default)]
struct ReadCounters {
    pending: AtomicU64,
    completed: AtomicU64,
}

impl ReadCounters {
    /// Runs `request`, and counts it as pending while it runs and as completed if it succeeds.
    fn count<T, E>(&self, request: impl FnOnce() -> Result<T, E>) -> Result<T, E> {
        self.pending.fetch_add(1, Ordering::Relaxed);
        let result = request();
        if result.is_ok() {
            self.completed.fetch_add(1, Ordering::Relaxed);
        }
        self.pending.fetch_sub(1, Ordering::Relaxed);
        result
    }
}

/// Returns whether `location` is an object store: a URL, or a directory into which a continuous
/// backup (the setting `backup_url`) has uploaded objects.
pub fn is_archive(location: &Path) -> bool {
    let text = location.to_string_lossy();
    // A location such as `s3:bucket` is treated as a URL unless a local path has that name.
    let is_url = text.contains("://") || (text.starts_with("s3:") && !location.exists());
    if is_url {
        return true;
    }
    let Ok(entries) = std::fs::read_dir(location) else {
        return false;
    };
    // These files identify an ordinary backup directory or a server's data directory.
    if location.join(MANIFEST).exists() || location.join("format").exists() {
        return false;
    }
    entries
        .flatten()
        .any(|entry| entry.file_name().to_str().is_some_and(names::is_writer_id))
}

impl Archive {
    /// Opens the store without making a request. An empty `key_file` means no encryption.
    pub fn open(location: &str, key_file: &Path) -> Result<Self, Error> {
        Ok(Self {
            store: Store::open(location)?,
            data_disk: None,
            envelope: Envelope::from_key_file(key_file)?,
            format: Arc::default(),
            reads: Arc::default(),
        })
    }

    /// Returns the store's root directory, or `None` for a bucket.
    pub fn directory(&self) -> Option<&Path> {
        self.store.directory()
    }

    /// Returns the number of downloads and listings that have succeeded.
    pub(crate) fn completed_reads(&self) -> u64 {
        self.reads.completed.load(Ordering::Relaxed)
    }

    /// Returns whether a download or a listing is in progress.
    pub(crate) fn is_reading(&self) -> bool {
        self.reads.pending.load(Ordering::Relaxed) > 0
    }

    /// Uploads an object that [`Envelope::seal`] has made.
    pub(crate) fn put_sealed(&self, key: &str, object: &[u8]) -> Result<(), Error> {
        if let Some(disk) = &self.data_disk {
            disk.check_base_write(object.len() as u64)?;
        }
        Ok(self.store.put(key, object)?)
    }

    /// Packs `body` if the format is 2, and then adds a checksum or encrypts it, in place.
    pub(crate) fn seal(&self, key: &str, body: &mut Vec<u8>, effort: Effort) -> Result<(), Error> {
        match self.format() {
            Format::Plain => {}
            Format::Packed if body.len() > EXPANDED_BYTES_MAX => {
                packing::pack(key, body, Effort::Store);
            }
            Format::Packed => packing::pack(key, body, effort),
        }
        self.envelope.seal(key, body)
    }

    /// Seals `body` in place, and uploads the result.
    pub(crate) fn put(&self, key: &str, body: &mut Vec<u8>) -> Result<(), Error> {
        self.seal(key, body, Effort::Compress)?;
        self.put_sealed(key, body)
    }

    /// Downloads, verifies and expands an object of either format.
    pub(crate) fn get(&self, key: &str, body: &mut Vec<u8>) -> Result<(), Error> {
        let damaged = |what| Error::Damaged {
            key: key.to_owned(),
            what,
        };
        let mut layout = self.get_opened(key, body)?;
        if let Some(Layout::Head {
            sealed_bytes,
            parts,
        }) = layout
            && u64::from(sealed_bytes) <= OBJECT_BYTES_MAX
        {
            parts::download(self, key, parts, sealed_bytes as usize, body)?;
            layout = Layout::take(key, body);
        }
        let body_bytes = match layout {
            Some(Layout::Plain) => return Ok(()),
            Some(Layout::Packed { body_bytes }) => body_bytes as usize,
            Some(Layout::Head { .. }) | None => return Err(damaged("is altered")),
        };
        if body_bytes > EXPANDED_BYTES_MAX.max(body.len()) {
            return Err(damaged("would expand to more than 16 MiB"));
        }
        packing::unpack(body, body_bytes).ok_or_else(|| damaged("has invalid compressed data"))
    }

    /// Downloads an object, and returns its format.
    pub(crate) fn get_format(&self, key: &str) -> Result<Format, Error> {
        let is_plain = self.get_opened(key, &mut Vec::new())? == Some(Layout::Plain);
        Ok(if is_plain {
            Format::Plain
        } else {
            Format::Packed
        })
    }

    fn get_opened(&self, key: &str, body: &mut Vec<u8>) -> Result<Option<Layout>, Error> {
        self.get_sealed(key, body)?;
        self.envelope.open(key, body)?;
        Ok(Layout::take(key, body))
    }

    /// Downloads an object as it is stored.
    pub(crate) fn get_sealed(&self, key: &str, body: &mut Vec<u8>) -> Result<(), Error> {
        let download = || self.store.get(key, OBJECT_BYTES_MAX, body);
        let Err(error) = self.reads.count(download) else {
            return Ok(());
        };
        let what = match error.kind {
            ErrorKind::NotFound => "is missing",
            ErrorKind::TooLarge => "is altered",
            ErrorKind::Unavailable | ErrorKind::Refused => return Err(error.into()),
        };
        Err(Error::Damaged {
            key: key.to_owned(),
            what,
        })
    }

    pub(crate) fn delete(&self, key: &str) -> Result<(), Error> {
        Ok(self.store.delete(key)?)
    }

    /// Deletes objects in any order. It continues after a refusal, and returns the first one.
    pub(crate) fn delete_all(&self, keys: &[String]) -> Result<(), Error> {
        Ok(self.store.delete_all(keys)?)
    }

    /// Downloads an object to see whether it is encrypted.
    pub(crate) fn is_object_encrypted(&self, key: &str) -> Result<bool, Error> {
        let mut object = Vec::new();
        self.store.get(key, OBJECT_BYTES_MAX, &mut object)?;
        Ok(Envelope::has_encrypted_trailer(&object))
    }

    pub(crate) fn get_manifest(&self, writer_id: &str, base: &BaseName) -> Result<Manifest, Error> {
        let key = base.key(writer_id);
        let mut body = Vec::new();
        self.get(&key, &mut body)?;
        decode(&key, &body)
    }

    /// Downloads a log object and returns its description. The journal data of the object is left
    /// in `body`.
    pub(crate) fn get_log(
        &self,
        writer_id: &str,
        log: &LogName,
        body: &mut Vec<u8>,
    ) -> Result<LogEntry, Error> {
        let key = log.key(writer_id);
        self.get(&key, body)?;
        // The object ends with its JSON description, followed by the JSON's length in four bytes.
        let (rest, length) = body
            .split_last_chunk()
            .ok_or_else(|| unknown_format_error(&key))?;
        let start = rest
            .len()
            .saturating_sub(u32::from_be_bytes(*length) as usize);
        let entry = decode(&key, rest.get(start..).unwrap_or_default())?;
        body.truncate(start);
        Ok(entry)
    }

    /// Lists the IDs of the writers in the store, except for those that are being removed.
    pub(crate) fn list_writer_ids(&self) -> Result<Vec<String>, Error> {
        let mut ids = self.reads.count(|| self.store.list_directories())?;
        marker::hide_removed(self, &mut ids)?;
        ids.retain(|writer_id| names::is_writer_id(writer_id));
        Ok(ids)
    }

    /// Lists the names of the objects in a directory that belongs to no writer.
    pub(crate) fn list_names(&self, directory: &str) -> Result<Vec<String>, Error> {
        let prefix = format!("{directory}/");
        let mut names = Vec::new();
        self.reads.count(|| {
            self.store.list(&prefix, "", &mut |key, _| {
                names.extend(key.strip_prefix(&prefix).map(str::to_owned));
                true
            })
        })?;
        Ok(names)
    }

    /// Returns whether the writer has a log object at or after position `from`.
    pub(crate) fn has_log_from(&self, writer_id: &str, from: LogPosition) -> Result<bool, Error> {
        let mut has_log = false;
        self.for_each_log(writer_id, from, &mut |_, _| {
            has_log = true;
            false
        })?;
        Ok(has_log)
    }

    /// Lists a writer's bases that sort after `after`, oldest first.
    pub(crate) fn list_bases(
        &self,
        writer_id: &str,
        after: Option<&BaseName>,
    ) -> Result<Vec<BaseName>, Error> {
        let after = after.map(|base| base.key(writer_id));
        let mut bases = Vec::new();
        self.list(
            writer_id,
            "base",
            &after.unwrap_or_default(),
            &mut |key, _| {
                bases.extend(BaseName::parse(writer_id, key));
                true
            },
        )?;
        Ok(bases)
    }

    /// Calls `visit` with the name and size of every log object from position `from` on, until it
    /// returns false. The size includes the object's parts.
    pub(crate) fn for_each_log(
        &self,
        writer_id: &str,
        from: LogPosition,
        visit: &mut dyn FnMut(LogName, u64) -> bool,
    ) -> Result<(), Error> {
        // An object is reported only when the listing has passed its parts.
        let mut pending = None;
        self.for_each_log_key(writer_id, from, &mut |log, key, bytes| {
            if let Some((object, total)) = &mut pending
                && *object == log
            {
                *total += bytes;
                return true;
            }
            let continues = pending.take().is_none_or(|(log, total)| visit(log, total));
            if continues && key == log.key(writer_id) {
                pending = Some((log, bytes));
            }
            continues
        })?;
        if let Some((log, total)) = pending {
            visit(log, total);
        }
        Ok(())
    }

    /// Calls `visit` with every key of the log from position `from` on, until it returns false.
    /// This includes parts, even those of an object whose upload was interrupted.
    pub(crate) fn for_each_log_key(
        &self,
        writer_id: &str,
        from: LogPosition,
        visit: &mut dyn FnMut(LogName, &str, u64) -> bool,
    ) -> Result<(), Error> {
        let parse = |key: &str| {
            LogName::parse(writer_id, key).or_else(|| LogName::parse_part(writer_id, key))
        };
        self.list(
            writer_id,
            "log",
            &LogName::key_prefix(writer_id, from),
            &mut |key, bytes| match parse(key) {
                Some(log) => visit(log, key, bytes),
                // The key is not a log object's, so the listing skips it and continues.
                None => true,
            },
        )
    }

    /// Returns the size with which the store should list a block.
    pub(crate) fn stored_bytes(&self, block: &Block) -> u64 {
        block
            .stored_bytes
            .unwrap_or_else(|| block.bytes() + self.envelope.trailer_bytes())
    }

    /// Lists the sizes, by name, of the blocks that the bases with these numbers have uploaded.
    pub(crate) fn list_blocks(
        &self,
        writer_id: &str,
        bases: std::ops::RangeInclusive<u64>,
    ) -> Result<BTreeMap<String, u64>, Error> {
        // A name with an empty hash sorts just before all blocks of the first base.
        let after = names::block_key(writer_id, &names::block_name(*bases.start(), ""));
        let prefix = names::block_key(writer_id, "");
        let mut blocks = BTreeMap::new();
        self.list(writer_id, "block", &after, &mut |key, bytes| {
            let name = key.strip_prefix(&prefix).unwrap_or_default();
            let Some((base, _)) = names::parse_block_name(name) else {
                return true;
            };
            if bases.contains(&base) {
                blocks.insert(name.to_owned(), bytes);
            }
            // Blocks are listed in the order of their bases, so the listing can end after `bases`.
            base <= *bases.end()
        })?;
        Ok(blocks)
    }

    /// Calls `visit` with the key and size of every object in `ID/KIND/` whose key sorts after
    /// `after`. The listing continues as long as `visit` returns true.
    pub(crate) fn list(
        &self,
        writer_id: &str,
        kind: &str,
        after: &str,
        visit: &mut dyn FnMut(&str, u64) -> bool,
    ) -> Result<(), Error> {
        let list = || {
            self.store
                .list(&format!("{writer_id}/{kind}/"), after, visit)
        };
        Ok(self.reads.count(list)?)
    }
}

impl fmt::Display for Archive {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.store.fmt(f)
    }
}

/// Parses the JSON of the object `key`, after checking that it has this release's format version.
fn decode<T: DeserializeOwned>(key: &str, json: &[u8]) -> Result<T, Error> {
    #[derive(Deserialize)]
    struct Versioned {
        version: u32,
    }
    let header: Versioned = serde_json::from_slice(json).map_err(|_| unknown_format_error(key))?;
    if header.version != VERSION {
        return Err(unknown_format_error(key));
    }
    serde_json::from_slice(json).map_err(|_| unknown_format_error(key))
}

/// Returns the error for an intact object whose format this release does not know.
pub(crate) fn unknown_format_error(key: &str) -> Error {
    Error::Unreadable(format!(
        "this release cannot read object {key}: use the release of Menzil that wrote it"
    ))
}
