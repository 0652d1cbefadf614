//! Handles the SUBSCRIBE and UNSUBSCRIBE packets of MQTT clients.

use std::collections::BTreeSet;

use bytes::Bytes;
use menzil_model::fact::{SessionChange, Subscription};
use menzil_model::{ConnectionId, Fact, QueueId};

use super::Sessions;
use super::progress::QUOTA_EXCEEDED;
use super::retained_marks::ExistingRetained;
use crate::api::{Context, Log};
use crate::mqtt::{
    Filter, Options, Session, SessionOutput, SharedSubscriptions, split_shared_filter,
};
use crate::shard::Shard;
use crate::shard::queues::QueueRef;

/// The most shared subscriptions per session. Each is checked whenever the client can accept more.
const SHARED_SUBSCRIPTIONS_MAX: usize = 256;

// Values of the Retain Handling option (MQTT 5.0 §3.8.3.1).
const SEND_RETAINED: u8 = 0;
const SEND_RETAINED_IF_NEW: u8 = 1;
pub(super) const SEND_NO_RETAINED: u8 = 2;

/// The shared subscriptions counted so far while a SUBSCRIBE is processed.
struct SharedSubscriptionQuota {
    /// The filters of the session's shared subscriptions, including those accepted so far.
    session_filters: BTreeSet<Bytes>,
    /// The filters of the shared subscriptions whose queues must be created.
    new_queue_filters: BTreeSet<Bytes>,
    /// The number of queues that the virtual host's limit still allows.
    new_queues_max: Option<u64>,
}

impl SharedSubscriptionQuota {
    fn new(session: &Session, new_queues_max: Option<u64>) -> Self {
        Self {
            session_filters: session
                .subscriptions
                .shared_subscription_filters()
                .cloned()
                .collect(),
            new_queue_filters: BTreeSet::new(),
            new_queues_max,
        }
    }

    /// Counts a shared subscription's filter. Returns false if it would exceed the session's limit
    /// on shared subscriptions or the virtual host's limit on queues.
    fn try_add_filter(&mut self, filter: &Bytes, groups: &SharedSubscriptions) -> bool {
        if self.session_filters.len() >= SHARED_SUBSCRIPTIONS_MAX
            && !self.session_filters.contains(filter)
        {
            return false;
        }
        let group = groups.get(filter);
        if group.is_none_or(|group| group.queue.is_none())
            && !self.new_queue_filters.contains(filter)
        {
            let count = self.new_queue_filters.len() as u64;
            if self.new_queues_max.is_some_and(|limit| count >= limit) {
                return false;
            }
            self.new_queue_filters.insert(filter.clone());
        }
        self.session_filters.insert(filter.clone());
        true
    }
}

/// Decides on the filters of one SUBSCRIBE, without changing the session.
struct SubscribePlanner<'a> {
    sessions: &'a Sessions,
    session: &'a Session,
    session_id: QueueId,
    subscription_id: u32,
    is_durable: bool,
    /// Whether the previous leader of the cluster has already executed this request.
    is_repeated: bool,
    subscriptions_left: usize,
    /// The total length of the filters that were checked against the quotas so far.
    filter_bytes: u64,
    shared_quota: SharedSubscriptionQuota,
}

/// The reply to a SUBSCRIBE, and the changes that it causes.
struct SubscribePlan {
    /// The SUBACK reason code of each filter.
    codes: Vec<u8>,
    /// The contents of the journal record that adds the subscriptions.
    facts: Vec<Fact>,
    /// The filters for which the current values of `$SYS/` topics are sent.
    system_filters: Vec<Bytes>,
    /// The filters that start a search for retained messages, or are new and decline it.
    retained_choices: Vec<(Bytes, ExistingRetained)>,
}

impl SubscribePlanner<'_> {
    fn plan(mut self, log: &dyn Log, filters: Vec<Filter>) -> SubscribePlan {
        let mut codes = Vec::with_capacity(filters.len());
        let mut facts = Vec::new();
        let mut retained_facts = Vec::new();
        let mut system_filters = Vec::new();
        let mut retained_choices = Vec::new();
        for Filter {
            filter,
            options,
            refused,
        } in filters
        {
            let options = options.without_reserved_bits();
            let is_new = self.session.subscriptions.get(&filter).is_none();
            if let Some(code) = refused {
                codes.push(code);
                continue;
            }
            if !self.try_use_quotas(log, &filter, is_new) {
                codes.push(QUOTA_EXCEEDED);
                continue;
            }
            codes.push(options.qos());

            if self.sends_retained(options, is_new) {
                if let Some(fact) = self.retained_delivery_fact(&filter, options, is_new) {
                    retained_facts.push(fact);
                    retained_choices.push((filter.clone(), ExistingRetained::Sent));
                }
                if filter.starts_with(b"$SYS/") {
                    system_filters.push(filter.clone());
                }
            } else if is_new {
                retained_choices.push((filter.clone(), ExistingRetained::Declined));
            }

            let subscription = Subscription {
                filter,
                options: options.0,
                id: self.subscription_id,
            };
            facts.push(Fact::Session {
                session: self.session_id,
                change: SessionChange::Subscribed(subscription),
            });
        }

        facts.append(&mut retained_facts);
        SubscribePlan {
            codes,
            facts,
            system_filters,
            retained_choices,
        }
    }

    /// Counts a filter against the limits on subscriptions, disk space and queues. Returns false if
    /// it would exceed one of them.
    fn try_use_quotas(&mut self, log: &dyn Log, filter: &Bytes, is_new: bool) -> bool {
        self.filter_bytes += filter.len() as u64;
        if is_new && self.subscriptions_left == 0 {
            return false;
        }

        // A new durable subscription enlarges checkpoints, so it must not use the space that is
        // reserved for a full disk.
        if is_new && self.is_durable {
            let fits_on_disk = log.has_room(self.filter_bytes) && log.may_grow(filter.len() as u64);
            if !fits_on_disk {
                return false;
            }
        }

        let is_shared = split_shared_filter(filter).is_some();
        if is_shared
            && !self
                .shared_quota
                .try_add_filter(filter, &self.sessions.groups)
        {
            return false;
        }
        if is_new {
            self.subscriptions_left -= 1;
        }
        true
    }

    fn sends_retained(&self, options: Options, is_new: bool) -> bool {
        match options.retain_handling() {
            SEND_RETAINED => true,
            SEND_RETAINED_IF_NEW => is_new || self.is_repeated,
            _ => false,
        }
    }

    /// Returns the fact that starts sending retained messages for a filter, if one is needed.
    fn retained_delivery_fact(
        &self,
        filter: &Bytes,
        options: Options,
        is_new: bool,
    ) -> Option<Fact> {
        // If the previous leader has executed this SUBSCRIBE, a durable session still has the
        // retained messages that were queued then, and a clean one got them when it resumed.
        let has_retained = self.is_repeated && !is_new;
        if has_retained {
            return None;
        }
        self.sessions
            .retained_delivery_start_record(self.session_id, filter, options, 0)
    }
}

impl Shard {
    /// Handles SUBSCRIBE. `subscription_id` is 0 if the packet has no subscription identifier.
    pub(super) fn subscribe(
        &mut self,
        cx: &mut Context<'_>,
        connection: ConnectionId,
        session_ref: QueueRef,
        packet_id: u16,
        subscription_id: u32,
        filters: Vec<Filter>,
    ) {
        let is_repeated = self.count_subscription_request(connection);
        let new_queues_max = self.remaining_queue_quota();
        let Some(session) = self.queues.session(session_ref) else {
            return;
        };
        let is_durable = self.queues.is_session_durable(session_ref);
        // If a permission was revoked, delivery may have stopped at a message that the client may
        // no longer read. A new filter can restart delivery.
        let may_be_stopped = session.revoked_below.0 > 0;

        let subscriptions_max = self.settings.sessions.subscriptions_max;
        let planner = SubscribePlanner {
            sessions: &self.sessions,
            session,
            session_id: session_ref.id,
            subscription_id,
            is_durable,
            is_repeated,
            subscriptions_left: subscriptions_max.saturating_sub(session.subscriptions.len()),
            filter_bytes: 0,
            shared_quota: SharedSubscriptionQuota::new(session, new_queues_max),
        };
        let SubscribePlan {
            codes,
            facts,
            system_filters,
            retained_choices,
        } = planner.plan(cx.log, filters);

        let queues_index = self.create_missing_shared_queues(cx, &facts);
        let after = self
            .journal_subscription_facts(cx, session_ref, facts)
            .max(queues_index);
        self.record_retained_choices(cx.log, session_ref, after, retained_choices);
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
