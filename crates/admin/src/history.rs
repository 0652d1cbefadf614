//! Samples of counters and queue lengths: every 5 seconds for a minute, every minute for an hour
//! and every 5 minutes for a day.
//!
//! Only changes are stored, so an idle object uses almost no memory. Above `history_bytes_max` the
//! longest series lose their oldest samples, down to the two that a rate needs. The series of
//! virtual hosts and of the node are never shortened.

mod reading;
mod series;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use menzil_backup::Monitor;
use menzil_base::config::Protocol;
use menzil_ingest::Ingest;
use menzil_links::Links;
use menzil_model::Map;
use menzil_node::driver::Node;
use menzil_node::driver::link::ConnectionHandle;
use menzil_node::monitoring::views;
use parking_lot::RwLock;

pub(crate) use reading::{Group, Key, Lengths, Reading};

use crate::cluster_status::Survey;
use crate::doctor::{BackupSample, Doctor, Examination};
use series::Series;

/// Seconds between samples, which are taken at its multiples since 1970.
pub(crate) const STEP_SECONDS: u64 = crate::doctor::SAMPLE_SECONDS;

/// The period over which the growth of a queue is measured. One step is too short: a queue that is
/// filled or consumed in bursts would alternate between growing and shrinking.
const GROWTH_SECONDS: u64 = 30;

/// See the module.
#[derive(Default)]
pub(crate) struct History(RwLock<Kept>);

#[derive(Default)]
struct Kept {
    series: Map<Key, Series>,
    /// Seconds of the first round, of the one before the last, and of the last.
    first: u64,
    previous: u64,
    latest: u64,
}

/// The values of every object to which something has happened.
type Round = Vec<(Key, Box<[u64]>)>;

impl History {
    /// By how much a second the sum of that figure of those objects changed between the last rounds.
    pub(crate) fn rate(&self, keys: &[Key], figure: usize) -> f64 {
        let kept = self.0.read();
        let mut known = keys.iter().filter_map(|key| kept.series.get(key));
        if known.all(|series| series.changed < kept.latest) {
            return 0.0;
        }
        let at = |second| kept.sum(keys, figure, second).map(|sum| (second, sum));
        at(kept.previous)
            .zip(at(kept.latest))
            .map_or(0.0, |(earlier, later)| slope(earlier, later))
    }

    /// The second and the length of a queue at both ends of the period in which growth is measured.
    /// Messages that a new leader found in the queue are not growth.
    pub(crate) fn growth(&self, queue: Key) -> Option<((u64, u64), (u64, u64))> {
        let kept = self.0.read();
        let at = |second| {
            let figure = |figure| kept.sum(&[queue], figure, second);
            Some((
                second,
                figure(Reading::QUEUE_LENGTH)?,
                figure(Reading::MESSAGES_IN)?,
            ))
        };
        let (start, before, entered_before) = (1..=GROWTH_SECONDS / STEP_SECONDS)
            .rev()
            .filter_map(|back| kept.latest.checked_sub(back * STEP_SECONDS))
            .find_map(at)?;
        let (end, after, entered) = at(kept.latest)?;
        let after = after.min(before + entered.saturating_sub(entered_before));
        Some(((start, before), (end, after)))
    }

    /// That sum at multiples of `step` over `age` seconds as far as it is known, the newest first.
    pub(crate) fn samples(
        &self,
        keys: &[Key],
        figure: usize,
        (age, step): (u64, u64),
    ) -> Vec<(u64, u64)> {
        let kept = self.0.read();
        let newest = kept.latest - kept.latest % step;
        let seconds = (0..=age / step).map_while(|back| newest.checked_sub(back * step));
        seconds
            .map_while(|second| Some((second, kept.sum(keys, figure, second)?)))
            .collect()
    }

    /// Begins anew with the next round.
    pub(crate) fn forget(&self) {
        *self.0.write() = Kept::default();
    }

    fn record(&self, second: u64, round: Round, bytes_max: u64) {
        let kept = &mut *self.0.write();
        let is_first = kept.first == 0;
        if is_first {
            kept.first = second;
        }
        kept.previous = std::mem::replace(&mut kept.latest, second);
        for (key, values) in round {
            let series = kept
                .series
                .entry(key)
                .or_insert_with(|| Series::new(!is_first));
            series.record(second, values);
        }
        kept.series.retain(|_, series| series.recorded == second);
        kept.series.shrink_to(2 * kept.series.len());
        kept.fit_into(bytes_max);
    }
}

impl Kept {
    fn sum(&self, keys: &[Key], figure: usize, second: u64) -> Option<u64> {
        if second < self.first.max(1) {
            return None;
        }
        keys.iter()
            .filter_map(|key| self.series.get(key))
            .map(|series| series.at(second, figure))
            .sum()
    }

    fn bytes(&self) -> u64 {
        self.series.values().map(Series::bytes).sum()
    }

    fn fit_into(&mut self, bytes_max: u64) {
        let mut samples = self
            .series
            .iter()
            .filter(|(key, _)| !key.is_total())
            .map(|(_, series)| series.len())
            .max()
            .unwrap_or(0);
        while samples > 2 && self.bytes() > bytes_max {
            samples = samples * 3 / 4;
            for (_, series) in self.series.iter_mut().filter(|(key, _)| !key.is_total()) {
                series.keep_last(samples);
            }
        }
    }
}

/// The change a second between two values, each with its second.
#[expect(clippy::cast_precision_loss, reason = "counts stay far below 2^53")]
pub(crate) fn slope(earlier: (u64, u64), later: (u64, u64)) -> f64 {
    (later.1 as f64 - earlier.1 as f64) / later.0.saturating_sub(earlier.0).max(1) as f64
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
    survey: Arc<Survey>,
) {
    let mut stopping = node.stopping.subscribe();
    let bytes_max = node.settings.history_bytes_max.0;
    while let Some(sampling) = node.due_round().await {
        let second =
            node.clock.by_calendar(node.clock.now_ms()) / 1000 / STEP_SECONDS * STEP_SECONDS;
        let own = Arc::clone(&node);
        let history = Arc::clone(&history);
        let doctor = Arc::clone(&doctor);
        let ingest = Arc::clone(&ingest);
        let links = Arc::clone(&links);
        let backup = BackupSample::take(&node, &monitor, &survey).await;
        let sample = move || {
            let mut examination = doctor.examine(&own);
            if bytes_max > 0 {
                history.record(second, round(&own, &links, &mut examination), bytes_max);
            } else {
                for shard in own.shards.all() {
                    examination.queues(&shard).for_each(drop);
                }
            }
            examination.finish(&ingest, &links, &backup, |shard, queue| {
                let (before, after) = history.growth(Key::Queue(shard, queue))?;
                Some(after.1.saturating_sub(before.1) * 60 / (after.0 - before.0))
            });
        };
        let _ = tokio::task::spawn_blocking(sample).await;
        drop(sampling);
        let next_ms = (second + STEP_SECONDS) * 1000 + node.clock.lead_ms();
        tokio::select! {
            _ = node.clock.sleep_until(next_ms) => {}
            _ = stopping.wait_for(|stopping| *stopping) => return,
        }
    }
}

fn round(node: &Node, links: &Links, examination: &mut Examination<'_>) -> Round {
    let mut round = Round::new();
    let mut note = |reading: Reading| {
        let values = reading.figures.iter().map(|(.., value)| *value);
        if values.clone().any(|value| value > 0) {
            round.push((reading.key, values.collect()));
        }
    };
    note(Reading::of_node(node));
    for link in links.list() {
        note(Reading::of_link(&link));
    }
    let connections = views::connections(node).filter(|one| !is_idle_mqtt_client(&one.link));
    connections.for_each(|one| note(Reading::of_connection(&one)));
    for shard in node.shards.all() {
        let queues = examination
            .queues(&shard)
            .inspect(|one| note(Reading::of_queue(shard.id, one)));
        let lengths = Lengths::of(queues);
        note(Reading::of_virtual_host(&shard, lengths));
        views::exchanges(&shard).for_each(|one| note(Reading::of_exchange(shard.id, &one)));
        views::channels(&shard).for_each(|one| note(Reading::of_channel(&one)));
    }
    round
}

/// Whether an MQTT client has exchanged little more than its handshake and pings. Its samples would
/// take more memory than its connection.
fn is_idle_mqtt_client(link: &ConnectionHandle) -> bool {
    let sum = |one: &AtomicU64, other: &AtomicU64| one.load(Relaxed) + other.load(Relaxed);
    let of_pings = PING_BYTES * sum(&link.reads, &link.writes);
    link.protocol == Protocol::Mqtt
        && sum(&link.bytes_in, &link.bytes_out) <= of_pings + IDLE_BYTES_MAX
}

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

    /// Of the node and so many connections, whose figure is twice the second.
    fn after(seconds: u64, connections: u64, bytes_max: u64) -> History {
        let history = History::default();
        for second in (START..=START + seconds).step_by(5) {
            let keys = (0..connections).map(key).chain([Key::Node]);
            history.record(
                second,
                keys.map(|key| (key, [2 * second].into())).collect(),
                bytes_max,
            );
            assert!(history.0.read().bytes() <= bytes_max);
        }
        history
    }

    #[test]
    fn a_minute_an_hour_and_a_day_are_exact_in_some_400_samples() {
        let history = after(200_215, 0, u64::MAX);
        for (age, step) in [(60, 5), (3600, 60), (86_400, 300)] {
            let samples = history.samples(&[Key::Node], 0, (age, step));
            assert_eq!(samples.len() as u64, age / step + 1);
            assert!(samples.iter().all(|(second, value)| *value == 2 * second));
        }
        assert!(history.0.read().series[&Key::Node].len() < 400);
    }

    #[test]
    fn over_the_bound_objects_keep_less_of_their_past_and_totals_all() {
        let history = after(3600, 100, 30_000);
        assert_eq!(history.samples(&[Key::Node], 0, (3600, 60)).len(), 61);
        assert_eq!(history.samples(&[key(1)], 0, (3600, 60)).len(), 1);
        assert!((history.rate(&[key(1), key(2)], 0) - 4.0).abs() < f64::EPSILON);
    }

    #[test]
    fn what_is_new_was_0_before_and_what_is_gone_is_forgotten() {
        let history = after(0, 1, u64::MAX);
        history.record(START + 5, vec![(key(7), [10].into())], u64::MAX);
        assert_eq!(
            history.samples(&[key(7)], 0, (60, 5)),
            [(START + 5, 10), (START, 0)]
        );
        assert_eq!(history.0.read().series.len(), 1);
    }
}
