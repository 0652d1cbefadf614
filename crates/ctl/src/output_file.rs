//! Writes the file of an export.
//!
//! Invariant: an existing file is written in place, so its owner, mode, ACL and links stay the
//! same. If its directory is writable, the file is not changed before the whole new content has
//! arrived.

use std::fs::File;
use std::io::{self, ErrorKind, Read as _, Seek as _, SeekFrom};
use std::os::fd::AsFd as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use crate::interrupt;

/// The mode of a new file that only the umask restricts.
pub(crate) const DEFAULT_MODE: u32 = 0o666;

/// Writes a file with `write`. `mode` applies only to a new file. The file is synced, because the
/// user may delete the exported data from the server next.
pub(crate) fn write_file<T, E: From<io::Error>>(
    path: &Path,
    mode: u32,
    write: impl FnOnce(&File) -> Result<T, E>,
) -> Result<T, E> {
    if is_descriptor(path) {
        // The process that opened the descriptor has already decided whether to truncate it.
        return write(&open_descriptor(path)?);
    }
    if path.is_file() {
        let existing = File::options().append(true).open(path)?;
        let path = path.canonicalize()?;
        // This file has no name, so it disappears even if the process is killed.
        match tempfile::tempfile_in(path.parent().unwrap_or(&path)) {
            Ok(temporary) => {
                let result = write(&temporary)?;
                // Signals are deferred during the copy, because an interruption would leave a
                // partial file.
                interrupt::defer(|| overwrite(existing, temporary))?;
                sync_directory_of(&path)?;
                return Ok(result);
            }
            // The directory is not writable, so the file is written directly below.
            Err(error) if is_denied(&error) => {}
            Err(error) => return Err(error.into()),
        }
    }
    let file = File::options()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(mode)
        .open(path)?;
    let result = write(&file)?;
    if path.is_file() {
        file.sync_all()?;
        sync_directory_of(&path.canonicalize()?)?;
    }
    Ok(result)
}

/// Whether the path names an open file descriptor, as `/dev/stdout` does.
pub(crate) fn is_descriptor(path: &Path) -> bool {
    let directory = path.parent().unwrap_or(path);
    ["/dev/stdout", "/dev/stderr"]
        .map(Path::new)
        .contains(&path)
        || directory == Path::new("/dev/fd")
        || (directory.starts_with("/proc") && directory.ends_with("fd"))
}

/// Opens a path that names a descriptor. A standard stream is duplicated, which shares its offset,
/// so that later output follows the export.
fn open_descriptor(path: &Path) -> io::Result<File> {
    let duplicate = match path.to_str() {
        Some("/dev/stdout" | "/dev/fd/1" | "/proc/self/fd/1") => {
            io::stdout().as_fd().try_clone_to_owned()?
        }
        Some("/dev/stderr" | "/dev/fd/2" | "/proc/self/fd/2") => {
            io::stderr().as_fd().try_clone_to_owned()?
        }
        Some(_) | None => return File::options().append(true).open(path),
    };
    let mut file = File::from(duplicate);
    if file.metadata()?.is_file() {
        file.seek(SeekFrom::End(0))?;
    }
    Ok(file)
}

/// Replaces the content of `file` with `content`.
///
/// `file` must be open for appending. It first grows to its new size, so that a full disk or quota
/// is detected while its content is intact. It is then emptied, so that it cannot hold a mix of old
/// and new content if the process is killed.
fn overwrite(mut file: File, mut content: File) -> io::Result<()> {
    let original_bytes = file.metadata()?.len();
    let growth = content.metadata()?.len().saturating_sub(original_bytes);
    let mut padding = io::repeat(b'\n').take(growth);
    if let Err(error) = io::copy(&mut padding, &mut file).and_then(|_| file.sync_data()) {
        file.set_len(original_bytes)?;
        return Err(error);
    }
    content.rewind()?;
    file.set_len(0)?;
    io::copy(&mut content, &mut file)?;
    file.sync_all()
}

fn sync_directory_of(file: &Path) -> io::Result<()> {
    match File::open(file.parent().unwrap_or(file)) {
        Err(error) if is_denied(&error) => Ok(()),
        directory => directory?.sync_all(),
    }
}

fn is_denied(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem
    )
}
