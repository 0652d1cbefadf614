//! Collections whose sink fails or does not keep up.

use menzil_ingest::{Backlog, Ingest};

use super::Host;
use super::finding::{Finding, Kind};
use super::report::Report;
use super::words::{count, number, quoted};

pub(super) fn examine(host: &Host<'_>, ingest: &Ingest, report: &mut Report) {
    for backlog in ingest.backlogs(host.shard) {
        let is_half_full = (backlog.messages_max).is_some_and(|max| 2 * backlog.messages > max);
        // A small backlog fills between two writes of a healthy sink.
        if backlog.error.is_some() || is_half_full && backlog.messages >= MESSAGES_MIN {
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
