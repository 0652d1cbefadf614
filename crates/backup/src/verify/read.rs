//! Reads the newest base and its log back at a limited rate, and verifies their checksums.
//!
//! Invariant: a base is finished before a newer one is begun, unless a read fails. While retention
//! waits for that, the rate grows with the uploads, so it makes progress however fast they are.

use std::ops::Bound;
use std::time::{Duration, Instant};

use menzil_base::clock::system_ms;

use super::record::{Object, first_base};
use super::{Connection, Inventory, POLL_EVERY, Verifier, is_damage, retry_delay};
use crate::error::Error;
use crate::names::{BaseName, LogName, block_key};

/// A smaller object counts as this size, which limits the rate of requests.
const OBJECT_BYTES_MIN: u64 = 16 << 10;
const SAVE_EVERY: Duration = Duration::from_secs(10);

enum Unread {
    Block(String),
    ModifiedBlock(String),
    Log(LogName),
}

/// The base whose blocks are being read.
#[derive(Default)]
pub(super) struct Reader {
    base: Option<BaseName>,
}

pub(super) fn run(verifier: &Verifier, bytes_per_second: u64) {
    let mut reader = Reader::default();
    let mut saved_at = Instant::now();
    let mut failures = 0;
    while let Some(connection) = verifier.wait_until(|_| true) {
        let began = Instant::now();
        let before = verifier.inventory.lock().record.read.clone();
        let result = reader.read_next(&connection);
        failures = if result.is_ok() { 0 } else { failures + 1 };
        let due_at = match result {
            Ok(Some(bytes)) => began + time_for(bytes, bytes_per_second),
            Ok(None) => began + POLL_EVERY,
            Err(_) => Instant::now() + retry_delay(failures),
        };
        let read_bytes = result.as_ref().ok().copied().flatten();
        let needs_save = connection.with(|inventory| {
            inventory.read_error = result.err();
            let read = &inventory.record.read;
            let is_at_end = read.log != before.log && read.log >= inventory.record.log_total.end;
            let is_due = is_at_end || read.base != before.base || saved_at.elapsed() >= SAVE_EVERY;
            *read != before && (is_due || inventory.is_damaged())
        });
        if matches!(needs_save, Ok(true)) {
            verifier.save();
            saved_at = Instant::now();
        }
        pause(verifier, due_at, read_bytes);
    }
}

/// Waits until `due_at`, or until the credit covers the object that was read.
fn pause(verifier: &Verifier, due_at: Instant, read_bytes: Option<u64>) {
    while let Some(time_left) = due_at.checked_duration_since(Instant::now()) {
        let mut inventory = verifier.inventory.lock();
        if inventory.is_closed || read_bytes.is_some_and(|bytes| inventory.take_read_credit(bytes))
        {
            return;
        }
        drop(inventory);
        std::thread::sleep(time_left.min(POLL_EVERY));
    }
}

/// Returns the time that the download of an object must take at least.
pub(super) fn time_for(bytes: u64, bytes_per_second: u64) -> Duration {
    Duration::from_micros(bytes.max(OBJECT_BYTES_MIN).saturating_mul(1_000_000) / bytes_per_second)
}

impl Reader {
    /// Reads one object, and returns its size. Returns `None` if there is nothing to read.
    pub(super) fn read_next(&mut self, connection: &Connection<'_>) -> Result<Option<u64>, Error> {
        let Connection { archive, id, .. } = connection;
        let (next, progress) =
            connection.with(|inventory| (self.next(inventory), inventory.record.read.clone()))?;
        let Some((unread, bytes)) = next else {
            return Ok(None);
        };
        let mut advanced = progress.clone();
        let (result, object) = match unread {
            Unread::Block(name) => {
                advanced.block.clone_from(&name);
                let result = archive.get(&block_key(id, &name), &mut Vec::new());
                (result, Object::Block(name))
            }
            Unread::ModifiedBlock(name) => {
                let result = archive.get(&block_key(id, &name), &mut Vec::new());
                (result, Object::Block(name))
            }
            Unread::Log(name) => {
                advanced.log = name.position().next();
                let result = archive.get_log(id, &name, &mut Vec::new());
                (result.map(drop), Object::Log(name.position()))
            }
        };
        connection.with(|inventory| {
            match result {
                Ok(()) => {}
                Err(error) if is_damage(&error) => {
                    inventory.record_damaged(object.clone(), error.to_string());
                    if error.is_object_refused() && inventory.is_damaged() {
                        inventory.forbid_reuse();
                    }
                }
                Err(error) => {
                    // A newer base may not need the object.
                    self.base = None;
                    return Err(error);
                }
            }
            if let Object::Block(name) = &object {
                inventory.modified_blocks.remove(name);
            }
            // The reading may have been restarted during the download.
            if inventory.record.read == progress {
                inventory.record.read = advanced;
            }
            Ok(Some(bytes))
        })?
    }

    fn next(&mut self, inventory: &mut Inventory) -> Option<(Unread, u64)> {
        let newest = inventory.current_base()?;
        inventory.record.read.began_ms.get_or_insert_with(system_ms);
        if let Some((name, bytes)) = inventory.next_modified_block(&newest) {
            return Some((Unread::ModifiedBlock(name), bytes));
        }
        while inventory.record.read.base < newest.number {
            // The blocks of a base are known once a comparison has read its manifest.
            let mut known = inventory.bases.iter().filter(|base| base.bytes.is_some());
            let base = known
                .find(|base| Some(base.name) == self.base || base.name == newest)?
                .name;
            self.base = Some(base);
            if let Some(block) = next_block(inventory, base.number) {
                return Some(block);
            }
            self.base = None;
            inventory.record.read.base = base.number;
            inventory
                .record
                .read
                .first_finished_ms
                .get_or_insert_with(system_ms);
        }

        // The log is read only as far as its size has been recorded.
        let verified = inventory.verified?;
        let start = inventory.record.read.log.max(newest.log_start());
        if let Some((position, (name, bytes))) = inventory.logs.range(start..).next()
            && *position < inventory.record.log_total.end
        {
            return Some((Unread::Log(*name), *bytes));
        }
        if verified.base == newest.number {
            inventory.read_back_ms = Some(verified.restorable_ms);
            inventory.consecutive_repairs = 0;
        }
        None
    }
}

fn next_block(inventory: &Inventory, base: u64) -> Option<(Unread, u64)> {
    let after = Bound::Excluded(inventory.record.read.block.as_str());
    inventory
        .blocks
        .range::<str, _>((after, Bound::Unbounded))
        .take_while(|(name, _)| first_base(name) <= base)
        .find(|(_, block)| block.last_base >= base)
        .map(|(name, block)| (Unread::Block(name.clone()), block.bytes))
}
