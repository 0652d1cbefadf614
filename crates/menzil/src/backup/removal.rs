//! `menzil backup --remove`, which deletes a replaced backup from its store.

use std::path::Path;

use clap::Args;
use menzil_backup::{Removal, RemovalError, RemovalOptions};

use super::archive::{open, shell_quote, with_progress_bar};
use crate::{Failure, print};

const IDLE_SECONDS: u64 = 60;

#[derive(Debug, Args)]
#[command(next_help_heading = "Removal")]
pub(super) struct RemovalArguments {
    /// Instead, remove this replaced backup
    #[arg(long, value_name = "ID", conflicts_with_all = ["follow", "partial"])]
    pub(super) remove: Option<String>,
    /// Remove it; otherwise it is only shown
    #[arg(long, short, requires = "remove")]
    yes: bool,
    /// Also if no other backup has its writes
    #[arg(long, requires = "remove")]
    force: bool,
    /// Required time since its last write [default: 60]
    #[arg(long, value_name = "N", requires = "remove")]
    idle_seconds: Option<u64>,
}

pub(super) fn remove(
    location: &Path,
    key_file: Option<&Path>,
    id: &str,
    arguments: &RemovalArguments,
) -> Result<(), Failure> {
    let archive = open(location, key_file)?;
    let key_option =
        key_file.map(|file| format!(" --key-file {}", shell_quote(&file.to_string_lossy())));
    let store = shell_quote(&archive.to_string()) + &key_option.unwrap_or_default();
    let idle_option = arguments
        .idle_seconds
        .map(|seconds| format!(" --idle-seconds {seconds}"));
    let command = format!(
        "menzil backup {store} --remove {id}{}{}",
        idle_option.unwrap_or_default(),
        if arguments.force { " --force" } else { "" }
    );
    let refusal = |error: RemovalError| {
        let advice = if matches!(error, RemovalError::UniqueWrites(_)) {
            format!(
                "To examine them, run `menzil restore {store} --from {id} --trial --data-dir DIR`.\n\
                 To delete them, run `{command} --force --yes`."
            )
        } else {
            format!("`menzil restore {store} --list` shows all backups.")
        };
        Failure::new(format!("backup {id} was not removed: {error}\n{advice}"))
    };

    let options = RemovalOptions {
        allows_loss: arguments.force,
        idle_seconds: arguments.idle_seconds.unwrap_or(IDLE_SECONDS),
    };
    let removal = Removal::plan(&archive, id, options).map_err(refusal)?;
    print(&format!(
        "to be removed, with all its restore points: {}\nto be verified and kept: {}\n",
        removal.description(),
        removal.successor_description()
    ));
    if !arguments.yes {
        return Err(Failure::usage(format!(
            "nothing was changed; to remove it, run `{command} --yes`"
        )));
    }
    with_progress_bar(
        "Verifying {wide_bar} {bytes}/{total_bytes}",
        |progress, _| Ok(removal.begin(progress)),
    )
    .map_err(Failure::new)?
    .map_err(refusal)?;
    removal.finish().map_err(|error| {
        Failure::new(format!(
            "the removal is unfinished: {error}\nRestores already ignore backup {id}. To delete \
             the rest, run `{command} --yes` again."
        ))
    })?;
    print(&format!("{archive}: backup {id} was removed\n"));
    Ok(())
}
