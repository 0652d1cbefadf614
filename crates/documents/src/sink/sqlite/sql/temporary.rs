//! Limits the temporary files of a user's statement.
//!
//! SQLite has no such limit and does not report the files' size. The statement is read-only, so its
//! thread writes only to temporary files, and the kernel's count of the thread's written bytes is
//! an upper bound on their size. That count can be too high, because a page can be written many
//! times. When it exceeds the limit, the open files are therefore measured.

use std::os::unix::fs::MetadataExt as _;
use std::{env, fs};

/// The limit is this much plus twice the size of the collections that the user can read.
const BASE_LIMIT_BYTES: u64 = 128 << 20;

/// The bytes written between two measurements. Listing the open files of a busy process is slow.
const MEASUREMENT_INTERVAL_BYTES: u64 = 16 << 20;

pub(super) struct TemporaryFiles {
    pub(super) bytes_max: u64,
    /// The thread's count of written bytes at which the files are measured next.
    next_measurement_at: u64,
}

impl TemporaryFiles {
    /// Starts to watch this thread's temporary files. Returns `None` if the system cannot measure
    /// them.
    pub(super) fn new(readable_bytes: u64) -> Option<Self> {
        let bytes_max = BASE_LIMIT_BYTES.saturating_add(readable_bytes.saturating_mul(2));
        Some(Self {
            bytes_max,
            next_measurement_at: thread_written_bytes()?.saturating_add(bytes_max),
        })
    }

    /// Whether the temporary files exceed the limit. They are measured only after the thread has
    /// written enough, and a failed measurement counts as too large.
    pub(super) fn are_too_large(&mut self) -> bool {
        let Some(written) =
            thread_written_bytes().filter(|written| *written > self.next_measurement_at)
        else {
            return false;
        };
        self.next_measurement_at = written + MEASUREMENT_INTERVAL_BYTES;
        temporary_file_bytes().is_none_or(|bytes| bytes > self.bytes_max)
    }
}

fn thread_written_bytes() -> Option<u64> {
    let counters = fs::read_to_string("/proc/thread-self/io").ok()?;
    let written = counters
        .lines()
        .find_map(|line| line.strip_prefix("wchar:"))?;
    written.trim().parse().ok()
}

/// Returns the size of this process's open but unlinked files in SQLite's temporary directories.
/// SQLite unlinks a temporary file as soon as it has opened it.
fn temporary_file_bytes() -> Option<u64> {
    let configured = ["SQLITE_TMPDIR", "TMPDIR"].map(env::var_os).into_iter();
    let defaults = ["/var/tmp", "/usr/tmp", "/tmp", "."].map(Into::into);
    let directories: Vec<_> = configured
        .flatten()
        .chain(defaults)
        .filter_map(|directory| fs::canonicalize(directory).ok())
        .collect();
    let sizes = fs::read_dir("/proc/self/fd").ok()?.filter_map(|entry| {
        let descriptor = entry.ok()?.path();
        let file = fs::metadata(&descriptor)
            .ok()
            .filter(|metadata| metadata.nlink() == 0)?;
        let target = fs::read_link(&descriptor).ok()?;
        let is_temporary = directories
            .iter()
            .any(|directory| target.parent() == Some(directory.as_path()));
        is_temporary.then_some(file.len())
    });
    Some(sizes.sum())
}
