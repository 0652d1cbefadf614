//! Verifies that the store can restore a running server's backup.
//!
//! The uploader enters what it has written in an [`Inventory`]. One thread compares the store's
//! listing with it ([`compare`]), and another reads objects back ([`read`]). They record damaged
//! objects in the inventory, from which the uploader learns that it must take a new base.
//!
//! Invariants:
//! - The inventory is not locked during I/O, and nothing waits for the two threads to end, so a
//!   silent store delays neither the log nor a shutdown.
//! - An answer is discarded if the uploader has reconnected since the request.

mod compare;
mod inventory;
mod read;
mod recheck;
mod record;
#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use menzil_base::config::Settings;
use parking_lot::Mutex;

use crate::archive::Archive;
use crate::error::Error;
use crate::target::write_json;
pub(crate) use inventory::Inventory;
use record::{ReadProgress, Record};

const FILE: &str = "backup-verified";
const POLL_EVERY: Duration = Duration::from_millis(100);
/// How long a request is retried before the status reports its error.
const PATIENCE: Duration = Duration::from_secs(3);
const RETRY_SECONDS_MAX: u64 = 10;

/// The results of the verification. Times are in milliseconds since 1970.
#[derive(Clone, Debug, Default)]
pub struct Verification {
    /// Everything that was committed before this time could be restored at `verified_ms`. Both are
    /// `None` until the newest base and its log have been compared with the store without damage.
    /// This time is also `None` while a restarted member cannot upload its log.
    pub restorable_ms: Option<u64>,
    pub verified_ms: Option<u64>,
    /// The newest restore point whose objects have all been read back.
    pub read_back_ms: Option<u64>,
    /// None of those objects was last read before this time.
    pub read_since_ms: Option<u64>,
    /// The damage in the newest base or its log, until a new base has repaired it.
    pub damage: Option<String>,
    /// The damage that affects only earlier restore points, until those expire.
    pub older_damage: Option<String>,
    /// The number of repairs since the process started.
    pub repairs: u64,
    /// Whether the log that is being uploaded has no complete base yet.
    pub lacks_base: bool,
    pub is_full_base_pending: bool,
    pub(crate) damaged_since_ms: Option<u64>,
    /// Why the store cannot be listed or read.
    pub(crate) error: Option<String>,
}

/// The state of the two threads.
pub(crate) struct Verifier {
    archive: Archive,
    inventory: Arc<Mutex<Inventory>>,
    path: PathBuf,
    /// The contents of the file at `path`. The lock also orders the writes.
    saved: Mutex<Record>,
}

/// Access to the inventory for as long as the uploader does not reconnect.
struct Connection<'a> {
    archive: &'a Archive,
    inventory: &'a Mutex<Inventory>,
    id: String,
    number: u64,
}

impl Verifier {
    /// Loads the results of earlier processes, and starts the threads.
    pub(crate) fn start(archive: &Archive, inventory: &Arc<Mutex<Inventory>>, settings: &Settings) {
        let path = settings.data_dir.join(FILE);
        // Without the file, everything is verified again.
        let json = std::fs::read(&path).unwrap_or_default();
        let mut record: Record = serde_json::from_slice(&json).unwrap_or_default();
        let url = archive.to_string();
        if record.url != url {
            record.url = url;
            record.read = ReadProgress::default();
        }
        let interval = Duration::from_secs(settings.backup_verify_seconds);
        let rate = settings.backup_verify_bytes_per_second;
        inventory.lock().load(record.clone(), rate > 0);

        let verifier = Arc::new(Self {
            archive: archive.with_patience(PATIENCE),
            inventory: Arc::clone(inventory),
            path,
            saved: Mutex::new(record),
        });
        verifier.spawn("backup-compare", move |this| compare::run(this, interval));
        if rate > 0 {
            verifier.spawn("backup-read", move |this| read::run(this, rate));
        }
    }

    fn spawn(self: &Arc<Self>, name: &str, work: impl FnOnce(&Self) + Send + 'static) {
        let this = Arc::clone(self);
        let thread = thread::Builder::new().name(name.to_owned());
        if let Err(error) = thread.spawn(move || work(&this)) {
            self.inventory.lock().read_error = Some(error.into());
        }
    }

    /// Waits until the uploader is connected and `is_due` holds. Returns `None` once the uploader
    /// has ended.
    fn wait_until(&self, is_due: impl Fn(&Inventory) -> bool) -> Option<Connection<'_>> {
        loop {
            let inventory = self.inventory.lock();
            if inventory.is_closed {
                return None;
            }
            if inventory.is_connected && is_due(&inventory) {
                return Some(Connection {
                    archive: &self.archive,
                    inventory: &self.inventory,
                    id: inventory.record.id.clone(),
                    number: inventory.connection,
                });
            }
            drop(inventory);
            thread::sleep(POLL_EVERY);
        }
    }

    /// Writes the record if it has changed. If that fails, the next process repeats the reads since
    /// the last write, and so finds the same damage.
    fn save(&self) {
        let mut saved = self.saved.lock();
        let record = self.inventory.lock().record.clone();
        if record != *saved && write_json(&self.path, &record).is_ok() {
            *saved = record;
        }
    }
}

impl Connection<'_> {
    /// Calls `work` with the inventory, or fails with [`Error::CannotResume`] after a reconnection.
    fn with<T>(&self, work: impl FnOnce(&mut Inventory) -> T) -> Result<T, Error> {
        let mut inventory = self.inventory.lock();
        if !inventory.is_connected || inventory.connection != self.number {
            return Err(Error::CannotResume);
        }
        Ok(work(&mut inventory))
    }
}

/// Whether a download of one of the server's own objects has failed because of that object. An
/// object that seems to need another key or release has a damaged trailer.
pub(crate) fn is_damage(error: &Error) -> bool {
    matches!(error, Error::Damaged { .. } | Error::Unreadable(_))
        || matches!(error, Error::Store(error) if error.is_object_unreadable)
}

fn retry_delay(failures: u64) -> Duration {
    Duration::from_secs(failures.min(RETRY_SECONDS_MAX))
}
