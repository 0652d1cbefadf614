//! Uploads a log object over several connections if one is too slow.
//!
//! The sealed object is cut into *parts*, and its own key gets a *head* that states their number
//! and total size. Invariant: the head is written last, so an interrupted upload leaves only parts,
//! which readers ignore.

use std::thread;
use std::time::{Duration, Instant};

use crate::archive::Archive;
use crate::error::Error;
use crate::names::part_key;
use crate::packing;
use crate::packing::Format;

const PARTS_MAX: u8 = 8;
/// An object has at most one part for each MiB or fraction of one, because requests are billed.
const BYTES_PER_PART_MIN: usize = 1 << 20;
/// The time that the upload of a part should take.
const PART_TIME: Duration = Duration::from_millis(500);

/// The upload of one object. It remembers the stored parts between attempts.
pub(crate) struct PartedUpload {
    key: String,
    parts: u8,
    missing: Vec<u8>,
}

/// The bytes that one connection uploads in [`PART_TIME`], once that has been measured.
#[derive(Default)]
pub(crate) struct ConnectionSpeed(Option<usize>);

impl ConnectionSpeed {
    /// Returns the number of parts for a sealed object of this size.
    pub(crate) fn parts_for(&self, archive: &Archive, bytes: usize) -> u8 {
        if archive.format() == Format::Plain || archive.directory().is_some() {
            return 1;
        }
        let parts = bytes.div_ceil(self.0.unwrap_or(bytes).max(BYTES_PER_PART_MIN));
        u8::try_from(parts).unwrap_or(u8::MAX).clamp(1, PARTS_MAX)
    }

    /// Whether the store is so slow that compression saves more time than it takes.
    pub(crate) fn is_slow(&self) -> bool {
        self.0.is_some_and(|bytes| bytes < 4 * BYTES_PER_PART_MIN)
    }

    fn record(&mut self, bytes: usize, time: Duration) {
        // The time of a small request shows only the latency.
        if bytes >= BYTES_PER_PART_MIN / 2 {
            let scaled = bytes as u128 * PART_TIME.as_micros() / time.as_micros().max(1);
            self.0 = usize::try_from(scaled).ok();
        }
    }
}

impl PartedUpload {
    pub(crate) fn new(key: &str, parts: u8) -> Self {
        Self {
            key: key.to_owned(),
            parts,
            missing: (0..parts).collect(),
        }
    }

    /// Uploads what the store still lacks. Every attempt must pass the same `sealed` object.
    /// Returns the size that [`Archive::for_each_log`] reports.
    pub(crate) fn attempt(
        &mut self,
        archive: &Archive,
        sealed: &[u8],
        speed: &mut ConnectionSpeed,
    ) -> Result<u64, Error> {
        let began = Instant::now();
        if self.parts == 1 {
            archive.put_sealed(&self.key, sealed)?;
            speed.record(sealed.len(), began.elapsed());
            return Ok(sealed.len() as u64);
        }
        if !self.missing.is_empty() {
            let part_bytes = sealed.len().div_ceil(self.parts.into());
            self.put_missing(archive, sealed, part_bytes)?;
            speed.record(part_bytes, began.elapsed());
        }
        let mut head = packing::head(&self.key, sealed.len(), self.parts);
        archive.envelope.seal(&self.key, &mut head)?;
        archive.put_sealed(&self.key, &head)?;
        Ok((sealed.len() + head.len()) as u64)
    }

    fn put_missing(
        &mut self,
        archive: &Archive,
        sealed: &[u8],
        part_bytes: usize,
    ) -> Result<(), Error> {
        thread::scope(|scope| {
            let mut uploads = Vec::new();
            for &index in &self.missing {
                let key = part_key(&self.key, index);
                let part = sealed
                    .chunks(part_bytes)
                    .nth(index.into())
                    .unwrap_or_default();
                let put = move || archive.put_sealed(&key, part);
                uploads.push((index, upload_thread().spawn_scoped(scope, put)?));
            }
            let mut result = Ok(());
            for (index, upload) in uploads {
                match upload
                    .join()
                    .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
                {
                    Ok(()) => self.missing.retain(|other| *other != index),
                    Err(error) => result = Err(error),
                }
            }
            result
        })
    }
}

pub(crate) fn upload_thread() -> thread::Builder {
    thread::Builder::new().name("backup-upload".to_owned())
}

/// Replaces `sealed` with the parts of the object `key`, which have `sealed_bytes` in total.
pub(crate) fn download(
    archive: &Archive,
    key: &str,
    parts: u8,
    sealed_bytes: usize,
    sealed: &mut Vec<u8>,
) -> Result<(), Error> {
    let damaged = || Error::Damaged {
        key: key.to_owned(),
        what: "has a missing or altered part",
    };
    sealed.clear();
    sealed.reserve_exact(sealed_bytes);
    let mut part = Vec::new();
    for index in 0..parts {
        match archive.get_sealed(&part_key(key, index), &mut part) {
            Err(Error::Damaged { .. }) => return Err(damaged()),
            result => result?,
        }
        if sealed.len() + part.len() > sealed_bytes {
            return Err(damaged());
        }
        sealed.extend_from_slice(&part);
    }
    // The head has shown that the encryption key is right, so any failure is damage.
    archive.envelope.open(key, sealed).map_err(|_| damaged())
}
