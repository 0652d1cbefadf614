//! Buffers one channel's outputs in order until the journal commits the changes that they report,
//! so that a client never learns of a change that a crash could undo.
//!
//! An *output* is anything that the channel sends other than a publisher confirm, such as a reply
//! or a delivery. It is sent when it is first in the buffer and its journal index is committed.
//! Outputs may overtake publisher confirms, but confirms never overtake outputs. A channel close
//! overtakes nothing.
//!
//! An output is *released* when it is handed over for encoding. Each confirm records how many
//! outputs preceded it, and waits until that many have been released.

use std::collections::VecDeque;

use bytes::Bytes;

use menzil_core::{Output, Reply};

use super::confirms::{Confirm, Confirms};
use super::template::DeliveryTemplate;
use crate::violation::Violation;

/// The pending output of one channel.
#[derive(Debug, Default)]
pub(super) struct ChannelBuffer {
    pending: VecDeque<BufferedOutput>,
    /// The total number of outputs released so far.
    released_count: u64,
    pub(super) confirms: Confirms,
    /// The cached frames of the last delivery.
    pub(super) template: Option<Box<DeliveryTemplate>>,
    /// Whether the channel is closing, so that only a close-ok may still be sent.
    is_closing: bool,
    /// Whether to drop the next `channel.close-ok`. The broker closed the channel for a protocol
    /// error, so the client expects no such reply.
    suppresses_close_ok: bool,
    /// Whether the channel is in the connection's list of channels with pending output.
    pub(super) is_in_pending_list: bool,
}

#[derive(Debug)]
struct BufferedOutput {
    /// The journal index that must be committed before the item is sent.
    commit_index: u64,
    item: PendingOutput,
}

/// An entry in a channel's output buffer.
#[derive(Debug)]
pub(super) enum PendingOutput {
    /// An output of the core.
    Output(Output),
    /// An encoded frame.
    Frame(Bytes),
    /// An error that closes the channel or the connection.
    Close(Violation),
    /// The reply to a client's `channel.close` that crossed with the broker's.
    CloseOk,
}

impl ChannelBuffer {
    /// Appends an item, or returns it if the channel must not send it.
    pub(super) fn push(&mut self, commit_index: u64, item: PendingOutput) -> Option<PendingOutput> {
        match &item {
            PendingOutput::Output(Output::Reply(Reply::ChannelOpened)) => {
                self.is_closing = false;
                self.suppresses_close_ok = false;
            }
            PendingOutput::Output(Output::Reply(Reply::ChannelClosed)) => {
                if self.suppresses_close_ok {
                    self.suppresses_close_ok = false;
                    return Some(item);
                }
                // Nothing is sent on a channel between its close-ok and the next open-ok.
                self.is_closing = true;
            }
            PendingOutput::CloseOk => {}
            _ if self.is_closing => return Some(item),
            PendingOutput::Close(_) => self.is_closing = true,
            PendingOutput::Output(_) | PendingOutput::Frame(_) => {}
        }
        self.pending
            .push_back(BufferedOutput { commit_index, item });
        None
    }

    /// Suppresses the core's next close-ok, because the broker closed the channel for a protocol
    /// error.
    pub(super) fn suppress_close_ok(&mut self) {
        self.suppresses_close_ok = true;
    }

    /// Whether an output that needs no commit can bypass the buffer.
    pub(super) fn can_bypass(&self) -> bool {
        self.pending.is_empty() && !self.is_closing
    }

    /// Counts outputs that were encoded without entering the buffer as released.
    pub(super) fn count_bypasses(&mut self, count: u64) {
        self.released_count += count;
    }

    /// Buffers a publisher confirm, unless the channel is closing.
    pub(super) fn push_confirm(&mut self, sequence: u64, is_ack: bool, commit_index: u64) {
        if !self.is_closing {
            self.confirms.push(Confirm {
                sequence,
                is_ack,
                commit_index,
                preceding_outputs: self.released_count + self.pending.len() as u64,
            });
        }
    }

    /// Returns the total number of outputs released so far.
    pub(super) fn released_count(&self) -> u64 {
        self.released_count
    }

    /// Whether the pending confirms must be encoded now, because the first item is a close that is
    /// ready to send but must follow them.
    pub(super) fn must_flush_confirms(&self, committed_index: u64) -> bool {
        self.pending.front().is_some_and(|first| {
            first.commit_index <= committed_index
                && ends_channel(&first.item)
                && self.confirms_precede()
        })
    }

    fn confirms_precede(&self) -> bool {
        self.confirms.precedes_next_output(self.released_count)
    }

    /// Removes the first item if it is ready to send.
    pub(super) fn pop(&mut self, committed_index: u64) -> Option<PendingOutput> {
        let first = self.pending.front()?;
        let is_close = ends_channel(&first.item);
        if first.commit_index > committed_index {
            return None;
        }
        if is_close && self.confirms_precede() {
            return None;
        }

        self.released_count += 1;
        if is_close {
            self.confirms.reset();
        }
        self.pending.pop_front().map(|pending| pending.item)
    }

    /// Removes all pending items and confirms without sending them.
    pub(super) fn drain(&mut self) -> impl Iterator<Item = PendingOutput> + '_ {
        self.confirms = Confirms::default();
        self.pending.drain(..).map(|pending| pending.item)
    }

    /// Returns the connection error among the pending items, if there is one.
    pub(super) fn connection_error(&self) -> Option<&Violation> {
        self.pending.iter().find_map(|pending| match &pending.item {
            PendingOutput::Close(violation) if violation.code.is_hard() => Some(violation),
            PendingOutput::Close(_)
            | PendingOutput::Output(_)
            | PendingOutput::Frame(_)
            | PendingOutput::CloseOk => None,
        })
    }

    /// Whether no items or confirms are pending.
    pub(super) fn is_empty(&self) -> bool {
        self.pending.is_empty() && self.confirms.is_empty()
    }

    /// Returns the lowest journal index above `committed_index` that an item or confirm waits for.
    pub(super) fn waits_for(&self, committed_index: u64) -> Option<u64> {
        let first = self.pending.front().map(|first| first.commit_index);
        [first, self.confirms.waits_for()]
            .into_iter()
            .flatten()
            .filter(|commit_index| *commit_index > committed_index)
            .min()
    }
}

fn ends_channel(item: &PendingOutput) -> bool {
    matches!(
        item,
        PendingOutput::Close(_) | PendingOutput::Output(Output::Reply(Reply::ChannelClosed))
    )
}
