//! Writes the file of an export.
//!
//! Invariant: an earlier file stays until the new content is on disk, if its directory is writable.
//! It keeps its owner and its mode.

use std::fs::{File, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, fchown};
use std::path::Path;

use tempfile::NamedTempFile;

/// The mode of a new file that only the umask restricts.
pub(crate) const DEFAULT_MODE: u32 = 0o666;
/// These name a file that is already open, whose other users would not follow a rename.
const DESCRIPTORS: [&str; 4] = ["/dev/stdout", "/dev/stderr", "/dev/fd", "/proc"];

/// The file is synced, because what it holds may be deleted from the server next.
pub(crate) fn write_file<T, E: From<io::Error>>(
    name: &Path,
    mode: u32,
    write: impl FnOnce(&File) -> Result<T, E>,
) -> Result<T, E> {
    let is_descriptor = DESCRIPTORS.iter().any(|prefix| name.starts_with(prefix));
    if !is_descriptor && name.is_file() {
        // Opening it refuses a read-only file, which a rename would replace.
        let earlier = File::options().write(true).open(name)?;
        let name = name.canonicalize()?;
        match NamedTempFile::new_in(name.parent().unwrap_or(&name)) {
            Ok(temporary) => {
                let result = write(temporary.as_file())?;
                replace(earlier, &name, temporary)?;
                return Ok(result);
            }
            Err(error) if is_denied(&error) => {}
            Err(error) => return Err(error.into()),
        }
    }
    let file = File::options()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(mode)
        .open(name)?;
    let result = write(&file)?;
    if !is_descriptor && name.is_file() {
        file.sync_all()?;
        sync_directory_of(&name.canonicalize()?)?;
    }
    Ok(result)
}

/// Copies the content if a rename would change the owner or break a hard link, or if it fails, as
/// it does for a mount point.
fn replace(mut earlier: File, name: &Path, mut temporary: NamedTempFile) -> io::Result<()> {
    let metadata = earlier.metadata()?;
    let may_rename = metadata.nlink() == 1 && copy_access(&metadata, temporary.as_file()).is_ok();
    temporary.as_file().sync_all()?;
    if may_rename {
        match temporary.persist(name) {
            Ok(_) => return sync_directory_of(name),
            Err(error) => temporary = error.file,
        }
    }
    let mut content = temporary.reopen()?;
    let bytes = io::copy(&mut content, &mut earlier)?;
    earlier.set_len(bytes)?;
    earlier.sync_all()
}

fn copy_access(from: &Metadata, to: &File) -> io::Result<()> {
    fchown(to, Some(from.uid()), Some(from.gid()))?;
    to.set_permissions(from.permissions())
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
