//! `menzil journal stats`: counts the files and records of a data directory.

use std::fmt::Write as _;

use menzil_journal::{Inspection, OpenError, OsDisk, SegmentUse};

use super::fact_line::class_name;
use super::findings::format_count;
use super::needed::RecoveredState;

/// Formats a table of the journal's files, followed by the totals.
pub(crate) fn format_stats(disk: &OsDisk) -> Result<String, OpenError> {
    let (mut inspection, needed) = RecoveredState::read(|needed| Inspection::new(disk, needed))?;
    let mut records = 0;
    let mut found = 0;
    // Attribute each needed record to its file. `need` returns how many of the records exist.
    needed.for_each_referenced_range(&mut |shard, first, count, references| {
        records += count;
        found += inspection.need(shard, first, count, references);
    });

    let files = inspection.files();
    let mut text = String::from(
        "file                    bytes        used   records    needed  needed bytes\n",
    );
    for file in &files {
        line(&mut text, file);
    }

    let sum = |of: fn(&SegmentUse) -> u64| files.iter().map(of).sum::<u64>();
    let length = sum(|file| file.length);
    let live = sum(|file| file.live_bytes);
    let cold = files.iter().filter(|file| file.cold).count();
    // Writing to a string does not fail.
    let _ = writeln!(
        text,
        "\n{} in use, {}, {} prepared, {} spare; the directory holds {} bytes",
        format_count((files.len() - cold) as u64, "segment"),
        format_count(cold as u64, "cold file"),
        inspection.prepared,
        inspection.spares,
        inspection.folder_bytes,
    );
    let dead = length.saturating_sub(live);
    let _ = writeln!(text, "about {live} bytes are needed, {dead} are not");

    for (class, (records, bytes)) in &inspection.classes {
        let class = class_name(*class);
        let records = format_count(*records, "record");
        let _ = writeln!(text, "{class}: {records}, {bytes} bytes in the log");
    }
    for (shard, (index, bytes)) in &inspection.checkpoints {
        let name = needed.virtual_hosts().remove(shard);
        let name = name.map_or_else(|| format!("shard {shard}"), |name| format!("{name:?}"));
        let _ = writeln!(
            text,
            "checkpoint of {name} at record {index}: {bytes} bytes"
        );
    }
    if found < records {
        let missing = format_count(records - found, "needed record");
        let _ = writeln!(
            text,
            "missing: {missing}; `menzil journal verify` lists them"
        );
    }
    Ok(text)
}

fn line(text: &mut String, file: &SegmentUse) {
    let kind = if file.cold { "cold" } else { "segment" };
    let name = format!("{kind}-{:010}", file.segment);
    let _ = writeln!(
        text,
        "{name:<18} {:>11} {:>11} {:>9} {:>9} {:>13}",
        file.length, file.used_bytes, file.records, file.live_records, file.live_bytes
    );
}
