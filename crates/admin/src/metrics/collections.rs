//! Metrics of collections.

use std::sync::Arc;

use menzil_ingest::{Backlog, Ingest};
use menzil_node::driver::shard_driver::ShardDriver;

use super::page::{Family, Labels, Page};

pub(super) fn write(page: &mut Page<'_>, ingest: &Ingest, shards: &[Arc<ShardDriver>]) {
    let mut backlogs = Vec::new();
    for shard in shards {
        backlogs.extend(ingest.backlogs(shard).into_iter().map(|backlog| {
            let labels = Labels::of("vhost", shard.name.as_bytes());
            (
                labels.and("collection", backlog.collection.as_str()),
                backlog,
            )
        }));
    }
    page.group(&["menzil_collections"])
        .table(BACKLOGS, &backlogs);
    if page.scope.has_objects() {
        page.table(COUNTERS, &backlogs);
    }
}

#[rustfmt::skip]
const BACKLOGS: &[Family<Backlog>] = &[
    ("menzil_ingest_backlog_messages", |backlog| backlog.messages,
        "Messages that wait in the journal to be stored in the collection."),
    ("menzil_ingest_sink_failing", |backlog| backlog.error.is_some().into(),
        "1 if the last write to the collection failed."),
];

#[rustfmt::skip]
const COUNTERS: &[Family<Backlog>] = &[
    ("menzil_ingest_stored_total", |backlog| backlog.stored,
        "Messages stored in the collection."),
    ("menzil_ingest_refused_total", |backlog| backlog.refused,
        "Publishes refused because the collection's backlog or the disk was full."),
    ("menzil_ingest_dropped_total", |backlog| backlog.dropped,
        "Messages dropped because the collection's backlog was full or their record was damaged."),
];
