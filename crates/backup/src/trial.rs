//! Marks the data directory of a *trial*, a restored server that makes no outgoing connections.
//!
//! Invariant: from the beginning of a trial restore, the directory has one of the two markers.
//! Otherwise `restore_if_empty` would complete an interrupted trial as an ordinary restore.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use crate::error::Error;
use crate::target::{RESTORE_MARKER, check_empty_or_marked, create_directory, sync_directory};

const MARKER: &str = "trial-restore";
/// The name is hidden, so that the directory still counts as empty for the restore.
const UNFINISHED_MARKER: &str = ".trial-restore";

pub fn is_marked(data_dir: &Path) -> bool {
    data_dir.join(MARKER).is_file()
}

/// Whether a trial restore into this directory is running, or has failed.
pub fn is_unfinished(data_dir: &Path) -> bool {
    data_dir.join(UNFINISHED_MARKER).exists() && !is_marked(data_dir)
}

/// Keeps servers from starting on the directory until a restore has finished. A directory that has
/// data is refused, and is not changed.
pub fn begin(data_dir: &Path) -> Result<(), Error> {
    check_empty_or_marked(data_dir, RESTORE_MARKER)?;
    create_directory(data_dir)
        .and_then(|()| File::create(data_dir.join(UNFINISHED_MARKER)))
        .and_then(|_| sync_directory(data_dir))
        .map_err(Error::with_path(data_dir))
}

/// Makes the directory a trial. Call it after [`begin`], before a server can start there.
pub fn mark(data_dir: &Path) -> io::Result<()> {
    fs::rename(data_dir.join(UNFINISHED_MARKER), data_dir.join(MARKER))?;
    sync_directory(data_dir)
}

/// Removes the markers of an interrupted trial restore, for an ordinary restore that replaces it.
pub fn unmark(data_dir: &Path) -> io::Result<()> {
    for path in [MARKER, UNFINISHED_MARKER].map(|name| data_dir.join(name)) {
        if path.exists() {
            fs::remove_file(path)?;
        }
    }
    sync_directory(data_dir)
}
