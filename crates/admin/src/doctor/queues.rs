//! Follows every queue that has had messages, and finds growth, refusals, retry loops and old
//! messages.
//!
//! Each examination first calls [`QueueCheck::observe_page`] for every page, and then
//! [`QueueCheck::examine`] to report the *suspects*, which are the queues whose counters show a
//! problem. An [`EventBurst`] counts events that follow each other without a long pause.

pub(super) mod controls;
mod dead_letters;
mod findings;
mod old_messages;
mod pages;
mod thresholds;

use std::cmp::Reverse;
use std::time::Instant;

use menzil_core::{DeliveryControl, QueueCounters, QueueView, VIEW_PAGE_SLOTS};
use menzil_model::{Map, Name, QueueId, Set};
use menzil_node::driver::shard_driver::ShardDriver;

use super::episode::{DecayingSum, EventBurst, update_counter};
use super::exchanges::ExchangeCheck;
use super::finding::Kind;
use super::report::Report;
use super::trend::{QueueSample, Trend};
use super::{Host, SAMPLE_SECONDS};
pub(crate) use pages::PageReading;
use pages::{Page, Routes};

/// Refusals and drops are reported for this long after the last one.
const FULL_QUEUE_REPORT_SECONDS: u64 = 120;
/// A retry loop ends after this long without a retry.
const RETRY_PAUSE_SECONDS: u64 = 40;
/// The maximum number of suspects in one virtual host whose bindings an examination inspects.
const INSPECTED_MAX: usize = 200;

/// The queues of one virtual host.
#[derive(Default)]
pub(super) struct QueueCheck {
    pages: Vec<Page>,
    /// The start of the shard to which `pages` belongs. A change of leader replaces the shard.
    shard_started_at: Option<Instant>,
    /// The time of the virtual host.
    now_ms: u64,
    /// The node's uptime in seconds at the previous examination.
    previous_at: u64,
    /// See [`QueueCheck::recent_arrivals`].
    recent_arrivals: Map<QueueId, u64>,
    /// The queues whose counters show a problem in this examination.
    suspects: Vec<(QueueView, Symptoms)>,
    /// The queues of this examination that have dead-lettered messages.
    dead_letter_sources: Vec<QueueView>,
    paused: Vec<QueueView>,
    /// The queues that are limited because of their waiting retries.
    retrying: Vec<QueueView>,
    /// See [`dead_letters::are_on_hold`].
    holding_dead_letters: Vec<QueueView>,
    old_messages: old_messages::OldMessageCheck,
    thresholds: thresholds::ThresholdCheck,
}

/// What the other checks have found that explains a queue's symptoms.
pub(super) struct KnownCauses<'a> {
    pub(super) exchanges: &'a ExchangeCheck,
    /// The queues that collect unroutable messages. The check of exchanges already reports them.
    pub(super) capture_queues: &'a Set<QueueId>,
    /// Queues that have a stuck consumer.
    pub(super) stuck_queues: &'a Set<Name>,
    /// The messages per minute by which a queue grows, if the node keeps a history.
    pub(super) growth_per_minute: &'a dyn Fn(QueueId) -> Option<u64>,
}

/// A queue's length and counters at the previous sample, from which the increases are computed.
#[derive(Default)]
struct QueueTracker {
    sample: QueueSample,
    entered: DecayingSum,
    acknowledged: u64,
    requeued: u64,
    rejected: u64,
    refused: u64,
    client_refusals: u64,
    overflowed: u64,
    /// The queue's current symptoms. They are boxed because most queues have none.
    symptoms: Option<Box<Symptoms>>,
}

#[derive(Clone, Copy, Default)]
struct Symptoms {
    trend: Option<Trend>,
    refused: EventBurst,
    /// The refused messages that came from clients, and not from shovels, federation or bridges.
    /// Other queues may have accepted the same messages.
    client_refusals: EventBurst,
    overflowed: EventBurst,
    /// The requeued messages. Like `rejected`, they are counted only in samples in which most
    /// deliveries failed.
    requeued: EventBurst,
    rejected: EventBurst,
}

impl QueueCheck {
    /// Starts an examination. `now_ms` is the time of the virtual host.
    pub(super) fn begin(&mut self, shard: &ShardDriver, now_ms: u64) {
        if self.shard_started_at.replace(shard.started_at) != Some(shard.started_at) {
            self.pages = Vec::new();
        }
        self.now_ms = now_ms;
        self.recent_arrivals = Map::default();
        self.old_messages = old_messages::OldMessageCheck::new(now_ms);
        self.thresholds.begin(now_ms);
        self.suspects = Vec::new();
        self.paused = Vec::new();
        self.retrying = Vec::new();
        self.holding_dead_letters = Vec::new();
        self.dead_letter_sources = Vec::new();
    }

    /// Examines the page with this index, and returns `None` if there is none.
    pub(super) fn observe_page(
        &mut self,
        host: &Host<'_>,
        index: usize,
        needs_whole: bool,
    ) -> Option<PageReading> {
        if self.pages.len() <= index {
            self.pages.push(Page::default());
        }
        let mut page = std::mem::take(self.pages.get_mut(index)?);
        if needs_whole {
            page.read_whole_by(0);
        }
        let from = index * VIEW_PAGE_SLOTS;
        let reading = host
            .shard
            .inspect(|shard| page.read(shard, from, self.now_ms))?;
        let mut routes = Routes::default();
        for queue in &reading.queues {
            let due_ms = self.old_messages.observe(queue);
            let has_threshold = self.thresholds.observe(queue, host.now);
            let is_notable = self.observe(&mut page.trackers, queue, host.now);
            if routes.is_new(queue) || is_notable || has_threshold || due_ms <= self.now_ms {
                page.watch(queue.definition.id);
            } else {
                page.read_whole_by(due_ms);
            }
        }
        if reading.is_whole {
            // A queue that has not been observed no longer needs its state.
            page.trackers
                .retain(|_, tracker| tracker.sample.uptime_seconds == host.now);
            page.trackers.shrink_to(2 * page.trackers.len());
        }
        *self.pages.get_mut(index)? = page;
        Some(reading)
    }

    /// Returns whether the next examination needs the queue even if it has not changed.
    fn observe(
        &mut self,
        trackers: &mut Map<QueueId, QueueTracker>,
        queue: &QueueView,
        now: u64,
    ) -> bool {
        let is_retrying = queue.limited_by == Some(DeliveryControl::WaitingRetries);
        let is_held = queue.is_paused || is_retrying || queue.waiting_dead_letters > 0;
        if is_retrying {
            self.retrying.push(queue.clone());
        }
        if queue.is_paused {
            self.paused.push(queue.clone());
        }
        if dead_letters::are_on_hold(queue) {
            self.holding_dead_letters.push(queue.clone());
        }
        let length = queue.ready + queue.unsettled;
        let counters = &queue.counters;
        // A stream is meant to grow.
        if queue.stream.is_some() {
            return true;
        }
        let is_unused = length + counters.entered + counters.delivered + counters.refused == 0;
        if is_unused {
            return is_held;
        }

        let tracker = trackers.entry(queue.definition.id).or_insert_with(|| {
            let mut tracker = QueueTracker::default();
            tracker.sample.uptime_seconds = now.saturating_sub(SAMPLE_SECONDS);
            // Messages that were recovered at startup do not count as growth.
            tracker.sample.length = length.saturating_sub(counters.entered);
            tracker
        });
        // The examinations that skipped the queue would have taken the same sample.
        tracker.sample.uptime_seconds = tracker.sample.uptime_seconds.max(self.previous_at);
        let symptoms = tracker.observe(length, counters, now);
        if tracker.entered.sum > 0 {
            self.recent_arrivals
                .insert(queue.definition.id, tracker.entered.sum);
        }
        if symptoms.is_suspect() {
            self.suspects.push((queue.clone(), symptoms));
        }
        if counters.dead_lettered > 0 {
            self.dead_letter_sources.push(queue.clone());
        }
        is_held || counters.dead_lettered > 0 || tracker.entered.sum > 0 || !symptoms.is_empty()
    }

    /// The messages that entered a queue recently; see [`DecayingSum`].
    pub(super) fn recent_arrivals(&self, id: QueueId) -> u64 {
        self.recent_arrivals.get(&id).copied().unwrap_or(0)
    }

    pub(super) fn examine(
        &mut self,
        host: &Host<'_>,
        causes: &KnownCauses<'_>,
        report: &mut Report,
    ) {
        self.previous_at = host.now;
        std::mem::take(&mut self.old_messages).examine(host, causes, report);
        self.thresholds.examine(host, report);
        self.paused.sort_by_key(|queue| Reverse(queue.ready));
        for queue in std::mem::take(&mut self.paused) {
            report.add_lazily(
                Kind::QueuePaused,
                host.audience(),
                queue.definition.name.as_bytes(),
                || Some(controls::pause_finding(host, &queue)),
            );
        }
        for queue in std::mem::take(&mut self.retrying) {
            report.add_lazily(
                Kind::SuspendedConsumer,
                host.audience(),
                queue.definition.name.as_bytes(),
                || controls::retry_finding(host, &queue),
            );
        }
        for queue in std::mem::take(&mut self.holding_dead_letters) {
            report.add_lazily(
                Kind::OnHold,
                host.audience(),
                queue.definition.name.as_bytes(),
                || Some(dead_letters::hold_finding(host, &queue)),
            );
        }
        let mut suspects = std::mem::take(&mut self.suspects);
        suspects.retain(|(queue, _)| !causes.capture_queues.contains(&queue.definition.id));
        suspects.sort_by_key(|(queue, _)| Reverse(queue.ready + queue.unsettled));
        let dead_letter_sources = std::mem::take(&mut self.dead_letter_sources);
        if suspects.is_empty() {
            return;
        }
        let dead_letter_sources = dead_letters::sources_by_target(host, &dead_letter_sources);
        for (index, (queue, symptoms)) in suspects.iter().enumerate() {
            let suspect = findings::ProblemQueue {
                host,
                causes,
                queue,
                symptoms,
                dead_letter_sources: dead_letter_sources
                    .get(&queue.definition.id)
                    .map_or(&[], Vec::as_slice),
                inspects_topology: index < INSPECTED_MAX,
            };
            if symptoms.trend.is_some_and(|trend| trend.is_growing()) {
                report.add_lazily(
                    Kind::GrowingBacklog,
                    host.audience(),
                    queue.definition.name.as_bytes(),
                    || suspect.backlog_finding(),
                );
            }
            let limit = suspect
                .partial_routing_finding()
                .or_else(|| suspect.length_limit_finding());
            for finding in [limit, suspect.retry_loop_finding()].into_iter().flatten() {
                report.add(host.audience(), finding);
            }
        }
    }
}

impl QueueTracker {
    fn observe(&mut self, length: u64, counters: &QueueCounters, now: u64) -> Symptoms {
        let sample = QueueSample {
            uptime_seconds: now,
            length,
            arrivals: counters.entered,
        };
        self.entered.observe(counters.entered);
        let mut symptoms = self.symptoms.as_deref().copied().unwrap_or_default();
        let previous = std::mem::replace(&mut self.sample, sample);
        symptoms.trend = Trend::with_sample(symptoms.trend, previous, sample);

        // Refusals for lack of disk space do not mean that the queue has reached its length limit.
        let refused = counters.refused.saturating_sub(counters.refused_for_disk);
        let client_refusals = refused.saturating_sub(counters.refused_of_links);
        let client_refusals = update_counter(&mut self.client_refusals, client_refusals);
        symptoms
            .client_refusals
            .observe(client_refusals, now, FULL_QUEUE_REPORT_SECONDS);
        let refused = update_counter(&mut self.refused, refused);
        let overflowed = update_counter(&mut self.overflowed, counters.overflowed);
        symptoms
            .refused
            .observe(refused, now, FULL_QUEUE_REPORT_SECONDS);
        symptoms
            .overflowed
            .observe(overflowed, now, FULL_QUEUE_REPORT_SECONDS);

        let acknowledged = update_counter(&mut self.acknowledged, counters.acknowledged);
        let requeued = update_counter(&mut self.requeued, counters.requeued);
        let rejected = update_counter(&mut self.rejected, counters.rejected);
        for (burst, failed) in [
            (&mut symptoms.requeued, requeued),
            (&mut symptoms.rejected, rejected),
        ] {
            let have_most_failed = failed > 2 * acknowledged;
            let failed = if have_most_failed { failed } else { 0 };
            burst.observe(failed, now, RETRY_PAUSE_SECONDS);
        }

        if symptoms.is_empty() {
            self.symptoms = None;
        } else {
            **self.symptoms.get_or_insert_default() = symptoms;
        }
        symptoms
    }
}

impl Symptoms {
    fn is_empty(&self) -> bool {
        let bursts = [self.refused, self.overflowed, self.requeued, self.rejected];
        self.trend.is_none() && bursts.iter().all(EventBurst::is_over)
    }

    fn is_suspect(&self) -> bool {
        self.trend.is_some_and(|trend| trend.is_growing())
            || !self.refused.is_over()
            || [self.overflowed, self.requeued, self.rejected]
                .iter()
                .any(is_sustained)
    }
}

/// Whether a burst outlasts a consumer's restart or a load spike, which affect at most two samples.
fn is_sustained(burst: &EventBurst) -> bool {
    burst.samples >= 3 && burst.count >= 10
}
