//! Describes the backups in a store, for `menzil restore --list`.
//!
//! A *writer* is the backup of one data directory. A *generation* is a part of its log that has no
//! gap, and a *base* is a full copy from which a restore can start.

use menzil_journal::backup::Until;

use crate::archive::Archive;
use crate::error::Error;
use crate::format::format_time;
use crate::names::BaseName;
use crate::survey::{Writer, end_time_ms, list_log_from, read_writers};

/// Returns lines that describe each backup, newest first. An empty store gives no lines.
pub fn list(archive: &Archive) -> Result<Vec<String>, Error> {
    let writers = read_writers(archive, &archive.list_writer_ids()?)?;
    // If no backup is readable, for example because the key is wrong, the listing itself fails.
    if let Some(newest) = writers.first()
        && newest.has_uploaded_base()
        && let Err(error) = &newest.state
        && writers.iter().all(|writer| writer.state.is_err())
    {
        return Err(Error::Other(format!("{archive}: {error}")));
    }

    let mut lines = Vec::new();
    for writer in &writers {
        lines.push(writer.description());
        match &writer.state {
            _ if !writer.has_uploaded_base() => {
                lines.push(format!(
                    "  nothing: {}/base/ has no manifest; its first upload may be unfinished",
                    writer.id
                ));
            }
            Err(error) => lines.push(format!("  unknown: {error}")),
            Ok(state) => {
                lines.push("  the end of the backup".to_owned());
                // A backup that `menzil backup` took has no log, and therefore no ranges to list.
                if state.is_single {
                    continue;
                }
                for bases in writer.bases.chunk_by(|a, b| a.generation == b.generation) {
                    match describe_generation(archive, writer, bases, &mut lines) {
                        Err(error @ Error::Damaged { .. }) => lines.push(format!("  {error}")),
                        listed => listed?,
                    }
                }
            }
        }
    }
    Ok(lines)
}

/// Adds the ranges of times and positions to which the bases of one generation can be restored.
fn describe_generation(
    archive: &Archive,
    writer: &Writer,
    bases: &[BaseName],
    lines: &mut Vec<String>,
) -> Result<(), Error> {
    let id = &writer.id;
    let (Some(first_base), Some(last_base)) = (bases.first(), bases.last()) else {
        return Ok(());
    };
    let logs = list_log_from(archive, id, last_base.log_start(), Until::End)?;
    // Restore times are whole seconds, and must be later than the first base.
    let from_ms = first_base.time_ms + 1000;
    let to_ms = end_time_ms(last_base, &logs).next_multiple_of(1000);
    lines.push(format!(
        "  --to-time {} to {}",
        format_time(from_ms),
        format_time(to_ms)
    ));

    let indexes_at_first_base = archive
        .get_manifest(id, first_base)?
        .state
        .mark
        .last_indexes;
    let newest = archive.get_manifest(id, last_base)?;
    let end = match logs.last() {
        Some((log, _)) => archive.get_log(id, log, &mut Vec::new())?.state,
        None => newest.state,
    };

    // A position is the number of a shard (a virtual host's state) and the index of one of its
    // journal records. A cluster's backup does not support `--to-position`.
    let option = if end.is_member {
        "--before"
    } else {
        "--to-position"
    };
    for (shard, last) in end.mark.last_indexes {
        let first = indexes_at_first_base
            .get(&shard)
            .map_or(1, |start| start + 1);
        let name = newest
            .vhosts
            .get(&shard)
            .map(|name| format!(" (virtual host {name:?})"))
            .unwrap_or_default();
        if first <= last {
            lines.push(format!(
                "  {option} {shard}:{first} to {shard}:{last}{name}"
            ));
        }
    }
    Ok(())
}
