//! Collections whose sink fails or does not keep up.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use menzil_ingest::{Backlog, Ingest};

use super::Host;
use super::finding::{Finding, Kind};
use super::report::Report;
use super::words::{count, number, quoted};

pub(super) fn examine(host: &Host<'_>, ingest: &Ingest, report: &mut Report) {
    let (mut backlogs, mut errors) = (ingest.backlogs(host.shard), BTreeSet::new());
    backlogs.sort_by_key(|backlog| Reverse(backlog.messages));
    for backlog in backlogs {
        let is_new_error = (backlog.error.clone()).is_some_and(|error| errors.insert(error));
        let is_half_full = (backlog.messages_max).is_some_and(|max| 2 * backlog.messages > max);
        // A small backlog fills between two writes of a healthy sink.
        let is_behind =
            is_half_full && (backlog.error.is_some() || backlog.messages >= MESSAGES_MIN);
        if is_new_error || is_behind {
            report.add(host.audience(), describe(&backlog).serious_if(is_half_full));
        }
    }
}

const MESSAGES_MIN: u64 = 1000;

fn describe(backlog: &Backlog) -> Finding {
    let limit = (backlog.messages_max).map(|max| format!(" of at most {}", number(max)));
    let state = format!(
        "Collection {} has a backlog of {}{}",
        quoted(backlog.collection.as_str()),
        count(backlog.messages, "message"),
        limit.unwrap_or_default()
    );
    let (text, fix) = match &backlog.error {
        Some(error) => (
            format!("{state}, and cannot be written: {error}."),
            "Repair the database. The backlog is stored as soon as it accepts writes.",
        ),
        None => (
            format!("{state}, because its sink is slower than its publishers."),
            "Delete unused indexes, publish less, or raise the rule's `backlog_max`.",
        ),
    };
    let name = backlog.collection.as_str();
    Finding::new(Kind::CollectionBacklog, name, text, fix.to_owned())
}
