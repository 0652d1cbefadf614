//! Replay of an exchange's retained messages to a new binding.
//!
//! A replay scans the exchange's store (the internal queue with its retained messages) and collects
//! references to the matching journal records, encoded like a queue's index pages. The binding does
//! not exist yet, and messages that reach the store meanwhile are matched on arrival. When the scan
//! reaches the point at which the replay began, the binding and the entries take effect together,
//! in one call and one record. There are thus no gaps or duplicates, and a crash leaves all or
//! nothing. Nothing is removed from the store during a replay.

mod matcher;
mod matches;

use std::collections::BTreeMap;

use menzil_model::fact::Binding;
use menzil_model::{QueueId, Sequence};

use crate::api::{ChannelKey, Object, Reply};
use crate::arguments::ReplayStart;
use crate::queue::{ScannedEntry, first_sequence_at_time};

pub(crate) use matcher::BindingMatcher;
pub(crate) use matches::{MatchedMessages, ReplayMatches};

/// The retained messages that match a replay's binding, by target queue and priority.
pub(crate) type MatchesByQueue = BTreeMap<(QueueId, u8), ReplayMatches>;

/// The bind request that waits for a replay of retained messages.
#[derive(Debug)]
pub(crate) struct ReplayRequester {
    /// `None` if the channel has closed. The replay still completes.
    pub(crate) channel: Option<ChannelKey>,
    pub(crate) nowait: bool,
    pub(crate) reply: Reply,
    /// The AMQP class and method number of the request, for an error reply.
    pub(crate) method: (u16, u16),
}

/// A replay in progress.
#[derive(Debug)]
pub(crate) struct Replay {
    pub(crate) requester: ReplayRequester,
    pub(crate) binding: Binding,
    pub(crate) durable: bool,
    /// The binding's source and destination, for the error if one is deleted.
    pub(crate) source_and_destination: [Object; 2],
    pub(crate) store: QueueId,
    /// Selects the matching messages; `None` if all match.
    pub(crate) matcher: Option<BindingMatcher>,
    /// For a replay of the last N messages, the initial backward scan: the sequence to scan below,
    /// and the number of messages to find.
    pub(crate) backward_scan: Option<(Sequence, u64)>,
    /// The sequence at which the forward scan continues.
    pub(crate) next_sequence: Sequence,
    /// Entries before this sequence are outside the retention limits, or about to be removed.
    pub(crate) first_sequence: Sequence,
    /// Messages that arrived after the replay began have at least this sequence, and are matched on
    /// arrival.
    pub(crate) end_sequence: Sequence,
    /// Matching needs each message's routing key or headers, so the messages must be loaded.
    pub(crate) needs_content: bool,
    /// The retained messages that the scan found to match the binding.
    pub(crate) scanned_matches: MatchesByQueue,
    /// The matching messages that arrived after the replay began.
    pub(crate) live_matches: MatchesByQueue,
    /// The scanned entries whose messages are being read from disk.
    pub(crate) pending_reads: Option<Vec<ScannedEntry>>,
}

const NO_METHOD: (u16, u16) = (0, 0);

impl ReplayRequester {
    /// Returns a requester that needs no reply, for a binding imported from a definitions file.
    pub(crate) fn without_client_channel() -> Self {
        Self {
            channel: None,
            nowait: true,
            reply: Reply::QueueBindOk,
            // No reply is sent without a channel, so the reply is a placeholder.
            method: NO_METHOD,
        }
    }

    /// Whether a client has made the request, even if its channel is closed by now.
    pub(crate) fn is_client(&self) -> bool {
        self.method != NO_METHOD
    }
}

impl Replay {
    /// Sets the starting position of the scan.
    pub(crate) fn set_scan_start(&mut self, from: ReplayStart) {
        self.backward_scan = None;
        match from {
            ReplayStart::First => self.next_sequence = self.first_sequence,
            ReplayStart::Time(time) => {
                self.next_sequence = first_sequence_at_time(time).max(self.first_sequence);
            }
            ReplayStart::Last(count) => {
                self.backward_scan = Some((self.end_sequence, count));
                self.next_sequence = self.end_sequence;
            }
        }
    }

    /// Advances the scan past these entries, forward or backward.
    pub(crate) fn advance_scan(&mut self, entries: &[ScannedEntry]) {
        let (Some(first), Some(last)) = (entries.first(), entries.last()) else {
            return;
        };
        match &mut self.backward_scan {
            Some((below, _)) => *below = first.item.sequence,
            None => self.next_sequence = Sequence(last.item.sequence.0 + 1),
        }
    }
}
