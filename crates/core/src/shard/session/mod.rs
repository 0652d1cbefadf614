//! MQTT sessions in a shard: handles their clients' requests.
//!
//! A session is a queue and has that queue's id, so the rules of queues apply to its entries. This
//! module adds client identifiers, subscriptions, packet identifiers and wills.

mod admission;
mod apply;
mod assign;
mod blocked;
mod bridge;
pub(crate) mod deleted_users;
mod deliver;
mod detached;
mod expiry;
mod fast_path;
mod handoff;
mod idle;
mod import;
pub(super) mod limits;
mod manage;
mod message;
mod open;
mod overtake;
mod patterns;
mod presence;
mod progress;
mod publish;
mod qos0;
mod replay;
mod restrict;
mod resume;
mod retain;
mod retained_marks;
mod settle;
mod share;
mod shared_entries;
mod story;
mod subscribe;
mod system;
mod system_events;
mod will;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use menzil_model::{ConnectionId, Map, Name, QueueId, Sequence};

use super::Shard;
use super::clients::Clients;
use super::queues::{QueueRef, Queues};
use crate::api::Context;
use crate::memory::SlotIndex;
use crate::mqtt::{
    DeliveryFlags, InFlightMessage, RetainedTopics, Session, SessionRequest, SessionTarget,
    SharedSubscriptions, SubscriptionTree, Translation, split_shared_filter,
};
use crate::queue::{Queue, StoredQueue};
use crate::topology::TrieScratch;

pub use assign::SharedStrategy;
pub(crate) use bridge::{
    Subscribers, has_retain_header, may_amqp_publish_to_topic, with_mqtt_metadata,
};
pub use limits::SessionQueueLimits;
pub use manage::{RetainedLevel, RetainedSlice, RetainedView, SessionSummary};
pub(crate) use message::message_with_amqp_fields;
pub use presence::{DepartureReason, PresenceEvent};
pub use replay::ReceiveLimits;
pub use restrict::{Permitted, SessionClient};
pub use resume::ResumedSessionClient;
pub use system::SessionStats;
pub use system_events::EventSubscriber;

pub use menzil_model::mqtt::SessionLimit;

/// The journal index for an output that waits for no commit.
const NO_WAIT: u64 = 0;

/// What happens to a session's will when its connection or the session ends.
#[derive(Clone, Copy, PartialEq)]
enum WillAction {
    Publish,
    Discard,
}

/// Settings and limits of MQTT sessions.
#[derive(Clone, Debug)]
pub struct SessionSettings {
    /// The exchange that receives MQTT publishes, and whose AMQP messages reach MQTT subscribers.
    pub exchange: String,
    /// Exchanges that a session may use instead of `exchange`.
    pub other_exchanges: Vec<Name>,
    /// Whether AMQP headers carry the publisher, topic and QoS of an MQTT message.
    pub sender_headers: bool,
    /// How topics are translated to routing keys and back.
    pub translation: Translation,
    /// The most ready messages in a session's queue.
    pub messages_max: u64,
    /// The most bytes of ready messages in a session's queue, including topics and properties.
    pub bytes_max: u64,
    /// What happens when a session exceeds `messages_max` or `bytes_max`.
    pub limit: SessionLimit,
    /// The most incoming QoS 2 messages that one client may have in flight.
    pub receive_max: u16,
    /// The most subscriptions of one session.
    pub subscriptions_max: usize,
    /// The most topics that may have a retained message.
    pub retained_max: u64,
    /// The most bytes of all retained messages.
    pub retained_bytes_max: u64,
    /// The maximum session expiry interval, in seconds.
    pub expiry_max: u32,
    /// Whether QoS 0 messages are queued for offline clients.
    pub queue_qos0: bool,
    /// Which member of a shared subscription gets a message.
    pub shared_strategy: SharedStrategy,
}

impl Default for SessionSettings {
    fn default() -> Self {
        Self {
            exchange: "amq.topic".to_owned(),
            other_exchanges: Vec::new(),
            sender_headers: false,
            translation: Translation::default(),
            messages_max: 100_000,
            bytes_max: 1 << 30,
            limit: SessionLimit::default(),
            receive_max: 1000,
            subscriptions_max: 10_000,
            retained_max: 10_000_000,
            retained_bytes_max: 4 << 30,
            expiry_max: u32::MAX,
            queue_qos0: false,
            shared_strategy: SharedStrategy::default(),
        }
    }
}

/// The MQTT state of a shard that is not specific to one session.
#[derive(Debug, Default)]
pub(crate) struct Sessions {
    /// Sessions by client identifier.
    clients: Map<Bytes, QueueId>,
    detached: detached::DetachedClients,
    /// The packet size limit and topic prefix of each session's client. Clients that have neither
    /// are not listed.
    receive_limits: BTreeMap<QueueId, ReceiveLimits>,
    /// The queue settings that all sessions share; created with the first session.
    queue_settings: Option<std::sync::Arc<crate::queue::Settings>>,
    tree: SubscriptionTree,
    scratch: TrieScratch,
    /// A buffer for the fast path's action for each session, reused between publishes.
    fast_path_actions: Vec<fast_path::FastPathAction>,
    pub(crate) retained: RetainedTopics,
    /// Limits the work that is spent on finding retained messages for new subscriptions.
    searches: retain::RetainedSearchLimiter,
    marks: retained_marks::RetainedMarks,
    /// The total size of the retained messages.
    pub(crate) retained_bytes: u64,
    /// The expiry time and topic of each retained message that expires.
    retained_expiry: BTreeSet<(u64, Bytes)>,
    /// The last value of each topic under `$SYS/`.
    system: BTreeMap<Box<str>, Box<str>>,
    /// The arrivals and departures of the current batch.
    presence_events: Vec<PresenceEvent>,
    /// Connections to close because their sessions exceeded a limit.
    pending_disconnects: Vec<ConnectionId>,
    /// For each client that has connected to a half-full session, the end of that backlog. A limit does
    /// not disconnect it before, because it could then never catch up.
    backlog_ends: Map<ConnectionId, Sequence>,
    /// The journal index of the last record that ended a session. Every CONNACK waits for its
    /// commit, because a CONNACK may report that the session is not present.
    ended_index: u64,
    /// The shared subscriptions, each of which is a group of sessions.
    groups: SharedSubscriptions,
    /// State for routing MQTT publishes through the AMQP exchange.
    bridge: bridge::ExchangeRoutingBuffers,
    /// Whether any session has had Redis patterns since startup.
    has_redis_patterns: bool,
    /// Whether any session has had per-topic permissions since startup.
    has_topic_rights: bool,
    pub(crate) qos0: qos0::Qos0Backlogs,
    /// The slot of the session whose client last connected, subscribed or left.
    last_changed: Option<SlotIndex>,
    /// For each connection that continued after a change of leader, the number of packets that the
    /// node with the client's socket has yet to send again.
    resent: Map<ConnectionId, progress::ResentInput>,
}

impl Shard {
    /// Handles a request from a session's client.
    pub(crate) fn handle_session_request(
        &mut self,
        cx: &mut Context<'_>,
        connection: ConnectionId,
        request: SessionRequest,
    ) {
        if let SessionRequest::Open(open) = request {
            self.open_session(cx, connection, &open);
            return;
        }
        let Some(session_ref) = self.clients.session_of(connection) else {
            // The connection is being closed; requests that were already under way are ignored.
            return;
        };

        match request {
            // This request was handled above.
            SessionRequest::Open(_) => {}
            // The client's topic permissions have changed.
            SessionRequest::Restrict(rights) => {
                let may_resume_shared = false;
                self.set_session_topic_rules(cx, session_ref, Some(rights), may_resume_shared);
            }
            SessionRequest::Leave { with_will, expiry } => {
                // An idle session can be stored in a compact form. Compacting the previously
                // changed session limits the memory in use when many clients arrive or leave at
                // once.
                self.compact_previous_session(session_ref.slot);
                let will_action = if with_will {
                    WillAction::Publish
                } else {
                    WillAction::Discard
                };
                let reason = if self.clients.is_closed_by_broker(connection) {
                    DepartureReason::ServerUnavailable
                } else {
                    DepartureReason::SocketClosed
                };
                self.disconnect_session(cx, connection, reason, will_action, expiry);
            }
            SessionRequest::Subscribe {
                packet_id,
                id,
                filters,
            } => {
                self.compact_previous_session(session_ref.slot);
                self.subscribe(cx, connection, session_ref, packet_id, id, filters);
            }
            SessionRequest::Unsubscribe { packet_id, filters } => {
                self.unsubscribe(cx, connection, session_ref, packet_id, filters);
            }
            SessionRequest::Acknowledge { packet_id } => {
                let is_qos1 = |message: &InFlightMessage| {
                    DeliveryFlags::from_sequence(message.sequence).qos == 1
                };
                self.settle_in_flight_packet(cx, connection, session_ref, packet_id, is_qos1);
            }
            SessionRequest::Received {
                packet_id,
                is_refused,
            } => self.handle_pubrec(cx, connection, session_ref, packet_id, is_refused),
            SessionRequest::Release { packet_id } => {
                self.handle_pubrel(cx, connection, session_ref, packet_id);
            }
            SessionRequest::Complete { packet_id } => {
                self.settle_in_flight_packet(cx, connection, session_ref, packet_id, |message| {
                    message.is_released
                });
            }
        }
    }

    /// Returns the number of topics that have a retained message.
    pub fn retained_count(&self) -> u64 {
        self.sessions.retained.len() as u64
    }

    /// Returns the number of subscriptions of all sessions.
    pub fn subscription_count(&self) -> u64 {
        self.sessions.tree.len() as u64
    }
}

impl SessionTarget {
    #[inline]
    fn session_ref(&self) -> QueueRef {
        QueueRef {
            id: self.session,
            slot: self.slot,
        }
    }
}

impl Queue {
    /// Returns a sequence above that of every entry that is in a session's queue now.
    fn sequence_after_last_entry(&self) -> Sequence {
        // This is the next sequence, taken without flags, time or pending entries.
        self.sequence_for_new_message(0, 0, 0)
    }
}

impl Clients {
    fn session_of(&self, connection: ConnectionId) -> Option<QueueRef> {
        self.connections.get(&connection)?.session
    }
}

impl Queues {
    fn find_session(&self, id: QueueId) -> Option<&Session> {
        self.by_id.get(&id)?.role.session()
    }

    fn session(&self, session_ref: QueueRef) -> Option<&Session> {
        self.by_id.get_by_ref(session_ref)?.role.session()
    }

    fn session_mut(&mut self, session_ref: QueueRef) -> Option<&mut Session> {
        self.by_id.get_by_ref_mut(session_ref)?.role.session_mut()
    }

    /// Whether changes to the session are written to the journal.
    fn is_session_durable(&self, session_ref: QueueRef) -> bool {
        match self.by_id.get_stored(session_ref.slot, session_ref.id) {
            Some(StoredQueue::Queue(queue)) => queue.definition.durable,
            Some(StoredQueue::Offline(session)) => session.durable,
            None => false,
        }
    }

    /// Like [`Queues::session`], but returns `None` for an offline session that is dormant.
    fn session_unless_offline_dormant(&self, session_ref: QueueRef) -> Option<&Session> {
        match self.by_id.get_stored(session_ref.slot, session_ref.id)? {
            StoredQueue::Queue(queue) => queue.role.session(),
            StoredQueue::Offline(_) => None,
        }
    }
}

impl Sessions {
    /// Whether a client must be disconnected because its session has refused a message.
    #[inline]
    pub(crate) fn has_pending_disconnects(&self) -> bool {
        !self.pending_disconnects.is_empty()
    }

    /// Asserts that in-flight entries are unacknowledged in their queue, that packet identifiers
    /// are unique, and that the subscription tree holds all subscriptions.
    pub(crate) fn check_invariants(
        &self,
        queues: &Queues,
        clients: &Clients,
        settings: &SessionSettings,
    ) {
        self.tree.check_invariants();
        self.retained.check_invariants();
        self.check_shared_subscriptions(queues, clients, settings);
        let mut subscriptions = 0;
        for (id, queue) in queues.by_id.iter() {
            let Some(session) = queue.role.session() else {
                continue;
            };
            assert_eq!(self.clients.get(&session.client_id), Some(id));
            let in_flight = &session.in_flight;
            in_flight.check_invariants(|sequence| queue.index.is_unacked(sequence));
            let messages = in_flight
                .iter()
                .filter(|message| !message.is_reservation())
                .count();
            assert_eq!(messages as u64, queue.index.unsettled_count());
            subscriptions += session
                .subscriptions
                .iter()
                .filter(|(filter, subscription)| {
                    split_shared_filter(filter).is_none() && !subscription.options.is_suspended()
                })
                .count();
            if let Some(client) = session.connection {
                let connection = clients.connections.get(&client.connection);
                let attached = connection.and_then(|connection| connection.session);
                assert_eq!(attached.map(|attached| attached.id), Some(*id));
                if let Some(session_ref) = attached {
                    // Delivery must have stopped for a reason. The time 0 keeps expiry from being
                    // that reason.
                    let stop = queues.session_stop_reason(clients, 0, &client, session_ref);
                    assert!(stop.is_some(), "a session has an entry and a client");
                }
            }
        }
        assert_eq!(self.tree.len(), subscriptions + self.groups.count());
    }
}
