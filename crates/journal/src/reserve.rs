//! Files that keep space aside for what drains a full disk (ADR 0003).
//!
//! Lacks the last prepared segment, which is in `space`. Invariant: space stays in a file for as
//! long as that can be: what comes free is taken by whoever else fills the disk.
//!
//! ```text
//! checkpoint-reserve ── written over ──► checkpoint ── replaced ──► checkpoint-reserve
//! ```

use std::io;
use std::ops::RangeInclusive;
use std::sync::atomic::Ordering;

use crate::checkpoint;
use crate::disk::{Disk, DiskFile, is_full};
use crate::folder::{
    CHECKPOINT_RESERVES, EVACUATION_RESERVE, LOG_RESERVE, Name, fill, temporary, write_whole,
};
use crate::journal::{Journal, locked};
use crate::layout::PAGE;
use crate::space::Space;

/// With that much free, and so many times the checkpoints' size, nobody waits for their reserves
/// to follow: a disk does not lose it in the moment that this takes.
const PLENTY_BYTES: u64 = 1 << 30;
const PLENTY_TIMES: u64 = 8;

impl<D: Disk> Journal<D> {
    /// Counts bytes by which the next checkpoints grow, if there will be space for them.
    /// Where not, [`grow_checkpoint_reserve`](Self::grow_checkpoint_reserve) may make it.
    pub fn admit_checkpoint_bytes(&self, bytes: u64) -> bool {
        let all = self.checkpoint_told.load(Ordering::Relaxed)
            + self.checkpoint_added.load(Ordering::Relaxed)
            + bytes;
        let is_kept = all <= self.checkpoint_kept.load(Ordering::Relaxed);
        let is_plenty = |free| PLENTY_BYTES <= free && all <= free / PLENTY_TIMES;
        if !is_kept && !self.free_bytes().is_some_and(is_plenty) {
            return false;
        }
        self.checkpoint_added.fetch_add(bytes, Ordering::Relaxed);
        if !is_kept {
            self.reserve_later();
        }
        true
    }

    /// Counts such bytes and sets space aside for them, on the calling thread. False where there
    /// is none. The caller holds no [`Batch`](crate::Batch).
    pub fn grow_checkpoint_reserve(&self, bytes: u64) -> bool {
        if self.space() == Space::Full {
            return false;
        }
        let _busy = locked(&self.preparer.busy);
        self.checkpoint_added.fetch_add(bytes, Ordering::Relaxed);
        let is_kept = keep_reserve(self, false).is_ok();
        if !is_kept {
            self.room.set_space(Space::Full);
            self.reserve_later();
        }
        is_kept
    }

    /// Whether a checkpoint of that size has space that the one after it will have too.
    pub fn holds_checkpoint(&self, bytes: u64) -> bool {
        let longest = self.checkpoint_reserves().pop().unwrap_or_default().0;
        bytes <= longest.max(self.checkpoint_kept.load(Ordering::Relaxed))
            || self.free_bytes().is_none_or(|free| bytes <= free / 2)
    }

    /// Writes a checkpoint for which the disk has no free space.
    pub(crate) fn write_in_reserve(&self, name: &str, parts: &[&[u8]]) -> io::Result<()> {
        // An attempt at a segment takes all that is free for a moment.
        let _busy = locked(&self.preparer.busy);
        let bytes: u64 = parts.iter().map(|part| part.len() as u64).sum();
        let lacks_space = |written: &io::Result<()>| written.as_ref().is_err_and(is_full);
        let reserves = self.checkpoint_reserves();
        let fits = |(length, _): &&(u64, &str)| bytes <= length.next_multiple_of(PAGE);
        for (_, reserve) in reserves.iter().filter(fits) {
            let written = fill(&self.disk.open(reserve)?, parts);
            if !lacks_space(&written) {
                written?;
                self.disk.rename(reserve, name)?;
                return self.disk.sync_folder();
            }
        }
        self.shorten_checkpoints(bytes)?;
        let mut written = write_whole(&self.disk, name, parts);
        for (_, reserve) in reserves.iter().rev().filter(|(length, _)| *length > 0) {
            if lacks_space(&written) {
                self.disk.remove(reserve)?;
                self.disk.sync_folder()?;
                written = write_whole(&self.disk, name, parts);
            }
        }
        written
    }

    /// Gives so many bytes back to the disk, of what checkpoints in reserves do not use of them.
    fn shorten_checkpoints(&self, bytes: u64) -> io::Result<()> {
        let mut missing = bytes.next_multiple_of(PAGE);
        for name in self.disk.list()? {
            if missing == 0 || !matches!(Name::parse(&name), Name::Checkpoint(..)) {
                continue;
            }
            let file = self.disk.open(&name)?;
            let length = file.len()?;
            let used = checkpoint::used_bytes(&file).unwrap_or(length);
            let cut = (length.saturating_sub(used) / PAGE * PAGE).min(missing);
            if cut > 0 {
                file.truncate(length - cut)?;
                file.sync_data()?;
                missing -= cut;
            }
        }
        Ok(())
    }

    /// A checkpoint that is replaced takes the place of a reserve that is gone or smaller.
    pub(crate) fn retire_checkpoint(&self, name: &str) -> io::Result<()> {
        let smaller = || {
            let (length, reserve) = *self.checkpoint_reserves().first()?;
            (length < self.length_of(name)).then_some(reserve)
        };
        // That reserve may be growing. Mostly there is none, and no segment is waited for.
        if smaller().is_some() {
            let _busy = locked(&self.preparer.busy);
            if let Some(reserve) = smaller() {
                return self.disk.rename(name, reserve);
            }
        }
        self.disk.remove(name)
    }

    /// Whether the space that was kept aside for checkpoints has been used.
    pub(crate) fn lacks_checkpoint_reserve(&self) -> bool {
        let longest = self.checkpoint_reserves().pop();
        longest.is_some_and(|(length, _)| length < self.options.checkpoint_reserve_bytes)
    }

    /// Those that there are to be, with their lengths, the shortest first.
    fn checkpoint_reserves(&self) -> Vec<(u64, &'static str)> {
        if self.options.checkpoint_reserve_bytes == 0 {
            return Vec::new();
        }
        let names = CHECKPOINT_RESERVES.into_iter();
        let names = names.take(self.marks.count().max(1) + 1);
        let mut reserves: Vec<_> = names.map(|name| (self.length_of(name), name)).collect();
        reserves.sort_unstable();
        reserves
    }

    /// 0 for a file that is not there.
    fn length_of(&self, name: &str) -> u64 {
        let length = self.disk.open(name).and_then(|file| file.len());
        length.unwrap_or(0)
    }
}

/// Keeps space aside for the short segment.
pub(crate) fn keep_log_reserve<D: Disk>(journal: &Journal<D>) -> io::Result<()> {
    let wanted = journal.options.log_reserve_bytes;
    let kept = set_aside(journal, LOG_RESERVE, wanted..=wanted, wanted);
    journal.room.set_lacks_short(kept.is_err());
    kept
}

/// Keeps space aside for a step of evacuation.
pub(crate) fn keep_evacuation_reserve<D: Disk>(journal: &Journal<D>) -> io::Result<()> {
    let wanted = journal.options.evacuation_reserve_bytes;
    let made = wanted.next_multiple_of(PAGE);
    set_aside(journal, EVACUATION_RESERVE, wanted..=u64::MAX, made)
}

/// Keeps space aside for the next checkpoint: at least what the options say and what the owner
/// expects; as long as nobody has said what to expect, twice the largest there is. If `trim`,
/// also not much more. In whole pages, whose zeros need not go through the system's cache.
pub(crate) fn keep_reserve<D: Disk>(journal: &Journal<D>, trim: bool) -> io::Result<()> {
    if journal.options.checkpoint_reserve_bytes == 0 {
        return Ok(());
    }
    let mut wanted = journal.options.checkpoint_reserve_bytes;
    let expected = journal.expected_checkpoint_bytes();
    wanted = wanted.max(expected);
    for name in journal.disk.list()? {
        if expected == 0 && matches!(Name::parse(&name), Name::Checkpoint(..)) {
            wanted = wanted.max(journal.disk.open(&name)?.len()?.saturating_mul(2));
        }
    }
    // In steps, so that a growing backlog does not write it again for each segment.
    let made = wanted.saturating_add(expected / 2);
    let made = (made.checked_next_multiple_of(PAGE)).unwrap_or(made);
    let most = if trim { made } else { u64::MAX };
    for (_, reserve) in journal.checkpoint_reserves() {
        set_aside(journal, reserve, wanted..=most, made)?;
    }
    if let Some((length, _)) = journal.checkpoint_reserves().first() {
        journal.checkpoint_kept.store(*length, Ordering::Relaxed);
    }
    Ok(())
}

/// A file of that many bytes is there under that name; if it has to be made, it has `bytes`.
fn set_aside<D: Disk>(
    journal: &Journal<D>,
    name: &str,
    enough: RangeInclusive<u64>,
    bytes: u64,
) -> io::Result<()> {
    if enough.contains(&journal.length_of(name)) || bytes == 0 {
        return Ok(());
    }
    let temporary = temporary(name);
    let made = journal.disk.create(&temporary).and_then(|file| {
        journal.counts.zeroed(file.allocate(bytes)?);
        file.sync_data()?;
        journal.disk.rename(&temporary, name)
    });
    if made.is_err() {
        drop(journal.disk.remove(&temporary));
    }
    made
}
