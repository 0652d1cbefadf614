//! Proves that a backup can be restored, before another copy of its data is deleted.

use menzil_journal::backup::Until;

use crate::archive::Archive;
use crate::error::Error;
use crate::format::State;
use crate::mirror::{Download, Progress};
use crate::survey::list_log_from;

/// Reads and checks a writer's newest base and its log, and returns the state at their end. Unlike
/// a restore, it uses no other base or writer, and accepts no damage.
pub(crate) fn read_back(archive: &Archive, id: &str, progress: &Progress) -> Result<State, Error> {
    let base = archive
        .list_bases(id, None)?
        .pop()
        .ok_or_else(|| no_base_error(id))?;
    let manifest = archive.get_manifest(id, &base)?;
    if !manifest.damage.is_empty() {
        return Err(Error::Unreadable(format!(
            "backup {id} lacks documents: {}",
            manifest.damage.join("; ")
        )));
    }
    let download = Download {
        archive,
        root: None,
        progress,
    };
    let mut mirror = download.fetch_base(id, &base, &manifest, None)?;
    let logs = list_log_from(archive, id, base.log_start(), Until::End)?;
    download.add_to_total(logs.iter().map(|(_, bytes)| *bytes));
    download.fetch_log(&mut mirror, &logs, Until::End)?;
    Ok(mirror.state)
}

pub(crate) fn no_base_error(id: &str) -> Error {
    Error::Unreadable(format!("the store has no base of backup {id}"))
}
