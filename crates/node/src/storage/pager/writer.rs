//! The thread that writes paged messages and releases their disk space.
//!
//! Invariant: nothing is written while disk space is short, which leaves the rest to the journal.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use menzil_base::log;
use menzil_model::Message;

use super::file::{Address, Handle};
use super::inflow::Inflow;
use super::{Pager, WRITE_AT_BYTES, record};
use crate::storage::pager::scratch::create_unnamed_file;

/// The approximate size of one write.
const WRITE_BYTES: usize = 512 << 10;

/// How long a few messages wait for more. Those consumed meanwhile are often not written at all.
const GATHER_DELAY: Duration = Duration::from_millis(50);

/// Time between attempts while the disk has no space.
const RETRY_DELAY: Duration = Duration::from_millis(200);

impl Pager {
    /// Runs the writer until [`Pager::stop`] is called. Nothing is written while `is_disk_low`
    /// returns true. `on_progress` is called when waiting publishers may be able to continue.
    pub(crate) fn run(&self, is_disk_low: impl Fn() -> bool, on_progress: impl Fn()) {
        let mut buffer = Vec::new();
        let mut last_file = 0;
        let mut inflow = Inflow::default();
        while self.wait_for_work(&mut buffer) {
            self.reclaim_space();
            let result = if is_disk_low() {
                Err(io::ErrorKind::StorageFull.into())
            } else {
                self.write_batch(&mut buffer, &mut last_file)
            };
            self.record_write_result(&result);
            let stored_bytes = self.stored_bytes.load(Ordering::Relaxed);
            let is_waived = inflow.update(Instant::now(), self.has_long_queue(), stored_bytes);
            self.is_pause_waived.store(is_waived, Ordering::Release);
            on_progress();
        }
    }

    /// Ends [`Pager::run`].
    pub(crate) fn stop(&self) {
        self.state.lock().is_stopping = true;
        self.wake_writer.notify_one();
    }

    /// Waits until there is work. Returns false if the pager is stopping.
    fn wait_for_work(&self, buffer: &mut Vec<u8>) -> bool {
        let mut state = self.state.lock();
        let pending = || self.pending_bytes.load(Ordering::Acquire);
        if state.is_stopping {
            return false;
        }
        if self.is_stalled() {
            self.wake_writer.wait_for(&mut state, RETRY_DELAY);
            return !state.is_stopping;
        }
        while pending() == 0 && !state.has_space_to_free() && !state.is_stopping {
            // Release the buffer's memory while the writer is idle.
            *buffer = Vec::new();
            self.wake_writer.wait(&mut state);
        }
        if pending() < WRITE_AT_BYTES && !state.is_stopping {
            self.wake_writer.wait_for(&mut state, GATHER_DELAY);
        }
        !state.is_stopping
    }

    /// Closes unused files and punches holes in the others.
    pub(super) fn reclaim_space(&self) {
        let mut state = self.state.lock();
        let files_to_close = std::mem::take(&mut state.files_to_close);
        let mut holes = Vec::new();
        if state.has_holes {
            state.has_holes = false;
            let files = state.files.values_mut();
            holes.extend(files.map(|file| (Arc::clone(&file.handle), file.take_holes())));
        }
        drop(state);
        // Closing files may take long, so it happens after the lock is released.
        drop(files_to_close);
        for (handle, mut holes) in holes {
            let Some(file) = handle.get() else { continue };
            holes.sort_unstable_by_key(|hole| hole.start);
            for run in holes.chunk_by(|previous, next| previous.end == next.start) {
                if let (Some(first), Some(last)) = (run.first(), run.last()) {
                    punch_hole(file, first.start..last.end);
                }
            }
        }
    }

    /// Writes some pending messages of one file. Files are served round robin, beginning after
    /// `last_file`.
    pub(super) fn write_batch(&self, buffer: &mut Vec<u8>, last_file: &mut u64) -> io::Result<()> {
        let state = self.state.lock();
        let round_robin = state.files.range(*last_file + 1..).chain(&state.files);
        let mut with_pending = round_robin.filter(|(_, file)| file.pending_bytes() > 0);
        let Some((&number, file)) = with_pending.next() else {
            return Ok(());
        };
        *last_file = number;
        let (records, covered) = file.next_write(WRITE_BYTES as u64);
        let handle = Arc::clone(&file.handle);
        drop(state);

        for run in records.chunk_by(|(previous, _), (next, _)| previous.end() == next.offset) {
            self.write_run(self.open(&handle)?, run, buffer)?;
        }
        // The file may have been closed while the lock was released.
        if let Some(file) = self.state.lock().files.get_mut(&number) {
            let freed = file.mark_written(&covered);
            self.pending_bytes.fetch_sub(freed, Ordering::AcqRel);
        }
        Ok(())
    }

    fn open<'a>(&self, handle: &'a Handle) -> io::Result<&'a File> {
        if let Some(file) = handle.get() {
            return Ok(file);
        }
        let file = create_unnamed_file(&self.data_dir)?;
        Ok(handle.get_or_init(|| file))
    }

    /// Writes adjacent records.
    fn write_run(
        &self,
        file: &File,
        records: &[(Address, Arc<Message>)],
        buffer: &mut Vec<u8>,
    ) -> io::Result<()> {
        let mut offset = records.first().map_or(0, |(address, _)| address.offset);
        let mut flush = |buffer: &mut Vec<u8>| {
            file.write_all_at(buffer, offset)?;
            offset += buffer.len() as u64;
            self.written_bytes
                .fetch_add(buffer.len() as u64, Ordering::Relaxed);
            buffer.clear();
            Ok(())
        };
        buffer.clear();
        for (_, message) in records {
            record::put_head(buffer, message);
            for chunk in message.chunks() {
                if buffer.len() >= WRITE_BYTES {
                    flush(buffer)?;
                }
                record::put_piece(buffer, &[chunk]);
            }
        }
        flush(buffer)
    }

    /// Records whether writing is stalled, and logs each change.
    pub(super) fn record_write_result(&self, result: &io::Result<()>) {
        let was_stalled = self.is_stalled.swap(result.is_err(), Ordering::AcqRel);
        match result {
            Err(error) if !was_stalled => log::warn(
                "cannot page messages to disk; they stay in memory until space is freed",
                &[("data_dir", &self.data_dir.display()), ("why", error)],
            ),
            Ok(()) if was_stalled => log::info("messages are paged to disk again", &[]),
            Ok(()) | Err(_) => {}
        }
    }
}

/// Frees a range of a file. Where this is not supported, the space is freed when the file is
/// closed.
#[cfg(target_os = "linux")]
fn punch_hole(file: &File, hole: Range<u64>) {
    use rustix::fs::{FallocateFlags, fallocate};
    let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    let _ = fallocate(file, flags, hole.start, hole.end - hole.start);
}

#[cfg(not(target_os = "linux"))]
fn punch_hole(_file: &File, _hole: Range<u64>) {}
