//! An AMQP publisher, which writes pre-encoded messages as fast as its limits allow. The *window*
//! limits the unconfirmed messages, and the *backlog* limit applies to the undelivered ones.
//!
//! A *round* has each distinct message once, for example one for each queue. The *template* holds
//! as many rounds as fit into 64 KiB. A *batch* is a range of the template that is sent at once.
//!
//! Times named `now` are in nanoseconds since the *epoch*, which is the start of the benchmark.

use crate::BenchError;
use crate::connection::{Connection, fail_if_closed};
use crate::engine::RunStats;
use crate::numbers::{to_nanos, to_u64, to_usize};
use crate::unconfirmed::UnconfirmedMessages;
use crate::wire::{FieldReader, Frame, Kind, NO_FLAGS, Offsets, Publish, id};
use std::ops::Range;
use std::time::Duration;

pub(crate) const TEMPLATE_BYTES: usize = 64 * 1024;
/// The size of the timestamp at the start of a body.
pub(crate) const TIMESTAMP_BYTES: usize = 8;

/// The limits on a publisher's sending. The MQTT publisher uses them too, with another type of
/// window.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Limits<Window = Option<u64>> {
    /// The maximum number of unconfirmed messages; `None` publishes without confirms.
    pub(crate) window: Window,
    /// The messages per second of all publishers together, and the number of publishers.
    pub(crate) rate: Option<(u64, u64)>,
    /// The total number of messages to send.
    pub(crate) messages: Option<u64>,
}

impl<Window> Limits<Window> {
    /// How many more messages the rate and the total allow after `sent_count`.
    pub(crate) fn sendable_count(&self, sent_count: u64, now: u64) -> u64 {
        let due = self.rate.map_or(u64::MAX, |(rate, publishers)| {
            let due = u128::from(now) * u128::from(rate) / 1_000_000_000 / u128::from(publishers);
            u64::try_from(due).unwrap_or(u64::MAX)
        });
        let limit = due.min(self.messages.unwrap_or(u64::MAX));
        limit.saturating_sub(sent_count)
    }

    /// Returns the time since the epoch at which the rate allows one more message after
    /// `sent_count`, or `None` without a rate limit.
    pub(crate) fn next_due(&self, sent_count: u64) -> Option<Duration> {
        let (rate, publishers) = self.rate?;
        let due = (u128::from(sent_count) + 1) * u128::from(publishers) * 1_000_000_000;
        let due = due.div_ceil(u128::from(rate));
        Some(Duration::from_nanos(u64::try_from(due).unwrap_or(u64::MAX)))
    }
}

/// The values that are written into each message.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct PerMessageFields {
    /// Whether the body begins with the send time.
    pub(crate) has_timestamp: bool,
    /// Whether the publisher's number and the message's number follow the timestamp in the body.
    pub(crate) has_sequence_number: bool,
    /// The minimum and maximum delay in milliseconds. With a delay, the body has the time at which
    /// the message is due.
    pub(crate) delay: Option<(u64, u64)>,
}

/// The state of one publisher between writes.
#[derive(Debug)]
pub(crate) struct Publisher {
    template: Vec<u8>,
    message_bytes: usize,
    /// Whether all messages are equal, so that every batch can begin at the template's start.
    are_messages_equal: bool,
    /// Which message of the template the next batch begins with.
    next_template_index: u64,
    /// The parts of each message that are overwritten.
    offsets: Offsets,
    fields_to_write: PerMessageFields,
    /// The number that distinguishes this publisher from the others in the run.
    number: u32,
    limits: Limits,
    sent_count: u64,
    unconfirmed: UnconfirmedMessages,
}

impl Publisher {
    /// Encodes a round of messages and, where a window is set, puts the channel into confirm mode.
    pub(crate) fn attach<'a>(
        connection: &mut Connection,
        number: u32,
        round: impl Iterator<Item = Publish<'a>>,
        limits: Limits,
        fields_to_write: PerMessageFields,
    ) -> Result<Self, BenchError> {
        let mut template = Vec::new();
        let mut message_bytes = 0;
        let mut messages = 0usize;
        let mut channel = 1;
        let mut offsets = Offsets::default();
        for publish in round {
            let before = template.len();
            let written = publish.put(&mut template);
            // All messages have the same layout, so the offsets of the first apply to each.
            if before == 0 {
                offsets = written;
            }
            message_bytes = template.len() - before;
            messages += 1;
            channel = publish.channel;
        }
        if !fields_to_write.has_timestamp && !fields_to_write.has_sequence_number {
            offsets.body = None;
        }
        if messages == 0 || template.len() != messages * message_bytes {
            return Err(BenchError::Malformed("no messages of one length to send"));
        }
        if limits.window.is_some() {
            connection.queue_method(channel, id::CONFIRM_SELECT, |out| out.push(NO_FLAGS));
            connection.wait_for(id::CONFIRM_SELECT_OK)?;
        }

        let one_round = template.clone();
        while template.len() + one_round.len() <= TEMPLATE_BYTES {
            template.extend_from_slice(&one_round);
        }
        Ok(Self {
            template,
            message_bytes,
            are_messages_equal: messages == 1,
            next_template_index: 0,
            offsets,
            fields_to_write,
            number,
            limits,
            sent_count: 0,
            unconfirmed: UnconfirmedMessages::default(),
        })
    }

    /// Whether the publisher's channel is in confirm mode.
    pub(crate) fn is_confirm_mode(&self) -> bool {
        self.limits.window.is_some()
    }

    /// Returns how many messages the next batch may have. `backlog_allowance` is the number of
    /// further messages that the backlog limit allows.
    pub(crate) fn sendable_count(&self, now: u64, backlog_allowance: u64) -> u64 {
        let left_in_template =
            to_u64(self.template.len() / self.message_bytes) - self.next_template_index;
        let window = self.limits.window.map_or(left_in_template, |size| {
            size.saturating_sub(self.unconfirmed.outstanding())
        });
        let limit = self.limits.sendable_count(self.sent_count, now);
        left_in_template
            .min(window)
            .min(limit)
            .min(backlog_allowance)
    }

    /// Returns when the rate allows the next message, as a time since the epoch.
    pub(crate) fn next_due(&self) -> Option<Duration> {
        self.limits.next_due(self.sent_count)
    }

    /// Prepares the next `messages` messages, counts them as sent, and returns their range in the
    /// template.
    pub(crate) fn prepare_batch(&mut self, messages: u64, now: u64) -> Range<usize> {
        let start = to_usize(self.next_template_index) * self.message_bytes;
        let batch = start..start + to_usize(messages) * self.message_bytes;
        if !self.are_messages_equal {
            let template_messages = to_u64(self.template.len() / self.message_bytes);
            self.next_template_index = (self.next_template_index + messages) % template_messages;
        }
        if self.is_confirm_mode() {
            self.unconfirmed.submit(messages, now);
        }
        let has_fields_to_write = self.offsets.body.is_some() || self.offsets.delay.is_some();
        if has_fields_to_write {
            self.write_fields(batch.clone(), now);
        }
        // With `--real-messages`, each message gets its own IDs and headers.
        if let Some(values) = &self.offsets.realistic_values {
            let bytes = self.template.get_mut(batch.clone()).unwrap_or_default();
            values.write_unique_values(bytes.chunks_exact_mut(self.message_bytes));
        }
        self.sent_count += messages;
        batch
    }

    pub(crate) fn bytes(&self, batch: Range<usize>) -> &[u8] {
        self.template.get(batch).unwrap_or_default()
    }

    /// Returns the bytes that complete a partly written message. `batch` is the unwritten range.
    pub(crate) fn rest_of_message(&self, batch: Range<usize>) -> &[u8] {
        let end = batch.start.next_multiple_of(self.message_bytes);
        self.bytes(batch.start..end.min(batch.end))
    }

    /// Handles a frame from the broker, and counts its confirms.
    pub(crate) fn handle(
        &mut self,
        frame: Frame<'_>,
        now: u64,
        stats: &mut RunStats,
    ) -> Result<(), BenchError> {
        if frame.kind != Kind::Method {
            return Ok(());
        }
        let mut fields = FieldReader(frame.payload);
        let method = fields.method();
        let (Some(id::BASIC_ACK | id::BASIC_NACK), Some(tag), Some(bits)) =
            (method, fields.u64(), fields.u8())
        else {
            return fail_if_closed(frame);
        };

        let multiple = bits & 1 == 1;
        // With timestamps, the consumer records the latency instead.
        let record_latency = !self.fields_to_write.has_timestamp;
        let settled = self.unconfirmed.settle(tag, multiple, |sent, messages| {
            if record_latency {
                stats.latency.record(now.saturating_sub(sent), messages);
            }
        });
        if method == Some(id::BASIC_ACK) {
            stats.confirmed += settled;
        } else {
            stats.nacked += settled;
        }
        Ok(())
    }

    /// Writes the delay, timestamp and numbers into each message of a batch.
    fn write_fields(&mut self, batch: Range<usize>, now: u64) {
        let messages = self.template.get_mut(batch).unwrap_or_default();
        let messages = messages.chunks_exact_mut(self.message_bytes);
        for (message_number, message) in (self.sent_count..).zip(messages) {
            let mut timestamp = now;
            if let (Some(offset), Some((min, max))) =
                (self.offsets.delay, self.fields_to_write.delay)
            {
                // The publisher's number goes into the high bits, so that publishers have different
                // seeds.
                let seed = (u64::from(self.number) << 40) ^ message_number;
                let delay = random_delay(min, max, seed);
                timestamp += u64::from(delay) * 1_000_000;
                overwrite_at(message, offset, &delay.to_be_bytes());
            }
            let Some(offset) = self.offsets.body else {
                continue;
            };
            overwrite_at(message, offset, &timestamp.to_be_bytes());
            if self.fields_to_write.has_sequence_number {
                overwrite_at(
                    message,
                    offset + TIMESTAMP_BYTES,
                    &self.number.to_be_bytes(),
                );
                let offset = offset + TIMESTAMP_BYTES + size_of_val(&self.number);
                overwrite_at(message, offset, &message_number.to_be_bytes());
            }
        }
    }
}

/// Overwrites part of a message, starting at `offset`.
#[inline]
pub(crate) fn overwrite_at(message: &mut [u8], offset: usize, bytes: &[u8]) {
    if let Some(slot) = message.get_mut(offset..offset + bytes.len()) {
        slot.copy_from_slice(bytes);
    }
}

/// Returns a pseudorandom delay from `min` to `max` milliseconds, which depends only on `seed`.
fn random_delay(min: u64, max: u64, seed: u64) -> u32 {
    // This is the SplitMix64 mixing function.
    let mut mixed = seed.wrapping_mul(0x9E37_79B9_7F4A_7C15);
    mixed = (mixed ^ mixed >> 30).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94D0_49BB_1331_11EB);
    let delay = min + (mixed ^ mixed >> 31) % (max - min + 1);
    u32::try_from(delay).unwrap_or(u32::MAX)
}

/// The run's clock: nanoseconds since `epoch`.
pub(crate) fn elapsed_nanos(epoch: std::time::Instant) -> u64 {
    to_nanos(epoch.elapsed())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_are_spread_over_their_span() {
        let delays: Vec<u32> = (0..1000).map(|number| random_delay(5, 9, number)).collect();
        assert!((5..=9).all(|delay| delays.iter().filter(|value| **value == delay).count() > 150));
        assert!(delays.iter().all(|delay| (5..=9).contains(delay)));
        assert_eq!(random_delay(2000, 2000, 7), 2000);
    }
}
