//! An AMQP consumer, which counts and acknowledges deliveries, and measures their latency and
//! order.
//!
//! For that purpose, a publisher can write three fields at the start of each body: a timestamp, the
//! publisher's number and the message's number.

use crate::BenchError;
use crate::connection::{Connection, fail_if_closed};
use crate::engine::RunStats;
use crate::options::AckMode;
use crate::publisher::{PerMessageFields, TIMESTAMP_BYTES};
use crate::wire::{self, FieldReader, Frame, Kind, id};

/// The size of the timestamp, publisher number and message number at the start of a body.
pub(crate) const ORDER_PREFIX_BYTES: usize = TIMESTAMP_BYTES + 4 + 8;

/// The state of one consumer between frames.
#[derive(Debug)]
pub(crate) struct Consumer {
    channel: u16,
    acks: AckMode,
    body_fields: PerMessageFields,
    delivery_tag: u64,
    unacked: u64,
    /// The number of body bytes of the current message that have not arrived yet.
    missing_body_bytes: u64,
    /// Whether the next body frame is the first of its message.
    is_at_body_start: bool,
    /// The lowest message number that may come next, for each publisher.
    next_numbers: Vec<u64>,
}

impl Consumer {
    /// Creates a consumer, and buffers `basic.qos` and one `basic.consume` for each queue. It does
    /// not wait for the replies, which [`Self::handle`] later skips.
    pub(crate) fn attach<'a>(
        connection: &mut Connection,
        channel: u16,
        queues: impl Iterator<Item = &'a str>,
        prefetch_count: u16,
        acks: AckMode,
        body_fields: PerMessageFields,
    ) -> Self {
        connection.queue_method(channel, id::BASIC_QOS, |out| {
            out.extend_from_slice(&[0; 4]); // No prefetch size.
            out.extend_from_slice(&prefetch_count.to_be_bytes());
            out.push(wire::NO_FLAGS);
        });
        for (index, queue) in queues.enumerate() {
            connection.queue_method(channel, id::BASIC_CONSUME, |out| {
                out.extend_from_slice(wire::RESERVED);
                wire::put_short_string(out, queue);
                wire::put_short_string(out, &format!("c{index}"));
                out.push(if acks == AckMode::Auto {
                    wire::NO_ACK
                } else {
                    wire::NO_FLAGS
                });
                out.extend_from_slice(wire::EMPTY_TABLE);
            });
        }

        Self {
            acks,
            ..Self::without_subscription(channel, body_fields)
        }
    }

    /// Creates a consumer that neither subscribes nor acknowledges.
    pub(crate) fn without_subscription(channel: u16, body_fields: PerMessageFields) -> Self {
        Self {
            channel,
            acks: AckMode::Auto,
            body_fields,
            delivery_tag: 0,
            unacked: 0,
            missing_body_bytes: 0,
            is_at_body_start: false,
            next_numbers: Vec::new(),
        }
    }

    /// Handles one frame, and appends any acknowledgement to `output`. `now` is in nanoseconds
    /// since the start of the benchmark, like the timestamps in the bodies.
    #[inline]
    pub(crate) fn handle(
        &mut self,
        frame: Frame<'_>,
        now: u64,
        output: &mut Vec<u8>,
        stats: &mut RunStats,
    ) -> Result<(), BenchError> {
        match frame.kind {
            Kind::Method => return self.handle_method(frame),
            Kind::Header => {
                // The body size follows the class and the weight.
                let Some(&[_, _, _, _, b0, b1, b2, b3, b4, b5, b6, b7]) =
                    frame.payload.first_chunk::<12>()
                else {
                    return Err(BenchError::Malformed("a truncated content header"));
                };
                self.missing_body_bytes = u64::from_be_bytes([b0, b1, b2, b3, b4, b5, b6, b7]);
                self.is_at_body_start = true;
                if self.missing_body_bytes > 0 {
                    return Ok(());
                }
            }
            Kind::Body => {
                if self.is_at_body_start && self.has_body_fields() {
                    self.check_body_fields(frame.payload, now, stats);
                }
                self.is_at_body_start = false;
                let size = crate::numbers::to_u64(frame.payload.len());
                if size > self.missing_body_bytes {
                    return Err(BenchError::Malformed(
                        "a body larger than its declared size",
                    ));
                }
                self.missing_body_bytes -= size;
                if self.missing_body_bytes > 0 {
                    return Ok(());
                }
            }
            Kind::Heartbeat => return Ok(()),
        }

        // This frame was the last one of its message.
        stats.delivered += 1;
        self.acknowledge_if_due(output);
        Ok(())
    }

    #[inline]
    fn has_body_fields(&self) -> bool {
        self.body_fields.has_timestamp || self.body_fields.has_sequence_number
    }

    /// Counts a delivery as unacknowledged, and appends an acknowledgement if it completes a
    /// batch.
    #[inline]
    fn acknowledge_if_due(&mut self, output: &mut Vec<u8>) {
        if let AckMode::Every(batch_size) = self.acks {
            self.unacked += 1;
            if self.unacked >= batch_size {
                let multiple = batch_size > 1;
                wire::put_ack(output, self.channel, self.delivery_tag, multiple);
                self.unacked = 0;
            }
        }
    }

    #[inline]
    fn handle_method(&mut self, frame: Frame<'_>) -> Result<(), BenchError> {
        let mut fields = FieldReader(frame.payload);
        match fields.method() {
            Some(id::BASIC_DELIVER) => {
                if self.acks != AckMode::Auto {
                    let Some(tag) = fields.short_string().and_then(|_consumer_tag| fields.u64())
                    else {
                        return Err(BenchError::Malformed("a truncated basic.deliver"));
                    };
                    self.delivery_tag = tag;
                }
                Ok(())
            }
            Some(id::BASIC_QOS_OK | id::BASIC_CONSUME_OK) => Ok(()),
            _ => fail_if_closed(frame),
        }
    }

    /// Records the latency and checks the order, from the fields at the start of a body.
    fn check_body_fields(&mut self, body: &[u8], now: u64, stats: &mut RunStats) {
        let mut fields = FieldReader(body);
        let Some(sent) = fields.u64() else {
            return;
        };
        if self.body_fields.has_timestamp {
            stats.latency.record(now.saturating_sub(sent), 1);
        }
        if self.body_fields.has_sequence_number {
            let (Some(publisher), Some(number)) = (fields.u32(), fields.u64()) else {
                return;
            };
            let publisher = crate::numbers::to_usize(u64::from(publisher));
            if publisher >= self.next_numbers.len() {
                self.next_numbers.resize(publisher + 1, 0);
            }
            if let Some(next) = self.next_numbers.get_mut(publisher) {
                // Consumers that share a queue see gaps in the numbers, but never a lower number.
                if number < *next {
                    stats.misordered += 1;
                }
                *next = (*next).max(number + 1);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connection::for_each_frame;

    fn delivery(number: u64) -> Vec<u8> {
        let mut bytes = Vec::new();
        wire::put_method(&mut bytes, 1, id::BASIC_DELIVER, |out| {
            wire::put_short_string(out, "c0");
            out.extend_from_slice(&(number + 1).to_be_bytes());
            out.push(wire::NO_FLAGS);
            wire::put_short_string(out, "x");
            wire::put_short_string(out, "key");
        });
        let body = [&[0; 8][..], &[0; 4], &number.to_be_bytes(), b"more"].concat();
        let header = [&[0, 60, 0, 0][..], &24u64.to_be_bytes(), &[0, 0]].concat();
        for (kind, payload) in [(2, &header[..]), (3, &body[..21]), (3, &body[21..])] {
            bytes.extend_from_slice(&[kind, 0, 1, 0, 0, 0, u8::try_from(payload.len()).unwrap()]);
            bytes.extend_from_slice(payload);
            bytes.push(0xCE);
        }
        bytes
    }

    fn consumer(acks: AckMode) -> Consumer {
        Consumer {
            channel: 1,
            acks,
            body_fields: PerMessageFields {
                has_timestamp: true,
                has_sequence_number: true,
                delay: None,
            },
            delivery_tag: 0,
            unacked: 0,
            missing_body_bytes: 0,
            is_at_body_start: false,
            next_numbers: Vec::new(),
        }
    }

    /// Feeds the bytes in pieces, as reads may bring them.
    fn feed(bytes: &[u8], piece_bytes: usize, acks: AckMode) -> (RunStats, Vec<u8>) {
        let mut consumer = consumer(acks);
        let mut stats = RunStats::new();
        let mut input = Vec::new();
        let mut output = Vec::new();
        for piece in bytes.chunks(piece_bytes) {
            input.extend_from_slice(piece);
            let left = for_each_frame(&input, &mut |frame: Frame<'_>| {
                consumer.handle(frame, 5, &mut output, &mut stats)
            })
            .unwrap();
            input.drain(..input.len() - left);
        }
        assert!(input.is_empty());
        (stats, output)
    }

    #[test]
    fn deliveries_split_anywhere_are_counted_and_acknowledged_the_same() {
        let bytes: Vec<u8> = (0..10).flat_map(delivery).collect();
        let (_, whole) = feed(&bytes, bytes.len(), AckMode::Every(3));
        for piece_bytes in 1..bytes.len() {
            let (stats, output) = feed(&bytes, piece_bytes, AckMode::Every(3));
            assert_eq!((stats.delivered, stats.misordered), (10, 0));
            assert_eq!(stats.latency.max(), Some(5));
            assert_eq!(output, whole, "{piece_bytes}");
        }
        let mut acks = Vec::new();
        for tag in [3, 6, 9] {
            wire::put_ack(&mut acks, 1, tag, true);
        }
        assert_eq!(whole, acks);
    }

    #[test]
    fn messages_that_come_twice_or_too_late_are_counted() {
        for (numbers, misordered) in [
            (&[0, 1, 2][..], 0),
            (&[0, 2, 5], 0),
            (&[0, 1, 1], 1),
            (&[2, 0, 1], 2),
        ] {
            let bytes: Vec<u8> = numbers.iter().copied().flat_map(delivery).collect();
            let (stats, _) = feed(&bytes, bytes.len(), AckMode::Auto);
            assert_eq!(stats.misordered, misordered, "{numbers:?}");
        }
    }
}
