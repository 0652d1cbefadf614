//! Disk space that is set aside so that documents can be deleted on a full disk (ADR 0003). The
//! reserve is a file, which is deleted when its space is needed.
//!
//! Invariant: nothing is added to a collection until a released reserve has been allocated again.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;

use parking_lot::Mutex;

use super::file::io_error;
use crate::Error;

pub(super) const RESERVE_BYTES: u64 = 2 << 20;

#[derive(Default)]
pub(super) struct DiskReserve {
    /// The reserve's file, or `None` for a store without a reserve.
    path: Option<PathBuf>,
    is_allocated: Mutex<bool>,
}

impl DiskReserve {
    pub(super) fn new(path: PathBuf) -> Self {
        Self {
            path: Some(path),
            is_allocated: Mutex::new(false),
        }
    }

    /// Sets the space aside, unless that has been done.
    pub(super) fn ensure_allocated(&self) -> Result<(), Error> {
        let mut is_allocated = self.is_allocated.lock();
        if !*is_allocated && let Some(path) = &self.path {
            let file = File::options()
                .append(true)
                .create(true)
                .mode(0o600)
                .open(path);
            if let Err(error) = file.and_then(|file| allocate(&file, RESERVE_BYTES)) {
                let _ = fs::remove_file(path);
                return Err(io_error("create", path, &error));
            }
        }
        *is_allocated = true;
        Ok(())
    }

    pub(super) fn release(&self) {
        let mut is_allocated = self.is_allocated.lock();
        if let Some(path) = &self.path {
            // If it cannot be deleted, the write that needs its space reports a full disk.
            let _ = fs::remove_file(path);
        }
        *is_allocated = false;
    }
}

/// Extends a file to `length` and allocates its disk blocks, if the file system supports that.
#[cfg(target_os = "linux")]
pub(super) fn allocate(file: &File, length: u64) -> io::Result<()> {
    use rustix::fs::{FallocateFlags, fallocate};
    use rustix::io::{Errno, retry_on_intr};

    let current_length = file.metadata()?.len();
    if current_length >= length {
        return Ok(());
    }
    let added_bytes = length - current_length;
    match retry_on_intr(|| fallocate(file, FallocateFlags::empty(), current_length, added_bytes)) {
        Ok(()) | Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

#[cfg(not(target_os = "linux"))]
pub(super) fn allocate(_: &File, _: u64) -> io::Result<()> {
    Ok(())
}
