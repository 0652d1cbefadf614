//! Describes the backups in a store, for `menzil restore --list`.
//!
//! A *writer* is the backup of one data directory. A *generation* is a part of its log that has no
//! gap, and a *base* is a full copy from which a restore can start.

use crate::archive::Archive;
use crate::continuation::admit_successors;
use crate::coverage::{Coverage, Range};
use crate::error::Error;
use crate::format::format_time;
use crate::history::{Choice, Summary, choose, describe_conflict};
use crate::survey::{Writer, read_writers};

/// Returns lines that describe each backup, newest first. An empty store gives no lines.
pub fn list(archive: &Archive) -> Result<Vec<String>, Error> {
    let mut writers = read_writers(archive, &archive.list_writer_ids()?)?;
    admit_successors(archive, &mut writers)?;
    for writer in &mut writers {
        writer.identify_member(archive)?;
    }
    // If no backup is readable, for example because the key is wrong, the listing itself fails.
    if let Some(newest) = writers.first()
        && newest.has_uploaded_base()
        && let Err(error) = &newest.state
        && writers.iter().all(|writer| writer.state.is_err())
    {
        return Err(Error::Other(format!("{archive}: {error}")));
    }

    let histories = Summary::of_writers(&writers);
    let mut lines = Vec::new();
    for writer in &writers {
        lines.push(writer.description());
        describe_history(archive, writer, &histories, &mut lines)?;
        match &writer.state {
            _ if !writer.has_uploaded_base() => {
                lines.push(format!(
                    "  nothing: {}/base/ has no manifest; its first upload may be unfinished",
                    writer.id
                ));
            }
            Err(error) => lines.push(format!("  unknown: {error}")),
            Ok(state) => describe_points(archive, writer, state.is_single, &mut lines)?,
        }
    }
    for id in crate::removal::unfinished(archive)? {
        lines.push(format!(
            "The removal of backup {id} is unfinished: repeat `menzil backup` with `--remove {id} --yes`."
        ));
    }
    match choose(&histories) {
        Choice::Nothing => {}
        Choice::One(history) if history.is_rolled_back => lines.push(format!(
            "There is no default: {}",
            history.describe_rollback(&writers, "")
        )),
        Choice::One(history) => {
            lines.extend(
                history
                    .warnings(&histories)
                    .iter()
                    .map(|warning| format!("warning: {warning}")),
            );
            lines.push(format!(
                "The default is {}; `--from ID` selects another backup.",
                history.id
            ));
        }
        Choice::Conflict(rivals) => lines.push(format!(
            "There is no default: {}",
            describe_conflict(&rivals, &|id| format!("--from {id}"))
        )),
    }
    Ok(lines)
}

/// Adds a writer's descent, its clients' writes and its size.
fn describe_history(
    archive: &Archive,
    writer: &Writer,
    histories: &[Summary],
    lines: &mut Vec<String>,
) -> Result<(), Error> {
    if let Some(history) = histories
        .iter()
        .find(|history| history.id == writer.source_id() && history.error.is_none())
    {
        lines.push(format!("  {}", history.describe_descent()));
        let successor = histories
            .iter()
            .filter(|other| {
                other.id != history.id && other.succeeds(history) && other.replaces(history)
            })
            .max_by_key(|other| other.depth);
        lines.extend(successor.map(|successor| format!("  replaced by {}", successor.id)));
    }
    let mut object_count = 0_u64;
    let mut total_bytes = 0;
    for kind in ["base", "block", "log"] {
        archive.list(&writer.id, kind, "", &mut |_, bytes| {
            object_count += 1;
            total_bytes += bytes;
            true
        })?;
    }
    lines.push(format!("  {total_bytes} bytes in {object_count} objects"));
    Ok(())
}

/// Adds the points to which a writer's backup can be restored, and the objects that it lacks.
fn describe_points(
    archive: &Archive,
    writer: &Writer,
    is_single: bool,
    lines: &mut Vec<String>,
) -> Result<(), Error> {
    if let Some(start) = writer.continuation() {
        lines.push(format!(
            "  it has no base yet, so a restore adds its log to backup {}",
            start.id
        ));
        return Ok(());
    }
    let coverage = Coverage::read(archive, writer)?;
    lines.push(if coverage.has_end(writer) {
        "  the end of the backup".to_owned()
    } else {
        "  not its last records, because objects are missing or a base is unfinished".to_owned()
    });
    // A backup that `menzil backup` took has no log, and therefore no ranges to list.
    if !is_single {
        for range in &coverage.ranges {
            match describe_range(archive, &writer.id, range, lines) {
                Err(error) if error.is_object_unusable() => lines.push(format!("  {error}")),
                listed => listed?,
            }
        }
    }
    lines.extend(coverage.damage.iter().map(|damage| format!("  {damage}")));
    Ok(())
}

/// Adds the times and positions of one range.
fn describe_range(
    archive: &Archive,
    id: &str,
    range: &Range,
    lines: &mut Vec<String>,
) -> Result<(), Error> {
    let Range {
        first_base,
        last_base,
        last_log,
        ..
    } = range;
    if let Some((from_ms, to_ms)) = range.times_ms() {
        lines.push(format!(
            "  --to-time {} to {}",
            format_time(from_ms),
            format_time(to_ms)
        ));
    }

    let indexes_at_first_base = archive
        .get_manifest(id, first_base)?
        .state
        .mark
        .last_indexes;
    let newest = archive.get_manifest(id, last_base)?;
    let end = match last_log {
        Some(log) => archive.get_log(id, log, &mut Vec::new())?.state,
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
            .map_or_default(|name| format!(" (virtual host {name:?})"));
        if first <= last {
            lines.push(format!(
                "  {option} {shard}:{first} to {shard}:{last}{name}"
            ));
        }
    }
    Ok(())
}
