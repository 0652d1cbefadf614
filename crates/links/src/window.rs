//! The messages that a link has received and not yet seen confirmed, in their order.
//!
//! Invariants: a message leaves the window only when the destination has accepted it, or when the
//! link drops it. A *refusal* is a nack, or the return of an unroutable message that is not
//! dropped. After a refusal, nothing is sent until [`Window::retry`], which starts again with the
//! oldest message.
//!
//! An entry has three numbers. Its *tag* is the source's delivery tag, its *position* counts all
//! entries that were ever added, and its *sequence* is the destination's publish sequence number.
//! An entry is *done* once its message is confirmed or dropped.

use std::collections::VecDeque;

use bytes::Bytes;
use menzil_core::Publish;
use menzil_core::forwarding::RESENT;
use menzil_model::Properties;

/// A batch ends with the message that brings it to this size.
const BATCH_BYTES_MAX: u64 = 256 << 10;

pub(crate) struct Window {
    entries: VecDeque<Entry>,
    /// The link's prefetch count.
    count_max: usize,
    bytes: u64,
    /// The position of the first entry, which is also the number of entries that were removed.
    first_position: u64,
    /// The position of the next entry to send.
    send_position: u64,
    /// The position from which entries are never sent, so that their bodies are not kept. It is
    /// `u64::MAX` until [`Window::close`] is called.
    closed_position: u64,
    /// The entry's position for each sequence from `first_sequence` on, or `None` once that
    /// sequence is confirmed.
    sent: VecDeque<Option<u64>>,
    first_sequence: u64,
    in_flight: usize,
    /// The limit on unconfirmed publishes. It is 1 after a refusal and grows with each confirm, so
    /// that few messages overtake a refused one.
    in_flight_max: usize,
    /// The value up to which `in_flight_max` grows.
    concurrency: usize,
    /// The delivery tags of the last entry that has left, and of the last that was sent.
    done_tag: u64,
    sent_tag: u64,
    pub(crate) refusal: Option<Refusal>,
    /// Returned messages that were dropped since the forwarder last took this count.
    pub(crate) dropped: u64,
}

/// Why the destination did not take a message.
pub(crate) enum Refusal {
    Rejected,
    /// The message was returned. The fields are its exchange and its routing key.
    Unroutable(String, String),
}

struct Entry {
    tag: u64,
    /// The message's identifier, if the source gives one. The bit [`RESENT`] is set once the
    /// message may have been sent before.
    id: u64,
    /// The message, or `None` once the entry is done.
    message: Option<Publish>,
    returned: Option<ReturnOutcome>,
}

/// What becomes of a returned message when its confirm arrives.
#[derive(Clone, Copy)]
enum ReturnOutcome {
    Resent,
    Dropped,
}

impl Window {
    pub(crate) fn new(count_max: usize) -> Self {
        Self {
            entries: VecDeque::new(),
            count_max,
            bytes: 0,
            first_position: 0,
            send_position: 0,
            closed_position: u64::MAX,
            sent: VecDeque::new(),
            first_sequence: 1,
            in_flight: 0,
            in_flight_max: count_max,
            concurrency: count_max,
            done_tag: 0,
            sent_tag: 0,
            refusal: None,
            dropped: 0,
        }
    }

    /// Limits the unconfirmed publishes to fewer than the prefetch count.
    pub(crate) fn limit_concurrency(&mut self, concurrency: usize) {
        self.concurrency = concurrency;
        self.in_flight_max = concurrency;
    }

    /// Returns the message of an unconfirmed publish, if no earlier message is left.
    pub(crate) fn message_if_oldest(&self, sequence: u64) -> Option<&Publish> {
        let tag = self.tag_of(sequence)?;
        let oldest = self.entries.front().filter(|entry| entry.tag == tag)?;
        oldest.message.as_ref()
    }

    /// Returns the delivery tag of an unconfirmed publish.
    pub(crate) fn tag_of(&self, sequence: u64) -> Option<u64> {
        let index = usize::try_from(sequence.checked_sub(self.first_sequence)?).ok()?;
        let position = (*self.sent.get(index)?)?;
        let index = usize::try_from(position - self.first_position).ok()?;
        Some(self.entries.get(index)?.tag)
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Whether the source may be read. This is still true at exactly the prefetch count, so that
    /// the link keeps reading and notices if the source disconnects.
    pub(crate) fn has_capacity(&self) -> bool {
        self.entries.len() <= self.count_max
    }

    /// Returns the size of the messages.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn in_flight(&self) -> usize {
        self.in_flight
    }

    /// Whether [`Window::take_unsent`] may return any messages.
    pub(crate) fn can_send(&self) -> bool {
        self.refusal.is_none()
            && self.in_flight < self.in_flight_max
            && self.send_position < self.closed_position.min(self.end_position())
    }

    /// Leaves all later deliveries unsent and unacknowledged.
    pub(crate) fn close(&mut self) {
        self.closed_position = self.closed_position.min(self.end_position());
    }

    /// Whether only the deliveries after [`Window::close`] are left.
    pub(crate) fn is_drained(&self) -> bool {
        self.first_position >= self.closed_position
    }

    /// Adds a delivery. If `message` is `None`, the link has dropped it, and it only needs to be
    /// acknowledged.
    pub(crate) fn push(&mut self, tag: u64, id: u64, mut message: Option<Publish>) {
        let is_closed = self.closed_position != u64::MAX;
        if is_closed && let Some(message) = &mut message {
            // The message will never be sent, so free its content. The properties must go too,
            // because they can share their buffer with the body.
            message.properties = Bytes::new();
            message.body.clear();
        }
        self.bytes += message.as_ref().map_or(0, message_bytes);
        self.entries.push_back(Entry {
            tag,
            id,
            message,
            returned: None,
        });
        self.remove_done_entries();
    }

    /// The next messages to publish, which do not count as sent.
    pub(crate) fn peek_unsent(&self, count_max: usize) -> Vec<&Publish> {
        let first = usize::try_from(self.send_position - self.first_position).unwrap_or(usize::MAX);
        let entries = self.entries.iter().skip(first);
        entries
            .filter_map(|entry| entry.message.as_ref())
            .take(count_max)
            .collect()
    }

    /// The next messages to publish, which count as sent, and their identifiers.
    pub(crate) fn take_unsent(&mut self, count_max: usize) -> (Vec<&Publish>, Vec<u64>) {
        let mut batch = Vec::new();
        let mut ids = Vec::new();
        let mut bytes = 0;
        if !self.can_send() {
            return (batch, ids);
        }
        let count_max = count_max.min(self.in_flight_max - self.in_flight);
        let first = usize::try_from(self.send_position - self.first_position).unwrap_or(usize::MAX);
        for entry in self.entries.iter_mut().skip(first) {
            let is_batch_full = batch.len() == count_max || bytes >= BATCH_BYTES_MAX;
            if is_batch_full || self.send_position >= self.closed_position {
                break;
            }
            if let Some(message) = &entry.message {
                ids.push(entry.id);
                entry.id |= RESENT;
                bytes += message_bytes(message);
                batch.push(message);
                self.sent_tag = self.sent_tag.max(entry.tag);
                self.sent.push_back(Some(self.send_position));
                self.in_flight += 1;
            }
            self.send_position += 1;
        }
        (batch, ids)
    }

    /// Applies a confirm. Returns the number of messages that the destination has newly accepted.
    pub(crate) fn confirm(&mut self, sequence: u64, multiple: bool, is_accepted: bool) -> u64 {
        // In AMQP, sequence 0 with `multiple` covers all outstanding publishes.
        let last = if multiple && sequence == 0 {
            u64::MAX
        } else {
            sequence
        };
        let Some(last) = last.checked_sub(self.first_sequence) else {
            return 0;
        };
        let last = usize::try_from(last).unwrap_or(usize::MAX);
        let end = self.sent.len().min(last.saturating_add(1));
        let mut accepted_count = 0;
        let first = if multiple { 0 } else { last };
        for index in first..end {
            let Some(position) = self.sent.get_mut(index).and_then(Option::take) else {
                continue;
            };
            self.in_flight -= 1;
            let Some(entry) = self.entry_mut(position) else {
                continue;
            };
            let is_dropped = match (entry.returned.take(), is_accepted) {
                (None, true) => false,
                (Some(ReturnOutcome::Dropped), _) => true,
                (Some(ReturnOutcome::Resent), _) | (None, false) => {
                    self.refusal.get_or_insert(Refusal::Rejected);
                    continue;
                }
            };
            if let Some(message) = entry.message.take() {
                self.bytes -= message_bytes(&message);
                self.in_flight_max = self.concurrency.min(self.in_flight_max + 1);
                if is_dropped {
                    self.dropped += 1;
                } else {
                    accepted_count += 1;
                }
            }
        }

        while self.sent.front() == Some(&None) {
            self.sent.pop_front();
            self.first_sequence += 1;
        }
        self.remove_done_entries();
        accepted_count
    }

    /// Records a `basic.return`, which does not say which publish it answers. If `drops_unroutable`
    /// is set and exactly one publish matches, that message is dropped. Otherwise all candidates
    /// are sent again. They are also sent again while an earlier return is ambiguous, because this
    /// return could belong to one of its candidates.
    pub(crate) fn record_return(&mut self, returned: &Publish, drops_unroutable: bool) {
        let candidates = self.candidates_for(returned);
        let has_ambiguous_return = self
            .sent_entries()
            .any(|(_, entry)| matches!(entry.returned, Some(ReturnOutcome::Resent)));
        let outcome = if drops_unroutable && candidates.len() == 1 && !has_ambiguous_return {
            ReturnOutcome::Dropped
        } else {
            ReturnOutcome::Resent
        };
        for position in candidates {
            if let Some(entry) = self.entry_mut(position) {
                entry.returned = Some(outcome);
            }
        }
        if drops_unroutable {
            return;
        }
        self.refusal = Some(Refusal::Unroutable(
            returned.exchange.to_string(),
            returned.routing_key.to_string(),
        ));
    }

    /// The positions of the publishes that a return may answer: the oldest identical publish, or
    /// else the publishes with the same route and body, or else all publishes in flight. A
    /// duplicate is better than a loss.
    fn candidates_for(&self, returned: &Publish) -> Vec<u64> {
        let body = returned.body.concat();
        let mut same_route_and_body = Vec::new();
        let mut unreturned = Vec::new();
        for (position, entry) in self.sent_entries() {
            let Some(message) = &entry.message else {
                continue;
            };
            if entry.returned.is_some() {
                continue;
            }
            unreturned.push(position);
            if message.routing_key != returned.routing_key
                || message.exchange != returned.exchange
                || message.borrowed().body_bytes() != body.len() as u64
                || !message.body.iter().flatten().eq(&body)
            {
                continue;
            }
            let (_, sent_properties) = Properties::split(&message.properties);
            let (_, returned_properties) = Properties::split(&returned.properties);
            if sent_properties == returned_properties {
                return vec![position];
            }
            same_route_and_body.push(position);
        }
        if same_route_and_body.is_empty() {
            unreturned
        } else {
            same_route_and_body
        }
    }

    /// The entries that wait for a confirm, with their positions.
    fn sent_entries(&self) -> impl Iterator<Item = (u64, &Entry)> {
        self.sent.iter().flatten().filter_map(|position| {
            let index = usize::try_from(position - self.first_position).ok()?;
            Some((*position, self.entries.get(index)?))
        })
    }

    /// Makes all unconfirmed messages ready to be sent again. No publish may be in flight.
    pub(crate) fn retry(&mut self) {
        self.refusal = None;
        self.send_position = self.first_position;
        self.in_flight_max = 1;
    }

    /// As [`Window::retry`], on a new channel.
    pub(crate) fn restart(&mut self) {
        self.sent.clear();
        self.first_sequence = 1;
        self.in_flight = 0;
        for entry in &mut self.entries {
            entry.returned = None;
        }
        self.retry();
    }

    /// The tag up to which the source may be acknowledged.
    pub(crate) fn ack_tag(&self, acks_on_publish: bool) -> u64 {
        if acks_on_publish {
            self.done_tag.max(self.sent_tag)
        } else {
            self.done_tag
        }
    }

    /// Returns the tags of entries that are done, but remain because an earlier entry is not.
    pub(crate) fn done_tags(&self) -> impl Iterator<Item = u64> {
        self.entries
            .iter()
            .filter(|entry| entry.message.is_none())
            .map(|entry| entry.tag)
    }

    /// Frees the memory of a burst.
    pub(crate) fn shrink(&mut self) {
        self.entries.shrink_to_fit();
        self.sent.shrink_to_fit();
    }

    /// Returns the position after the last entry.
    fn end_position(&self) -> u64 {
        self.first_position + self.entries.len() as u64
    }

    fn entry_mut(&mut self, position: u64) -> Option<&mut Entry> {
        self.entries
            .get_mut(usize::try_from(position.checked_sub(self.first_position)?).ok()?)
    }

    /// Removes the entries at the front that are done.
    fn remove_done_entries(&mut self) {
        while let Some(entry) = self.entries.pop_front_if(|entry| entry.message.is_none()) {
            self.done_tag = entry.tag;
            self.first_position += 1;
        }
        self.send_position = self.send_position.max(self.first_position);
    }
}

fn message_bytes(message: &Publish) -> u64 {
    message.borrowed().total_bytes()
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use menzil_model::Name;

    use super::*;

    fn message(number: u64) -> Publish {
        Publish {
            exchange: Name::empty(),
            routing_key: Name::from("q"),
            mandatory: true,
            properties: Bytes::from_static(&[0, 0]),
            body: vec![number.to_string().into()],
        }
    }

    /// The destination stores, rejects or returns each publish at random, and loses its connection.
    #[test]
    fn no_tag_is_acknowledged_before_its_message_is_stored() {
        for seed in 0..300 {
            let mut random = fastrand::Rng::with_seed(seed);
            let mut window = Window::new(8);
            let mut stored = Vec::new();
            let mut delivered = 0;
            let mut sequence = 0;
            let mut answers = VecDeque::new();
            let mut sent = std::collections::BTreeSet::new();
            while window.ack_tag(false) < 50 {
                while delivered < 50 && window.len() < 8 {
                    delivered += 1;
                    window.push(delivered, 2 * delivered, Some(message(delivered)));
                }
                let (batch, ids) = window.take_unsent(random.usize(..4));
                for (publish, id) in batch.into_iter().zip(ids) {
                    assert_eq!(publish.body, message(id / 2).body);
                    assert_eq!(sent.insert(id / 2), id & RESENT == 0, "seed {seed}");
                    sequence += 1;
                    let fate = random.u8(..10);
                    if fate > 1 {
                        stored.push(publish.body.clone());
                    }
                    answers.push_back((sequence, fate, publish.clone()));
                }
                if let Some((sequence, fate, publish)) = answers.pop_front() {
                    if fate == 0 {
                        window.record_return(&publish, false);
                    }
                    window.confirm(sequence, random.bool(), fate != 1);
                }
                if random.u8(..30) == 0 {
                    window.restart();
                    sequence = 0;
                    answers = VecDeque::new();
                } else if window.refusal.is_some() && window.in_flight() == 0 {
                    window.retry();
                }
                for tag in (1..=window.ack_tag(false)).chain(window.done_tags()) {
                    assert!(
                        stored.contains(&message(tag).body),
                        "seed {seed}, tag {tag}"
                    );
                }
            }
            assert_eq!((window.len(), window.bytes), (0, 0), "seed {seed}");
        }
    }

    #[test]
    fn a_return_that_matches_nothing_stands_for_all_in_flight() {
        let mut window = Window::new(8);
        (1..=2).for_each(|tag| window.push(tag, 0, Some(message(tag))));
        assert_eq!(window.take_unsent(8).0.len(), 2);
        window.record_return(&message(7), false);
        assert_eq!(window.confirm(2, true, true), 0);
    }

    #[test]
    fn only_the_message_that_was_returned_is_dropped() {
        let mut window = Window::new(8);
        (1..=3).for_each(|tag| window.push(tag, 0, Some(message(tag))));
        assert_eq!(window.take_unsent(8).0.len(), 3);
        window.record_return(&message(2), true);
        assert_eq!((window.confirm(2, false, false), window.dropped), (0, 1));
        assert!(window.refusal.is_none());
        window.record_return(&message(7), true);
        assert_eq!((window.confirm(3, true, false), window.dropped), (0, 1));
        window.retry();
        assert_eq!(window.take_unsent(8).0.len(), 1);
        window.record_return(&message(7), true);
        window.confirm(4, false, true);
        assert_eq!((window.dropped, window.ack_tag(false)), (2, 2));
    }

    #[test]
    fn a_return_of_a_message_in_doubt_drops_no_other() {
        let mut window = Window::new(8);
        (1..=2).for_each(|tag| window.push(tag, 0, Some(message(7))));
        window.push(3, 0, Some(message(3)));
        assert_eq!(window.take_unsent(8).0.len(), 3);
        // The destination has added a property to both equal messages, and a full queue refuses the third.
        let stamped = Publish {
            properties: Bytes::from_static(&[0x08, 0, 1]),
            ..message(7)
        };
        window.record_return(&stamped, true);
        window.record_return(&stamped, true);
        window.confirm(3, true, false);
        assert_eq!((window.dropped, window.done_tags().count()), (0, 0));
        window.retry();
        assert_eq!(window.take_unsent(8).0.len(), 1);
        window.record_return(&stamped, true);
        window.confirm(4, false, true);
        assert_eq!((window.dropped, window.ack_tag(false)), (1, 1));
    }

    #[test]
    fn confirms_of_what_was_not_sent_complete_nothing() {
        let mut window = Window::new(8);
        window.push(1, 0, Some(message(1)));
        for multiple in [false, true] {
            for sequence in [0, 1, u64::MAX] {
                assert_eq!(window.confirm(sequence, multiple, true), 0);
            }
        }
        assert_eq!(window.ack_tag(false), 0);
    }
}
