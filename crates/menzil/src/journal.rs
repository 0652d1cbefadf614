//! `menzil journal`: inspects and repairs the data directory of a stopped server.
//!
//! In a verification report, `refusals` are the problems that prevent the server from starting.
//!
//! A *member* is a node of a cluster. A repair never drops a member's records, because the member
//! has acknowledged them and a quorum may depend on its copy.

mod collections;
mod fact_line;
mod findings;
mod lost;
mod member;
mod needed;
mod stats;

use std::path::Path;

use menzil_backup::RestoreNotice;
use menzil_cluster::{Logs, is_replica_record};
use menzil_journal::{Dumped, OpenError, OsDisk, Report};
use menzil_model::Position;
use menzil_model::wire::Reader;

use crate::backup::with_directory;
use crate::cli::JournalCommand;
use crate::{Failure, print};
use fact_line::format_fact;
use findings::{describe, format_count};
use lost::LostRecordDescriptions;
pub(crate) use lost::ObjectNames;
pub(crate) use member::quoted_names;
use needed::RecoveredState;

pub(crate) fn run(command: &JournalCommand) -> Result<(), Failure> {
    match command {
        JournalCommand::Verify {
            dir,
            access,
            to_time,
        } => with_directory(dir, access, *to_time, check),
        JournalCommand::Stats { dir } => {
            print(
                &stats::format_stats(&open_disk(dir)?)
                    .map_err(|error| open_failure(dir, &error))?,
            );
            Ok(())
        }
        JournalCommand::Repair { dir } => repair(dir, collections::repair),
        JournalCommand::Dump {
            dir,
            access,
            to_time,
        } => with_directory(dir, access, *to_time, dump),
    }
}

fn dump(dir: &Path) -> Result<(), Failure> {
    let disk = open_disk(dir)?;
    let mut names = ObjectNames::default();
    // An error is ignored here, because the dump below reports the same damage.
    let logs = Logs::read(&disk).unwrap_or_default();
    menzil_journal::dump(&disk, &mut |dumped| {
        print(&format_dump_item(dumped, &mut names, &logs));
    })
    .map_err(|error| open_failure(dir, &error))
}

/// Verifies the journal and the document collections, and prints what is damaged or missing.
pub(crate) fn check(dir: &Path) -> Result<(), Failure> {
    let disk = open_disk(dir)?;
    let (report, state) = verify(dir, &disk)?;
    let missing = state.missing_records(&report);
    let lost = state.names().describe_lost_records(&disk, &report);
    if state.is_cluster_member {
        print(&member::describe(&report, &missing, &state));
    } else {
        print(&describe(&report, &missing, &state.virtual_hosts(), &lost));
    }
    let documents = collections::verify(dir, &state);
    if report.is_sound() && missing.is_empty() {
        documents?;
        print("no damage was found\n");
    } else if state.is_cluster_member && !member::is_repairable(&report, &missing) {
        return Err(member::unrepairable_error(dir));
    }
    require_intact(dir, &report, missing.len())
}

/// Reads the whole journal. Returns its report, and the replayed state, which tells which records
/// the queues still need.
fn verify(dir: &Path, disk: &OsDisk) -> Result<(Report, RecoveredState), Failure> {
    verify_disk(disk).map_err(|error| open_failure(dir, &error))
}

fn verify_disk(disk: &OsDisk) -> Result<(Report, RecoveredState), OpenError> {
    let (mut report, state) =
        RecoveredState::read(|state| menzil_journal::verify_with(disk, state))?;
    state.reclassify_damaged_records(&mut report.quarantined);
    Ok((report, state))
}

/// Repairs a journal from a damaged backup, before its collections are restored.
pub(crate) fn repair_restored(dir: &Path) -> std::io::Result<()> {
    // A repair also fails if messages stay missing, which a partial restore accepts.
    let repaired = repair(dir, |_, _| Ok(false)).or_else(|failure| {
        let (report, _) = verify(dir, &open_disk(dir)?)?;
        if report.refusals.is_empty() {
            Ok(())
        } else {
            Err(failure)
        }
    });
    repaired.map_err(|failure| std::io::Error::other(failure.text))
}

/// Repairs, then verifies the result.
fn repair(
    dir: &Path,
    repair_collections: fn(&Path, &RecoveredState) -> Result<bool, Failure>,
) -> Result<(), Failure> {
    let disk = &open_disk(dir)?;
    // Damaged records are described first, because the repair makes them unreadable. A directory
    // that cannot be verified may still be repaired.
    let mut lost = LostRecordDescriptions::new();
    let mut refusals = Vec::new();
    let verified = verify_disk(disk);
    let is_member = menzil_server::refounding::is_member(dir);
    if let Err(error) = &verified
        && (is_member || matches!(error, OpenError::Locked))
    {
        return Err(open_failure(dir, error));
    }
    if let Ok((before, state)) = verified {
        let missing = state.missing_records(&before);
        if (is_member || state.is_cluster_member) && !member::is_repairable(&before, &missing) {
            print(&member::describe(&before, &missing, &state));
            return Err(member::unrepairable_error(dir));
        }
        if before.is_sound() {
            print(&describe(&before, &missing, &state.virtual_hosts(), &lost));
            if !repair_collections(dir, &state)? {
                print("nothing to repair; nothing was changed\n");
            }
            return require_intact(dir, &before, missing.len());
        }
        lost = state.names().describe_lost_records(disk, &before);
        refusals = before.refusals;
    }

    // A repair changes the journal's history, so the directory must start a new continuous backup.
    menzil_backup::reset_identity(dir)
        .map_err(|error| Failure::new(format!("{}: {error}", dir.display())))?;
    let mut summaries = Vec::new();
    // The callback salvages a virtual host that has lost its checkpoint.
    let repaired = menzil_journal::repair_with(disk, &mut |shard| {
        let salvaged = menzil_server::salvage(dir, shard)?;
        summaries.push(salvaged.summary);
        Ok(salvaged.checkpoint)
    });
    let mut report = repaired.map_err(|error| open_failure(dir, &error))?;
    // A repair can lose the records of alerts. A full disk must not make it fail.
    if RestoreNotice::read(dir).is_none()
        && let Err(error) = RestoreNotice::default().write(dir)
    {
        print(&format!(
            "warning: alert_url will not be told of this repair: {error}\n"
        ));
    }
    if !refusals.is_empty() {
        // Prefer the problems that the verification found, because only it decoded the records.
        report.refusals = refusals;
    }

    let (after, state) = verify(dir, disk)?;
    let missing = state.missing_records(&after);
    print(&describe(&report, &missing, &state.virtual_hosts(), &lost));
    for summary in &summaries {
        print(&format!("effect: {summary}\n"));
    }
    if after.refusals.is_empty() {
        repair_collections(dir, &state)?;
    }
    report_repair_outcome(dir, &report, &after)
}

/// Fails if problems remain. `report` comes from the repair, and `after` from the verification
/// that followed it.
fn report_repair_outcome(dir: &Path, report: &Report, after: &Report) -> Result<(), Failure> {
    if !report.refusals.is_empty() && after.refusals.is_empty() {
        print(
            "The server can start now. Lost records may have included changes to users and \
             permissions: check `menzil ctl list_users` before clients connect\n",
        );
    }
    if !after.refusals.is_empty() {
        return Err(Failure::new(format!(
            "{}: the server cannot start, and repair cannot fix this: {}. Restore a \
             backup with `menzil restore`",
            dir.display(),
            after.refusals.join("; ")
        )));
    }
    if !report.unmended.is_empty() {
        return Err(Failure::new(format!(
            "{}: the server can start, but not everything could be repaired: {}",
            dir.display(),
            report.unmended.join("; ")
        )));
    }
    Ok(())
}

/// Opens a data directory. A missing directory is an error, and is not created.
fn open_disk(dir: &Path) -> Result<OsDisk, Failure> {
    if !dir.is_dir() {
        return Err(Failure::usage(format!(
            "{}: no such directory",
            dir.display()
        )));
    }
    OsDisk::new(dir).map_err(|error| Failure::new(format!("{}: {error}", dir.display())))
}

fn open_failure(dir: &Path, error: &OpenError) -> Failure {
    let advice = if matches!(error, OpenError::Locked) {
        "; stop the server first".to_owned()
    } else {
        menzil_server::format_advice(dir, error).unwrap_or_default()
    };
    Failure::new(format!("{}: {error}{advice}", dir.display()))
}

/// Fails with advice if the report shows damage, or if records are `missing`.
fn require_intact(dir: &Path, report: &Report, missing: usize) -> Result<(), Failure> {
    if report.is_sound() && missing == 0 {
        return Ok(());
    }
    let dir = dir.display();
    Err(Failure::new(if report.past_repair {
        format!(
            "{dir}: the server cannot start: {}. Put the files back or restore a backup; or \
                 keep a copy and run `menzil journal repair {dir}` to continue without them",
            report.refusals.first().map_or("see above", String::as_str)
        )
    } else if !report.refusals.is_empty() {
        format!(
            "{dir}: damaged (see above), and the server cannot start; keep a copy, then run \
             `menzil journal repair {dir}`"
        )
    } else if missing > 0 {
        format!(
            "{dir}: {} {} missing (see above); the server can start without them. \
             To recover them, put the missing files back or restore a backup",
            format_count(missing as u64, "message record"),
            if missing == 1 { "is" } else { "are" }
        )
    } else {
        format!(
            "{dir}: damaged (see above), but the server can start. To clear this report, keep a \
             copy, then run `menzil journal repair {dir}`"
        )
    }))
}

/// Formats one item of a dump. `names` collects the names of objects as the dump proceeds, so that
/// a deletion can be shown with the name of what it deleted.
fn format_dump_item(dumped: &Dumped<'_>, names: &mut ObjectNames, logs: &Logs) -> String {
    let deleted = names.record_dump_item(dumped).concat();
    match dumped {
        Dumped::Checkpoint {
            shard,
            index,
            payload,
        } => {
            let mut lines = vec![format!("checkpoint of shard {shard} at {index}\n")];
            let mut reader = Reader::new(payload);
            while let Ok(bytes) = reader.long_string() {
                lines.push(format!("  {}\n", format_fact(None, bytes)));
            }
            lines.concat()
        }
        Dumped::Cold { file, length } => format!("cold file {file}, {length} bytes\n"),
        Dumped::Segment { segment, length } => format!("segment {segment}, {length} bytes\n"),
        Dumped::Batch {
            number,
            offset,
            length,
            records,
        } => {
            let records = format_count(*records, "record");
            format!("batch {number} at {offset}: {records}, {length} bytes\n")
        }
        Dumped::Record {
            position,
            class,
            dropped,
            payload,
            ..
        } => match dropped {
            0 if logs.is_replicated() && !is_replica_record(payload) => {
                // A Raft log numbers its facts separately from the journal's records. A record
                // without a fact index is shown as `void`.
                let fact_label = logs
                    .fact_index(*position)
                    .map_or_else(|| "void".to_owned(), |fact| format!("fact {fact}"));
                format!(
                    "{position} {}{deleted} [{fact_label}]\n",
                    format_fact(None, payload)
                )
            }
            0 => format!(
                "{position} {}{deleted}\n",
                format_fact(Some(*class), payload)
            ),
            count => format!(
                "{position} to {}: removed by a repair\n",
                Position {
                    index: position.index + count - 1,
                    ..*position
                }
            ),
        },
        Dumped::Damaged { position, damage } => match position {
            Some(position) => format!("{position} DAMAGED: {damage}\n"),
            None => format!("DAMAGED: {damage}\n"),
        },
        Dumped::Torn { offset, bytes } => format!("torn at {offset}: {bytes} bytes\n"),
        other => format!("{other:?}\n"),
    }
}
