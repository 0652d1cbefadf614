//! The publisher's window, which tracks each message until it has an *outcome*: a confirm or a
//! failure. The window performs no I/O and reads no clock.
//!
//! An *entry* is a message in the window. Its *number* is its place in the order of publishing and
//! never changes, while its *sequence number* identifies one attempt on one channel.
//!
//! ```text
//!             sent            ack, return, refusal or last nack
//! waiting ──────────► pending ─────────────────────────────────► outcome
//!    ▲      nack       │   ▲
//!    └─────────────────┤   │ sent again, under a new sequence number
//!         channel lost └► unknown
//! ```
//!
//! Invariant: an entry is in exactly one list until it gets its one outcome, and `pending` has only
//! entries of the current channel.
//!
//! A broker refuses a message by closing the channel, and does not say which message it was. The
//! pending entries then become *suspects*, which are sent one at a time until one is refused again.
//! To save round trips, once the broker accepts a suspect, similar suspects are sent together
//! again. Entries that were pending at two refusals are sent only in small groups, and entries that
//! were pending at three are always sent alone. A refusal therefore causes at most four copies of a
//! good message.
//!
//! A returned message has no sequence number, and is matched by its content. The broker removes its
//! BCC header, so two messages that may differ only in that header are never pending together.
//!
//! An *import* is an exported message that is being restored. If its destination is full, the
//! broker closes the channel, and the import is sent again later.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use super::entry::Entry;
use super::saturating_deadline;
use crate::error::format_reply;
use crate::event::Subscribers;
use crate::{Counts, Error, Event, Failure, Message, MessageState, OpenMessage, PublisherOptions};

/// How many messages are sent together after their second refusal.
const SUSPECT_GROUP_MESSAGES: usize = 16;
/// The number of refusals after which a message is always sent alone.
const REFUSALS_BEFORE_ISOLATION: u8 = 3;
const NOT_FOUND: u16 = 404;
const INTERNAL_ERROR: u16 = 541;

pub(super) struct Window {
    /// The entries to send, ordered by number.
    queued: VecDeque<Entry>,
    /// The entries that await a confirm, ordered by sequence number.
    pending: VecDeque<Entry>,
    /// Entries that got a nack, ordered by the time of their retry.
    delayed: VecDeque<(Instant, Entry)>,
    last_number: u64,
    last_sequence: u64,
    /// The sequence number of the last message that the broker returned on this channel.
    last_returned_sequence: u64,
    /// An upper bound on the numbers of the suspects, which limits the search for them.
    suspect_number_max: u64,
    /// The limit on pending entries. It restarts at 1 after a refusal and grows with every ack, so
    /// that a series of bad messages does not resend the whole window once for each bad message.
    pending_max: usize,
    /// Whether an expired message was pending on this channel. The broker may still return or
    /// refuse that message.
    has_expired_pending: bool,
    /// Whether a pending entry may have a BCC header.
    has_bcc_pending: bool,
    /// The total size of the confirmed and pending imports. Each import carries this total, because
    /// the broker counts the imported bytes of a stream only per connection.
    import_bytes_sent: u64,
    import_bytes_confirmed: u64,
    /// No entry expires before this time.
    next_deadline: Option<Instant>,
    retries: u32,
    retry_delay: Duration,
    /// The semaphore permits of the entries that got an outcome, which the driver has yet to
    /// release.
    pub(super) freed_permits: usize,
    pub(super) counts: Counts,
    pub(super) events: Subscribers,
}

impl Window {
    pub(super) fn new(options: &PublisherOptions) -> Self {
        Self {
            queued: VecDeque::new(),
            pending: VecDeque::new(),
            delayed: VecDeque::new(),
            last_number: 0,
            last_sequence: 0,
            last_returned_sequence: 0,
            suspect_number_max: 0,
            pending_max: usize::MAX,
            has_expired_pending: false,
            has_bcc_pending: false,
            import_bytes_sent: 0,
            import_bytes_confirmed: 0,
            next_deadline: None,
            retries: options.retries,
            retry_delay: options.retry_delay,
            freed_permits: 0,
            counts: Counts::default(),
            events: Subscribers::default(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.queued.is_empty() && self.pending.is_empty() && self.delayed.is_empty()
    }

    pub(super) fn has_queued(&self) -> bool {
        !self.queued.is_empty()
    }

    pub(super) fn push(&mut self, mut entry: Entry) {
        self.last_number += 1;
        entry.number = self.last_number;
        let deadline = self.next_deadline.get_or_insert(entry.deadline);
        *deadline = entry.deadline.min(*deadline);
        self.queued.push_back(entry);
    }

    /// Makes the next entry pending, if it may be sent now. The caller must send it.
    pub(super) fn next_to_send(&mut self, properties_bytes_max: usize) -> Option<&Entry> {
        loop {
            if !self.may_send(self.queued.front()?) {
                return None;
            }
            let mut entry = self.queued.pop_front()?;
            if entry.encoded_properties().len() > properties_bytes_max {
                let reason = format!(
                    "the properties have more than the {properties_bytes_max} bytes that fit into \
                     a frame: shorten the headers, or raise the broker's frame_max"
                );
                self.fail(entry, Failure::Refused, None, reason);
                continue;
            }

            self.start_attempt(&mut entry);
            self.pending.push_back(entry);
            return self.pending.back();
        }
    }

    /// Assigns the next sequence number to an entry that is about to be sent.
    #[inline]
    fn start_attempt(&mut self, entry: &mut Entry) {
        self.last_sequence += 1;
        if entry.attempts > 0 {
            self.counts.republished += 1;
            self.events.emit(|| Event::Republished {
                message_id: entry.message_id(),
                old_sequence: entry.sequence,
                new_sequence: self.last_sequence,
            });
        }
        entry.attempts += 1;
        if entry.is_import {
            entry.set_earlier_import_bytes(self.import_bytes_sent);
            self.import_bytes_sent += entry.import_bytes();
        }
        // The flag is not cleared by confirms, but only here, once nothing else is pending.
        self.has_bcc_pending =
            entry.is_mandatory_with_bcc || (self.has_bcc_pending && !self.pending.is_empty());
        entry.state = MessageState::Pending;
        entry.sequence = self.last_sequence;
    }

    /// Whether `next` may be sent while the current entries are pending.
    #[inline]
    fn may_send(&self, next: &Entry) -> bool {
        let is_suspect_pending = self.pending.back().is_some_and(|entry| entry.is_sent_alone);
        let limit = if is_suspect_pending || next.is_sent_alone {
            1
        } else if next.refusals <= 1 {
            self.pending_max
        } else {
            SUSPECT_GROUP_MESSAGES
        };
        if self.pending.len() >= limit {
            return false;
        }
        if !next.is_mandatory_with_bcc && !self.has_bcc_pending {
            return true;
        }
        !self
            .pending
            .iter()
            .any(|entry| entry.may_differ_only_in_bcc(next))
    }

    /// Applies an ack or a nack. It is ignored for an entry that already has an outcome. With
    /// `multiple`, the sequence number 0 covers all pending entries.
    pub(super) fn confirm(
        &mut self,
        sequence: u64,
        multiple: bool,
        is_ack: bool,
        now: Instant,
    ) -> Result<(), Error> {
        if sequence > self.last_sequence {
            return Err(Error::protocol("a confirm names an unsent message"));
        }
        if multiple {
            let is_covered = |entry: &mut Entry| entry.sequence <= sequence || sequence == 0;
            while let Some(entry) = self.pending.pop_front_if(is_covered) {
                self.apply_confirm(entry, is_ack, now);
            }
        } else if let Ok(index) = self
            .pending
            .binary_search_by_key(&sequence, |entry| entry.sequence)
            && let Some(entry) = self.pending.remove(index)
        {
            self.apply_confirm(entry, is_ack, now);
        }
        Ok(())
    }

    fn apply_confirm(&mut self, mut entry: Entry, is_ack: bool, now: Instant) {
        self.pending_max = self.pending_max.saturating_add(1);
        self.clear_suspicion(&mut entry);
        if is_ack {
            self.counts.confirmed += 1;
            if entry.is_import {
                self.import_bytes_confirmed += entry.import_bytes();
            }
            self.freed_permits += entry.permits as usize;
            return entry.confirm();
        }
        self.counts.nacks += 1;
        if entry.nacks >= self.retries {
            let reason = "the broker sent a nack for every attempt; a queue may be full";
            self.fail(entry, Failure::Rejected, None, reason.to_owned());
        } else {
            entry.nacks += 1;
            self.delayed
                .push_back((saturating_deadline(now, self.retry_delay), entry));
        }
    }

    /// Records that an entry is not the cause of a refusal, because the broker has answered for it.
    /// Messages to the same exchange that are no larger are probably not the cause either, so they
    /// get another try in a batch.
    fn clear_suspicion(&mut self, entry: &mut Entry) {
        if entry.is_sent_alone && entry.refusals < REFUSALS_BEFORE_ISOLATION {
            let exchange = entry.exchange();
            for other in &mut self.queued {
                if other.is_sent_alone
                    && other.refusals < REFUSALS_BEFORE_ISOLATION
                    && other.body.len() <= entry.body.len()
                    && other.exchange() == exchange
                {
                    other.is_sent_alone = false;
                }
            }
        }
        // The attempt is over. `Entry::fail` would report a pending entry as possibly stored.
        entry.state = MessageState::Waiting;
        entry.is_sent_alone = false;
        entry.refusals = 0;
    }

    /// Returns the indexes and entries of the pending messages that resemble a returned message.
    /// Returns come in the order of publishing and before their confirms, so the search starts
    /// after the last return.
    fn return_candidates(&self, message: &Message) -> impl Iterator<Item = (usize, &Entry)> {
        let start = self
            .pending
            .partition_point(|entry| entry.sequence <= self.last_returned_sequence);
        let later = self.pending.iter().enumerate().skip(start);
        let earlier = self.pending.iter().enumerate().take(start);
        later
            .chain(earlier)
            .filter(move |(_, entry)| entry.matches_returned(message))
    }

    /// Applies `basic.return`, which has no sequence number, to the first entry that matches.
    pub(super) fn handle_return(
        &mut self,
        reply_code: u16,
        text: &[u8],
        message: &Message,
    ) -> Result<(), Error> {
        let exact = self
            .return_candidates(message)
            .find(|(_, entry)| entry.matches_returned_properties(&message.properties));
        let may_belong_to_expired = exact.is_none() && self.has_expired_pending;
        let index = exact
            .or_else(|| self.return_candidates(message).next())
            .map(|(index, _)| index);
        let Some(mut entry) = index.and_then(|index| self.pending.remove(index)) else {
            // The return may belong to a message that has expired, and is therefore no longer
            // tracked.
            if self.has_expired_pending {
                return Ok(());
            }
            // If the return were ignored, the ack that follows would report the message as routed.
            return Err(Error::protocol("a return matches no pending message"));
        };

        // The return may belong to a similar message that has expired. In that case, this entry may
        // have reached a queue.
        entry.may_be_stored |= may_belong_to_expired;
        self.last_returned_sequence = entry.sequence;
        self.pending_max = self.pending_max.saturating_add(1);
        self.clear_suspicion(&mut entry);
        self.events.emit(|| Event::Returned {
            message_id: entry.message_id(),
            reply_code,
        });

        let exchange = &message.exchange;
        let key = &message.routing_key;
        let reply = format_reply(reply_code, text);
        let reason = if *exchange == "" {
            format!("there is no queue {key:?} ({reply})")
        } else {
            format!("exchange {exchange:?} routes the key {key:?} to no queue ({reply})")
        };
        self.fail(entry, Failure::Returned, Some(reply_code), reason);
        Ok(())
    }

    /// Requeues the pending entries after the loss of their channel, and returns how many of them
    /// became unknown. `refusal` is the broker's error if a message can have caused it.
    pub(super) fn handle_channel_loss(&mut self, refusal: Option<&Error>) -> usize {
        let is_cause_known = refusal.is_some() && self.has_single_unanswered_message();
        // A refused message was certainly not stored, unless the error is an internal one, which
        // can occur after storing.
        let is_certainly_not_stored =
            is_cause_known && refusal.is_some_and(|error| error.reply_code != Some(INTERNAL_ERROR));
        let mut unknown = 0;
        while let Some(mut entry) = self.pending.pop_back() {
            if is_certainly_not_stored {
                entry.state = MessageState::Waiting;
            } else {
                entry.state = MessageState::Unknown;
                entry.may_be_stored = true;
                unknown += 1;
            }
            match refusal {
                // Fail the entry only if it was already a suspect. After a first refusal it gets
                // another attempt, because the new channel declares the topology again, which may
                // restore a missing exchange.
                Some(error) if is_cause_known && entry.is_sent_alone => {
                    self.fail_refused_entry(entry, error);
                    continue;
                }
                Some(_) => {
                    entry.is_sent_alone = true;
                    self.suspect_number_max = self.suspect_number_max.max(entry.number);
                    entry.refusals = entry.refusals.saturating_add(1);
                }
                None => {}
            }
            self.requeue(entry);
        }
        self.last_sequence = 0;
        self.last_returned_sequence = 0;
        self.has_expired_pending = false;
        self.import_bytes_sent = self.import_bytes_confirmed;
        unknown
    }

    /// Whether only one message can have caused a refusal on this channel.
    fn has_single_unanswered_message(&self) -> bool {
        self.pending.len() == 1 && !self.has_expired_pending
    }

    pub(super) fn has_pending_import(&self) -> bool {
        self.pending.iter().any(|entry| entry.is_import)
    }

    /// Handles a channel that was closed because the destination of an import is full. All entries
    /// keep their order, and the first is sent alone next. Returns the number of entries that
    /// became unknown.
    pub(super) fn postpone_import(&mut self) -> usize {
        let is_first_refused = self.has_single_unanswered_message();
        // A full destination is not the fault of a message, so no entry becomes a suspect.
        let unknown = self.handle_channel_loss(None);
        self.pending_max = 1;
        for entry in &mut self.queued {
            entry.refusals = 0;
            // The broker stores imports in order, and would confirm one that it already has. If the
            // broker refused the first import, it has therefore stored neither that import nor any
            // later one.
            if is_first_refused && entry.is_import {
                entry.state = MessageState::Waiting;
                entry.may_be_stored = false;
            }
        }
        if is_first_refused { 0 } else { unknown }
    }

    /// Fails the entry that caused a refusal, and clears the other suspects. If the exchange is
    /// missing, all other entries for that exchange fail too.
    fn fail_refused_entry(&mut self, entry: Entry, error: &Error) {
        let mut others = Vec::new();
        if error.reply_code == Some(NOT_FOUND) {
            others = self.remove_matching(|other| other.exchange() == entry.exchange());
        }
        self.fail(entry, Failure::Refused, error.reply_code, error.to_string());
        for other in others {
            self.fail(other, Failure::Refused, error.reply_code, error.to_string());
        }
        self.pending_max = 1;
        let suspect_number_max = std::mem::take(&mut self.suspect_number_max);
        for other in self
            .queued
            .iter_mut()
            .take_while(|other| other.number <= suspect_number_max)
        {
            other.is_sent_alone = false;
            other.refusals = 0;
        }
    }

    fn requeue(&mut self, entry: Entry) {
        let index = self
            .queued
            .partition_point(|other| other.number < entry.number);
        self.queued.insert(index, entry);
    }

    /// Queues the retries that are due, and ends the entries that have expired.
    pub(super) fn tick(&mut self, now: Instant, reason: impl Fn() -> String) {
        while let Some((_, entry)) = self.delayed.pop_front_if(|(due, _)| *due <= now) {
            self.requeue(entry);
        }
        if self.next_deadline.is_some_and(|next| next <= now) {
            for entry in self.remove_matching(|entry| entry.deadline <= now) {
                self.has_expired_pending |= entry.state == MessageState::Pending;
                self.fail(entry, Failure::Expired, None, reason());
            }
            self.next_deadline = self.entries().map(|entry| entry.deadline).min();
        }
    }

    /// Ends all entries and the event streams.
    pub(super) fn stop(&mut self, reason: &Error) {
        for entry in self.remove_matching(|_| true) {
            self.fail(entry, Failure::Closed, None, reason.to_string());
        }
        self.events.close();
    }

    pub(super) fn fail(
        &mut self,
        entry: Entry,
        failure: Failure,
        code: Option<u16>,
        reason: String,
    ) {
        match failure {
            Failure::Returned => self.counts.returned += 1,
            Failure::Rejected => self.counts.rejected += 1,
            Failure::Refused => self.counts.refused += 1,
            Failure::Expired => self.counts.expired += 1,
            Failure::Closed => self.counts.closed += 1,
        }
        self.freed_permits += entry.permits as usize;
        entry.fail(failure, code, reason);
    }

    pub(super) fn counts(&self) -> Counts {
        let unknown = self
            .queued
            .iter()
            .filter(|entry| entry.state == MessageState::Unknown)
            .count();
        Counts {
            waiting: (self.queued.len() - unknown + self.delayed.len()) as u64,
            pending: self.pending.len() as u64,
            unknown: unknown as u64,
            ..self.counts
        }
    }

    pub(super) fn open_messages(&self) -> Vec<OpenMessage> {
        let mut entries: Vec<_> = self.entries().collect();
        entries.sort_by_key(|entry| entry.number);
        entries.into_iter().map(Entry::describe).collect()
    }

    fn entries(&self) -> impl Iterator<Item = &Entry> {
        let delayed = self.delayed.iter().map(|(_, entry)| entry);
        self.pending.iter().chain(delayed).chain(&self.queued)
    }

    /// Removes the matching entries from all lists, and returns them.
    fn remove_matching(&mut self, matches: impl Fn(&Entry) -> bool) -> Vec<Entry> {
        let (delayed, remaining): (VecDeque<_>, _) = self
            .delayed
            .drain(..)
            .partition(|(_, entry)| matches(entry));
        self.delayed = remaining;
        let mut removed: Vec<_> = delayed.into_iter().map(|(_, entry)| entry).collect();
        for list in [&mut self.pending, &mut self.queued] {
            let (matching, remaining): (VecDeque<_>, _) = list.drain(..).partition(&matches);
            *list = remaining;
            removed.extend(matching);
        }
        removed
    }
}

#[cfg(test)]
mod tests;
