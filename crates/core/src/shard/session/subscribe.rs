//! Handles the SUBSCRIBE and UNSUBSCRIBE packets of MQTT clients.

use std::collections::BTreeSet;

use bytes::Bytes;
use menzil_model::fact::{SessionChange, Subscription};
use menzil_model::{ConnectionId, Fact};

use super::progress::QUOTA_EXCEEDED;
use crate::api::Context;
use crate::mqtt::{Filter, SessionOutput, SharedSubscriptions, split_shared_filter};
use crate::shard::Shard;
use crate::shard::queues::QueueRef;

/// The most shared subscriptions per session. Each is checked whenever the client can accept more.
const SHARED_SUBSCRIPTIONS_MAX: usize = 256;

// Values of the Retain Handling option (MQTT 5.0 §3.8.3.1).
const SEND_RETAINED: u8 = 0;
const SEND_RETAINED_IF_NEW: u8 = 1;

/// The shared subscriptions counted so far while a SUBSCRIBE is processed.
struct SharedSubscriptionQuota {
    /// The filters of the session's shared subscriptions, including those accepted so far.
    joined: BTreeSet<Bytes>,
    /// The filters of the shared subscriptions whose queues must be created.
    to_create: BTreeSet<Bytes>,
    /// The number of queues that the virtual host's limit still allows.
    to_create_max: Option<u64>,
}

impl SharedSubscriptionQuota {
    /// Counts a shared subscription's filter. Returns false if it would exceed the session's limit
    /// on shared subscriptions or the virtual host's limit on queues.
    fn try_add_filter(&mut self, filter: &Bytes, groups: &SharedSubscriptions) -> bool {
        if self.joined.len() >= SHARED_SUBSCRIPTIONS_MAX && !self.joined.contains(filter) {
            return false;
        }
        let group = groups.get(filter);
        if group.is_none_or(|group| group.queue.is_none()) && !self.to_create.contains(filter) {
            let count = self.to_create.len() as u64;
            if self.to_create_max.is_some_and(|limit| count >= limit) {
                return false;
            }
            self.to_create.insert(filter.clone());
        }
        self.joined.insert(filter.clone());
        true
    }
}

impl Shard {
    /// Handles SUBSCRIBE. `id` is its subscription identifier, or 0 if it has none.
    pub(super) fn subscribe(
        &mut self,
        cx: &mut Context<'_>,
        connection: ConnectionId,
        session_ref: QueueRef,
        packet_id: u16,
        id: u32,
        filters: Vec<Filter>,
    ) {
        // After a change of leader, this can be a request that the previous leader already
        // executed.
        let is_repeated = self.count_subscription_request(connection);
        let to_create_max = self.remaining_queue_quota();
        let Some(session) = self.queues.session(session_ref) else {
            return;
        };
        let is_durable = self.queues.is_session_durable(session_ref);
        // Delivery may have stopped at a forbidden message, and a new filter can restart it.
        let may_be_stopped = session.revoked_below.0 > 0;

        let mut codes = Vec::with_capacity(filters.len());
        let mut facts = Vec::new();
        let mut retained_facts = Vec::new();
        let mut system_filters = Vec::new();
        let mut bytes = 0;
        let mut shared_quota = SharedSubscriptionQuota {
            joined: session
                .subscriptions
                .shared_subscription_filters()
                .cloned()
                .collect(),
            to_create: BTreeSet::new(),
            to_create_max,
        };
        let mut subscriptions_left = self
            .settings
            .sessions
            .subscriptions_max
            .saturating_sub(session.subscriptions.len());
        for Filter {
            filter,
            options,
            refused,
        } in filters
        {
            let options = options.without_reserved_bits();
            let is_new = session.subscriptions.get(&filter).is_none();
            if let Some(code) = refused {
                codes.push(code);
                continue;
            }
            // A new durable subscription enlarges checkpoints, so it must not use the space that is
            // reserved for a full disk.
            bytes += filter.len() as u64;
            let fits_on_disk = || cx.log.has_room(bytes) && cx.log.may_grow(filter.len() as u64);
            if is_new && (subscriptions_left == 0 || is_durable && !fits_on_disk()) {
                codes.push(QUOTA_EXCEEDED);
                continue;
            }
            let is_shared = split_shared_filter(&filter).is_some();
            if is_shared && !shared_quota.try_add_filter(&filter, &self.sessions.groups) {
                codes.push(QUOTA_EXCEEDED);
                continue;
            }
            if is_new {
                subscriptions_left -= 1;
            }
            codes.push(options.qos());

            let sends_retained = match options.retain_handling() {
                SEND_RETAINED => true,
                SEND_RETAINED_IF_NEW => is_new || is_repeated,
                _ => false,
            };
            if sends_retained {
                // A durable session still has the retained messages of the first execution.
                let has_retained = is_repeated && is_durable && !is_new;
                if !has_retained {
                    retained_facts.extend(self.sessions.retained_delivery_start_record(
                        session_ref.id,
                        &filter,
                        options,
                    ));
                }
                if filter.starts_with(b"$SYS/") {
                    system_filters.push(filter.clone());
                }
            }

            let subscription = Subscription {
                filter,
                options: options.0,
                id,
            };
            facts.push(Fact::Session {
                session: session_ref.id,
                change: SessionChange::Subscribed(subscription),
            });
        }

        facts.append(&mut retained_facts);
        let queues_index = self.create_missing_shared_queues(cx, &facts);
        let after = self
            .journal_subscription_facts(cx, session_ref, facts)
            .max(queues_index);
        self.sessions
            .handle_shared_member_connect(&mut self.queues, session_ref.id);
        let output = SessionOutput::Subscribed { packet_id, codes };
        cx.send_to_mqtt_client(connection, after, output);
        if may_be_stopped {
            self.queues.schedule_queue(session_ref.id);
        }

        for filter in system_filters {
            self.send_system_topics(cx, session_ref, &filter);
        }
        self.enqueue_more_retained_messages(cx, session_ref);
    }

    /// Handles UNSUBSCRIBE. The reply says for each filter whether the subscription existed.
    pub(super) fn unsubscribe(
        &mut self,
        cx: &mut Context<'_>,
        connection: ConnectionId,
        session_ref: QueueRef,
        packet_id: u16,
        filters: Vec<Bytes>,
    ) {
        let is_repeated = self.count_subscription_request(connection);
        let Some(session) = self.queues.session(session_ref) else {
            return;
        };
        let mut removed = BTreeSet::new();
        let mut were_there = Vec::with_capacity(filters.len());
        for filter in filters {
            let exists = session.subscriptions.get(&filter).is_some() && !removed.contains(&filter);
            if exists {
                removed.insert(filter);
            }
            // If the request is repeated, its first execution may have removed the subscription.
            were_there.push(exists || is_repeated);
        }

        let facts = self.facts_for_unsubscribe(session_ref, &removed);
        let after = self.journal_subscription_facts(cx, session_ref, facts);
        for filter in removed {
            self.leave_shared_subscription(cx, session_ref, &filter);
        }
        let output = SessionOutput::Unsubscribed {
            packet_id,
            were_there,
        };
        cx.send_to_mqtt_client(connection, after, output);
    }

    /// Applies the facts of one request. Returns the journal index that its reply waits for, or 0.
    fn journal_subscription_facts(
        &mut self,
        cx: &mut Context<'_>,
        session_ref: QueueRef,
        facts: Vec<Fact>,
    ) -> u64 {
        if facts.is_empty() {
            return 0;
        }
        let is_durable = self.queues.is_session_durable(session_ref);
        self.journal_and_apply(cx, Fact::Group(facts), is_durable)
    }
}
