//! Metrics of document collections: their *backlogs*, which are the messages that wait to be
//! stored, and their *flaws*, which count the messages that could not be interpreted fully.

use std::sync::Arc;

use menzil_ingest::flaws::Flaws;
use menzil_ingest::{Backlog, Ingest};
use menzil_node::driver::shard_driver::ShardDriver;

use super::page::{Family, Labels, MetricsWriter};

pub(super) fn write(writer: &mut MetricsWriter<'_>, ingest: &Ingest, shards: &[Arc<ShardDriver>]) {
    let mut backlogs = Vec::new();
    let mut flaws = Vec::new();
    for shard in shards {
        let mut shard_flaws = ingest.flaws(shard);
        for backlog in ingest.backlogs(shard) {
            let labels = Labels::new("vhost", shard.name.as_bytes());
            let labels = labels.with("collection", backlog.collection.as_str());
            flaws.push((
                labels.clone(),
                shard_flaws.remove(&backlog.collection).unwrap_or_default(),
            ));
            backlogs.push((labels, backlog));
        }
    }
    writer
        .begin_group(&["menzil_collections"])
        .write_per_object(BACKLOGS, &backlogs);
    // Counters have no aggregated form, because their sum would fall when a collection is deleted.
    if writer.scope.is_per_object() {
        writer.write_per_object(COUNTERS, &backlogs);
        writer.write_per_object(FLAWS, &flaws);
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

#[rustfmt::skip]
const FLAWS: &[Family<Flaws>] = &[
    ("menzil_ingest_not_json_total", |flaws| flaws.not_json.total,
        "Payloads that were stored as text or binary, because they could not be read as JSON."),
    ("menzil_ingest_bad_times_total", |flaws| flaws.invalid_times.total,
        "Documents stored under their arrival time, because the device's time was not usable."),
    ("menzil_ingest_series_skipped_total", |flaws| flaws.skipped_readings.total,
        "Readings that were stored in documents but in no series, because of a limit."),
];
