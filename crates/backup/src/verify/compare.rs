//! Compares the names and sizes in the store's listing with the inventory.
//!
//! Each comparison covers the manifests and the log of the newest base. It covers a limited number
//! of blocks and of older log objects, and the next comparison continues after them.
//!
//! Invariant: a listing is expected to have only the objects that were uploaded before it began.

use std::collections::BTreeMap;
use std::ops::{Bound, Range};
use std::time::{Duration, Instant};

use menzil_base::clock::system_ms;
use menzil_objects::Metadata;

use super::inventory::Verified;
use super::record::{LogTotal, Object, first_base};
use super::{Connection, Inventory, Verifier, is_damage, retry_delay};
use crate::error::Error;
use crate::names::{BaseName, LogName, LogPosition, block_key};
use crate::survey::Logs;

/// The pause between two comparisons for explicit checks. The checks that arrive during it share
/// the next comparison.
const CHECK_PAUSE: Duration = Duration::from_secs(1);
const BLOCKS_MAX: usize = 10_000;
/// This number of objects fits into one page of a listing.
const OLDER_LOGS_MAX: usize = 900;

/// The listed objects, by key.
pub(super) type Listing = BTreeMap<String, Metadata>;

/// The positions at which the next comparison continues.
#[derive(Default)]
pub(super) struct Cursors {
    connection: u64,
    /// The name of the last block that was compared, or empty to start with the first block.
    block: String,
    /// The comparison with which that pass began.
    pass_start: Option<Verified>,
    older_log: LogPosition,
    /// The name of the last block that was probed.
    probed_block: String,
}

pub(super) fn run(verifier: &Verifier, interval: Duration) {
    let mut cursors = Cursors::default();
    let mut due_at = Instant::now();
    let mut check_allowed_at = due_at;
    let mut failures = 0;
    while let Some(connection) = verifier.wait_until(|inventory| {
        let is_requested = inventory.requested_check > inventory.answered_check;
        let now = Instant::now();
        inventory.is_comparison_due || now >= due_at || (is_requested && now >= check_allowed_at)
    }) {
        let check = verifier.inventory.lock().requested_check;
        let result = connection.compare(&mut cursors);
        failures = if result.is_ok() { 0 } else { failures + 1 };
        let pause = match failures {
            0 => interval,
            _ => retry_delay(failures).min(interval),
        };
        due_at = Instant::now() + pause;
        let _ = connection.with(|inventory| {
            inventory.compare_error = result.err();
            if inventory.answered_check < check {
                inventory.answered_check = check;
                check_allowed_at = Instant::now() + CHECK_PAUSE;
            }
        });
        verifier.save();
    }
}

impl Connection<'_> {
    pub(super) fn compare(&self, cursors: &mut Cursors) -> Result<(), Error> {
        if cursors.connection != self.number {
            *cursors = Cursors {
                connection: self.number,
                ..Cursors::default()
            };
        }
        let at_ms = system_ms();
        let (base, log_end, covered_ms) = self.with(|inventory| {
            inventory.restart_reading_if_due(at_ms);
            inventory.is_comparison_due = false;
            let base = inventory.current_base();
            (base, inventory.record.log_end, inventory.covered_until_ms())
        })?;
        let Some(base) = base else {
            return Ok(());
        };

        // All listings are applied at once, so that the repair takes all the damage into account.
        let manifests = self.list("base", "", usize::MAX)?;
        self.read_manifests(&base, &manifests)?;
        let blocks = self.list("block", &cursors.block, BLOCKS_MAX)?;
        let log_range = base.log_start()..log_end;
        let logs = self.list_log(&log_range, usize::MAX)?;
        self.compare_older_log(&base, &mut cursors.older_log)?;
        let probed = self.probe_blocks(&base, &mut cursors.probed_block);

        let this = Verified {
            base: base.number,
            at_ms,
            restorable_ms: covered_ms.min(at_ms),
        };
        self.with(|inventory| {
            inventory.compare_manifests(&base, &manifests);
            cursors.block = inventory.compare_blocks(&base, &cursors.block, &blocks);
            inventory.compare_newest_log(&log_range, &logs);
            inventory.is_log_end_lost |= manifests.is_empty() && blocks.is_empty();
            inventory.find_modified_blocks(&manifests, &blocks);
            if let Err(failure) = probed {
                inventory.record_failed_probe(failure)?;
            }
            let pass_start = *cursors.pass_start.get_or_insert(this);
            if cursors.block.is_empty() {
                cursors.pass_start = None;
                inventory.record_verified(pass_start);
            } else if inventory.verified.is_none() && !inventory.is_damaged() {
                // The first pass does not pause, because the health check fails until its end.
                inventory.is_comparison_due = true;
            }
            Ok(())
        })?
    }

    /// Lists up to `count_max` objects that follow `ID/KIND/AFTER`.
    fn list(&self, kind: &str, after: &str, count_max: usize) -> Result<Listing, Error> {
        let after = match after {
            "" => String::new(),
            name => format!("{}/{kind}/{name}", self.id),
        };
        let prefix = format!("{}/{kind}/", self.id);
        let mut listing = Listing::new();
        self.archive
            .store
            .list_metadata(&prefix, &after, &mut |key, metadata| {
                self.inventory.lock().listed_objects += 1;
                listing.insert(key.to_owned(), metadata);
                listing.len() < count_max
            })?;
        Ok(listing)
    }

    fn list_log(&self, range: &Range<LogPosition>, count_max: usize) -> Result<Logs, Error> {
        let mut logs = Logs::new();
        if !range.is_empty() {
            self.archive
                .for_each_log(&self.id, range.start, &mut |log, bytes| {
                    let is_wanted = log.position() < range.end && logs.len() < count_max;
                    if is_wanted {
                        self.inventory.lock().listed_objects += 1;
                        logs.push((log, bytes));
                    }
                    is_wanted
                })?;
        }
        Ok(logs)
    }

    /// Reads the two newest manifests that this process has not read yet, and enters their blocks.
    fn read_manifests(&self, newest: &BaseName, listed: &Listing) -> Result<(), Error> {
        let unread: Vec<_> = self.with(|inventory| {
            let bases = inventory.bases.iter().rev();
            bases
                .filter(|base| base.bytes.is_none() && base.name.number <= newest.number)
                .filter_map(|base| Some((base.name, listed.get(&base.name.key(&self.id))?.bytes)))
                .take(2)
                .collect()
        })?;
        for (name, bytes) in unread {
            let manifest = match self.archive.get_manifest(&self.id, &name) {
                Err(error) if !is_damage(&error) && name == *newest => return Err(error),
                // A restore does not need an older manifest, which the next comparison tries again.
                Err(error) if !is_damage(&error) => continue,
                manifest => manifest,
            };
            self.with(|inventory| {
                let Some(base) = inventory.bases.iter_mut().find(|base| base.name == name) else {
                    return;
                };
                base.bytes = Some(bytes);
                match manifest {
                    Ok(manifest) => inventory.add_blocks(self.archive, name.number, &manifest),
                    Err(error) => {
                        inventory.record_damaged(Object::Manifest(name), error.to_string());
                    }
                }
            })?;
        }
        Ok(())
    }

    fn compare_older_log(&self, newest: &BaseName, cursor: &mut LogPosition) -> Result<(), Error> {
        let oldest = self.with(|inventory| inventory.bases.first().map(|base| base.name))?;
        let mut range = oldest.unwrap_or(*newest).log_start().max(*cursor)..newest.log_start();
        let logs = self.list_log(&range, OLDER_LOGS_MAX)?;
        *cursor = LogPosition::default();
        if let Some((last, _)) = logs.get(OLDER_LOGS_MAX - 1) {
            range.end = last.position().next();
            *cursor = range.end;
        }
        self.with(|inventory| {
            inventory.compare_log(&range, &logs);
        })
    }
}

impl Inventory {
    fn compare_size(
        &mut self,
        object: Object,
        key: &str,
        written: Option<u64>,
        listed: Option<u64>,
    ) {
        match (written, listed) {
            (_, None) => self.record_unlisted(object, key),
            (Some(written), Some(listed)) if written != listed => {
                let description = format!("object {key} has {listed} bytes instead of {written}");
                self.record_damaged(object, description);
            }
            _ => self.record_listed(&object),
        }
    }

    fn compare_manifests(&mut self, newest: &BaseName, listed: &Listing) {
        let bases = self
            .bases
            .iter()
            .filter(|base| base.name.number <= newest.number);
        let expected: Vec<_> = bases.map(|base| (base.name, base.bytes)).collect();
        for (name, bytes) in expected {
            let key = name.key(&self.record.id);
            self.compare_size(
                Object::Manifest(name),
                &key,
                bytes,
                listed.get(&key).map(|listed| listed.bytes),
            );
        }
    }

    /// Compares the blocks that follow `after`. Returns the last name if the listing is incomplete.
    fn compare_blocks(&mut self, newest: &BaseName, after: &str, listed: &Listing) -> String {
        let prefix = block_key(&self.record.id, "");
        let last = listed
            .keys()
            .nth(BLOCKS_MAX - 1)
            .and_then(|key| key.strip_prefix(&prefix));
        let expected: Vec<_> = self
            .blocks
            .range::<str, _>((Bound::Excluded(after), Bound::Unbounded))
            .take_while(|(name, _)| last.is_none_or(|last| name.as_str() <= last))
            .filter(|(name, _)| first_base(name) <= newest.number)
            .map(|(name, block)| (name.clone(), block.bytes))
            .collect();
        for (name, bytes) in expected {
            let key = block_key(&self.record.id, &name);
            self.compare_size(
                Object::Block(name),
                &key,
                Some(bytes),
                listed.get(&key).map(|listed| listed.bytes),
            );
        }
        last.unwrap_or_default().to_owned()
    }

    fn compare_newest_log(&mut self, range: &Range<LogPosition>, listed: &Logs) {
        self.is_log_end_lost |= self.compare_log(range, listed) < range.end;
        for (name, bytes) in listed {
            if !self.logs.contains_key(&name.position()) {
                self.add_log(*name, *bytes);
            }
        }
        let total_before = |end| {
            let logs = listed.iter().filter(|(log, _)| log.position() < end);
            LogTotal {
                start: range.start,
                end,
                bytes: logs.map(|(_, bytes)| bytes).sum(),
            }
        };
        // The total shows a change that was made while the server was stopped.
        let previous = self.record.log_total;
        let is_first = self.verified.is_none() && !self.is_damaged();
        if is_first && previous.start == range.start && total_before(previous.end) != previous {
            let end = LogName::key_prefix(&self.record.id, previous.end);
            let description = format!("the size of an object before {end}-* has changed");
            self.record_damaged(Object::Log(previous.end.saturating_previous()), description);
        }
        if !self.is_damaged() {
            self.record.log_total = total_before(range.end);
        }
    }

    /// Compares a range of the log. Returns the position after its last listed object.
    fn compare_log(&mut self, range: &Range<LogPosition>, listed: &Logs) -> LogPosition {
        let mut next = range.start;
        for (name, bytes) in listed {
            let position = name.position();
            self.record_gap(next, position);
            next = position.next();
            let written = self.logs.get(&position).filter(|(known, _)| known == name);
            let written = written.map(|(_, bytes)| *bytes);
            let key = name.key(&self.record.id);
            self.compare_size(Object::Log(position), &key, written, Some(*bytes));
        }
        self.record_gap(next, range.end);
        next
    }

    /// Records the last object that is missing between `expected` and `found`, if there is one.
    fn record_gap(&mut self, expected: LogPosition, found: LogPosition) {
        if expected >= found {
            return;
        }
        let missing = if found.number > 0 {
            Some(found.saturating_previous())
        } else {
            // Only the objects that this process knows show where the previous generation ended.
            self.logs
                .range(expected..found)
                .next_back()
                .map(|(position, _)| *position)
        };
        if let Some(position) = missing {
            let key = format!("{}-*", LogName::key_prefix(&self.record.id, position));
            self.record_unlisted(Object::Log(position), &key);
        }
    }
}
