//! Notices that a backup directory, which was a mount point, has been unmounted.
//!
//! The empty directory that remains would pass for an emptied store, and the new backup in it would
//! be on the wrong disk. The file `backup-mount` keeps the mount point's name across restarts.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use super::Uploader;
use crate::error::Error;
use crate::target::write_json;

const FILE: &str = "backup-mount";

/// The backup's directory, if it was a mount point when the uploader connected.
pub(super) struct Mount<'a>(Option<&'a Path>);

impl<'a> Mount<'a> {
    /// Records a mount point. Fails if the directory was one earlier, and is not one now.
    pub(super) fn check(uploader: &Uploader<'a>) -> Result<Self, Error> {
        let Some(directory) = uploader.archive.directory() else {
            return Ok(Self(None));
        };
        let file = uploader.node.settings.data_dir.join(FILE);
        let json = fs::read(&file).unwrap_or_default();
        let was_mounted = serde_json::from_slice::<String>(&json)
            .is_ok_and(|recorded| Path::new(&recorded) == directory);
        match (was_mounted, is_mount_point(directory)) {
            (true, true) => {}
            // A full disk must not stop the backup, and the next start writes the file.
            (false, true) => drop(write_json(&file, &directory)),
            (false, false) => return Ok(Self(None)),
            (true, false) => {
                let directory = directory.to_owned();
                return Err(Error::Unmounted { directory, file });
            }
        }
        Ok(Self(Some(directory)))
    }

    pub(super) fn is_lost(&self) -> bool {
        self.0.is_some_and(|directory| !is_mount_point(directory))
    }
}

fn is_mount_point(directory: &Path) -> bool {
    match (directory.metadata(), directory.join("..").metadata()) {
        (Ok(own), Ok(parent)) => own.dev() != parent.dev(),
        _ => false,
    }
}
