//! Tracks the confirms and returns that one channel's client has not received yet.
//!
//! The *relay* forwards a client's connection to the *leader*, the node that runs its virtual host.
//! It learns the outcome of each publish from the leader's *progress* records, and compares the
//! outcomes with the confirms and returns that it has forwarded to the client.
//!
//! Every publish has a *publish number*, which counts from the opening of the channel. In confirm
//! mode it also has a *sequence number*, which counts from `confirm.select`.

use std::collections::{BTreeSet, VecDeque};

use menzil_core::resume::{ChannelProgress, ChannelState, Outcome};

use super::content::{decode_first_method, write_method};
use super::publishes::Publishes;
use crate::methods::{BasicAck, BasicNack, BasicReturn, Method};
use crate::suspended::SentConfirms;
use crate::violation::Code;

/// Tracks the confirms and returns of a channel, so that the relay can send the missing ones after
/// the leader's crash.
#[derive(Debug, Default)]
pub(super) struct PublishOutcomes {
    /// The number of publishes before the client's first `confirm.select`.
    pub(super) confirm_offset: Option<u64>,
    /// The client has the confirms up to this sequence number, and those in
    /// `confirmed_out_of_order`.
    confirmed_through: u64,
    confirmed_out_of_order: BTreeSet<u64>,
    /// Ranges of refused publishes, in ascending order, whose nacks the client may not have
    /// received.
    nacked: VecDeque<Outcome>,
    /// The outcomes of the publishes up to this number may be unknown.
    unknown_through: u64,
    /// The number of returns that the leader has produced.
    pub(super) return_count: u64,
    /// The number of returns that the client has received.
    returns_forwarded: u64,
    /// The frames of returned publishes that the client lacks, each with its serial number among
    /// the channel's returns.
    returns: VecDeque<(u64, Vec<u8>)>,
    /// The total size of the frames in `returns`.
    pub(super) return_bytes: usize,
}

#[derive(Clone, Copy)]
enum ConfirmKind {
    Ack,
    Nack,
}

impl PublishOutcomes {
    /// Creates the state after a planned change of leader. `sent` lists the confirms that the
    /// previous leader has sent.
    pub(super) fn after_move(state: &ChannelState, sent: Option<&SentConfirms>) -> Self {
        let progress = &state.progress;
        Self {
            confirm_offset: state
                .last_confirm
                .map(|sequence| progress.publishes.saturating_sub(sequence)),
            confirmed_through: sent.map_or(0, |sent| sent.contiguous_through),
            confirmed_out_of_order: sent
                .iter()
                .flat_map(|sent| &sent.out_of_order)
                .copied()
                .collect(),
            unknown_through: progress.publishes,
            return_count: progress.returned,
            returns_forwarded: progress.returned,
            ..Self::default()
        }
    }

    /// Records the outcomes of the publishes that `progress` newly reports as executed. To find the
    /// frames of a returned message, this drops the kept copies before that message from
    /// `publishes`. Copies with numbers above `last_droppable` are never dropped.
    pub(super) fn record(
        &mut self,
        progress: &ChannelProgress,
        publishes: &mut Publishes,
        last_droppable: u64,
    ) {
        let previously_executed = publishes.executed;
        let executed = progress.publishes;
        // The leader drops old outcomes from its record. Any of them that the relay has not seen
        // yet are lost.
        if progress.outcomes_dropped_through > previously_executed {
            self.unknown_through = self.unknown_through.max(progress.outcomes_dropped_through);
        }

        for outcome in &progress.outcomes {
            let first = outcome.first.max(previously_executed + 1);
            let last = outcome.last.min(executed);
            if outcome.code == Outcome::RETURNED {
                for number in first..=last.min(last_droppable) {
                    self.keep_return(publishes.skip_to(number));
                }
            } else if first <= last && self.confirm_offset.is_some() {
                self.nacked.push_back(Outcome {
                    first,
                    last,
                    code: outcome.code,
                });
            }
        }
        self.return_count = self.return_count.max(progress.returned);
        self.drop_forwarded_nacks();
    }

    /// Counts a return, and keeps its frames unless the client has already received it.
    fn keep_return(&mut self, frames: Option<&[u8]>) {
        self.return_count += 1;
        if let Some(frames) = frames
            && self.return_count > self.returns_forwarded
        {
            self.return_bytes += frames.len();
            self.returns.push_back((self.return_count, frames.to_vec()));
        }
    }

    /// Treats the publishes up to `number` as executed with an unknown outcome.
    pub(super) fn mark_unknown_through(&mut self, number: u64) {
        self.unknown_through = self.unknown_through.max(number);
    }

    /// Records that the client gets a `basic.return`.
    pub(super) fn on_return_forwarded(&mut self) {
        self.returns_forwarded += 1;
        while let Some((ordinal, frames)) = self.returns.front()
            && *ordinal <= self.returns_forwarded
        {
            self.return_bytes -= frames.len();
            self.returns.pop_front();
        }
    }

    /// Records that the client gets a `basic.ack` or `basic.nack`.
    pub(super) fn on_confirm_forwarded(&mut self, sequence: u64, multiple: bool) {
        let leaves_gap = sequence.saturating_sub(self.confirmed_through) > 1;
        if !multiple && leaves_gap {
            self.confirmed_out_of_order.insert(sequence);
        } else {
            self.mark_confirmed_through(sequence);
        }
    }

    fn mark_confirmed_through(&mut self, sequence: u64) {
        if sequence <= self.confirmed_through {
            return;
        }
        self.confirmed_through = sequence;

        // Advance over the out-of-order confirms that are now covered or contiguous.
        while let Some(&next) = self.confirmed_out_of_order.first()
            && next - 1 <= self.confirmed_through
        {
            self.confirmed_through = self.confirmed_through.max(next);
            self.confirmed_out_of_order.pop_first();
        }
        self.drop_forwarded_nacks();
    }

    fn drop_forwarded_nacks(&mut self) {
        let number = self.publish_number(self.confirmed_through);
        while self
            .nacked
            .front()
            .is_some_and(|nacked| nacked.last <= number)
        {
            self.nacked.pop_front();
        }
    }

    /// Converts a sequence number into a publish number.
    fn publish_number(&self, sequence: u64) -> u64 {
        sequence.saturating_add(self.confirm_offset.unwrap_or(0))
    }

    /// The number of the last publish whose confirm the client has, or 0.
    pub(super) fn last_confirmed(&self) -> u64 {
        match self
            .confirmed_out_of_order
            .last()
            .unwrap_or(&self.confirmed_through)
        {
            0 => 0,
            sequence => self.publish_number(*sequence),
        }
    }

    /// Writes the returns that the client has not received. Fails if the frames of a returned
    /// message are no longer available.
    pub(super) fn write_returns(&mut self, out: &mut Vec<u8>) -> Result<(), &'static str> {
        if self.return_count > self.returns_forwarded + self.returns.len() as u64 {
            return Err("a returned message was lost");
        }
        for (_, frames) in std::mem::take(&mut self.returns) {
            let Some((channel, Method::BasicPublish(publish), content)) =
                decode_first_method(&frames)
            else {
                return Err("a returned message was lost");
            };
            let method = Method::BasicReturn(BasicReturn {
                reply_code: Code::NoRoute.number(),
                reply_text: Code::NoRoute.name().as_bytes(),
                exchange: publish.exchange,
                routing_key: publish.routing_key,
            });
            write_method(channel, &method, out);
            out.extend_from_slice(content);
        }
        self.return_count = self.return_count.max(self.returns_forwarded);
        self.returns_forwarded = self.return_count;
        self.return_bytes = 0;
        Ok(())
    }

    /// Writes the confirms that the client has not received, for the publishes up to number
    /// `executed`. Fails if the outcome of one of those publishes is unknown.
    pub(super) fn write_confirms(
        &mut self,
        channel: u16,
        executed: u64,
        out: &mut Vec<u8>,
    ) -> Result<(), &'static str> {
        let offset = self.confirm_offset.unwrap_or(0);
        while self.publish_number(self.confirmed_through) < executed {
            let number = self.publish_number(self.confirmed_through) + 1;
            if number <= self.unknown_through {
                return Err("the outcome of a publish is unknown");
            }
            // Find the longest range from `number` in which all publishes have the same outcome.
            let (kind, last) = match self.nacked.front() {
                Some(nacked) if nacked.first <= number => (ConfirmKind::Nack, nacked.last),
                Some(nacked) => (ConfirmKind::Ack, nacked.first - 1),
                None => (ConfirmKind::Ack, executed),
            };
            self.write_confirm_range(channel, last.min(executed) - offset, kind, out);
        }
        Ok(())
    }

    /// Writes nacks for the publishes up to number `received`, after all executed ones have their
    /// confirms.
    pub(super) fn write_nacks(&mut self, channel: u16, received: u64, out: &mut Vec<u8>) {
        if let Some(offset) = self.confirm_offset
            && self.publish_number(self.confirmed_through) < received
        {
            self.write_confirm_range(channel, received - offset, ConfirmKind::Nack, out);
        }
    }

    /// Writes one confirm that covers the next publishes up to sequence number `last`. It ends
    /// before a publish that is already confirmed.
    fn write_confirm_range(
        &mut self,
        channel: u16,
        last: u64,
        kind: ConfirmKind,
        out: &mut Vec<u8>,
    ) {
        let delivery_tag = self
            .confirmed_out_of_order
            .first()
            .map_or(last, |next| last.min(next - 1));
        let multiple = delivery_tag > self.confirmed_through + 1;
        let method = match kind {
            ConfirmKind::Ack => Method::BasicAck(BasicAck {
                delivery_tag,
                multiple,
            }),
            ConfirmKind::Nack => Method::BasicNack(BasicNack {
                delivery_tag,
                multiple,
                requeue: false,
            }),
        };
        write_method(channel, &method, out);
        self.mark_confirmed_through(delivery_tag);
    }
}
