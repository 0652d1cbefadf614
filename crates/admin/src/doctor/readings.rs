//! Finds document collections that could not interpret some of the messages that they stored. A
//! *reading* is a measurement in a message, and a *series* is the time series of one field and
//! topic.
//!
//! An *ingest rule* selects messages to be stored as queryable documents in a *collection*.
//! [`Flaws`] counts a collection's recent problems. A *finding* describes a problem and suggests a
//! fix.

use menzil_ingest::Ingest;
use menzil_ingest::flaws::{FlawCounter, Flaws};
use menzil_ingest::rules::Rules;

use super::Host;
use super::finding::{Finding, Kind};
use super::report::Report;
use super::words::{format_count, format_number, quoted};

pub(super) fn examine(host: &Host<'_>, ingest: &Ingest, report: &mut Report) {
    for (name, flaws) in ingest.flaws(host.shard) {
        let name = name.as_str();
        let findings = [
            payload_finding(name, &flaws),
            series_limit_finding(name, &flaws),
        ];
        for finding in findings.into_iter().flatten() {
            report.add(host.audience(), finding);
        }
    }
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
        "with a missing, unreadable or implausible time",
        "Correct the devices' clocks or the rule's `time_field`. These documents have their \
             arrival time, and the reason in `_time_error`.",
    );
    add(
        &flaws.unsplit_arrays,
        "array",
        "too long to be split",
        "Send at most 10,000 elements in one message.",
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

fn series_limit_finding(name: &str, flaws: &Flaws) -> Option<Finding> {
    let skipped = &flaws.skipped_readings;
    if skipped.recent() == 0 {
        return None;
    }
    let rules: Vec<_> = flaws.rules.iter().map(|rule| quoted(rule.name())).collect();
    let text = format!(
        "Collection {} (ingest rule {}) has recently left {} out of its series, {}. Their \
         documents are stored. It can have {} series, for 1,000 fields of a document, with names of \
         255 bytes and topics of 1,024.",
        quoted(name),
        rules.join(", "),
        format_count(skipped.recent(), "reading"),
        examples(skipped),
        format_number(Rules::new(&flaws.rules, name).series_max()),
    );
    let fix = "Raise the rule's `series_max`. If these topics or their field names keep changing, \
               narrow the rule instead.";
    Some(Finding::new(Kind::SeriesLimit, name, text, fix.to_owned()))
}

fn examples(counter: &FlawCounter) -> String {
    let topics: Vec<_> = counter.topics.iter().map(quoted).collect();
    format!("for example from {}", topics.join(", "))
}
