//! The ID with which a data directory owns PostgreSQL schemas (ADR 0027).
//!
//! Each schema records the ID of its owner, so that two brokers cannot write to the same schema.
//! The ID is a random number from a file, followed by that file's creation time. A copy of the
//! directory therefore has a different ID.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use menzil_base::entropy::entropy;
use menzil_base::log;
use menzil_documents::sink::Identity;

/// The word in the ID's file that marks a directory as restored from a backup.
const RESTORED: &str = "restored";

/// How a data directory came to exist.
#[derive(Clone, Copy)]
pub(crate) enum Origin {
    New,
    Restored,
}

/// Returns the path of the ID's file, which exists once the directory has been used with
/// PostgreSQL.
pub(crate) fn path(data_dir: &Path) -> PathBuf {
    data_dir.join("collections-owner")
}

/// Reads the ID, and creates it first if there is none.
pub(crate) fn load(data_dir: &Path) -> Result<Identity, String> {
    let path = path(data_dir);
    let created = if path.exists() {
        Ok(())
    } else {
        create(data_dir, Origin::New)
    };
    match created.and_then(|()| read(&path)) {
        // Use a temporary ID. The node must start, so that consumers can free disk space by
        // draining queues.
        Err(error) if error.kind() == io::ErrorKind::StorageFull => {
            log::warn(
                "the disk is too full to store this broker's ID: after the next start, run \
                 `menzil documents take-over`",
                &[],
            );
            Ok(Identity {
                id: format!("{:032x}", entropy()),
                is_restored: false,
            })
        }
        identity => identity.map_err(|error| format!("{}: {error}", path.display())),
    }
}

pub(crate) fn create(data_dir: &Path, origin: Origin) -> io::Result<()> {
    let path = path(data_dir);
    let origin = match origin {
        Origin::New => "new",
        Origin::Restored => RESTORED,
    };
    let temporary = path.with_extension("tmp");
    let mut options = File::options();
    options.write(true).create(true).truncate(true).mode(0o600);
    let mut file = options.open(&temporary)?;
    writeln!(file, "{:032x} {origin}", entropy())?;
    file.sync_all()?;
    fs::rename(temporary, path)?;
    File::open(data_dir)?.sync_all()
}

fn read(path: &Path) -> io::Result<Identity> {
    let bytes = fs::read(path)?;
    let metadata = fs::metadata(path)?;
    let text = String::from_utf8_lossy(&bytes);
    let number: String = text.chars().take_while(char::is_ascii_hexdigit).collect();
    // Not every file system records the creation time. The inode number then takes its place.
    let file_stamp = metadata
        .created()
        .ok()
        .and_then(|time| time.duration_since(UNIX_EPOCH).ok())
        .filter(|time| !time.is_zero())
        .map_or_else(|| metadata.ino().into(), |time| time.as_nanos());
    Ok(Identity {
        id: format!("{number}-{file_stamp}"),
        is_restored: text.contains(RESTORED),
    })
}
