//! Checks the node's effects, in the order in which the shard produces them.
//!
//! An effect is output for a client, and the shard is the state of the virtual host. The oracle
//! compares each effect with its reference model, in which an entry is a message's place in one
//! queue.

use menzil_core::{ChannelKey, Effect, Output, Refusal, Reply};
use menzil_model::Message;

use super::Oracle;
use super::commands::RequeueKind;
use super::model::{Entry, Presence};
use crate::body;
use crate::topology::{QUEUES, QueueNumber, dead_letter_source, queue_number};

/// The class and method numbers of `tx.commit`.
const TX_COMMIT: (u16, u16) = (90, 20);

/// A delivery produced by the shard.
#[derive(Clone, Copy)]
struct Delivery<'a> {
    consumer: &'a [u8],
    key: ChannelKey,
    queue: Option<QueueNumber>,
    tag: u64,
    redelivered: bool,
    no_ack: bool,
}

impl Oracle {
    /// Checks an effect and updates the model.
    pub(crate) fn record_effect(&mut self, effect: &Effect) {
        let Effect::Channel { to, output, .. } = effect else {
            return;
        };
        match output {
            Output::Deliver {
                consumer_tag,
                delivery_tag,
                redelivered,
                message,
                properties: _,
            } => {
                let tag = consumer_tag.as_bytes();
                // Simulated clients use consumer tags of the form `queue|mode|counter`, where mode
                // `n` means `no_ack`.
                let mut parts = tag.split(|byte| *byte == b'|');
                let queue = parts.next().and_then(queue_number);
                let no_ack = parts.next() == Some(b"n");
                self.check_outgoing(
                    message,
                    &Delivery {
                        consumer: tag,
                        key: *to,
                        queue,
                        tag: delivery_tag.0,
                        redelivered: *redelivered,
                        no_ack,
                    },
                );
            }
            Output::GetOk {
                delivery_tag,
                redelivered,
                message,
                ..
            } => {
                let get = self
                    .channels
                    .get_mut(to)
                    .and_then(|channel| channel.gets.pop_front());
                let Some((queue, no_ack)) = get else {
                    return self.fail(format!("get-ok on {to:?}, which asked nothing"));
                };
                self.check_outgoing(
                    message,
                    &Delivery {
                        consumer: b"",
                        key: *to,
                        queue,
                        tag: delivery_tag.0,
                        redelivered: *redelivered,
                        no_ack,
                    },
                );
            }
            Output::Reply(Reply::GetEmpty) => self.check_get_empty(*to),
            Output::Return { message } => match number_of(message) {
                Ok(number) => {
                    self.update_channel(*to, |channel| channel.returned.push_back(number));
                }
                Err(violation) => self.fail(violation),
            },
            Output::Confirm { sequence, accepted } => self.apply_confirm(*to, *sequence, *accepted),
            Output::Refused { refusal, method } => {
                if *method == TX_COMMIT {
                    self.record_refused_commit(*to);
                }
                self.apply_refusal(*to, refusal);
            }
            Output::Reply(_) | Output::Cancelled { .. } | Output::Link(_) => {}
        }
    }

    /// Closes the channel on which the node refused a request, or its whole connection.
    fn apply_refusal(&mut self, key: ChannelKey, refusal: &Refusal) {
        self.update_channel(key, |channel| channel.is_refused = true);
        if refusal.is_hard() {
            return self.close_connection(key.connection);
        }
        let kind = match refusal {
            Refusal::NoRoom => RequeueKind::Released,
            Refusal::TransactionRefused => RequeueKind::Unknown,
            _ => RequeueKind::Failed,
        };
        self.close_channel(key, kind);
    }

    /// Checks the body of a delivered message and then the delivery.
    fn check_outgoing(&mut self, message: &Message, delivery: &Delivery<'_>) {
        let number = match number_of(message) {
            Ok(number) => number,
            Err(violation) => return self.fail(violation),
        };
        let body_bytes = message.body_bytes();
        let published_bytes = self.message(number).map(|model| model.length as u64);
        if published_bytes != Some(body_bytes) {
            return self.fail(format!(
                "message {number} is delivered with {body_bytes} bytes"
            ));
        }
        self.check_delivery(number, delivery);
    }

    fn check_delivery(&mut self, number: body::MessageNumber, delivery: &Delivery<'_>) {
        let Delivery {
            consumer,
            key,
            queue,
            tag,
            redelivered,
            ..
        } = *delivery;
        self.update_channel(key, |channel| {
            channel
                .in_flight
                .push_back((tag, queue, number, redelivered));
        });
        let Some(queue) = queue else { return };
        let name = QUEUES[queue].name;
        if self.queues[queue].is_removed(number) {
            return self.fail(format!(
                "resurrected: message {number} of queue {name} was settled for good and is \
                 delivered"
            ));
        }
        let Some(entry) = self.queues[queue].entries.get(&number).cloned() else {
            return self.fail(format!(
                "message {number} is delivered from queue {name}, where it never was"
            ));
        };
        let violation = self
            .dead_letter_violation(queue, number)
            .or_else(|| self.delivery_violation(queue, number, &entry, redelivered))
            .or_else(|| self.group_violation(queue, number, key, consumer));
        if let Some(violation) = violation {
            return self.fail(format!(
                "message {number} of queue {name}: {violation} ({entry:?})"
            ));
        }
        self.record_dead_letter(queue, number);
        if !entry.is_enqueued() {
            self.tally.delayed += 1;
        }
        self.mark_delivered(queue, number, delivery);
    }

    fn mark_delivered(
        &mut self,
        queue: QueueNumber,
        number: body::MessageNumber,
        delivery: &Delivery<'_>,
    ) {
        let Delivery {
            consumer,
            key,
            tag,
            no_ack,
            ..
        } = *delivery;
        if let Some(entry) = self.queues[queue].entries.get_mut(&number) {
            entry.was_sent = true;
            entry.was_sent_since_start = true;
            entry.delivered_on = Some(key);
            entry.consumer = consumer.to_vec();
        }
        if no_ack {
            self.settle(queue, number);
        } else {
            self.update_channel(key, |channel| {
                channel.unacknowledged.insert(tag, (queue, number));
            });
        }
    }

    /// Returns the reason why a delivery is invalid, if any.
    fn delivery_violation(
        &self,
        queue: QueueNumber,
        number: body::MessageNumber,
        entry: &Entry,
        redelivered: bool,
    ) -> Option<String> {
        if entry.is_settled {
            return Some("delivered after it was settled".to_owned());
        }
        if let Some(other) = entry.delivered_on {
            return Some(format!("doubled: it is still out on {other:?}"));
        }
        if let Some(due_at) = entry.not_before.filter(|at| *at > self.now) {
            return Some(format!("it came early: at {} and not {due_at}", self.now));
        }
        if entry.expires_at.is_some_and(|at| at < self.now) {
            return Some(format!("delivered at {} after it expired", self.now));
        }
        if let Some(violation) = self.redelivered_violation(queue, number, entry, redelivered) {
            return Some(violation);
        }
        if self.must_be_dropped(queue, number, entry) {
            return Some("the length limit dropped it, and it is delivered".to_owned());
        }
        self.find_skipped_message(queue, number)
            .map(|earlier| format!("overtook message {earlier}, which was ready before it"))
    }

    /// Returns the reason why the `redelivered` flag is wrong, if any.
    pub(super) fn redelivered_violation(
        &self,
        queue: QueueNumber,
        number: body::MessageNumber,
        entry: &Entry,
        redelivered: bool,
    ) -> Option<String> {
        // If a crash undid the dead-lettering, the message is dead-lettered again as a new entry.
        let is_recreated = self.find_source_queue(queue, number).is_some();
        let must_be_flagged = (entry.was_received && !is_recreated) || entry.was_sent_since_start;
        let may_be_flagged =
            entry.was_sent || (entry.may_be_redelivered && self.queues[queue].had_consumer);
        if must_be_flagged && !redelivered {
            return Some("it was delivered before and is not flagged".to_owned());
        }
        if redelivered && !may_be_flagged {
            return Some("it is flagged redelivered and never went out".to_owned());
        }
        None
    }

    /// Whether so many confirmed messages follow the entry that the length limit must have dropped
    /// it.
    pub(super) fn must_be_dropped(
        &self,
        queue: QueueNumber,
        number: body::MessageNumber,
        entry: &Entry,
    ) -> bool {
        let spec = QUEUES[queue];
        let Some(message) = self.message(number).filter(|message| message.is_acked()) else {
            return false;
        };
        // A queue with dead-lettering removes the excess only after the newer messages have
        // arrived.
        if spec.has_dead_letter_queues() {
            return false;
        }
        let has_limit = spec.length_max.is_some() || spec.bytes_max.is_some();
        let drops_oldest = has_limit && !spec.rejects_on_overflow;
        if !drops_oldest || entry.was_sent {
            return false;
        }

        let mut count = 0;
        let mut bytes = message.length as u64;
        for (other_number, other_entry) in &self.queues[queue].entries {
            let is_stored = other_entry.durable && other_entry.presence == Presence::Present;
            let stays_ready = !other_entry.was_sent && other_entry.expires_at.is_none();
            if !is_stored || !stays_ready {
                continue;
            }
            let Some(other) = self.message(*other_number) else {
                continue;
            };
            if other.is_acked() && other.sent_at > message.acked_at {
                count += 1;
                bytes += other.length as u64;
            }
        }
        spec.length_max.is_some_and(|max| count >= max)
            || spec.bytes_max.is_some_and(|max| count > 0 && bytes > max)
    }

    /// Finds a message that should have been delivered first: an earlier one from the same channel,
    /// or one with a higher priority.
    fn find_skipped_message(
        &self,
        queue: QueueNumber,
        number: body::MessageNumber,
    ) -> Option<body::MessageNumber> {
        if dead_letter_source(queue).is_some() || !QUEUES[queue].is_ordered() {
            return None;
        }
        let (group, priority) = self.ordering(queue, number)?;
        let comes_first = |other: body::MessageNumber| {
            self.ordering(queue, other)
                .is_some_and(|(other_group, other_priority)| {
                    let is_earlier = other < number && other_group == group;
                    other_priority > priority || (is_earlier && other_priority == priority)
                })
        };
        let has_priorities = QUEUES[queue].priority_max > 0;
        let end = if has_priorities { u64::MAX } else { number };
        let earlier = self.queues[queue]
            .entries
            .range(..end)
            .find(|(earlier, entry)| {
                entry.delivered_on.is_none()
                    && comes_first(**earlier)
                    && self.is_required(queue, **earlier)
            });
        earlier.map(|(earlier, _)| *earlier)
    }

    /// Returns a message's ordering key and its effective priority in `queue`.
    pub(super) fn ordering(
        &self,
        queue: QueueNumber,
        number: body::MessageNumber,
    ) -> Option<(OrderingKey, u8)> {
        let message = self.message(number)?;
        let priority = message.priority.min(QUEUES[queue].priority_max);
        let group_key = self.group_of(queue, number);
        Some(((message.publisher, group_key), priority))
    }

    /// Returns the message group of an entry, if its queue has message groups.
    fn group_of(&self, queue: QueueNumber, number: body::MessageNumber) -> Option<u8> {
        if !QUEUES[queue].is_grouped {
            return None;
        }
        self.message(number)?.group_key
    }

    /// Returns the other unacknowledged entries of the same message group.
    fn unacknowledged_in_group(
        &self,
        queue: QueueNumber,
        number: body::MessageNumber,
    ) -> impl Iterator<Item = (body::MessageNumber, &Entry)> {
        let group = self.group_of(queue, number);
        let entries = self.queues[queue]
            .entries
            .iter()
            .map(|(number, entry)| (*number, entry));
        entries.filter(move |(other, entry)| {
            group.is_some()
                && *other != number
                && entry.delivered_on.is_some()
                && self.group_of(queue, *other) == group
        })
    }

    /// Reports a violation if another consumer has an unacknowledged message of the same group.
    fn group_violation(
        &self,
        queue: QueueNumber,
        number: body::MessageNumber,
        key: ChannelKey,
        consumer: &[u8],
    ) -> Option<String> {
        // An empty consumer tag stands for `basic.get`, which never counts as the same consumer.
        let is_elsewhere = |entry: &Entry| {
            entry.delivered_on != Some(key) || consumer.is_empty() || entry.consumer != consumer
        };
        let (other, entry) = self
            .unacknowledged_in_group(queue, number)
            .find(|(_, entry)| is_elsewhere(entry))?;
        Some(format!(
            "message {other} of its group is out with another consumer ({entry:?})"
        ))
    }

    /// Checks that a queue which answered `basic.get-empty` has no message that it must deliver.
    fn check_get_empty(&mut self, key: ChannelKey) {
        let get = self
            .channels
            .get_mut(&key)
            .and_then(|channel| channel.gets.pop_front());
        let Some((Some(queue), _)) = get else { return };
        let lost = self.queues[queue]
            .entries
            .iter()
            .filter(|(_, entry)| entry.delivered_on.is_none() && entry.is_enqueued())
            .map(|(number, _)| *number)
            .find(|number| {
                self.is_required(queue, *number)
                    && self
                        .unacknowledged_in_group(queue, *number)
                        .next()
                        .is_none()
            });
        if let Some(number) = lost {
            let name = QUEUES[queue].name;
            self.fail(format!(
                "lost: queue {name} is empty and should hold message {number}"
            ));
        }
    }

    /// Applies an ack or a nack. After a nack, an atomically routed message is in no queue, but any
    /// other may be in some of its queues.
    fn apply_confirm(&mut self, key: ChannelKey, sequence: u64, accepted: bool) {
        let number = self.channels.get(&key).and_then(|channel| {
            let at = usize::try_from(sequence).ok()?.checked_sub(1)?;
            channel.published.get(at).copied().flatten()
        });
        let Some(number) = number else { return };
        if accepted {
            return self.record_resend_accepted(number);
        }
        let atomic = self
            .message(number)
            .is_some_and(|message| message.is_atomic);
        for queue in &mut self.queues {
            if atomic {
                queue.remove(number);
            } else if let Some(entry) = queue.entries.get_mut(&number) {
                entry.presence = Presence::Uncertain;
                entry.is_refused = true;
            }
        }
    }
}

/// The publishing client and channel, and the message group if the queue has groups. Messages with
/// the same key and priority keep their order.
pub(super) type OrderingKey = ((u64, u16), Option<u8>);

fn number_of(message: &Message) -> Result<body::MessageNumber, String> {
    let parts: Vec<_> = message.body_parts().collect();
    body::verify_body(&parts).map(|(number, _)| number)
}
