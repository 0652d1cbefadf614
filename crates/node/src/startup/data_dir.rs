//! Opens the journal in the data directory, and explains any failure.
//!
//! Invariant: a backup, or a directory with foreign files and no journal, is refused.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::{fmt, io};

use menzil_base::config::Settings;
use menzil_base::log;
use menzil_journal::{Disk as _, Journal, OpenError, Options, OsDisk};

/// The file that a journal locks while it is open.
const LOCK_FILE: &str = "lock";
const IN_USE_MESSAGE: &str =
    "it is in use by another server: stop that server, or set data_dir to another directory";

/// Keeps servers out of a data directory until it is dropped.
pub struct LockedDirectory {
    /// Whether a server has stored anything in it.
    pub has_journal: bool,
    _lock: std::fs::File,
}

/// Creates the data directory if it is missing, and locks it without opening the journal.
pub fn lock_directory(path: &Path) -> Result<LockedDirectory, String> {
    let disk = open_disk(path)?;
    let locked = disk.lock(LOCK_FILE).and_then(|lock| {
        let is_journal = |name: &String| name != LOCK_FILE && menzil_journal::is_own_name(name);
        Ok(LockedDirectory {
            has_journal: disk.list()?.iter().any(is_journal),
            _lock: lock,
        })
    });
    locked.map_err(|error| {
        let message = if error.kind() == io::ErrorKind::WouldBlock {
            IN_USE_MESSAGE.to_owned()
        } else {
            let advice = owner_advice(path, &error).unwrap_or_default();
            format!("cannot lock it: {error}{advice}")
        };
        directory_error(path, &message)
    })
}

fn directory_error(path: &Path, message: &dyn fmt::Display) -> String {
    format!("data directory {}: {message}", path.display())
}

fn open_disk(path: &Path) -> Result<OsDisk, String> {
    if path.join(menzil_journal::backup::MANIFEST).exists() {
        return Err(directory_error(
            path,
            &"it is a backup or an interrupted restore: create a data directory from the \
                 backup with `menzil restore`; if it is a standby's, add --standby URL",
        ));
    }
    if let Some(foreign) = find_foreign_file(path) {
        return Err(directory_error(
            path,
            &format_args!(
                "it contains {foreign:?} and no journal: set data_dir to an empty or new directory"
            ),
        ));
    }
    OsDisk::new(path).map_err(|error| {
        let advice = owner_advice(path, &error);
        let advice = advice
            .as_deref()
            .unwrap_or("; set data_dir to a writable directory");
        directory_error(path, &format_args!("cannot open it: {error}{advice}"))
    })
}

pub(super) fn open_journal(
    settings: &Settings,
    recovery: &mut dyn menzil_journal::Replay,
) -> Result<Journal<OsDisk>, String> {
    let path = &settings.data_dir;
    let disk = open_disk(path)?;
    warn_about_permissions(path);
    Journal::open(disk, journal_options(settings), recovery).map_err(|error| {
        if matches!(error, OpenError::Locked) {
            return directory_error(path, &IN_USE_MESSAGE);
        }
        let advice = if let OpenError::Io { error, .. } = &error {
            owner_advice(path, error)
        } else {
            format_advice(path, &error)
        };
        let advice = advice.unwrap_or_else(|| general_advice(&error).to_owned());

        // Suggested commands end in the placeholder `DIR`, which becomes the actual path.
        let command_end = format!(" {}`", path.display());
        directory_error(
            path,
            &format!("{error}{advice}").replace(" DIR`", &command_end),
        )
    })
}

fn journal_options(settings: &Settings) -> Options {
    let eighth_of_segment = settings.segment_bytes.0 / 8;
    Options {
        segment_bytes: settings.segment_bytes.0,
        record_bytes_max: RECORD_BYTES_MAX,
        // Publishers are paused above `journal_pending_bytes_max`, so the journal never refuses
        // input that was already read.
        pending_bytes_max: u64::MAX,
        // The reserves for a full disk scale with the segment size, up to a fixed maximum.
        checkpoint_reserve_bytes: eighth_of_segment.min(1 << 20),
        log_reserve_bytes: eighth_of_segment.min(8 << 20),
        evacuation_reserve_bytes: eighth_of_segment.min(8 << 20),
        lazy_bytes_max: eighth_of_segment.min(1 << 20),
        clock: menzil_base::clock::system_seconds,
        ..Options::default()
    }
}

const RECORD_BYTES_MAX: u64 = 512 << 20;

/// Returns advice to append to the error, or an empty string if the error has its own.
fn general_advice(error: &OpenError) -> &'static str {
    if matches!(error, OpenError::NewerFormat { .. }) {
        "; start the newer Menzil that wrote it, or run `menzil restore` on a backup from before \
         the upgrade"
    } else if matches!(error, OpenError::Full) {
        "; free some space, see `df -h DIR`"
    } else if error.advice().is_some() {
        ""
    } else {
        "; correct that, then check it with `menzil journal verify DIR`"
    }
}

/// Returns advice for a permission error, which names the server's user and the owner of the
/// inaccessible path. Returns `None` for other errors.
fn owner_advice(data_dir: &Path, error: &io::Error) -> Option<String> {
    if error.kind() != io::ErrorKind::PermissionDenied {
        return None;
    }
    let user = rustix::process::geteuid().as_raw();
    let dir = data_dir.display();

    let owner_of = |path: &Path| Some((path.to_owned(), path.metadata().ok()?.uid()));
    // The directory may not exist yet, so use its nearest ancestor that does.
    let nearest = std::path::absolute(data_dir)
        .ok()?
        .ancestors()
        .find_map(owner_of)?;
    let readable_entries = std::fs::read_dir(data_dir)
        .into_iter()
        .flatten()
        .filter_map(Result::ok);
    let files = readable_entries
        .filter(|entry| menzil_journal::is_own_name(&entry.file_name().to_string_lossy()))
        .filter_map(|entry| owner_of(&entry.path()));
    let Some((path, owner)) = files.chain([nearest]).find(|(_, owner)| *owner != user) else {
        return Some(format!(
            "; the server runs as user {user}, which needs write access: `chmod -R u+rwX {dir}`"
        ));
    };

    let fix = if data_dir.exists() {
        format!("`chown -R {user} {dir}`")
    } else {
        format!("`install -d -o {user} -m 700 {dir}`")
    };
    let is_owned_by_root = owner == 0;
    let alternative = if is_owned_by_root {
        String::new()
    } else {
        format!(", or run the server as user {owner}")
    };
    Some(format!(
        "; the server runs as user {user}, but {} belongs to user {owner}: run {fix}{alternative}; \
         in Kubernetes, set securityContext.fsGroup",
        path.display()
    ))
}

/// Finds a file that Menzil did not create in a directory without a journal, which shows that the
/// directory belongs to something else.
fn find_foreign_file(path: &Path) -> Option<String> {
    let mut foreign = None;
    for entry in std::fs::read_dir(path).ok()?.flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        if name == "format" {
            // Every journal has this file, so the directory is Menzil's.
            return None;
        }
        // An interrupted first start can leave Menzil's files without a `format` file.
        let is_menzil_file =
            menzil_journal::is_own_name(&name) || name.starts_with("menzil") || name == "cluster";
        let is_ignored = name == "lost+found" || name.starts_with('.');
        if !is_menzil_file && !is_ignored {
            foreign = Some(name);
        }
    }
    foreign
}

/// Advice to append to the error if the data directory has no readable `format` file.
pub fn format_advice(data_dir: &Path, error: &OpenError) -> Option<String> {
    let OpenError::Format { .. } = error else {
        return None;
    };
    let dir = data_dir.display();
    Some(format!(
        "; if Menzil created this directory and its format file was deleted or damaged, recreate \
         the file: `echo menzil journal 3 > {dir}/format`; otherwise, use another directory"
    ))
}

/// Warns at startup if other users can access the data directory. Its mode is left to its owner.
fn warn_about_permissions(path: &Path) {
    let Ok(metadata) = std::fs::metadata(path) else {
        return;
    };
    let mode = metadata.mode() & 0o777;
    if mode & OTHER_USERS_MODE_BITS != 0 {
        log::warn(
            "other local users can access the data directory, which contains messages: restrict \
             it with `chmod o= DIR`",
            &[
                ("data_dir", &path.display()),
                ("mode", &format!("{mode:03o}")),
            ],
        );
    }
}

const OTHER_USERS_MODE_BITS: u32 = 0o007;
