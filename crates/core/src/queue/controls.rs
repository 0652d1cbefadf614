//! The *delivery controls* of a queue: a pause, `delivery-rate`, `max-unacked`, and the node's limit on
//! waiting retries.
//!
//! Invariant: whatever takes an entry for a client checks [`Queue::allows_delivery`] before, and
//! calls [`Queue::charge_delivery_rate`] after. The fast paths skip a queue that has a control.

use super::rate::DeliverySchedule;
use super::retry_limit::RetryLimit;
use super::{Queue, Settings};

/// A control that can keep messages in a queue although consumers have capacity.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeliveryControl {
    /// An operator has paused the queue.
    Pause,
    /// `delivery-rate`.
    Rate,
    /// `max-unacked`.
    MaxUnacked,
    /// Memory is short, and too many of the queue's messages wait for a retry or a dead-letter target.
    WaitingRetries,
}

/// The state of a queue that has at least one control.
#[derive(Debug, Default)]
pub(crate) struct DeliveryControls {
    is_paused: bool,
    retry_limit: Option<RetryLimit>,
    schedule: Option<DeliverySchedule>,
    /// The unacknowledged entries of a shared subscription that are assigned to offline members.
    offline_assignment_count: u64,
    /// The unacknowledged deliveries of a shared subscription whose entries were removed before they
    /// were sent.
    removed_delivery_count: u64,
}

impl DeliveryControls {
    pub(super) fn for_settings(settings: &Settings) -> Option<Box<Self>> {
        settings.limits_deliveries().then(|| {
            Box::new(Self {
                schedule: settings.delivery_rate.map(DeliverySchedule::new),
                ..Self::default()
            })
        })
    }
}

impl Queue {
    #[inline]
    pub(crate) fn has_controls(&self) -> bool {
        self.controls.is_some()
    }

    pub(crate) fn is_paused(&self) -> bool {
        self.controls
            .as_ref()
            .is_some_and(|controls| controls.is_paused)
    }

    pub(crate) fn set_paused(&mut self, is_paused: bool) {
        self.controls.get_or_insert_default().is_paused = is_paused;
        self.drop_unused_controls();
    }

    pub(crate) fn retry_limit(&self) -> Option<RetryLimit> {
        self.controls.as_ref()?.retry_limit
    }

    pub(crate) fn set_retry_limit(&mut self, limit: Option<RetryLimit>) {
        self.controls.get_or_insert_default().retry_limit = limit;
        self.drop_unused_controls();
    }

    /// Whether a further waiting retry would exceed the node's limit.
    pub(crate) fn has_too_many_retries(&self) -> bool {
        self.retry_limit()
            .is_some_and(|limit| self.index.delayed_count() >= limit.count_max)
    }

    /// Returns how many further deliveries could wait for a retry within the node's limit.
    fn allowed_by_retries(&self) -> u64 {
        let used_count = self.index.delayed_count() + self.index.unsettled_count();
        self.retry_limit()
            .map_or(u64::MAX, |limit| limit.count_max.saturating_sub(used_count))
    }

    /// Adapts the controls to changed settings.
    pub(crate) fn update_controls(&mut self, now: u64) {
        let controls = self.controls.get_or_insert_default();
        match (&mut controls.schedule, self.settings.delivery_rate) {
            (Some(schedule), Some(rate)) => schedule.set_rate(rate, now),
            (schedule, rate) => *schedule = rate.map(DeliverySchedule::new),
        }
        self.drop_unused_controls();
    }

    fn drop_unused_controls(&mut self) {
        if !self.is_paused() && self.retry_limit().is_none() && !self.settings.limits_deliveries() {
            self.controls = None;
        }
    }

    #[inline]
    pub(crate) fn allows_delivery(&self) -> bool {
        !self.has_controls() || self.allowed_deliveries() > 0
    }

    /// Returns how many deliveries the controls are certain to allow now.
    #[inline(never)]
    pub(crate) fn allowed_deliveries(&self) -> u64 {
        if self.is_paused() {
            return 0;
        }
        let by_rate = self
            .schedule()
            .map_or(u64::MAX, |schedule| schedule.waits_until.is_none().into());
        by_rate
            .min(self.remaining_unacked())
            .min(self.allowed_by_retries())
    }

    /// Excludes entries of offline members from `max-unacked`. Returns whether that made room.
    pub(crate) fn set_offline_assignment_count(&mut self, count: u64) -> bool {
        self.controls.as_mut().is_some_and(|controls| {
            std::mem::replace(&mut controls.offline_assignment_count, count) < count
        })
    }

    /// Counts a delivery toward `max-unacked` although its entry is removed. Returns false if the queue
    /// has no such limit.
    pub(crate) fn try_count_removed_delivery(&mut self) -> bool {
        match (&mut self.controls, self.settings.unacked_max) {
            (Some(controls), Some(_)) => {
                controls.removed_delivery_count += 1;
                true
            }
            _ => false,
        }
    }

    pub(crate) fn settle_removed_delivery(&mut self) {
        if let Some(controls) = &mut self.controls {
            // The controls may have been replaced since the delivery.
            controls.removed_delivery_count = controls.removed_delivery_count.saturating_sub(1);
        }
    }

    fn remaining_unacked(&self) -> u64 {
        let (Some(limit), Some(controls)) = (self.settings.unacked_max, &self.controls) else {
            return u64::MAX;
        };
        // The index counts these entries as unacknowledged, but no client holds them.
        let returned = self.pending_dead_letter_count() + self.deferred_requeue_count();
        let held = self
            .index
            .unsettled_count()
            .saturating_sub(returned + controls.offline_assignment_count);
        limit.saturating_sub(held + controls.removed_delivery_count)
    }

    /// Returns the control that keeps ready messages waiting. The rate is not the reason if the
    /// consumers are slower than it.
    pub(crate) fn limiting_control(
        &self,
        has_idle_consumer: impl FnOnce() -> bool,
    ) -> Option<DeliveryControl> {
        if !self.has_controls() || self.index.ready_count() == 0 {
            return None;
        }
        if self.is_paused() {
            return Some(DeliveryControl::Pause);
        }
        if self.remaining_unacked() == 0 {
            return Some(DeliveryControl::MaxUnacked);
        }
        if self.allowed_by_retries() == 0 {
            return Some(DeliveryControl::WaitingRetries);
        }
        let schedule = self.schedule()?;
        let is_waiting = schedule.waits_until.is_some() || self.index.is_reading_from_disk();
        (is_waiting && (schedule.was_on_time || has_idle_consumer()))
            .then_some(DeliveryControl::Rate)
    }

    /// Counts a delivery against the rate. The queue must then be processed, which sets its timer.
    #[inline]
    pub(crate) fn charge_delivery_rate(&mut self, now: u64) {
        if let Some(schedule) = self.schedule_mut() {
            schedule.record_delivery(now);
        }
    }

    /// Returns when the rate allows the next delivery, or `None` if it allows one now.
    pub(crate) fn next_delivery_at(&self) -> Option<u64> {
        self.schedule()?.waits_until
    }

    /// Allows the next delivery if it is due.
    pub(crate) fn advance_delivery_schedule(&mut self, now: u64) {
        if let Some(schedule) = self.schedule_mut() {
            schedule.advance_to(now);
        }
    }

    /// Keeps a delivery that is due waiting a little longer.
    pub(crate) fn postpone_delivery(&mut self, now: u64) {
        if let Some(schedule) = self.schedule_mut() {
            schedule.postpone(now);
        }
    }

    /// Delays the next delivery by one interval, because the previous process or leader may just
    /// have made one.
    pub(super) fn restart_delivery_schedule(&mut self, now: u64) {
        if let Some(schedule) = self.schedule_mut() {
            schedule.restart(now);
        }
    }

    fn schedule(&self) -> Option<&DeliverySchedule> {
        self.controls.as_ref()?.schedule.as_ref()
    }

    #[inline]
    fn schedule_mut(&mut self) -> Option<&mut DeliverySchedule> {
        self.controls.as_mut()?.schedule.as_mut()
    }
}
