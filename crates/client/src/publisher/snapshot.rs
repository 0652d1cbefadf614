//! Snapshots and counters of a publisher's state.
//!
//! A message is *open* until it has an *outcome*, which is a confirm or a failure.

use std::fmt;

use crate::{Error, ShortString};

/// The state of a publisher at one instant.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Snapshot {
    /// Whether the publisher has a connection.
    pub is_connected: bool,
    /// The broker's reason, while it blocks the connection.
    pub blocked: Option<String>,
    /// Why there is no connection.
    pub error: Option<Error>,
    /// The number of messages in each state.
    pub counts: Counts,
    /// The messages without an outcome, in the order in which they were published.
    pub open: Vec<OpenMessage>,
}

/// The number of open messages in each [`MessageState`], and the totals of outcomes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Counts {
    /// Messages that wait to be sent.
    pub waiting: u64,
    /// Messages that wait for a confirm.
    pub pending: u64,
    /// Messages whose channel was lost before a confirm.
    pub unknown: u64,
    /// Messages that were confirmed.
    pub confirmed: u64,
    /// Messages that reached no queue.
    pub returned: u64,
    /// Messages that got a nack for every attempt.
    pub rejected: u64,
    /// Messages that cannot be published.
    pub refused: u64,
    /// Messages that timed out.
    pub expired: u64,
    /// Messages that ended because the publisher stopped.
    pub closed: u64,
    /// Attempts after a message's first.
    pub republished: u64,
    /// Attempts that got a nack.
    pub nacks: u64,
}

/// A message without an outcome.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct OpenMessage {
    /// The message's ID.
    pub message_id: Option<ShortString>,
    /// The message's state.
    pub state: MessageState,
    /// The sequence number of its last attempt, if it has been sent.
    pub sequence: Option<u64>,
    /// How often it has been sent.
    pub attempts: u32,
}

/// The state of an open message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum MessageState {
    /// The message has not been sent, or waits for a retry after a nack.
    Waiting,
    /// The message has been sent on the current channel, and waits for a confirm.
    Pending,
    /// The channel was lost before a confirm, so the broker may or may not have the message. It
    /// will be sent again.
    Unknown,
}

/// Messages were still open when a publisher stopped.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CloseError {
    /// The messages, in the order in which they were published.
    pub open: Vec<OpenMessage>,
}

impl Counts {
    /// Returns the total number of messages that have failed for any reason.
    pub fn failed(&self) -> u64 {
        self.returned + self.rejected + self.refused + self.expired + self.closed
    }
}

impl Snapshot {
    /// The IDs of the open messages in a state.
    pub fn ids(&self, state: MessageState) -> impl Iterator<Item = &ShortString> {
        self.open
            .iter()
            .filter(move |message| message.state == state)
            .filter_map(|message| message.message_id.as_ref())
    }
}

impl fmt::Display for CloseError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let count = self.open.len();
        let plural = if count == 1 { "" } else { "s" };
        write!(
            f,
            "the publisher stopped with {count} unconfirmed message{plural}"
        )
    }
}

impl std::error::Error for CloseError {}
