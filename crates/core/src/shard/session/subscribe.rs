//! SUBSCRIBE and UNSUBSCRIBE.

use std::collections::BTreeSet;

use bytes::Bytes;
use menzil_model::fact::{SessionChange, Subscription};
use menzil_model::{ConnectionId, Fact, QueueId};

use super::super::Shard;
use super::progress::QUOTA_EXCEEDED;
use crate::api::Context;
use crate::memory::SlotIndex;
use crate::mqtt::{Filter, SessionOutput, SharedSubscriptions, split_shared_filter};

/// The most shared subscriptions per session. Each is checked whenever the client can accept more.
const SHARED_SUBSCRIPTIONS_MAX: usize = 256;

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
    pub(super) fn subscribe(
        &mut self,
        cx: &mut Context<'_>,
        connection: ConnectionId,
        at: (QueueId, SlotIndex),
        packet_id: u16,
        id: u32,
        filters: Vec<Filter>,
    ) {
        let is_repeated = self.count_subscription_request(connection);
        let to_create_max = self.room_for_queues();
        let Some(session) = self.queues.session(at) else {
            return;
        };
        let may_be_stopped = session.revoked_below.0 > 0;
        let mut codes = Vec::with_capacity(filters.len());
        let mut facts = Vec::new();
        let mut wanted = Vec::new();
        let mut of_system = Vec::new();
        let mut bytes = 0;
        let mut shares = SharedSubscriptionQuota {
            joined: session
                .subscriptions
                .shared_subscription_filters()
                .cloned()
                .collect(),
            to_create: BTreeSet::new(),
            to_create_max,
        };
        let mut room = self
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
            let is_kept = self.queues.is_session_durable(at);
            let fits = || cx.log.has_room(bytes) && cx.log.may_grow(filter.len() as u64);
            if is_new && (room == 0 || is_kept && !fits())
                || split_shared_filter(&filter).is_some()
                    && !shares.try_add_filter(&filter, &self.sessions.groups)
            {
                codes.push(QUOTA_EXCEEDED);
                continue;
            }
            room -= usize::from(is_new);
            codes.push(options.qos());
            let handling = options.retain_handling();
            if handling == 0 || handling == 1 && (is_new || is_repeated) {
                // A durable session still has the retained messages of the first execution.
                let start = || {
                    self.sessions
                        .retained_delivery_start_record(at.0, &filter, options)
                };
                wanted.extend((is_new || !(is_repeated && is_kept)).then(start).flatten());
                of_system.extend(filter.starts_with(b"$SYS/").then(|| filter.clone()));
            }
            let subscription = Subscription {
                filter,
                options: options.0,
                id,
            };
            facts.push(Fact::Session {
                session: at.0,
                change: SessionChange::Subscribed(subscription),
            });
        }
        facts.append(&mut wanted);
        let made = self.create_missing_shared_queues(cx, &facts);
        let is_written = self.queues.is_session_durable(at);
        let after = match facts.len() {
            0 => 0,
            _ => self.journal_and_apply(cx, Fact::Group(facts), is_written),
        };
        let after = after.max(made);
        self.sessions
            .handle_shared_member_connect(&mut self.queues, at.0);
        let output = SessionOutput::Subscribed { packet_id, codes };
        cx.send_to_mqtt_client(connection, after, output);
        if may_be_stopped {
            self.queues.schedule_queue(at.0);
        }
        for filter in of_system {
            self.send_system_topics(cx, at, &filter);
        }
        self.enqueue_more_retained_messages(cx, at);
    }

    pub(super) fn unsubscribe(
        &mut self,
        cx: &mut Context<'_>,
        connection: ConnectionId,
        at: (QueueId, SlotIndex),
        packet_id: u16,
        filters: Vec<Bytes>,
    ) {
        let is_repeated = self.count_subscription_request(connection);
        let Some(session) = self.queues.session(at) else {
            return;
        };
        let mut gone = BTreeSet::new();
        let is_there = |filter: &Bytes| session.subscriptions.get(filter).is_some();
        let were_there = filters
            .into_iter()
            .map(|filter| is_there(&filter) && gone.insert(filter) || is_repeated)
            .collect();
        let facts = self.facts_for_unsubscribe(at, &gone);
        let is_written = self.queues.is_session_durable(at);
        let after = match facts.len() {
            0 => 0,
            _ => self.journal_and_apply(cx, Fact::Group(facts), is_written),
        };
        for filter in gone {
            self.leave_shared_subscription(cx, at, &filter);
        }
        let output = SessionOutput::Unsubscribed {
            packet_id,
            were_there,
        };
        cx.send_to_mqtt_client(connection, after, output);
    }
}
