//! The messages that a handoff cannot carry: those in the queues of connections that must close,
//! and those that cannot be read from disk.

use std::collections::BTreeSet;
use std::sync::Arc;

use menzil_model::{ConnectionId, Message, Name, QueueId, Sequence};

use super::HandoffExport;
use super::state::{HandoffState, MovedQueue};
use crate::SessionOwner;
use crate::queue::Queue;
use crate::shard::Shard;

type EntryKeys = BTreeSet<(QueueId, Sequence)>;

/// A queue that is deleted when the broker closes its connections.
#[derive(Debug)]
pub struct TemporaryQueue {
    /// The queue's ID.
    pub id: QueueId,
    /// The queue's name.
    pub name: Name,
    /// Its owner, or the connections of its consumers.
    pub connections: Vec<ConnectionId>,
    /// The number of ready, unacknowledged and delayed messages.
    pub messages: u64,
    /// The oldest entry in memory. It changes as long as the consumers make progress.
    pub oldest: Option<Sequence>,
}

/// Counts the messages that are deleted with certain queues.
#[derive(Debug, Default)]
pub(crate) struct LossCounter {
    queues: BTreeSet<QueueId>,
    messages: u64,
}

impl LossCounter {
    pub(crate) fn on_queue_deleted(&mut self, queue: &Queue) {
        if self.queues.remove(&queue.definition.id) {
            self.messages += queue.index.len();
        }
    }
}

impl Shard {
    /// Returns the queues that are deleted if the broker closes these connections, and the clean sessions of
    /// bridges, which never move.
    #[doc(hidden)]
    pub fn temporary_queues(&self, closed: &BTreeSet<ConnectionId>) -> Vec<TemporaryQueue> {
        let bridge = SessionOwner::bridge().encode();
        let describe = |queue: &Queue| {
            let connections = self.connections_keeping(queue);
            let is_bridge = queue
                .role
                .session()
                .is_some_and(|session| session.user == bridge);
            let is_deleted = !connections.is_empty()
                && (is_bridge || connections.iter().all(|id| closed.contains(id)));
            is_deleted.then(|| TemporaryQueue {
                id: queue.definition.id,
                name: queue.definition.name.clone(),
                connections,
                messages: queue.index.len(),
                oldest: queue.index.oldest_sequence_in_memory(),
            })
        };
        self.queues
            .by_id
            .iter_non_dormant()
            .filter_map(describe)
            .collect()
    }

    /// Begins to count the messages that are deleted with these queues.
    #[doc(hidden)]
    pub fn begin_loss_count(&mut self, queues: &[TemporaryQueue]) {
        self.loss_counter = LossCounter {
            queues: queues.iter().map(|queue| queue.id).collect(),
            messages: 0,
        };
    }

    /// Returns the number of messages that were deleted since [`Shard::begin_loss_count`].
    #[doc(hidden)]
    pub fn end_loss_count(&mut self) -> u64 {
        std::mem::take(&mut self.loss_counter).messages
    }

    /// Returns the connections that keep a queue from being deleted, if it depends on any.
    fn connections_keeping(&self, queue: &Queue) -> Vec<ConnectionId> {
        if let Some(owner) = queue.owner {
            return vec![owner];
        }
        if queue.is_durable() {
            return Vec::new();
        }
        if let Some(session) = queue.role.session() {
            return session
                .connection
                .iter()
                .map(|client| client.connection)
                .collect();
        }
        if !queue.definition.auto_delete || queue.is_paused() || self.has_link_consumer(queue) {
            return Vec::new();
        }
        let consumers = &self.clients.consumers;
        queue
            .consumers
            .iter_all()
            .map(|recipient| {
                let consumer = consumers.get_by_slot(recipient.slot, recipient.consumer)?;
                Some(consumer.channel.connection)
            })
            .collect::<Option<_>>()
            .unwrap_or_default()
    }
}

impl HandoffExport {
    /// Removes the entries whose messages are missing from `read`, and returns their number. It
    /// completes `read` with unused empty messages, so that [`HandoffExport::encode`] succeeds.
    #[doc(hidden)]
    pub fn remove_unreadable(&mut self, read: &mut Vec<(Sequence, Option<Arc<Message>>)>) -> usize {
        read.retain(|(_, message)| message.is_some());
        let requests = self.pending_disk_reads();
        if read.len() == requests.len() {
            return 0;
        }
        let mut missing: BTreeSet<_> = requests.iter().map(|request| request.sequence).collect();
        for (position, _) in read.iter() {
            missing.remove(position);
        }

        let mut removed = EntryKeys::new();
        for queue in &self.state.queues {
            for entry in &queue.entries {
                if let Some(position) = entry.message_position
                    && missing.contains(&Sequence(position as u64))
                {
                    removed.insert((queue.id, entry.sequence));
                }
            }
        }
        for queue in &mut self.state.queues {
            remove_entries(queue, &removed);
        }
        detach_deliveries(&mut self.state, &removed);

        let empty = Arc::new(Message::copied(b"", b"", b"", b""));
        for position in missing {
            read.push((position, Some(Arc::clone(&empty))));
        }
        removed.len()
    }
}

fn remove_entries(queue: &mut MovedQueue, removed: &EntryKeys) {
    let id = queue.id;
    let is_kept = |sequence: &Sequence| !removed.contains(&(id, *sequence));
    queue.entries.retain(|entry| is_kept(&entry.sequence));
    queue
        .journaled_dead_letters
        .retain(|(sequence, _)| is_kept(sequence));
    queue
        .transient_dead_letters
        .retain(|(sequence, _)| is_kept(sequence));
    if let Some(session) = &mut queue.session {
        session.in_flight.retain(|sequence, _| is_kept(sequence));
        session.awaiting_pubcomp.retain(is_kept);
        session.shared_assignments.retain(|sequence, assignment| {
            is_kept(sequence) && !removed.contains(&(assignment.group, assignment.group_sequence))
        });
    }
}

/// Treats the deliveries of removed entries like those from a deleted queue, so that clients can
/// still settle their tags.
fn detach_deliveries(state: &mut HandoffState, removed: &EntryKeys) {
    let unused_queue = QueueId(state.next_queue_id);
    state.next_queue_id += 1;
    let channels = state
        .connections
        .iter_mut()
        .flat_map(|connection| connection.channels.values_mut());
    for channel in channels {
        let uncommitted = channel
            .transaction
            .iter_mut()
            .flat_map(|transaction| &mut transaction.settlements)
            .map(|(delivery, _)| delivery);
        for delivery in channel.deliveries.iter_mut().chain(uncommitted) {
            if removed.contains(&(delivery.queue, delivery.sequence)) {
                delivery.queue = unused_queue;
                delivery.consumer = None;
            }
        }
    }
}
