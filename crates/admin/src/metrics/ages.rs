//! Metrics of the ages of the oldest messages. An aggregated scrape reports the maximum over all
//! queues.

use menzil_core::{Arrival, OldestArrivals, QueueView};

use super::page::{Labels, MetricsWriter, UNLABELLED};

/// A metric's name, the function that selects its message's arrival time, and its help text.
type AgeFamily = (
    &'static str,
    fn(&OldestArrivals) -> Option<Arrival>,
    &'static str,
);

#[rustfmt::skip]
const AGES: [AgeFamily; 2] = [
    ("menzil_queue_oldest_ready_seconds", |oldest| oldest.ready,
        "Age of the oldest ready message, or 0 if there is none."),
    ("menzil_queue_oldest_unacknowledged_seconds", |oldest| oldest.unacknowledged,
        "Age of the oldest unacknowledged message, or 0 if there is none."),
];

/// Writes the ages. `times` has the current time of each queue's virtual host, in milliseconds.
pub(super) fn write(writer: &mut MetricsWriter<'_>, queues: &[(Labels, QueueView)], times: &[u64]) {
    writer.begin_group(&["menzil_queues"]);
    let backlogs: Vec<_> = queues
        .iter()
        .zip(times)
        .filter(|((_, queue), _)| queue.stream.is_none())
        .map(|((labels, queue), now_ms)| {
            (
                labels,
                queue.oldest_entries().resolve_arrival_times(),
                *now_ms,
            )
        })
        .collect();
    for (name, arrival, help) in AGES {
        writer.begin_family(name, help);
        let ages = backlogs.iter().map(|(labels, oldest, now_ms)| {
            (
                *labels,
                arrival(oldest).map_or(0, |arrival| arrival.age_seconds(*now_ms)),
            )
        });
        if writer.scope.is_per_object() {
            for (labels, age) in ages {
                writer.write_sample(labels, age);
            }
        } else {
            writer.write_sample(UNLABELLED, ages.map(|(_, age)| age).max().unwrap_or(0));
        }
    }
}
