//! Changes the limits of MQTT sessions in a running shard. A change drops no message by itself.

use std::num::NonZeroU32;
use std::sync::Arc;

use menzil_model::QueueId;

use crate::policy::effective_queue_settings;
use crate::shard::Shard;

/// The settings of [`SessionSettings`](super::SessionSettings) that can change after the start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SessionQueueLimits {
    /// The most messages that wait in a session or a shared subscription.
    pub messages_max: u64,
    /// The same in bytes.
    pub bytes_max: u64,
    /// Whether an offline session keeps QoS 0 messages.
    pub queue_qos0: bool,
    /// The longest expiry interval that a connecting client gets, in seconds.
    pub expiry_max: u32,
    /// See [`ShardRules::upgrades_qos`](crate::ShardRules::upgrades_qos).
    pub upgrades_qos: bool,
    /// The limit on the bytes in flight to a client that connects.
    pub in_flight_bytes_max: Option<NonZeroU32>,
}

/// The waiting messages of a session, as its limits count them.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SessionSize {
    pub(crate) count: u64,
    pub(crate) bytes: u64,
}

impl Shard {
    /// Gives one session the usual limits, raised to `floor` where they are lower. `None` removes them.
    pub(crate) fn set_limits_of_session(&mut self, id: QueueId, floor: Option<SessionSize>) {
        let mut settings = self.settings.sessions.queue_settings(&self.settings.rules);
        settings.length_max = floor.and_then(|floor| Some(settings.length_max?.max(floor.count)));
        settings.bytes_max = floor.and_then(|floor| Some(settings.bytes_max?.max(floor.bytes)));
        let is_changed = self.queues.by_id.inspect(id, |session| {
            session.settings.length_max != settings.length_max
                || session.settings.bytes_max != settings.bytes_max
        });
        if is_changed != Some(true) {
            return;
        }
        if let Some(session) = self.queues.by_id.get_mut(&id) {
            session.settings = Arc::new(settings);
        }
        self.topology.invalidate_routes();
    }

    /// Applies the limits to all sessions and shared subscriptions.
    #[doc(hidden)]
    pub fn set_session_limits(&mut self, limits: SessionQueueLimits) {
        self.settings.rules.upgrades_qos = limits.upgrades_qos;
        self.settings.rules.in_flight_bytes_max = limits.in_flight_bytes_max;
        let settings = &mut self.settings.sessions;
        settings.queue_qos0 = limits.queue_qos0;
        settings.expiry_max = limits.expiry_max;
        if settings.messages_max == limits.messages_max && settings.bytes_max == limits.bytes_max {
            return;
        }
        settings.messages_max = limits.messages_max;
        settings.bytes_max = limits.bytes_max;

        let queue_settings = Arc::new(settings.queue_settings(&self.settings.rules));
        self.queues.by_id.set_session_settings(&queue_settings);
        self.sessions.queue_settings = Some(queue_settings);
        for id in self.queues.by_id.non_dormant_ids() {
            if let Some(queue) = self.queues.by_id.get_mut(&id)
                && let Some(filter) = queue.role.shared_subscription_filter()
            {
                queue.definition.arguments = settings.shared_queue_arguments(filter);
                queue.settings =
                    Arc::new(effective_queue_settings(&queue.definition, &self.policies));
            }
        }
        self.keep_session_limits_suspended();
    }
}
