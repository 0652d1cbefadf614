//! Metrics of the journal, and of the pager, which moves queued messages from memory to files.
//!
//! A *detailed* scrape has only the named groups of metrics that it requests.

use menzil_journal::{BATCH_RECORDS_BOUNDS, COMMIT_BOUNDS_US, Counters};
use menzil_node::driver::Node;
use menzil_node::monitoring::meters::histogram::Scale;
use menzil_node::storage::pager::Usage;

use super::page::{Family, Labels, MetricsWriter, UNLABELLED};

pub(super) fn write(writer: &mut MetricsWriter<'_>, node: &Node) {
    let counters = node.journal.counters();
    // These metrics belong to no group, so a detailed scrape omits them.
    writer.begin_group(&[]).write_scalars(COUNTERS, &counters);
    writer.write_scalars(GAUGES, node);
    writer.write_scalars(PAGING, &node.pager.usage());
    writer.begin_family(
        "menzil_journal_written_bytes_total",
        "Bytes written to disk by the journal, by purpose.",
    );
    for (purpose, bytes) in bytes_written(&counters) {
        writer.write_sample(&Labels::new("purpose", purpose), bytes);
    }
    writer
        .begin_histogram_family(
            "menzil_journal_batch_records",
            "Journal records written per sync.",
        )
        .write_histogram(
            UNLABELLED,
            &BATCH_RECORDS_SCALE,
            &counters.batch_records,
            counters.records,
        );
    writer
        .begin_histogram_family(
            "menzil_journal_commit_seconds",
            "Time to write and sync one batch of journal records.",
        )
        .write_histogram(
            UNLABELLED,
            &COMMIT_TIME_SCALE,
            &counters.commit_time,
            counters.commit_us,
        );
}

/// Returns the bytes that the journal has written, by purpose. *Evacuation* copies live records out
/// of old segments, and *preparation* fills new segments with zeros.
pub(super) fn bytes_written(counters: &Counters) -> [(&'static str, u64); 4] {
    [
        ("log", counters.bytes),
        ("checkpoint", counters.checkpoint_bytes),
        ("evacuation", counters.evacuation_bytes),
        ("preparation", counters.zero_bytes),
    ]
}

const BATCH_RECORDS_SCALE: Scale = Scale {
    bounds: &BATCH_RECORDS_BOUNDS,
    unit_divisor: 1,
};
const COMMIT_TIME_SCALE: Scale = Scale {
    bounds: &COMMIT_BOUNDS_US,
    unit_divisor: 1_000_000,
};

#[rustfmt::skip]
const PAGING: &[Family<Usage>] = &[
    ("menzil_paging_bytes", |usage| usage.used_bytes,
        "Disk space used by queued messages in paging files."),
    ("menzil_paging_written_bytes_total", |usage| usage.written_bytes,
        "Bytes written to paging files."),
    ("menzil_paging_read_bytes_total", |usage| usage.read_bytes,
        "Bytes read from paging files."),
];

#[rustfmt::skip]
const COUNTERS: &[Family<Counters>] = &[
    ("menzil_journal_syncs_total", |journal| journal.syncs,
        "Syncs of journal segments."),
    ("menzil_journal_checkpoints_total", |journal| journal.checkpoints,
        "Checkpoints written."),
    ("menzil_journal_segments_recycled_total", |journal| journal.segments_recycled,
        "Journal segments freed."),
    ("menzil_journal_reads_total", |journal| journal.reads,
        "Records read from the journal."),
    ("menzil_journal_read_bytes_total", |journal| journal.read_bytes,
        "Bytes read from the journal."),
    ("menzil_evacuated_segments_total", |journal| journal.segments_evacuated,
        "Journal files emptied by space reclamation."),
    ("menzil_evacuated_records_total", |journal| journal.records_evacuated,
        "Records moved to cold files by space reclamation."),
];

#[rustfmt::skip]
const GAUGES: &[Family<Node>] = &[
    ("menzil_journal_pending_bytes", |node| node.journal.pending_bytes(),
        "Journal data not yet on disk."),
    ("menzil_evacuation_debt_bytes", |node| node.journal.reclamation_debt_bytes(),
        "Obsolete journal data whose disk space is not yet reclaimed."),
];
