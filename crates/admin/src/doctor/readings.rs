//! Finds document collections that could not interpret some of the messages that they stored. A
//! *reading* is a measurement in a message, and a *series* is the time series of one field and
//! topic.
//!
//! An *ingest rule* selects messages to be stored as queryable documents in a *collection*.
//! [`Flaws`] counts a collection's recent problems. A *finding* describes a problem and suggests a
//! fix.

use menzil_documents::series::topic_series_max;
use menzil_ingest::flaws::{FlawCounter, Flaws, RECENT_PERIOD, skips};
use menzil_ingest::rules::Rules;
use menzil_ingest::{Ingest, WithheldSeries};

use super::Host;
use super::finding::{Finding, GuardedObject, Kind};
use super::report::Report;
use super::words::{format_count, format_duration, format_number, quoted};

/// The most devices that a finding names.
const NAMED_MAX: usize = 5;

pub(super) fn examine(host: &Host<'_>, ingest: &Ingest, report: &mut Report) {
    for (name, flaws) in ingest.flaws(host.shard) {
        let withheld = ingest.withheld_series(host.shard, &name);
        let name = name.as_str();
        let findings = [
            lost_documents_finding(name, &flaws),
            payload_finding(name, &flaws),
            skip_finding(name, &flaws),
            clock_finding(name, &flaws),
            combine(
                scattered_times_finding(name, &flaws),
                series_limit_finding(name, &flaws),
            ),
            match withheld {
                Some(withheld) if withheld.is_needed || !flaws.are_series_paused => {
                    Some(withheld_finding(name, &withheld))
                }
                Some(_) | None => flaws.are_series_paused.then(|| series_paused_finding(name)),
            },
        ];
        for finding in findings.into_iter().flatten() {
            report.add(host.audience(), finding);
        }
    }
}

fn lost_documents_finding(name: &str, flaws: &Flaws) -> Option<Finding> {
    if flaws.lost_documents_at?.elapsed() >= RECENT_PERIOD {
        return None;
    }
    let text = format!(
        "Collection {} lacks documents that PostgreSQL had committed, with their readings and alerts. \
         The database was restored, failed over to a replica that was behind, or `ingest_url` changed.",
        quoted(name)
    );
    let fix = "Recover the documents from the previous database, or publish their messages again. \
               Synchronous replication in PostgreSQL prevents such a gap. This finding ends after an hour, \
               or at a restart or a change of leader.";
    Some(Finding {
        guarded_object: Some(GuardedObject::Collection),
        ..Finding::new(Kind::CollectionDamage, name, text, fix.to_owned()).serious_if(true)
    })
}

fn payload_finding(name: &str, flaws: &Flaws) -> Option<Finding> {
    let mut texts = Vec::new();
    let mut fixes = Vec::new();
    let mut add = |counter: &FlawCounter, noun: &str, problem: &str, fix: &'static str| {
        if counter.recent() > 0 {
            texts.push(format!(
                "{} {problem}, {}",
                format_count(counter.recent(), noun),
                examples(counter)
            ));
            fixes.push(fix);
        }
    };
    if flaws.expects_json {
        add(
            &flaws.not_json,
            "payload",
            "that could not be read as JSON",
            "Correct the publishers, or narrow the rule so that other payloads get a collection of \
             their own. They are in the documents' field `payload`.",
        );
    }
    add(
        &flaws.invalid_times,
        "reading",
        "with a missing, unreadable, implausible or too old time",
        "Correct the devices' clocks or the rule's `time_field`. These documents have their \
             arrival time, and the reason in `_time_error`.",
    );
    add(
        &flaws.unsplit_arrays,
        "array",
        "too long to be split",
        "Send at most 10,000 elements in one message, or fewer if they share large fields.",
    );
    if texts.is_empty() {
        return None;
    }

    let text = format!(
        "Collection {} has recently stored {}.",
        quoted(name),
        texts.join("; and ")
    );
    Some(Finding::new(
        Kind::UnreadablePayloads,
        name,
        text,
        fixes.join(" "),
    ))
}

fn skip_finding(name: &str, flaws: &Flaws) -> Option<Finding> {
    let mut texts = Vec::new();
    let mut fixes = Vec::new();
    for (skip, examples) in flaws.skips.recent() {
        let (what, fix) = skips::describe(skip);
        let examples: Vec<_> = examples
            .iter()
            .map(|example| format!("{} from {}", quoted(&example.field), quoted(&example.topic)))
            .collect();
        texts.push(format!("{what}, such as {}", examples.join(", ")));
        fixes.push(fix);
    }
    if texts.is_empty() {
        return None;
    }
    let text = format!(
        "The series of collection {} skip {}. The documents are stored.",
        quoted(name),
        texts.join("; and ")
    );
    let fix = format!(
        "{} `menzil documents preview` shows the result of a changed ingest rule.",
        fixes.join(" ")
    );
    Some(Finding::new(Kind::SkippedValues, name, text, fix))
}

fn clock_finding(name: &str, flaws: &Flaws) -> Option<Finding> {
    let offsets = flaws.clocks.offsets();
    if offsets.is_empty() {
        return None;
    }
    let describe = |(topic, offset_ms): &(&str, i64)| {
        let minutes = (offset_ms.unsigned_abs() + 30_000) / 60_000;
        let direction = if *offset_ms > 0 { "ahead" } else { "behind" };
        format!(
            "{} is {} {direction}",
            quoted(topic),
            format_duration(minutes * 60)
        )
    };
    let named: Vec<_> = offsets.iter().take(NAMED_MAX).map(describe).collect();
    let text = format!(
        "Collection {} has {} whose clock is off: {}. Their readings count at the wrong time.",
        quoted(name),
        format_count(offsets.len() as u64, "device"),
        named.join(", ")
    );
    let fix = "If the devices send local time, set `timezone` in their ingest rule, with one rule for \
               each zone. Otherwise, correct their clocks. If their readings always arrive late, \
               or their clocks restart at a default date, set `max_lateness_seconds`.";
    Some(Finding::new(Kind::DeviceClock, name, text, fix.to_owned()))
}

fn series_paused_finding(name: &str) -> Finding {
    let text = format!(
        "Collection {} has paused its series, because their rollups would fill the disk. Its \
         documents are still stored and checked for alerts, but series queries and the retention \
         of documents wait. Its publishers are blocked if the documents then use up the space.",
        quoted(name)
    );
    let fix = "Add disk space, or lower the rule's `quarter_hour_max_age_seconds`, \
               `hour_max_age_seconds` and `day_max_age_seconds`, which deletes older rollups. If \
               the waiting readings are unwanted, leave them out with the rule's `fields`, or \
               delete their documents with `menzil documents delete-readings`.";
    Finding::new(Kind::SeriesPaused, name, text, fix.to_owned()).serious_if(true)
}

fn withheld_finding(name: &str, withheld: &WithheldSeries) -> Finding {
    let nodes = withheld.nodes.join(" and node ");
    let effect = if withheld.is_needed {
        "No running majority has the rollups, so corrections and the retention of documents wait, \
         and the series can pause on all nodes."
    } else {
        "The rollups therefore have fewer copies than the documents."
    };
    let text = format!(
        "Collection {} has paused its series on node {nodes}, because their rollups would fill the \
         disk. {effect}",
        quoted(name)
    );
    let fix = format!(
        "Add disk space on node {nodes}, and start or replace any node that is down. Unless a \
         correction is waiting, you can also lower the retention of the rollups."
    );
    Finding::new(Kind::SeriesPaused, name, text, fix).serious_if(withheld.is_needed)
}

/// Joins two findings of the same kind and object.
fn combine(first: Option<Finding>, second: Option<Finding>) -> Option<Finding> {
    first
        .into_iter()
        .chain(second)
        .reduce(|first, second| Finding {
            text: format!("{} {}", first.text, second.text),
            fix: format!("{} {}", first.fix, second.fix),
            ..first
        })
}

fn scattered_times_finding(name: &str, flaws: &Flaws) -> Option<Finding> {
    if flaws.scattered_devices.is_empty() {
        return None;
    }
    let named: Vec<_> = flaws.scattered_devices.iter().map(quoted).collect();
    let text = format!(
        "The series of collection {} have left out readings of devices with a broken clock or a \
         backlog, such as {}. The disk had too little space for their rollups. Their \
         documents got the field `_scattered_time`, and the retention applies to them.",
        quoted(name),
        named.join(", ")
    );
    let fix = "If these times are wrong, correct the clocks or set the rule's `max_lateness_seconds`, \
               and remove the readings with `menzil documents delete-readings` and `delete-series`. \
               Otherwise, add disk space. Then run `menzil documents rebuild-series`, which counts all \
               remaining documents and ends this finding.";
    Some(Finding::new(Kind::SeriesLimit, name, text, fix.to_owned()))
}

fn series_limit_finding(name: &str, flaws: &Flaws) -> Option<Finding> {
    let skipped = &flaws.skipped_readings;
    if skipped.recent() == 0 {
        return None;
    }
    let series_max = Rules::new(&flaws.rules, name).series_max();
    let rules: Vec<_> = flaws.rules.iter().map(|rule| quoted(rule.name())).collect();
    let text = format!(
        "Collection {} (ingest rule {}) has recently left {} out of its series, {}. Their \
         documents are stored, but alerts do not see them. It can have {} series, and {} for one topic or device. The devices \
         of one topic can have 90 % of them together. A document \
         can have 1,000 fields, with names of 255 bytes and topics of 1,024.",
        quoted(name),
        rules.join(", "),
        format_count(skipped.recent(), "reading"),
        examples(skipped),
        format_number(series_max),
        format_number(topic_series_max(series_max)),
    );
    let fix = "Raise the rule's `series_max`. If these topics or their field names keep changing, \
               narrow the rule or set its `fields` instead. `menzil documents delete-series` \
               deletes unwanted series with their rollups.";
    Some(Finding::new(Kind::SeriesLimit, name, text, fix.to_owned()))
}

fn examples(counter: &FlawCounter) -> String {
    let topics: Vec<_> = counter.topics.iter().map(quoted).collect();
    format!("for example from {}", topics.join(", "))
}
