//! An AMQP consumer, which counts and acknowledges deliveries, and measures their latency and
//! order.
//!
//! For that purpose the publisher can write marks at the start of each body: the send time, its own
//! number, and the number of the message.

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
    marks: PerMessageFields,
    delivery_tag: u64,
    unacked: u64,
    /// The number of body bytes of the current message that have not arrived yet.
    body_left: u64,
    /// Whether the next body frame is the first of its message.
    at_start: bool,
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
        marks: PerMessageFields,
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
            ..Self::without_subscription(channel, marks)
        }
    }

    /// Creates a consumer that neither subscribes nor acknowledges.
    pub(crate) fn without_subscription(channel: u16, marks: PerMessageFields) -> Self {
        Self {
            channel,
            acks: AckMode::Auto,
            marks,
            delivery_tag: 0,
            unacked: 0,
            body_left: 0,
            at_start: false,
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
        tally: &mut RunStats,
    ) -> Result<(), BenchError> {
        match frame.kind {
            Kind::Method => return self.method(frame),
            Kind::Header => {
                // The body size follows the class and the weight.
                let Some(&[_, _, _, _, b0, b1, b2, b3, b4, b5, b6, b7]) =
                    frame.payload.first_chunk::<12>()
                else {
                    return Err(BenchError::Malformed("a truncated content header"));
                };
                self.body_left = u64::from_be_bytes([b0, b1, b2, b3, b4, b5, b6, b7]);
                self.at_start = true;
                if self.body_left > 0 {
                    return Ok(());
                }
            }
            Kind::Body => {
                if self.at_start && (self.marks.has_timestamp || self.marks.has_sequence_number) {
                    self.read_marks(frame.payload, now, tally);
                }
                self.at_start = false;
                let size = crate::numbers::to_u64(frame.payload.len());
                if size > self.body_left {
                    return Err(BenchError::Malformed(
                        "a body larger than its declared size",
                    ));
                }
                self.body_left -= size;
                if self.body_left > 0 {
                    return Ok(());
                }
            }
            Kind::Heartbeat => return Ok(()),
        }

        // This frame was the last one of its message.
        tally.delivered += 1;
        if let AckMode::Every(batch) = self.acks {
            self.unacked += 1;
            if self.unacked >= batch {
                wire::put_ack(output, self.channel, self.delivery_tag, batch > 1);
                self.unacked = 0;
            }
        }
        Ok(())
    }

    #[inline]
    fn method(&mut self, frame: Frame<'_>) -> Result<(), BenchError> {
        let mut fields = FieldReader(frame.payload);
        match fields.method() {
            Some(id::BASIC_DELIVER) => {
                if self.acks != AckMode::Auto {
                    let Some(tag) = fields.short_string().and_then(|_| fields.u64()) else {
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

    /// Records the latency and checks the order, from the marks at the start of a body.
    fn read_marks(&mut self, body: &[u8], now: u64, tally: &mut RunStats) {
        let mut fields = FieldReader(body);
        let Some(sent) = fields.u64() else {
            return;
        };
        if self.marks.has_timestamp {
            tally.latency.record(now.saturating_sub(sent), 1);
        }
        if self.marks.has_sequence_number {
            let (Some(sender), Some(number)) = (fields.u32(), fields.u64()) else {
                return;
            };
            let sender = crate::numbers::to_usize(u64::from(sender));
            if sender >= self.next_numbers.len() {
                self.next_numbers.resize(sender + 1, 0);
            }
            if let Some(next) = self.next_numbers.get_mut(sender) {
                // Consumers that share a queue see gaps in the numbers, but never a lower number.
                if number < *next {
                    tally.misordered += 1;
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
            marks: PerMessageFields {
                has_timestamp: true,
                has_sequence_number: true,
                delay: None,
            },
            delivery_tag: 0,
            unacked: 0,
            body_left: 0,
            at_start: false,
            next_numbers: Vec::new(),
        }
    }

    /// Feeds the bytes in pieces, as reads may bring them.
    fn feed(bytes: &[u8], piece_bytes: usize, acks: AckMode) -> (RunStats, Vec<u8>) {
        let mut consumer = consumer(acks);
        let mut tally = RunStats::new();
        let mut input = Vec::new();
        let mut output = Vec::new();
        for piece in bytes.chunks(piece_bytes) {
            input.extend_from_slice(piece);
            let left = for_each_frame(&input, &mut |frame: Frame<'_>| {
                consumer.handle(frame, 5, &mut output, &mut tally)
            })
            .unwrap();
            input.drain(..input.len() - left);
        }
        assert!(input.is_empty());
        (tally, output)
    }

    #[test]
    fn deliveries_split_anywhere_are_counted_and_acknowledged_the_same() {
        let bytes: Vec<u8> = (0..10).flat_map(delivery).collect();
        let (_, whole) = feed(&bytes, bytes.len(), AckMode::Every(3));
        for piece_bytes in 1..bytes.len() {
            let (tally, output) = feed(&bytes, piece_bytes, AckMode::Every(3));
            assert_eq!((tally.delivered, tally.misordered), (10, 0));
            assert_eq!(tally.latency.max(), Some(5));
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
            let (tally, _) = feed(&bytes, bytes.len(), AckMode::Auto);
            assert_eq!(tally.misordered, misordered, "{numbers:?}");
        }
    }
}
