//! The load engine: one thread that serves all connections without blocking.
//!
//! [`Engine`] runs and measures the phases of a load. Each protocol supplies one step of the event
//! loop: [`AmqpEngine`] with `poll`, which every platform has, and MQTT with `epoll`.
//!
//! A step reads once from each readable socket and then writes, so that publishers and consumers
//! keep pace. The *backlog* is the number of messages that are published but not yet delivered.
//! Publishers pause when it reaches its limit, and resume when it has fallen to half of the limit.
//! The broker therefore always has work, and the generator does not busy-wait.

use crate::BenchError;
use crate::cli::Common;
use crate::histogram::Histogram;
use crate::link::Link;
use crate::meter::Meter;
use crate::numbers::to_u64;
use crate::progress::{Progress, ShownRates};
use crate::publisher::{Publisher, elapsed_nanos};
use crate::report::{Latency, Row};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::time::{Duration, Instant};

/// A run fails if its counters do not change for this long.
const STALL_TIMEOUT: Duration = Duration::from_mins(1);

/// The counters and latencies of a run.
#[derive(Debug)]
pub(crate) struct RunStats {
    pub(crate) published: u64,
    pub(crate) delivered: u64,
    pub(crate) confirmed: u64,
    pub(crate) nacked: u64,
    /// Deliveries that came after a later one, or twice.
    pub(crate) misordered: u64,
    /// The latency of deliveries if messages have timestamps, and otherwise the latency of
    /// confirms.
    pub(crate) latency: Histogram,
}

impl RunStats {
    pub(crate) fn new() -> Self {
        Self {
            published: 0,
            delivered: 0,
            confirmed: 0,
            nacked: 0,
            misordered: 0,
            latency: Histogram::new(),
        }
    }

    pub(crate) fn counts(&self) -> Counts {
        Counts {
            published: self.published,
            delivered: self.delivered,
            confirmed: self.confirmed,
            nacked: self.nacked,
        }
    }
}

/// The counters of a [`RunStats`] at one moment, or their growth between two moments.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Counts {
    pub(crate) published: u64,
    pub(crate) delivered: u64,
    pub(crate) confirmed: u64,
    pub(crate) nacked: u64,
}

impl Counts {
    pub(crate) fn since(self, before: Self) -> Self {
        Self {
            published: self.published - before.published,
            delivered: self.delivered - before.delivered,
            confirmed: self.confirmed - before.confirmed,
            nacked: self.nacked - before.nacked,
        }
    }

    /// Compares the current `counts` with the target `self`. Returns the number of completed
    /// operations and the total number of operations in the target.
    pub(crate) fn progress(self, counts: Self) -> (u64, u64) {
        let settled = counts.confirmed + counts.nacked;
        let done = counts.published.min(self.published)
            + counts.delivered.min(self.delivered)
            + settled.min(self.confirmed);
        (done, self.published + self.delivered + self.confirmed)
    }

    /// Whether the counters have reached `target`. A nack counts like a confirm.
    pub(crate) fn has_reached(self, target: Self) -> bool {
        self.published >= target.published
            && self.delivered >= target.delivered
            && self.confirmed + self.nacked >= target.confirmed
    }

    /// Describes the operations that are still needed to reach `target`.
    pub(crate) fn describe_remaining(self, target: Self) -> String {
        let settled = self.confirmed + self.nacked;
        let parts: Vec<String> = [
            (
                "to publish",
                target.published.saturating_sub(self.published),
            ),
            (
                "deliveries",
                target.delivered.saturating_sub(self.delivered),
            ),
            ("confirms", target.confirmed.saturating_sub(settled)),
        ]
        .into_iter()
        .filter(|(_, remaining)| *remaining > 0)
        .map(|(what, remaining)| format!("{remaining} {what}"))
        .collect();
        parts.join(", ")
    }
}

/// When a phase of a run is over.
#[derive(Debug, Clone, Copy)]
pub(crate) enum StopCondition {
    Elapsed(Duration),
    /// The phase ends when the counters, taken since the engine's start, reach these values.
    CountsReached(Counts),
}

/// The stage at which a message counts for the reported rate and cost.
#[derive(Debug, Clone, Copy)]
pub(crate) enum CountedStage {
    Published,
    /// The message counts once the broker has confirmed or refused it.
    Settled,
    /// The message counts once it has been delivered this many times. A message that is still
    /// queued has not incurred its full cost.
    Delivered(u64),
}

impl CountedStage {
    /// Returns the last stage that a message reaches, given its number of deliveries and whether
    /// confirms are on.
    pub(crate) fn last_stage(deliveries: u64, confirms: bool) -> Self {
        match deliveries {
            0 if confirms => Self::Settled,
            0 => Self::Published,
            _ => Self::Delivered(deliveries),
        }
    }

    pub(crate) fn count(self, counts: &Counts) -> u64 {
        match self {
            Self::Published => counts.published,
            Self::Settled => counts.confirmed + counts.nacked,
            Self::Delivered(queues) => counts.delivered / queues.max(1),
        }
    }
}

/// The connections of one protocol under load.
pub(crate) trait Engine {
    fn stats(&mut self) -> &mut RunStats;

    /// The rates that the progress line shows.
    fn shown_rates(&self) -> ShownRates;

    /// Waits up to `wait_max` for a socket or a due message, then reads and writes once.
    fn step(&mut self, wait_max: Duration) -> Result<(), BenchError>;

    /// Called after each step of [`run`](Self::run).
    fn after_step(&mut self, _activity: &Activity<Counts>) {}

    /// Runs steps until the phase is over.
    fn run(&mut self, until: StopCondition, progress: &mut Progress) -> Result<(), BenchError> {
        let mut counts = self.stats().counts();
        progress.begin(self.shown_rates(), counts, until);
        let start = Instant::now();
        let mut activity = Activity::new(counts);
        loop {
            let mut wait = Duration::from_secs(1);
            match until {
                StopCondition::Elapsed(time) => {
                    wait = wait.min(time.saturating_sub(start.elapsed()));
                }
                StopCondition::CountsReached(target) if counts.has_reached(target) => break,
                StopCondition::CountsReached(target) if activity.idle_for() >= STALL_TIMEOUT => {
                    return Err(BenchError::Stalled {
                        seconds: STALL_TIMEOUT.as_secs(),
                        missing: counts.describe_remaining(target),
                    });
                }
                StopCondition::CountsReached(_) => {}
            }
            if wait.is_zero() {
                break;
            }
            self.step(wait)?;
            counts = self.stats().counts();
            activity.update(counts);
            self.after_step(&activity);
            progress.show_rates(counts);
        }

        progress.end();
        match self.stats().misordered {
            0 => Ok(()),
            misordered => Err(BenchError::Misordered(misordered)),
        }
    }

    /// Measures `phase`. The caller sets the row's scenario and load description.
    fn measure(
        &mut self,
        options: &Common,
        counted_stage: CountedStage,
        body_bytes: usize,
        phase: impl FnOnce(&mut Self) -> Result<(), BenchError>,
    ) -> Result<Row, BenchError> {
        self.stats().latency.clear();
        let before = self.stats().counts();
        let meter = Meter::start_for_broker(options.pid, options.data_dir.as_deref())?;
        phase(self)?;
        let measurement = meter.stop()?;
        let counts = self.stats().counts().since(before);
        let done = counted_stage.count(&counts);

        Ok(Row {
            unit: "messages",
            counts,
            completed: done,
            latency: Latency::from_histogram(&self.stats().latency),
            body_bytes: Some(done * to_u64(body_bytes)),
            ..measurement.row(String::new())
        })
    }
}

/// Records when counters last changed.
pub(crate) struct Activity<T> {
    counts: T,
    changed_at: Instant,
}

impl<T: PartialEq> Activity<T> {
    pub(crate) fn new(counts: T) -> Self {
        Self {
            counts,
            changed_at: Instant::now(),
        }
    }

    pub(crate) fn update(&mut self, counts: T) {
        if counts != self.counts {
            *self = Self::new(counts);
        }
    }

    pub(crate) fn idle_for(&self) -> Duration {
        self.changed_at.elapsed()
    }
}

/// Shortens `wait` so that it ends at `due`, when the rate limit allows the next message. Both
/// `due` and `now`, which is in nanoseconds, count from the engine's start.
///
/// An overdue message is waiting for confirms or deliveries. Their arrival ends the wait anyway, so
/// `wait` is then returned unchanged.
pub(crate) fn limit_wait_to_due(wait: Duration, due: Option<Duration>, now: u64) -> Duration {
    let Some(due) = due else {
        return wait;
    };
    let remaining = due.saturating_sub(Duration::from_nanos(now));
    if remaining.is_zero() {
        wait
    } else {
        wait.min(remaining)
    }
}

pub(crate) fn poll_for(sockets: &mut [PollFd<'_>], wait: Duration) -> Result<(), BenchError> {
    match poll(sockets, Some(&Timespec::try_from(wait).unwrap_or_default())) {
        Ok(_) | Err(rustix::io::Errno::INTR) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// The AMQP 0-9-1 connections under load.
#[derive(Debug)]
pub(crate) struct AmqpEngine {
    pub(crate) stats: RunStats,
    /// The connections, each with the publishers and consumers on its channels.
    links: Vec<Link>,
    /// The number of deliveries for each publish, or 0 without consumers.
    deliveries_per_publish: u64,
    backlog_max: u64,
    /// Whether publishers wait for the deliveries to catch up.
    is_paused: bool,
    /// The moment from which all timestamps and due times are counted.
    epoch: Instant,
    /// The events that the last poll reported for each link.
    ready: Vec<PollFlags>,
}

impl Engine for AmqpEngine {
    fn stats(&mut self) -> &mut RunStats {
        &mut self.stats
    }

    fn shown_rates(&self) -> ShownRates {
        let publishers = || self.links.iter().flat_map(Link::publishers);
        ShownRates {
            published: publishers().next().is_some(),
            delivered: self.deliveries_per_publish > 0,
            confirmed: publishers().any(Publisher::is_confirm_mode),
        }
    }

    fn step(&mut self, wait_max: Duration) -> Result<(), BenchError> {
        self.wait(wait_max)?;
        let readable = PollFlags::IN | PollFlags::HUP | PollFlags::ERR;
        for (link, flags) in self.links.iter_mut().zip(&self.ready) {
            if flags.intersects(readable) {
                link.read(elapsed_nanos(self.epoch), &mut self.stats)?;
            }
        }

        for index in 0..self.links.len() {
            let publish_allowance = self.publish_allowance();
            let writable = self
                .ready
                .get(index)
                .is_some_and(|flags| flags.contains(PollFlags::OUT));
            let Some(link) = self.links.get_mut(index) else {
                break;
            };
            // Confirms and deliveries that were just read are answered without another poll.
            if writable || !link.is_write_blocked() {
                link.write(
                    elapsed_nanos(self.epoch),
                    publish_allowance,
                    &mut self.stats,
                )?;
            }
        }
        Ok(())
    }
}

impl AmqpEngine {
    pub(crate) fn new(links: Vec<Link>, deliveries_per_publish: u64, backlog_max: u64) -> Self {
        Self {
            stats: RunStats::new(),
            links,
            deliveries_per_publish,
            backlog_max,
            is_paused: false,
            epoch: Instant::now(),
            ready: Vec::new(),
        }
    }

    /// Closes every connection normally.
    pub(crate) fn close(self) {
        self.links.into_iter().for_each(Link::close);
    }

    /// Waits until a socket is ready, the next message is due, or `wait_max` has passed.
    fn wait(&mut self, wait_max: Duration) -> Result<(), BenchError> {
        let now = elapsed_nanos(self.epoch);
        let publish_allowance = self.publish_allowance();
        let mut wait = wait_max;
        let mut sockets = Vec::with_capacity(self.links.len());
        for link in &self.links {
            let mut flags = PollFlags::IN;
            if link.wants_to_write(now, publish_allowance) {
                flags |= PollFlags::OUT;
            } else {
                wait = limit_wait_to_due(wait, link.next_due(), now);
            }
            sockets.push(PollFd::new(link.stream(), flags));
        }
        poll_for(&mut sockets, wait)?;
        self.ready.clear();
        self.ready.extend(sockets.iter().map(PollFd::revents));
        Ok(())
    }

    /// Returns how many more messages may be published before deliveries must catch up, and updates
    /// `is_paused`. There is no limit without consumers.
    fn publish_allowance(&mut self) -> u64 {
        let delivered = self.stats.delivered;
        let Some(fully_delivered) = delivered.checked_div(self.deliveries_per_publish) else {
            return u64::MAX;
        };
        let publish_allowance =
            (fully_delivered + self.backlog_max).saturating_sub(self.stats.published);
        self.is_paused = if self.is_paused {
            publish_allowance < self.backlog_max.div_ceil(2)
        } else {
            publish_allowance == 0
        };
        if self.is_paused { 0 } else { publish_allowance }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn publishers_pause_at_the_backlog_and_go_on_at_half_of_it() {
        let mut engine = AmqpEngine::new(Vec::new(), 2, 10);
        engine.stats.published = 9;
        assert_eq!(engine.publish_allowance(), 1);
        engine.stats.published = 10;
        assert_eq!(engine.publish_allowance(), 0);
        engine.stats.delivered = 8;
        assert_eq!(engine.publish_allowance(), 0);
        engine.stats.delivered = 10;
        assert_eq!(engine.publish_allowance(), 5);
        // Without consumers, there is no limit.
        assert_eq!(
            AmqpEngine::new(Vec::new(), 0, 1).publish_allowance(),
            u64::MAX
        );
    }

    #[test]
    fn what_is_missing_is_named() {
        let target = Counts {
            published: 5,
            delivered: 10,
            confirmed: 5,
            nacked: 0,
        };
        let mut counts = Counts {
            published: 5,
            delivered: 4,
            confirmed: 2,
            nacked: 1,
        };
        assert_eq!(
            counts.describe_remaining(target),
            "6 deliveries, 2 confirms"
        );
        counts.delivered = 10;
        counts.nacked = 3;
        assert!(counts.has_reached(target));
    }
}
