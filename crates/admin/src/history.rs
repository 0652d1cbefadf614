//! Samples of counters and queue lengths: every 5 seconds for a minute, every minute for an hour
//! and every 5 minutes for a day.
//!
//! A *round* samples all objects once. A *series* holds the samples of one object, and a *figure*
//! is one value in a sample, which is identified by its index in the object's [`ObjectMetrics`].
//!
//! Only changes are stored, so an idle object uses almost no memory. Above `history_bytes_max` the
//! longest series lose their oldest samples, down to the two that a rate needs. The series of
//! virtual hosts and of the node are never shortened.
//!
//! The *doctor* is the node's periodic check for problems.

mod reading;
mod series;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use menzil_backup::Monitor;
use menzil_base::config::Protocol;
use menzil_ingest::Ingest;
use menzil_links::Links;
use menzil_model::{Map, Set, ShardId};
use menzil_node::driver::Node;
use menzil_node::driver::connection::ConnectionHandle;
use menzil_node::monitoring::views;
use parking_lot::RwLock;

pub(crate) use reading::{Key, MetricGroup, ObjectMetrics};

use crate::cluster_status::PeerReports;
use crate::doctor::{BackupSample, Doctor, Examination};
use series::Series;

/// Seconds between samples, which are taken at its multiples since 1970.
pub(crate) const SAMPLE_INTERVAL_SECONDS: u64 = crate::doctor::SAMPLE_SECONDS;

/// The period over which the growth of a queue is measured. One interval is too short: a queue that
/// is filled or consumed in bursts would alternate between growing and shrinking.
const GROWTH_SECONDS: u64 = 30;

/// The recorded samples of all objects.
#[derive(Default)]
pub(crate) struct History(RwLock<Store>);

#[derive(Default)]
struct Store {
    series: Map<Key, Series>,
    /// The times in seconds of the first round of samples, and of the last two.
    first_round_at: u64,
    previous_round_at: u64,
    latest_round_at: u64,
}

/// The values of every object that has a value other than zero, except the queues of `unchanged_pages`.
#[derive(Default)]
struct Round {
    samples: Vec<ObjectSample>,
    unchanged_pages: Set<(ShardId, usize)>,
}

struct ObjectSample {
    key: Key,
    /// The index of a queue's page in its shard.
    page: usize,
    values: Box<[u64]>,
}

impl Round {
    fn add(&mut self, metrics: &ObjectMetrics) {
        self.add_on_page(metrics, 0);
    }

    fn add_on_page(&mut self, metrics: &ObjectMetrics, page: usize) {
        let values = metrics.values.iter().map(|(.., value)| *value);
        if values.clone().any(|value| value > 0) {
            self.samples.push(ObjectSample {
                key: metrics.key,
                page,
                values: values.collect(),
            });
        }
    }
}

/// A time in seconds since 1970, and the value at that time.
type Point = (u64, u64);

/// A queue's length and its total number of arrivals at one time.
struct QueueSample {
    second: u64,
    length: u64,
    arrivals: u64,
}

impl History {
    /// Sums a figure over `keys`, and returns its change per second between the last two rounds.
    pub(crate) fn rate(&self, keys: &[Key], figure: usize) -> f64 {
        let store = self.0.read();
        let mut selected_series = keys.iter().filter_map(|key| store.series.get(key));
        if selected_series.all(|series| series.changed_at < store.latest_round_at) {
            return 0.0;
        }
        let Some(earlier) = store.sum(keys, figure, store.previous_round_at) else {
            return 0.0;
        };
        let Some(later) = store.sum(keys, figure, store.latest_round_at) else {
            return 0.0;
        };
        slope(
            (store.previous_round_at, earlier),
            (store.latest_round_at, later),
        )
    }

    /// Returns a queue's length at the start and the end of the last [`GROWTH_SECONDS`], or of a
    /// shorter period if the history does not reach back that far.
    pub(crate) fn growth(&self, queue: Key) -> Option<(Point, Point)> {
        let store = self.0.read();
        let sample_at = |second| {
            let length = store.sum(&[queue], ObjectMetrics::QUEUE_LENGTH, second)?;
            let arrivals = store.sum(&[queue], ObjectMetrics::MESSAGES_IN, second)?;
            Some(QueueSample {
                second,
                length,
                arrivals,
            })
        };
        let start = (1..=GROWTH_SECONDS / SAMPLE_INTERVAL_SECONDS)
            .rev()
            .map(|intervals| intervals * SAMPLE_INTERVAL_SECONDS)
            .filter_map(|age| store.latest_round_at.checked_sub(age))
            .find_map(sample_at)?;
        let end = sample_at(store.latest_round_at)?;

        // After a change of leader, the queue's existing messages appear on this node all at once.
        // Limiting the growth to the number of arrivals keeps them from counting as growth.
        let arrivals = end.arrivals.saturating_sub(start.arrivals);
        let end_length = end.length.min(start.length + arrivals);
        Some(((start.second, start.length), (end.second, end_length)))
    }

    fn growth_per_minute(&self, queue: Key) -> Option<u64> {
        let ((start, before), (end, after)) = self.growth(queue)?;
        Some(after.saturating_sub(before) * 60 / (end - start))
    }

    /// Returns a figure, summed over `keys`, at the multiples of `step` in the last `age` seconds.
    /// The newest sample is first, and the list ends where the history does.
    pub(crate) fn samples(&self, keys: &[Key], figure: usize, age: u64, step: u64) -> Vec<Point> {
        let store = self.0.read();
        let newest = store.latest_round_at - store.latest_round_at % step;
        let seconds =
            (0..=age / step).map_while(|steps_back| newest.checked_sub(steps_back * step));
        seconds
            .map_while(|second| Some((second, store.sum(keys, figure, second)?)))
            .collect()
    }

    /// Discards all samples.
    pub(crate) fn clear(&self) {
        *self.0.write() = Store::default();
    }

    fn record(&self, second: u64, round: Round, bytes_max: u64) {
        let store = &mut *self.0.write();
        let is_first = store.first_round_at == 0;
        // The history was cleared during this round, which lacks the idle queues.
        if is_first && !round.unchanged_pages.is_empty() {
            return;
        }
        if is_first {
            store.first_round_at = second;
        }
        store.previous_round_at = std::mem::replace(&mut store.latest_round_at, second);
        for ObjectSample { key, page, values } in round.samples {
            // An object that first appears in a later round had only zero values before.
            let series = store
                .series
                .entry(key)
                .or_insert_with(|| Series::new(!is_first));
            series.page = page;
            series.record(second, values);
        }
        // Any other object that is missing from this round was deleted or has only zero values.
        store.series.retain(|key, series| {
            if let Key::Queue(shard, _) = key
                && round.unchanged_pages.contains(&(*shard, series.page))
            {
                series.keep_until(second);
            }
            series.sampled_at == second
        });
        store.series.shrink_to(2 * store.series.len());
        store.fit_into(bytes_max);
    }
}

impl Store {
    /// Sums a figure over `keys` at a time. Returns `None` if the history does not cover that time.
    fn sum(&self, keys: &[Key], figure: usize, second: u64) -> Option<u64> {
        // The time 0 stands for a round that has not happened yet.
        if second == 0 || second < self.first_round_at {
            return None;
        }
        keys.iter()
            .filter_map(|key| self.series.get(key))
            .map(|series| series.value_at(second, figure))
            .sum()
    }

    fn bytes(&self) -> u64 {
        self.series.values().map(Series::bytes).sum()
    }

    /// Shortens the longest series by a quarter at a time, until the history fits into `bytes_max`.
    fn fit_into(&mut self, bytes_max: u64) {
        if self.bytes() <= bytes_max {
            return;
        }
        let mut samples = self
            .series
            .iter()
            .filter(|(key, _)| !key.is_total())
            .map(|(_, series)| series.len())
            .max()
            .unwrap_or(0);
        while samples > SAMPLES_PER_RATE && self.bytes() > bytes_max {
            samples = samples * 3 / 4;
            for (_, series) in self.series.iter_mut().filter(|(key, _)| !key.is_total()) {
                series.keep_last(samples);
            }
        }
    }
}

/// Returns the change per second between two points.
#[expect(clippy::cast_precision_loss, reason = "counts stay far below 2^53")]
pub(crate) fn slope(earlier: Point, later: Point) -> f64 {
    let (start, before) = earlier;
    let (end, after) = later;
    (after as f64 - before as f64) / end.saturating_sub(start).max(1) as f64
}

/// Takes samples until the server stops. The doctor uses the same scan of the queues, and runs even
/// if no history is kept.
pub(crate) async fn sample_loop(
    node: Arc<Node>,
    ingest: Arc<Ingest>,
    links: Arc<Links>,
    history: Arc<History>,
    doctor: Arc<Doctor>,
    monitor: Arc<Monitor>,
    peer_reports: Arc<PeerReports>,
) {
    let mut stopping = node.stopping.subscribe();
    let bytes_max = node.settings.history_bytes_max.0;
    while let Some(sampling) = node.begin_due_work().await {
        let now_seconds = node.clock.to_calendar_ms(node.clock.now_ms()) / 1000;
        let second = now_seconds - now_seconds % SAMPLE_INTERVAL_SECONDS;
        let task_node = Arc::clone(&node);
        let history = Arc::clone(&history);
        let doctor = Arc::clone(&doctor);
        let ingest = Arc::clone(&ingest);
        let links = Arc::clone(&links);
        let backup = BackupSample::take(&node, &monitor, &peer_reports).await;
        let sample = move || {
            let mut examination = doctor.examine(&task_node);
            if bytes_max > 0 {
                examination.reads_all_queues = history.0.read().first_round_at == 0;
                history.record(
                    second,
                    collect_round(&task_node, &links, &mut examination),
                    bytes_max,
                );
            } else {
                for shard in task_node.shards.all() {
                    // The doctor examines each queue as the iterator yields it.
                    examination.queues(&shard).for_each(drop);
                }
            }
            examination.finish(&ingest, &links, &backup, |shard, queue| {
                history.growth_per_minute(Key::Queue(shard, queue))
            });
        };
        node.alarms.is_sampling.store(true, Relaxed);
        let _ = tokio::task::spawn_blocking(sample).await;
        node.alarms.is_sampling.store(false, Relaxed);
        drop(sampling);

        // `calendar_offset_ms` converts the calendar time back to the node's own clock.
        let next_ms = (second + SAMPLE_INTERVAL_SECONDS) * 1000 + node.clock.calendar_offset_ms();
        tokio::select! {
            _ = node.clock.sleep_until(next_ms) => {}
            _ = stopping.wait_for(|stopping| *stopping) => return,
        }
    }
}

fn collect_round(node: &Node, links: &Links, examination: &mut Examination<'_>) -> Round {
    let mut round = Round::default();
    round.add(&ObjectMetrics::from_node(node));
    for link in links.list() {
        round.add(&ObjectMetrics::from_link(&link));
    }
    let connections = views::connections(node).filter(|view| !is_idle_mqtt_client(&view.handle));
    connections.for_each(|view| round.add(&ObjectMetrics::from_connection(&view)));
    for shard in node.shards.all() {
        for (index, page) in examination.queues(&shard).enumerate() {
            if !page.is_whole {
                round.unchanged_pages.insert((shard.id, index));
            }
            for view in &page.queues {
                round.add_on_page(&ObjectMetrics::from_queue(shard.id, view), index);
            }
        }
        round.add(&ObjectMetrics::from_vhost(&shard, &shard.queue_totals()));
        views::exchanges(&shard)
            .for_each(|view| round.add(&ObjectMetrics::from_exchange(shard.id, &view)));
        views::channels(&shard).for_each(|view| round.add(&ObjectMetrics::from_channel(&view)));
    }
    round
}

/// Whether an MQTT client has exchanged little more than its handshake and pings. Its samples would
/// take more memory than its connection.
fn is_idle_mqtt_client(connection: &ConnectionHandle) -> bool {
    let sum = |input: &AtomicU64, output: &AtomicU64| input.load(Relaxed) + output.load(Relaxed);
    let ping_bytes = PING_BYTES * sum(&connection.reads, &connection.writes);
    connection.protocol == Protocol::Mqtt
        && sum(&connection.bytes_in, &connection.bytes_out) <= ping_bytes + IDLE_BYTES_MAX
}

const SAMPLES_PER_RATE: usize = 2;
/// The size of an MQTT PINGREQ or PINGRESP packet.
const PING_BYTES: u64 = 2;
const IDLE_BYTES_MAX: u64 = 512;

#[cfg(test)]
mod tests {
    use menzil_model::ConnectionId;

    use super::*;

    const START: u64 = 3000;

    fn key(number: u64) -> Key {
        Key::Connection(ConnectionId(number))
    }

    fn round(keys: impl IntoIterator<Item = Key>, value: u64) -> Round {
        let sample = |key| ObjectSample {
            key,
            page: 0,
            values: [value].into(),
        };
        Round {
            samples: keys.into_iter().map(sample).collect(),
            ..Round::default()
        }
    }

    #[test]
    fn a_queue_keeps_its_samples_while_its_page_is_unchanged() {
        let history = History::default();
        let queue = Key::Queue(ShardId(1), menzil_model::QueueId(2));
        history.record(START, round([queue], 7), u64::MAX);
        let mut skipping = Round::default();
        skipping.unchanged_pages.insert((ShardId(1), 0));
        history.record(START + 5, skipping, u64::MAX);
        assert_eq!(
            history.samples(&[queue], 0, 5, 5),
            [(START + 5, 7), (START, 7)]
        );
        history.record(START + 10, Round::default(), u64::MAX);
        assert!(history.0.read().series.is_empty());
    }

    /// Records a history of the node and of some connections, whose figure is twice the time.
    fn after(seconds: u64, connections: u64, bytes_max: u64) -> History {
        let history = History::default();
        for second in (START..=START + seconds).step_by(5) {
            let keys = (0..connections).map(key).chain([Key::Node]);
            history.record(second, round(keys, 2 * second), bytes_max);
            assert!(history.0.read().bytes() <= bytes_max);
        }
        history
    }

    #[test]
    fn a_minute_an_hour_and_a_day_are_exact_in_some_400_samples() {
        let history = after(200_215, 0, u64::MAX);
        for (age, step) in [(60, 5), (3600, 60), (86_400, 300)] {
            let samples = history.samples(&[Key::Node], 0, age, step);
            assert_eq!(samples.len() as u64, age / step + 1);
            assert!(samples.iter().all(|(second, value)| *value == 2 * second));
        }
        assert!(history.0.read().series[&Key::Node].len() < 400);
    }

    #[test]
    fn over_the_bound_objects_keep_less_of_their_past_and_totals_all() {
        let history = after(3600, 100, 30_000);
        assert_eq!(history.samples(&[Key::Node], 0, 3600, 60).len(), 61);
        assert_eq!(history.samples(&[key(1)], 0, 3600, 60).len(), 1);
        assert!((history.rate(&[key(1), key(2)], 0) - 4.0).abs() < f64::EPSILON);
    }

    #[test]
    fn what_is_new_was_0_before_and_what_is_gone_is_forgotten() {
        let history = after(0, 1, u64::MAX);
        history.record(START + 5, round([key(7)], 10), u64::MAX);
        assert_eq!(
            history.samples(&[key(7)], 0, 60, 5),
            [(START + 5, 10), (START, 0)]
        );
        assert_eq!(history.0.read().series.len(), 1);
    }
}
