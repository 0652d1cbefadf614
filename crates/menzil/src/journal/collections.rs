//! Verifies and repairs the collections (tables of documents) of a data directory or a backup.

use std::fmt::Display;
use std::path::Path;

use menzil_ingest::backup::Saved;
use menzil_ingest::files::CollectionFiles;
use menzil_journal::backup::MANIFEST;

use super::needed::RecoveredState;
use crate::{Failure, print};

/// Prints which document collections are damaged or missing, and fails if any of that damage is
/// certain. A problem is uncertain if the documents may be stored in PostgreSQL instead of in
/// files.
pub(super) fn verify(dir: &Path, state: &RecoveredState) -> Result<(), Failure> {
    // Only a backup has a manifest.
    if dir.join(MANIFEST).exists() {
        return verify_backup(dir);
    }
    let problems = open_collection_files(dir, state)?
        .verify()
        .map_err(|error| failed(dir, error))?;
    for problem in &problems {
        let qualification = if problem.is_certain {
            ""
        } else {
            ", unless they are in PostgreSQL"
        };
        print(&format!("{}{qualification}\n", problem.text));
    }
    if !problems.iter().any(|problem| problem.is_certain) {
        return Ok(());
    }
    let advice = if state.is_cluster_member {
        "Start the node, and it fetches them from the other nodes".to_owned()
    } else {
        format!(
            "Put the files back or restore a backup; or keep a copy and run `menzil journal repair \
             {}` to continue without them",
            dir.display()
        )
    };
    Err(failed(
        dir,
        format!("documents are damaged or missing (see above). {advice}"),
    ))
}

/// Repairs the collections, and returns whether any was damaged or missing. A backup is not
/// changed.
pub(super) fn repair(dir: &Path, state: &RecoveredState) -> Result<bool, Failure> {
    if dir.join(MANIFEST).exists() {
        return Ok(false);
    }
    let report = open_collection_files(dir, state)?
        .repair()
        .map_err(|error| failed(dir, error))?;
    for line in &report {
        print(&format!("{line}\n"));
    }
    Ok(!report.is_empty())
}

fn verify_backup(dir: &Path) -> Result<(), Failure> {
    let saved = Saved::open(dir).map_err(|error| failed(dir, error))?;
    let damage = saved.as_ref().map_or(&[][..], Saved::damage);
    if damage.is_empty() {
        return Ok(());
    }
    let reason = format!(
        "the backup may lack documents, because on the server {}. Everything else can be \
         restored. Keep your earlier backups, and run `menzil doctor`",
        damage.join(", and ")
    );
    Err(failed(dir, reason))
}

fn open_collection_files(dir: &Path, state: &RecoveredState) -> Result<CollectionFiles, Failure> {
    CollectionFiles::open(dir, state.is_cluster_member, state.backlogs())
        .map_err(|error| failed(dir, error))
}

fn failed(dir: &Path, reason: impl Display) -> Failure {
    Failure::new(format!("{}: {reason}", dir.display()))
}
