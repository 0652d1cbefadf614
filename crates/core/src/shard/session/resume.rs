//! Attaches a client to its session after a crash of the leader, on the same connection (ADR 0037).
//!
//! The client's socket is on its *entry node*, which reports what the client has in flight. The
//! client is *pending* until it is attached. Its *record* in the replicated log counts the packets
//! that were executed.
//!
//! Nothing that the client has in flight is sent again. If the queue entry of a delivery has
//! survived the crash, it is put back in flight. Otherwise the delivery's packet identifier is
//! reserved until the client completes the exchange. The session gets the retained messages that
//! it may have lost with its transient entries, as new deliveries.

use std::sync::Arc;

use menzil_model::{ConnectionId, Map, Name, Sequence};

use super::progress::ResentInput;
use crate::api::resume::{ChannelProgress, ChannelState, ClientId, ClientState};
use crate::api::{Context, Effects, Log};
use crate::mqtt::{
    ClientDelivery, ClientInFlight, DeliveryFlags, InFlightMessage, Session, SessionOwner,
    TopicRights,
};
use crate::queue::{QueueIndex, QueueItem};
use crate::shard::Shard;
use crate::shard::queues::{QueueRef, Queues};

/// The limit for the packet counts that an entry node reports. No real count gets this high, and
/// adding to a lower one cannot overflow.
const COUNT_MAX: u64 = 1 << 62;

/// A client whose login the new leader has verified.
#[derive(Clone, Debug)]
pub struct ResumedSessionClient<'a> {
    /// The client identifier.
    pub client_id: &'a [u8],
    /// The encoded owner of the session, as in [`crate::SessionOpen::user`].
    pub user: Name,
    /// The client's topic rules. `None` allows every topic.
    pub rights: Option<Arc<TopicRights>>,
    /// The client's packet counts and in-flight messages, as its entry node reports them.
    pub in_flight: &'a ClientInFlight,
}

impl Shard {
    /// Continues a pending MQTT client on a new connection, without CONNACK. It has no delivery
    /// credit until a [`crate::Command::Drained`] gives it some, so review its permissions first.
    ///
    /// # Errors
    /// Fails without changing anything if the client has no pending session, the session has
    /// another owner, the counts are invalid, or its missed retained messages are unknown.
    #[doc(hidden)]
    pub fn resume_session_client(
        &mut self,
        now: u64,
        connection: ConnectionId,
        client: ClientId,
        resumed: ResumedSessionClient<'_>,
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) -> Result<(), &'static str> {
        let cx = &mut Context { now, log, effects };
        let session_ref = self
            .pending_session_of(client)
            .and_then(|id| self.queues.by_id.ref_of(id))
            .ok_or("the session has ended, or another connection has taken it over")?;
        let is_owner = self.queues.session(session_ref).is_some_and(|session| {
            session.client_id == resumed.client_id
                && SessionOwner::is_same(&session.user, &resumed.user)
        });
        if !is_owner {
            return Err("the session belongs to another user");
        }

        let in_flight = resumed.in_flight;
        if in_flight.publishes.max(in_flight.requests) >= COUNT_MAX {
            return Err("the connection's state is invalid");
        }
        self.check_missed_retained(session_ref, in_flight.retained_mark)?;
        let cancel_notify = false;
        self.clients
            .open_connection(&self.settings, connection, resumed.user, cancel_notify);
        if let Some(open) = self.clients.connections.get_mut(&connection) {
            open.credit = 0;
        }

        self.attach_client_record(cx, connection, client, &client_state_of(in_flight));
        let resent = ResentInput {
            publishes: in_flight.resent_publishes,
            requests: in_flight.repeated_requests,
        };
        if resent != ResentInput::default() {
            self.sessions.resent.insert(connection, resent);
        }

        self.send_missed_retained_messages(cx, session_ref, in_flight.retained_mark);
        self.queues.recheck_queued_messages(session_ref);
        self.queues.restore_in_flight(session_ref, in_flight);
        // Attach the connection first. Otherwise a shared subscription that the topic rules deny
        // would take back the messages that the client has in flight.
        self.attach_connection(
            session_ref,
            connection,
            in_flight.receive_max,
            in_flight.repeats_refused,
        );
        let may_resume_shared = true;
        self.set_session_topic_rules(cx, session_ref, resumed.rights, may_resume_shared);
        self.start_session_deliveries(session_ref.id);
        self.delete_unclaimed_queues(cx);
        self.process_pending_work(cx);
        Ok(())
    }

    /// What a connection's client has in flight once it has received all output so far. The counts
    /// are 0, as in a new record.
    #[doc(hidden)]
    pub fn describe_session_client(&self, connection: ConnectionId) -> Option<ClientInFlight> {
        let session_ref = self.clients.session_of(connection)?;
        let queue = self.queues.by_id.get_by_ref(session_ref)?;
        let session = queue.role.session()?;
        let client = session.connection?;
        Some(ClientInFlight {
            receive_max: client.receive_max,
            repeats_refused: client.repeats_refused,
            deliveries: session
                .in_flight
                .iter()
                .map(InFlightMessage::as_client_delivery)
                .collect(),
            has_resent_all_pubrels: session
                .awaiting_pubcomp
                .iter()
                .all(|sequence| queue.index.is_unacked(*sequence)),
            incoming_qos2_ids: session.awaiting_pubrel.keys().copied().collect(),
            retained_mark: self.retained_mark_of_new_relay(queue),
            ..ClientInFlight::default()
        })
    }
}

impl Queues {
    /// Makes the in-flight state of an offline session agree with its client's.
    fn restore_in_flight(&mut self, session_ref: QueueRef, client: &ClientInFlight) {
        let Some(queue) = self.by_id.get_by_ref_mut(session_ref) else {
            return;
        };
        let Some(session) = queue.role.session_mut() else {
            return;
        };

        let index = &mut queue.index;
        for packet_id in &client.incoming_qos2_ids {
            // The journal index 0 means that the packet identifier is not in the journal.
            session.awaiting_pubrel.entry(*packet_id).or_insert(0);
        }
        let mut unmatched_deliveries: Map<u16, ClientDelivery> = client
            .deliveries
            .iter()
            .map(|delivery| (delivery.packet_id, *delivery))
            .collect();

        let mut completed = Vec::new();
        let mut not_held = Vec::new();
        let mut last_held = None;
        for item in possibly_sent_entries(session, index) {
            let sequence = item.sequence;
            let is_released = session.awaiting_pubcomp.contains(&item.sequence);
            let packet_id = session.in_flight.packet_id_of(sequence);
            let is_in_flight = unmatched_deliveries
                .get(&packet_id)
                .is_some_and(|delivery| {
                    delivery.qos == DeliveryFlags::from_sequence(sequence).qos
                        && (is_released || !delivery.is_released)
                });
            // An entry is released once the client has sent PUBREC. If its PUBREL was sent and the
            // client no longer has it in flight, the client has completed the exchange.
            let is_complete = is_released && client.has_resent_all_pubrels;
            if is_ordered_qos1(sequence) && !is_in_flight {
                not_held.push(sequence);
            }
            if !is_in_flight && !is_complete {
                continue;
            }
            if index.take_for_delivery(sequence).is_none() {
                continue;
            }
            if is_in_flight {
                if is_ordered_qos1(sequence) {
                    last_held = last_held.max(Some(sequence));
                }
                unmatched_deliveries.remove(&packet_id);
                session
                    .in_flight
                    .record_sent(sequence, item.extent.total_bytes, is_released);
            } else {
                session.awaiting_pubcomp.remove(&sequence);
                completed.push(sequence);
            }
        }

        // The client has received the entries before one that it holds, so it has acknowledged
        // those that it does not hold. Sending them again would put them after a newer message.
        for sequence in not_held {
            if last_held.is_some_and(|last| sequence < last)
                && index.take_for_delivery(sequence).is_some()
            {
                completed.push(sequence);
            }
        }

        // The client's remaining deliveries have no entry, so only their identifiers are reserved.
        for delivery in unmatched_deliveries.into_values() {
            session.in_flight.reserve_packet_id(delivery);
        }
        for sequence in completed {
            self.settle_in_session(session_ref, sequence);
        }
    }
}

/// Whether an entry has QoS 1 and is sent in the order of the queue on every connection. An entry of
/// a shared subscription can be sent early.
fn is_ordered_qos1(sequence: Sequence) -> bool {
    let flags = DeliveryFlags::from_sequence(sequence);
    flags.qos == 1 && !flags.shared
}

/// Returns the ready entries that the client may have received.
///
/// After a planned change of leader, these entries are listed in `in_flight_at_handoff`. After a
/// crash, only durable entries are left. They are delivered in order, after the journal has marked
/// them as delivered, and that mark makes them exempt from expiry.
fn possibly_sent_entries(session: &Session, index: &QueueIndex) -> Vec<QueueItem> {
    let listed = session.in_flight_at_handoff.iter();
    let marked = index
        .ready_items()
        .filter(|item| DeliveryFlags::from_sequence(item.sequence).qos > 0)
        .take_while(|item| item.durable && index.is_exempt_from_expiry(item));
    listed
        .filter_map(|sequence| index.find_ready_entry(*sequence))
        .chain(marked)
        .collect()
}

/// The counts from which the client's record continues. The entry node has answered all executed
/// publishes, so it needs none of their outcomes.
fn client_state_of(in_flight: &ClientInFlight) -> ClientState {
    let progress = ChannelProgress {
        publishes: in_flight.publishes,
        requests: in_flight.requests,
        ..ChannelProgress::default()
    };
    ClientState {
        channels_opened: 0,
        channels: vec![ChannelState {
            progress,
            ..ChannelState::default()
        }],
    }
}
