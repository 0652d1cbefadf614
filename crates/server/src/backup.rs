//! Opens the backup store that the setting `backup_url` names when the server starts, and restores
//! from it if the data directory is empty.
//!
//! Invariant: with `restore_if_empty`, a server starts empty only if the store has answered that it
//! has no backup. An unreachable store prevents the start.

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

use menzil_backup::{
    Archive, DirectoryContents, Error, Progress, Receipt, Restore, RestoreCause, RestoreMessage,
    Until, format_time, has_used_store, needs_restore,
};
use menzil_base::config::Settings;
use menzil_base::log;

/// Why `restore_if_empty` cannot restore the default backup.
enum RestoreError {
    ClusterBackup,
    Failed(Error),
}

/// Opens the backup's store without making a request. Returns `None` if `backup_url` is not set.
pub(crate) fn open(settings: &Settings) -> Result<Option<Archive>, String> {
    if settings.backup_url.is_empty() {
        return Ok(None);
    }
    let archive = Archive::open(&settings.backup_url, &settings.backup_key_file)
        .map_err(|error| format!("backup_url: {error}"))?;

    let data_dir = std::path::absolute(&settings.data_dir).unwrap_or_default();
    let is_in_data_dir =
        |path: &Path| std::path::absolute(path).is_ok_and(|path| path.starts_with(&data_dir));
    if is_in_data_dir(&settings.backup_key_file) {
        log::warn(
            "backup_key_file is in the data directory and would be lost with it: keep a copy elsewhere",
            &[],
        );
    }
    match archive.directory() {
        // A relative path is often a mistyped bucket, and the backup would be lost with the
        // machine.
        Some(directory) if directory.is_relative() => {
            return Err(format!(
                "backup_url: {archive} is neither a URL nor an absolute path: use s3://BUCKET/PREFIX or /DIRECTORY"
            ));
        }
        Some(directory) if is_in_data_dir(directory) => {
            return Err(format!(
                "backup_url: {archive} is inside the data directory and would be lost with it: choose a directory outside"
            ));
        }
        // Create the directory, unless it is expected to have a backup. A missing directory may
        // then be a volume that is not mounted, and must not pass for an empty backup.
        Some(directory)
            if !settings.restore_if_empty && !has_used_store(&settings.data_dir, &archive) =>
        {
            // A failure is ignored here, because the running backup reports a directory that it
            // cannot use.
            let _ = DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(directory);
        }
        Some(_) | None => {}
    }
    Ok(Some(archive))
}

/// Restores an empty data directory if `restore_if_empty` is set. Returns true if the server starts
/// empty because there is no backup.
pub(crate) fn restore_if_empty(
    settings: &Settings,
    archive: Option<&Archive>,
) -> Result<bool, String> {
    let data_dir = &settings.data_dir;
    if settings.restore_if_empty && belongs_to_cluster(data_dir) {
        let reason = "restore_if_empty cannot be used in a cluster, because a restore founds a \
                      new one: remove it";
        return Err(reason.to_owned());
    }
    let Some(archive) = archive else {
        return Ok(false);
    };
    if !settings.restore_if_empty || !needs_restore(data_dir) {
        return Ok(false);
    }
    restore_default_backup(settings, archive).map_err(|error| error.describe(settings, archive))
}

/// Restores the default backup into the data directory. Returns true if there is no backup.
fn restore_default_backup(settings: &Settings, archive: &Archive) -> Result<bool, RestoreError> {
    let data_dir = &settings.data_dir;
    let restore = Restore {
        archive: &archive.with_logged_retries(),
        until: Until::End,
        allows_partial: false,
        progress: &Progress::default(),
        on_message: &|message| match message {
            RestoreMessage::Warning(warning) => {
                log::warn("restore_if_empty", &[("warning", &warning)]);
            }
            RestoreMessage::Progress(text) => log::info("restore_if_empty", &[("progress", &text)]),
        },
    };
    let selection = restore
        .select(None, &restore_command(settings, archive))
        .map_err(RestoreError::Failed)?;
    let Some(selection) = selection else {
        log::warn(
            "restore_if_empty found no backup; starting empty",
            &[("url", &archive.to_string())],
        );
        return Ok(true);
    };
    if selection.is_cluster() {
        return Err(RestoreError::ClusterBackup);
    }

    let receipt = Receipt {
        actor: menzil_admin::http::restoring_actor(),
        cause: RestoreCause::EmptyDirectory,
        source: &archive.to_string(),
    };
    let restored = restore
        .into_directory(&selection, data_dir, &|staged, outcome| {
            receipt.write(staged, outcome)
        })
        .map_err(RestoreError::Failed)?;
    for warning in &restored.warnings {
        log::warn("restore_if_empty", &[("warning", warning)]);
    }
    log::info(
        "data directory restored",
        &[("until", &format_time(restored.time_ms))],
    );
    Ok(false)
}

/// Examines the data directory. Call it before the server joins a cluster or opens its journal.
pub(crate) fn directory_contents(data_dir: &Path) -> DirectoryContents {
    if !needs_restore(data_dir) {
        DirectoryContents::Journal
    } else if belongs_to_cluster(data_dir) {
        DirectoryContents::Credentials
    } else {
        DirectoryContents::Nothing
    }
}

fn belongs_to_cluster(data_dir: &Path) -> bool {
    crate::refounding::is_member(data_dir) && data_dir.join("cluster").exists()
}

impl RestoreError {
    /// Explains the failure, with the command that resolves it.
    fn describe(&self, settings: &Settings, archive: &Archive) -> String {
        let reason = match self {
            Self::Failed(Error::Ambiguous(choices)) => {
                return format!("restore_if_empty: {choices}");
            }
            Self::Failed(error @ Error::Unfinished { .. }) => {
                return format!(
                    "restore_if_empty: {archive}: {error}. To start empty instead, start once with `--set restore_if_empty=false`"
                );
            }
            Self::Failed(error) => error.to_string(),
            Self::ClusterBackup => "the backup is of a cluster".to_owned(),
        };
        format!(
            "restore_if_empty: {reason}; the server does not start empty: correct that, or add \
             --from or --partial to `{}`",
            restore_command(settings, archive)
        )
    }
}

fn restore_command(settings: &Settings, archive: &Archive) -> String {
    let key_file = &settings.backup_key_file;
    let key_option = if key_file == Path::new("") {
        String::new()
    } else {
        format!(" --key-file {}", key_file.display())
    };
    format!(
        "menzil restore {archive} --data-dir {}{key_option}",
        settings.data_dir.display()
    )
}
