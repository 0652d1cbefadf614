//! Metrics of the ages of the oldest messages. An aggregated scrape reports the maximum over all
//! queues.

use menzil_core::QueueView;
use menzil_node::monitoring::queue_totals::{OldestEntry, QueueTotals};

use super::page::{Labels, MetricsWriter, UNLABELLED};

/// A metric's name, the function that selects its message, and its help text.
type AgeFamily = (
    &'static str,
    fn(&QueueTotals) -> Option<OldestEntry>,
    &'static str,
);

#[rustfmt::skip]
const AGES: [AgeFamily; 2] = [
    ("menzil_queue_oldest_ready_seconds", |totals| totals.oldest_ready,
        "Age of the oldest ready message, or 0 if there is none."),
    ("menzil_queue_oldest_unacknowledged_seconds", |totals| totals.oldest_unacknowledged,
        "Age of the oldest unacknowledged message, or 0 if there is none."),
];

const GROUP: &str = "menzil_queues";

/// Writes the ages of each queue. `times` has the current time of its virtual host, in milliseconds.
pub(super) fn write(
    writer: &mut MetricsWriter<'_>,
    queues: &[(Labels, QueueView)],
    sizes: &[(Labels, QueueTotals)],
    times: &[u64],
) {
    writer.begin_group(&[GROUP]);
    for (name, select, help) in AGES {
        writer.begin_family(name, help);
        let ages = ages(sizes, times, select);
        for ((labels, queue), age) in queues.iter().zip(ages) {
            if queue.stream.is_none() {
                writer.write_sample(labels, age);
            }
        }
    }
}

/// Writes the highest ages of some virtual hosts, whose current times are `times`.
pub(super) fn write_oldest(
    writer: &mut MetricsWriter<'_>,
    sizes: &[(Labels, QueueTotals)],
    times: &[u64],
) {
    writer.begin_group(&[GROUP]);
    for (name, select, help) in AGES {
        let age = ages(sizes, times, select).max().unwrap_or(0);
        writer
            .begin_family(name, help)
            .write_sample(UNLABELLED, age);
    }
}

fn ages(
    sizes: &[(Labels, QueueTotals)],
    times: &[u64],
    select: fn(&QueueTotals) -> Option<OldestEntry>,
) -> impl Iterator<Item = u64> {
    let oldest = sizes.iter().map(move |(_, totals)| select(totals));
    oldest
        .zip(times)
        .map(|(entry, now_ms)| entry.map_or(0, |entry| entry.arrival.age_seconds(*now_ms)))
}
