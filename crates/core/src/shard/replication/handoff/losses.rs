//! The messages that a handoff cannot carry: those in the queues of connections that must close,
//! and those that cannot be read from disk.

use std::collections::BTreeSet;
use std::sync::Arc;

use menzil_model::{ConnectionId, Message, Name, QueueId, Sequence};

use super::HandoffExport;
use super::state::{HandoffState, MovedQueue};
use crate::queue::Queue;
use crate::shard::Shard;

type EntryKeys = BTreeSet<(QueueId, Sequence)>;

impl Shard {
    /// Returns a queue that has messages, and is deleted if the broker closes these connections.
    #[doc(hidden)]
    pub fn find_backlog_ending_with(&self, closed: &BTreeSet<ConnectionId>) -> Option<Name> {
        if closed.is_empty() {
            return None;
        }
        self.queues
            .by_id
            .iter_non_dormant()
            .find(|queue| queue.index.has_entries_in_any_state() && self.ends_with(queue, closed))
            .map(|queue| queue.definition.name.clone())
    }

    fn ends_with(&self, queue: &Queue, closed: &BTreeSet<ConnectionId>) -> bool {
        if let Some(owner) = queue.owner {
            return closed.contains(&owner);
        }
        if queue.is_durable() {
            return false;
        }
        if let Some(session) = queue.role.session() {
            return session
                .connection
                .is_some_and(|client| closed.contains(&client.connection));
        }
        queue.definition.auto_delete
            && !queue.consumers.has_no_consumers()
            && queue.consumers.iter_all().all(|recipient| {
                self.clients
                    .consumers
                    .get_by_slot(recipient.slot, recipient.consumer)
                    .is_some_and(|consumer| closed.contains(&consumer.channel.connection))
            })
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
