//! Reads, writes and lists the objects of backups, with encryption and integrity checks.
//!
//! A *writer* is a data directory that uploads objects under its own ID. Its backup consists of
//! *bases*, which are full copies, and *log objects*, which hold the changes since a base. The data
//! of a base is stored in *blocks*, which its *manifest* lists.

use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use menzil_journal::backup::MANIFEST;
use menzil_objects::{ErrorKind, Store};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::envelope::Envelope;
use crate::error::Error;
use crate::format::{LogEntry, Manifest, VERSION};
use crate::names::{self, BaseName, LogName, LogPosition};

/// The largest object that is read. The manifest of a base of several terabytes fits.
const OBJECT_BYTES_MAX: u64 = 256 << 20;
const RETRIES: u32 = 5;

/// An object store with an optional encryption key. It is cheap to clone.
#[derive(Clone)]
pub struct Archive {
    store: Store,
    /// Adds and verifies the checksum or the encryption of each object.
    pub(crate) envelope: Envelope,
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
            envelope: Envelope::from_key_file(key_file)?,
            reads: Arc::default(),
        })
    }

    /// Returns a clone that repeats a request for some seconds if the store is unavailable.
    #[must_use]
    pub fn with_retries(&self) -> Self {
        Self {
            store: self.store.clone().with_retries(RETRIES),
            ..self.clone()
        }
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
        Ok(self.store.put(key, object)?)
    }

    /// Adds a checksum to `body` or encrypts it, in place, and uploads the result.
    pub(crate) fn put(&self, key: &str, body: &mut Vec<u8>) -> Result<(), Error> {
        self.envelope.seal(key, body)?;
        self.put_sealed(key, body)
    }

    /// Downloads and verifies an object.
    pub(crate) fn get(&self, key: &str, body: &mut Vec<u8>) -> Result<(), Error> {
        let download = || self.store.get(key, OBJECT_BYTES_MAX, body);
        let Err(error) = self.reads.count(download) else {
            return self.envelope.open(key, body);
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

    /// Lists the IDs of the writers in the store.
    pub(crate) fn list_writer_ids(&self) -> Result<Vec<String>, Error> {
        let mut ids = self.reads.count(|| self.store.list_directories())?;
        ids.retain(|writer_id| names::is_writer_id(writer_id));
        Ok(ids)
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
    /// returns false.
    pub(crate) fn for_each_log(
        &self,
        writer_id: &str,
        from: LogPosition,
        visit: &mut dyn FnMut(LogName, u64) -> bool,
    ) -> Result<(), Error> {
        self.list(
            writer_id,
            "log",
            &LogName::key_prefix(writer_id, from),
            &mut |key, bytes| match LogName::parse(writer_id, key) {
                Some(log) => visit(log, bytes),
                // The key is not a log object's, so the listing skips it and continues.
                None => true,
            },
        )
    }

    /// Lists the names of the blocks that were uploaded for the bases whose numbers are in `bases`.
    pub(crate) fn list_blocks(
        &self,
        writer_id: &str,
        bases: std::ops::RangeInclusive<u64>,
    ) -> Result<Vec<String>, Error> {
        // A name with an empty hash sorts just before all blocks of the first base.
        let after = names::block_key(writer_id, &names::block_name(*bases.start(), ""));
        let prefix = names::block_key(writer_id, "");
        let mut blocks = Vec::new();
        self.list(writer_id, "block", &after, &mut |key, _| {
            let name = key.strip_prefix(&prefix).unwrap_or_default();
            let Some((base, _)) = names::parse_block_name(name) else {
                return true;
            };
            if bases.contains(&base) {
                blocks.push(name.to_owned());
            }
            // Blocks are listed in the order of their bases, so the listing can end after `bases`.
            base <= *bases.end()
        })?;
        Ok(blocks)
    }

    /// Calls `visit` with the key and size of every object in `ID/KIND/` whose key sorts after
    /// `after`. The listing continues as long as `visit` returns true.
    fn list(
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
