//! The event loop of an MQTT benchmark. One thread serves all connections, called *links*, with
//! `epoll`.
//!
//! A step reads once from each readable socket, replies in one write, and then lets each publisher
//! send. Publishers pause while too many deliveries are outstanding. If nothing arrives for a
//! second during such a pause, the missing deliveries count as lost, so that a broker that drops
//! messages does not stop the run.

use super::link::{INPUT_BYTES, Link};
use super::publisher::Publisher;
use crate::BenchError;
use crate::engine::{
    Activity, Counts, Engine, RunStats, StopCondition, limit_wait_to_due, poll_for,
};
use crate::progress::{Progress, ShownRates};
use crate::publisher::elapsed_nanos;
use rustix::buffer::spare_capacity;
use rustix::event::epoll::{self, EventData, EventFlags};
use rustix::event::{PollFd, PollFlags, Timespec, epoll::Event};
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

/// Missing deliveries count as lost after this time without progress.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// Waits below this length use a timer that is more precise than a millisecond.
const PRECISE_WAIT_MAX: Duration = Duration::from_millis(100);
const EVENTS_PER_WAIT_MAX: usize = 256;

/// The MQTT connections under load.
pub(crate) struct MqttEngine {
    pub(crate) stats: RunStats,
    links: Vec<Link>,
    /// The indexes of the links that publish.
    publishers: Vec<usize>,
    /// The position in `publishers` of the publisher that sends first in the next step.
    first_publisher_position: usize,
    /// The number of deliveries for each publish, or 0 without subscribers.
    deliveries_per_publish: u64,
    /// The number of outstanding deliveries at which publishers pause.
    backlog_max: u64,
    /// The expected deliveries of messages that were published before this engine started.
    stored_deliveries: u64,
    /// The missing deliveries that no longer hold the publishers back.
    presumed_lost: u64,
    /// Whether publishers wait for the deliveries to catch up.
    is_paused: bool,
    /// Whether publishing has ended.
    is_publishing_stopped: bool,
    /// The moment from which all timestamps and due times are counted.
    epoch: Instant,
    poll: OwnedFd,
    /// For each link, whether `epoll` reports when it is writable.
    write_interest: Vec<bool>,
    events: Vec<Event>,
    /// The read buffer that all connections share.
    input: Vec<u8>,
}

impl Engine for MqttEngine {
    fn stats(&mut self) -> &mut RunStats {
        &mut self.stats
    }

    fn shown_rates(&self) -> ShownRates {
        ShownRates {
            published: !self.publishers.is_empty() && !self.is_publishing_stopped,
            delivered: self.deliveries_per_publish > 0,
            confirmed: self.all_publishers().any(Publisher::expects_acks),
        }
    }

    fn step(&mut self, wait_max: Duration) -> Result<(), BenchError> {
        self.wait(wait_max)?;
        let mut events = std::mem::take(&mut self.events);
        for event in events.drain(..) {
            // An event is a packed struct, so its fields are copied before use.
            let flags = event.flags;
            let data = event.data;
            let index = crate::numbers::to_usize(data.u64());
            let Some(link) = self.links.get_mut(index) else {
                continue;
            };
            if flags.intersects(EventFlags::IN | EventFlags::HUP | EventFlags::ERR) {
                link.read(&mut self.input, elapsed_nanos(self.epoch), &mut self.stats)?;
            }
            let is_writable = !link.is_write_blocked || flags.contains(EventFlags::OUT);
            if link.has_output() && is_writable {
                link.flush()?;
            }
            self.update_write_interest(index)?;
        }
        self.events = events;
        self.publish()
    }

    fn after_step(&mut self, activity: &Activity<Counts>) {
        if self.is_paused && activity.idle_for() >= IDLE_TIMEOUT {
            self.presumed_lost += self.outstanding_deliveries();
        }
    }
}

impl MqttEngine {
    pub(crate) fn new(
        links: Vec<Link>,
        deliveries_per_publish: u64,
        backlog_max: u64,
    ) -> Result<Self, BenchError> {
        let poll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        for (index, link) in (0..).zip(&links) {
            link.set_nonblocking()?;
            epoll::add(
                &poll,
                link.stream(),
                EventData::new_u64(index),
                EventFlags::IN,
            )?;
        }

        let publishers = links
            .iter()
            .enumerate()
            .filter(|(_, link)| link.publisher().is_some())
            .map(|(index, _)| index)
            .collect();
        Ok(Self {
            stats: RunStats::new(),
            publishers,
            first_publisher_position: 0,
            deliveries_per_publish,
            backlog_max,
            stored_deliveries: 0,
            presumed_lost: 0,
            is_paused: false,
            is_publishing_stopped: false,
            epoch: Instant::now(),
            poll,
            write_interest: vec![false; links.len()],
            links,
            events: Vec::with_capacity(EVENTS_PER_WAIT_MAX),
            input: vec![0; INPUT_BYTES],
        })
    }

    /// Creates an engine without subscribers. It expects no deliveries, so it never pauses.
    pub(crate) fn for_publishers(links: Vec<Link>) -> Result<Self, BenchError> {
        let deliveries_per_publish = 0;
        let unused_backlog_max = 1;
        Self::new(links, deliveries_per_publish, unused_backlog_max)
    }

    /// Stops publishing, and waits for all acknowledgements and deliveries. Gives up after
    /// `idle_timeout` without progress.
    pub(crate) fn wait_for_outstanding(
        &mut self,
        idle_timeout: Duration,
        progress: &mut Progress,
    ) -> Result<(), BenchError> {
        self.is_publishing_stopped = true;
        // Wait again for the deliveries that were presumed lost, so that `lost_count` includes
        // every delivery that never arrives.
        self.presumed_lost = 0;
        self.wait_for_all(idle_timeout, progress)
    }

    /// Waits for `deliveries` stored messages. Gives up after `idle_timeout` without progress.
    pub(crate) fn drain(
        &mut self,
        deliveries: u64,
        idle_timeout: Duration,
        progress: &mut Progress,
    ) -> Result<(), BenchError> {
        self.stored_deliveries = deliveries;
        for link in &mut self.links {
            link.handle_buffered(elapsed_nanos(self.epoch), &mut self.stats)?;
        }
        self.wait_for_all(idle_timeout, progress)
    }

    fn wait_for_all(
        &mut self,
        idle_timeout: Duration,
        progress: &mut Progress,
    ) -> Result<(), BenchError> {
        let target = Counts {
            delivered: self.expected_deliveries(),
            ..Counts::default()
        };
        progress.begin(
            self.shown_rates(),
            self.stats.counts(),
            StopCondition::CountsReached(target),
        );
        let mut activity = Activity::new(self.stats.counts());

        // The caller may have queued packets, such as a SUBSCRIBE.
        self.flush_all()?;
        while self.has_unfinished_work() {
            let time_left = idle_timeout.saturating_sub(activity.idle_for());
            if time_left.is_zero() {
                break;
            }
            self.step(time_left)?;
            activity.update(self.stats.counts());
            progress.show_rates(self.stats.counts());
        }
        progress.end();
        Ok(())
    }

    /// Returns the number of missing deliveries. Without subscribers, returns the number of
    /// unacknowledged publishes instead. Returns `None` for QoS 0 without subscribers, where a loss
    /// cannot be detected.
    pub(crate) fn lost_count(&self) -> Option<u64> {
        if self.deliveries_per_publish > 0 {
            Some(self.outstanding_deliveries())
        } else {
            let confirms = self.all_publishers().any(Publisher::expects_acks);
            confirms.then(|| self.unacknowledged())
        }
    }

    /// Returns the number of deliveries beyond the expected ones.
    pub(crate) fn extra_deliveries(&self) -> u64 {
        match self.deliveries_per_publish {
            0 => 0,
            _ => self
                .stats
                .delivered
                .saturating_sub(self.expected_deliveries()),
        }
    }

    /// Closes every connection normally.
    pub(crate) fn close(self) {
        Link::close_all(self.links);
    }

    fn all_publishers(&self) -> impl Iterator<Item = &Publisher> {
        self.links.iter().filter_map(Link::publisher)
    }

    /// Returns the number of expected deliveries, which excludes refused publishes.
    fn expected_deliveries(&self) -> u64 {
        (self.stats.published - self.stats.nacked) * self.deliveries_per_publish
            + self.stored_deliveries
    }

    /// Returns the number of deliveries that are still awaited.
    fn outstanding_deliveries(&self) -> u64 {
        self.expected_deliveries()
            .saturating_sub(self.stats.delivered + self.presumed_lost)
    }

    fn unacknowledged(&self) -> u64 {
        self.all_publishers().map(Publisher::outstanding).sum()
    }

    fn flush_all(&mut self) -> Result<(), BenchError> {
        for index in 0..self.links.len() {
            if let Some(link) = self
                .links
                .get_mut(index)
                .filter(|link| !link.is_write_blocked)
            {
                link.flush()?;
            }
            self.update_write_interest(index)?;
        }
        Ok(())
    }

    fn has_unfinished_work(&self) -> bool {
        self.outstanding_deliveries() > 0 || self.unacknowledged() > 0 || self.has_pending_output()
    }

    fn has_pending_output(&self) -> bool {
        self.links.iter().any(Link::has_output)
    }

    /// Sends one batch of messages from each publisher. Each call starts with a different
    /// publisher, for fairness.
    fn publish(&mut self) -> Result<(), BenchError> {
        let publisher_count = self.publishers.len();
        for offset in 0..publisher_count {
            let publish_allowance = self.publish_allowance();
            if publish_allowance == 0 {
                break;
            }
            let position = (self.first_publisher_position + offset) % publisher_count;
            let index = self.publishers.get(position).copied().unwrap_or_default();
            if let Some(link) = self
                .links
                .get_mut(index)
                .filter(|link| !link.is_write_blocked)
            {
                self.stats.published +=
                    link.publish(elapsed_nanos(self.epoch), publish_allowance)?;
                self.update_write_interest(index)?;
            }
        }
        self.first_publisher_position =
            self.first_publisher_position.wrapping_add(1) % publisher_count.max(1);
        Ok(())
    }

    /// Registers a socket for writability while it is blocked, and unregisters it afterwards.
    fn update_write_interest(&mut self, index: usize) -> Result<(), BenchError> {
        let (Some(link), Some(write_interest)) =
            (self.links.get(index), self.write_interest.get_mut(index))
        else {
            return Ok(());
        };
        if link.is_write_blocked != *write_interest {
            *write_interest = link.is_write_blocked;
            let mut flags = EventFlags::IN;
            flags.set(EventFlags::OUT, link.is_write_blocked);
            let data = EventData::new_u64(crate::numbers::to_u64(index));
            epoll::modify(&self.poll, link.stream(), data, flags)?;
        }
        Ok(())
    }

    /// Waits until a socket is ready, the next message is due, or `wait_max` has passed.
    fn wait(&mut self, wait_max: Duration) -> Result<(), BenchError> {
        let mut wait = self.time_until_publish(wait_max);
        if wait < PRECISE_WAIT_MAX && !wait.is_zero() {
            // `epoll_wait` counts in milliseconds, which would turn a steady rate into bursts.
            // `poll_for` counts in nanoseconds, so use it to wait for the epoll descriptor.
            poll_for(&mut [PollFd::new(&self.poll, PollFlags::IN)], wait)?;
            wait = Duration::ZERO;
        }
        let timeout = Timespec::try_from(wait).unwrap_or_default();
        self.events.clear();
        match epoll::wait(&self.poll, spare_capacity(&mut self.events), Some(&timeout)) {
            Ok(_) | Err(rustix::io::Errno::INTR) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    fn time_until_publish(&mut self, wait_max: Duration) -> Duration {
        let publish_allowance = self.publish_allowance();
        if publish_allowance == 0 {
            return wait_max;
        }
        let now = elapsed_nanos(self.epoch);
        let mut wait = wait_max;
        let links = self
            .publishers
            .iter()
            .filter_map(|index| self.links.get(*index));
        for link in links.filter(|link| !link.is_write_blocked) {
            let Some(publisher) = link.publisher() else {
                continue;
            };
            if publisher.sendable_count(now, publish_allowance) > 0 {
                return Duration::ZERO;
            }
            wait = limit_wait_to_due(wait, publisher.next_due(), now);
        }
        wait
    }

    /// Returns how many more messages may be published before deliveries must catch up. Publishers
    /// pause at `backlog_max` outstanding deliveries, and resume at half of that number.
    fn publish_allowance(&mut self) -> u64 {
        if self.is_publishing_stopped {
            return 0;
        }
        if self.deliveries_per_publish == 0 {
            return u64::MAX;
        }
        let outstanding_deliveries = self.outstanding_deliveries();
        self.is_paused = if self.is_paused {
            outstanding_deliveries > self.backlog_max / 2
        } else {
            outstanding_deliveries >= self.backlog_max
        };
        if self.is_paused {
            return 0;
        }
        (self.backlog_max - outstanding_deliveries).div_ceil(self.deliveries_per_publish)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn publishers_pause_at_the_backlog_and_go_on_at_half_of_it() {
        let mut engine = MqttEngine::new(Vec::new(), 2, 20).unwrap();
        engine.stats.published = 9;
        assert_eq!(engine.publish_allowance(), 1);
        engine.stats.published = 10;
        assert_eq!(engine.publish_allowance(), 0);
        engine.stats.delivered = 8;
        assert_eq!(engine.publish_allowance(), 0);
        engine.stats.delivered = 10;
        assert_eq!(engine.publish_allowance(), 5);
        assert_eq!(
            (engine.lost_count(), engine.extra_deliveries()),
            (Some(10), 0)
        );
        engine.stats.delivered = 23;
        assert_eq!(
            (engine.lost_count(), engine.extra_deliveries()),
            (Some(0), 3)
        );
        // Without subscribers, there is no limit.
        assert_eq!(
            MqttEngine::new(Vec::new(), 0, 1)
                .unwrap()
                .publish_allowance(),
            u64::MAX
        );
    }

    #[test]
    fn what_is_refused_or_given_up_is_not_waited_for() {
        let mut engine = MqttEngine::new(Vec::new(), 1, 20).unwrap();
        engine.stats.published = 20;
        assert_eq!(engine.publish_allowance(), 0);
        engine.stats.nacked = 5;
        engine.presumed_lost = 15;
        assert_eq!(engine.publish_allowance(), 20);
    }
}
