//! The compact form of an MQTT session that has no messages, or that is offline and has only
//! messages that are in the journal.
//!
//! Invariant: the queue that is rebuilt from the compact form behaves like the one that it
//! replaced. Only spare capacity, cached routes and messages, and the arrival times of past entries
//! are lost.
//!
//! Most counters and times of such a *dormant* session are 0, so only the nonzero values are
//! stored. `Queue::visit_saved_fields` visits all of these fields in a fixed order, both to save
//! and to restore them.

mod entries;
mod publish;

use std::sync::Arc;

use bytes::Bytes;
use menzil_model::fact::{QueueDefinition, Will};
use menzil_model::wire::{Reader, Writer as _};
use menzil_model::{Name, QueueId, Table};

use self::entries::{DormantEntries, entries_max};
use super::{Queue, Settings};
use crate::memory::IndexMemoryBudget;
use crate::mqtt::{
    Session, SessionConnection, Subscriptions, TopicRights, checkpoint_bytes_of_empty_session,
};
use crate::statistics::DeliveryCounters;

/// An idle MQTT session, in place of its [`Queue`] and [`Session`].
#[derive(Debug)]
pub(crate) struct DormantSession {
    pub(crate) id: QueueId,
    pub(crate) durable: bool,
    client_id: Bytes,
    pub(crate) user: Name,
    pub(crate) rights: Option<Arc<TopicRights>>,
    will: Option<Box<Will>>,
    pub(crate) exchange: Option<Name>,
    client: Client,
    pub(crate) subscriptions: Subscriptions,
    pub(crate) settings: Arc<Settings>,
    /// The position and the value, as varints, of each number of the queue that is not 0.
    saved_fields: Box<[u8]>,
}

/// The state that depends on whether the client of a dormant session is connected.
#[derive(Debug)]
enum Client {
    Connected(SessionConnection),
    Offline {
        /// The queue's `next_sequence`, including the appended entries.
        next_sequence: u64,
        entries: Option<Box<DormantEntries>>,
    },
}

/// The number and the sizes of the messages that wait in a dormant session.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DormantBacklog {
    pub(crate) count: u64,
    pub(crate) body_bytes: u64,
    pub(crate) total_bytes: u64,
}

impl DormantSession {
    pub(crate) fn client_id(&self) -> &Bytes {
        &self.client_id
    }

    pub(crate) fn backlog(&self) -> DormantBacklog {
        self.entries().map_or_default(DormantEntries::backlog)
    }

    /// Returns the number of waiting messages that were delivered before.
    pub(crate) fn redelivered_count(&self) -> u64 {
        self.entries()
            .map_or(0, |entries| entries.redelivered_count.into())
    }

    /// Returns the size of the will, if the client has left.
    pub(crate) fn delayed_will_bytes(&self) -> u64 {
        match &self.will {
            Some(will) if !self.is_connected() => will.message.total_bytes(),
            Some(_) | None => 0,
        }
    }

    pub(crate) fn is_connected(&self) -> bool {
        matches!(self.client, Client::Connected(_))
    }

    fn entries(&self) -> Option<&DormantEntries> {
        match &self.client {
            Client::Connected(_) => None,
            Client::Offline { entries, .. } => entries.as_deref(),
        }
    }

    /// Checks the values that are read without a rebuild against the rebuilt queue; for tests.
    pub(super) fn check_invariants(&self, queue: &Queue) {
        let backlog = self.backlog();
        assert_eq!(backlog.count, queue.index.len());
        assert_eq!(backlog.body_bytes, queue.index.ready_bytes());
        assert_eq!(backlog.total_bytes, queue.index.ready_total_bytes());
        assert!(queue.index.all_items().all(|item| item.durable));
        assert_eq!(
            self.redelivered_count(),
            queue.index.handoff_entries().count() as u64
        );
        if let Client::Offline { next_sequence, .. } = self.client {
            assert_eq!(next_sequence, queue.next_sequence);
        }
    }

    /// Takes over the state of an idle session, whose queue the caller then drops. It must satisfy
    /// [`Queue::is_idle_session`].
    pub(super) fn take_from(queue: &mut Queue) -> Option<Self> {
        let mut saved_fields = Vec::with_capacity(128);
        let mut position = 0;
        queue.visit_saved_fields(&mut |number| {
            if *number != 0 {
                saved_fields.put_varint(position);
                saved_fields.put_varint(*number);
            }
            position += 1;
        });

        let client = match queue.role.session()?.connection {
            // Nothing would raise a lowered limit while the session is dormant.
            Some(connection) => Client::Connected(SessionConnection {
                in_flight_max: connection.receive_max,
                ..connection
            }),
            None => Client::Offline {
                next_sequence: queue.next_sequence,
                entries: DormantEntries::take_from(queue),
            },
        };
        let session = queue.role.session_mut()?;
        Some(Self {
            id: queue.definition.id,
            durable: queue.definition.durable,
            client_id: std::mem::take(&mut session.client_id),
            user: session.user.clone(),
            rights: session.rights.take(),
            will: session.state.will.take(),
            exchange: session.state.exchange.take(),
            client,
            subscriptions: std::mem::take(&mut session.subscriptions),
            settings: Arc::clone(&queue.settings),
            saved_fields: saved_fields.as_slice().into(),
        })
    }

    /// Rebuilds the session's queue.
    pub(super) fn to_queue(&self, page_entries: usize, budget: Arc<IndexMemoryBudget>) -> Queue {
        let mut session = Session::new(self.client_id.clone(), self.user.clone());
        session.rights.clone_from(&self.rights);
        session.state.will.clone_from(&self.will);
        session.state.exchange.clone_from(&self.exchange);
        if let Client::Connected(connection) = self.client {
            session.connection = Some(connection);
        }
        session.subscriptions = self.subscriptions.clone();

        let definition = QueueDefinition {
            id: self.id,
            name: Name::empty(),
            durable: self.durable,
            exclusive: false,
            auto_delete: false,
            arguments: Table::empty(),
        };
        let settings = Arc::clone(&self.settings);
        let mut queue =
            Queue::for_mqtt_session(definition, settings, session, page_entries, budget);

        let mut saved_fields = Reader::new(&self.saved_fields);
        let mut position = 0;
        let mut next_saved_position = saved_fields.varint().ok();
        queue.visit_saved_fields(&mut |number| {
            *number = 0;
            if next_saved_position == Some(position) {
                *number = saved_fields.varint().unwrap_or(0);
                next_saved_position = saved_fields.varint().ok();
            }
            position += 1;
        });
        if let Some(entries) = self.entries() {
            entries.restore(&mut queue);
        }
        queue
    }

    /// Estimates the size of the session in a checkpoint.
    pub(crate) fn checkpoint_bytes(&self) -> u64 {
        checkpoint_bytes_of_empty_session(
            &self.client_id,
            &self.subscriptions,
            self.will.as_deref(),
        ) + self.entries().map_or(0, DormantEntries::checkpoint_bytes)
    }
}

impl Queue {
    /// Whether this is an MQTT session whose whole state fits in a [`DormantSession`].
    pub(super) fn is_idle_session(&self) -> bool {
        // Every field is named, so that adding a field forces a decision about it here.
        let Self {
            role,
            index,
            consumers,
            message_groups,
            pending_dead_letters,
            deferred_requeues,
            refused_messages,
            deduplication_windows,
            annotations,
            // A dormant session keeps these.
            next_sequence: _,
            memory: _,
            counters: _,
            watermarks: _,
            delivery_counters: _,
            entries_at_start: _,
            timer: _,
            definition: _,
            settings: _,
            unused_since: _,
            commit_wait: _,
            // These are kept only if there are entries.
            arrival_second: _,
            arrivals: _,
            // These never change in a session.
            order: _,
            default_class: _,
            owner: _,
            has_exclusive_consumer: _,
            is_ending: _,
            is_ending_stored: _,
            controls: _,
            lag: _,
        } = self;
        let Some(session) = role.session() else {
            return false;
        };
        // The cursors are kept with the entries.
        let has_cursors = !session.retained_cursors.is_empty();
        let can_keep_entries = || {
            index.len() <= entries_max(self.definition.id, has_cursors)
                && index.head().is_some()
                && session.can_be_dormant_with_entries()
                && index.can_be_saved()
        };
        session.is_idle()
            && session.subscriptions.iter().count() <= SUBSCRIPTIONS_MAX
            && ((index.len() == 0 && !has_cursors) || can_keep_entries())
            && !index.is_reading_from_disk()
            && consumers.has_no_consumers()
            && message_groups.is_none()
            && pending_dead_letters.is_none()
            && deferred_requeues.is_none()
            && refused_messages.is_none()
            && deduplication_windows.is_none()
            && annotations.is_none()
    }

    /// Passes each counter, position and time of a session's queue to `visit`, in a fixed order.
    fn visit_saved_fields(&mut self, visit: &mut impl FnMut(&mut u64)) {
        let DeliveryCounters {
            no_ack,
            redelivered,
            get,
            get_no_ack,
            get_empty,
        } = &mut self.delivery_counters;
        for number in [no_ack, redelivered, get, get_no_ack, get_empty] {
            visit(number);
        }
        visit(&mut self.next_sequence);
        visit(&mut self.entries_at_start);
        visit(&mut self.unused_since);
        visit_time(&mut self.timer, visit);
        self.memory.visit_saved_fields(visit);
        self.counters.visit_saved_fields(visit);
        self.watermarks.visit_saved_fields(visit);
        self.commit_wait.visit_saved_fields(visit);
        if let Some(session) = self.role.session_mut() {
            visit_time(&mut session.due_at, visit);
            visit_time(&mut session.state.left_at, visit);
            session.visit_saved_fields(visit);
        }
    }
}

/// Passes an optional time to `visit` as a number: 0 for `None`, and otherwise the time plus 1.
fn visit_time(time: &mut Option<u64>, visit: &mut impl FnMut(&mut u64)) {
    let mut number = time.map_or(0, |at| at.saturating_add(1));
    visit(&mut number);
    *time = number.checked_sub(1);
}

/// A session with more subscriptions than this never becomes dormant, because rebuilding a session
/// copies them.
const SUBSCRIPTIONS_MAX: usize = 32;

#[cfg(test)]
mod tests {
    use menzil_model::ConnectionId;

    use super::*;
    use crate::memory::SlotIndex;
    use crate::mqtt::{Options, SubscriptionSettings};

    #[test]
    fn a_rebuilt_queue_equals_the_original() {
        let budget = IndexMemoryBudget::new(None, 1 << 20);
        let mut subscriptions = Subscriptions::default();
        let options = Options(1);
        subscriptions.insert("t".into(), SubscriptionSettings { options, id: 3 });
        let dormant = DormantSession {
            id: QueueId(7),
            durable: true,
            client_id: "client".into(),
            user: "user".into(),
            rights: None,
            will: None,
            exchange: Some("exchange".into()),
            client: Client::Connected(SessionConnection {
                connection: ConnectionId(5),
                slot: SlotIndex::from_position(2),
                receive_max: 20,
                in_flight_max: 20,
                bytes_max: 1000,
                repeats_refused: true,
            }),
            subscriptions,
            settings: Arc::default(),
            saved_fields: Box::default(),
        };
        // Each number is 0 in one round, and differs from all others in the rest.
        for round in 0..3 {
            let mut queue = dormant.to_queue(16, Arc::clone(&budget));
            let mut position = 0_u64;
            queue.visit_saved_fields(&mut |number| {
                position += 1;
                *number = if position % 3 == round {
                    0
                } else {
                    position.pow(5)
                };
            });
            let expected = format!("{queue:?}");
            let dormant = DormantSession::take_from(&mut queue).unwrap();
            let rebuilt = dormant.to_queue(16, Arc::clone(&budget));
            assert_eq!(format!("{rebuilt:?}"), expected);
        }
    }

    #[test]
    fn a_dormant_session_is_small() {
        assert!(size_of::<DormantSession>() <= 184);
    }
}
