//! The state of an MQTT session, apart from its queue, as a checkpoint stores it. A checkpoint
//! consists of *facts*, which have the form of journal records and recreate the state at recovery.

use std::collections::BTreeMap;

use bytes::Bytes;
use menzil_model::fact::{AssignedEntry, SessionChange, SessionState, Shift, Subscription, Will};
use menzil_model::{Fact, Name, QueueId, Sequence};

use super::session::{RetainedDeliveryCursor, Session};
use super::subscriptions::Subscriptions;

/// A snapshot of a session for a checkpoint.
#[derive(Debug)]
pub(crate) struct SessionSnapshot {
    client_id: Bytes,
    user: Name,
    durable: bool,
    state: SessionState,
    subscriptions: Vec<Subscription>,
    /// The packet identifiers of incoming QoS 2 messages that await PUBREL.
    awaiting_pubrel: Vec<u16>,
    /// The outgoing QoS 2 entries for which the client has sent PUBREC.
    awaiting_pubcomp: Vec<Sequence>,
    /// The offsets that are added to the packet identifiers of deliveries.
    shifts: Vec<Shift>,
    retained_cursors: Vec<(Bytes, RetainedDeliveryCursor)>,
    /// The entries that shared subscriptions assigned to the session, by the shared subscription's
    /// queue.
    shared_assignments: BTreeMap<QueueId, Vec<AssignedEntry>>,
}

impl SessionSnapshot {
    /// Takes a snapshot. If the session ends with its connection, only its will is durable.
    pub(crate) fn from_session(session: &Session, durable: bool) -> Self {
        let mut snapshot = Self {
            client_id: session.client_id.clone(),
            user: session.user.clone(),
            durable,
            state: session.state.clone(),
            subscriptions: Vec::new(),
            awaiting_pubrel: Vec::new(),
            awaiting_pubcomp: Vec::new(),
            shifts: Vec::new(),
            retained_cursors: Vec::new(),
            shared_assignments: BTreeMap::new(),
        };
        for (sequence, assignment) in &session.shared_assignments {
            if assignment.durable {
                let entries = snapshot
                    .shared_assignments
                    .entry(assignment.group)
                    .or_default();
                // `here` is the entry's position in the session's queue, and `there` is its
                // position in the shared subscription's queue.
                entries.push(AssignedEntry {
                    here: *sequence,
                    there: assignment.group_sequence,
                });
            }
        }
        if durable {
            snapshot.copy_durable_state(session);
        }
        snapshot
    }

    fn copy_durable_state(&mut self, session: &Session) {
        self.subscriptions = session
            .subscriptions
            .iter()
            .map(|(filter, settings)| Subscription {
                filter: filter.clone(),
                options: settings.options.0,
                id: settings.id,
            })
            .collect();
        // Omit QoS 2 packet identifiers that are not in the journal, whose index is 0, because
        // their PUBREL is not written to it either.
        self.awaiting_pubrel = session
            .awaiting_pubrel
            .iter()
            .filter(|(_, journal_index)| **journal_index > 0)
            .map(|(packet_id, _)| *packet_id)
            .collect();
        self.awaiting_pubcomp = session.awaiting_pubcomp.iter().copied().collect();
        self.shifts = session.in_flight.packet_id_offsets().to_vec();
        self.retained_cursors = session
            .retained_cursors
            .iter()
            .map(|(filter, cursor)| (filter.clone(), cursor.clone()))
            .collect();
    }

    pub(crate) fn clear_disconnect_time(&mut self) {
        self.state.left_at = None;
    }

    /// Passes the facts that recreate the session to `sink`.
    pub(crate) fn write_to_checkpoint(self, session: QueueId, sink: &mut dyn FnMut(&Fact)) {
        let mut put = |change| sink(&Fact::Session { session, change });
        put(SessionChange::Opened {
            client_id: self.client_id,
            user: self.user,
            durable: self.durable,
        });
        put(SessionChange::State(self.state));
        for subscription in self.subscriptions {
            put(SessionChange::Subscribed(subscription));
        }
        for packet_id in self.awaiting_pubrel {
            put(SessionChange::PacketReceived { packet_id });
        }
        for sequence in self.awaiting_pubcomp {
            put(SessionChange::DeliveryReceived { sequence });
        }
        if !self.shifts.is_empty() {
            put(SessionChange::Renumbered {
                shifts: self.shifts,
            });
        }
        for (filter, cursor) in self.retained_cursors {
            // This fact records the topic after which the subscription has yet to receive its
            // retained messages.
            put(SessionChange::RetainedBehind {
                filter,
                options: cursor.options.0,
                topic: cursor.resume_after,
            });
        }
    }

    /// Returns the journal records for the entries that shared subscriptions assigned to the
    /// session. They must be written after the queues of those subscriptions.
    pub(crate) fn take_shared_assignment_records(&mut self, session: QueueId) -> Vec<Fact> {
        std::mem::take(&mut self.shared_assignments)
            .into_iter()
            .map(|(group, entries)| Fact::Session {
                session,
                change: SessionChange::Lent { group, entries },
            })
            .collect()
    }
}

// The approximate encoding overhead of each item in a checkpoint.
const SESSION_OVERHEAD_BYTES: u64 = 64;
const WILL_OVERHEAD_BYTES: u64 = 64;
const SUBSCRIPTION_OVERHEAD_BYTES: usize = 16;
const CURSOR_OVERHEAD_BYTES: usize = 32;
const ENTRY_OVERHEAD_BYTES: usize = 16;

/// Estimates the size of a session in a checkpoint.
pub(crate) fn session_checkpoint_bytes(session: &Session) -> u64 {
    let entries = session.awaiting_pubrel.len()
        + session.awaiting_pubcomp.len()
        + session.shared_assignments.len()
        + session.in_flight.packet_id_offsets().len();
    let cursor_bytes: usize = session
        .retained_cursors
        .iter()
        .map(|(filter, cursor)| filter.len() + cursor.resume_after.len() + CURSOR_OVERHEAD_BYTES)
        .sum();
    let will = session.state.will.as_deref();
    (ENTRY_OVERHEAD_BYTES * entries + cursor_bytes) as u64
        + checkpoint_bytes_of_empty_session(&session.client_id, &session.subscriptions, will)
}

/// The part of [`session_checkpoint_bytes`] that does not depend on messages.
pub(crate) fn checkpoint_bytes_of_empty_session(
    client_id: &[u8],
    subscriptions: &Subscriptions,
    will: Option<&Will>,
) -> u64 {
    let filters: usize = subscriptions
        .filters()
        .map(|filter| filter.len() + SUBSCRIPTION_OVERHEAD_BYTES)
        .sum();
    let will = will.map_or(0, |will| will.message.total_bytes() + WILL_OVERHEAD_BYTES);
    (client_id.len() + filters) as u64 + will + SESSION_OVERHEAD_BYTES
}
