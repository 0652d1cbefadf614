//! An MQTT publisher, which writes pre-encoded messages as fast as its limits allow. The *window*
//! limits the unacknowledged messages, and the *backlog* limit applies to the undelivered ones.
//! Times named `now` are in nanoseconds since the start of the benchmark.
//!
//! The *template* holds as many copies of the message as fit into 64 KiB. A *batch* is a range of
//! the template that is sent at once, after its packet identifiers, topic numbers and timestamps
//! have been filled in.

use super::in_flight::InFlightWindow;
use super::names::{NUMBER_BYTES, format_topic_number};
use super::wire::{self, Packet, Publish, Version, first_byte, kind};
use crate::BenchError;
use crate::engine::RunStats;
use crate::numbers::{to_u64, to_usize};
use crate::publisher::{TEMPLATE_BYTES, overwrite_at};
use std::ops::Range;
use std::time::Duration;

/// The limits of a publisher. The window counts incomplete publishes with QoS 1 and 2.
pub(crate) type Limits = crate::publisher::Limits<u16>;

/// The topics through which a publisher cycles, which are numbered from 0 to `topics - 1`. The
/// publisher starts with the topic `first`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TopicCycle {
    pub(crate) first: u64,
    pub(crate) topics: u64,
}

/// The state of one publisher between writes.
#[derive(Debug)]
pub(crate) struct Publisher {
    template: Vec<u8>,
    message_bytes: usize,
    version: Version,
    /// The offset of the packet identifier in a message, with QoS 1 and 2.
    packet_id_offset: Option<usize>,
    /// The offset of the topic number in a message, if there are several topics.
    topic_number_offset: Option<usize>,
    cycle: TopicCycle,
    /// The offset of the timestamp in a message, if it has one.
    timestamp_offset: Option<usize>,
    limits: Limits,
    sent_count: u64,
    in_flight: InFlightWindow,
}

impl Publisher {
    pub(crate) fn new(
        message: Publish<'_>,
        cycle: TopicCycle,
        limits: Limits,
        has_timestamp: bool,
    ) -> Self {
        let mut encoded = Vec::new();
        message.encode(&mut encoded);
        let message_bytes = encoded.len();
        let copies = (TEMPLATE_BYTES / message_bytes).max(1);
        let from_end = message.offsets_from_end();
        Self {
            template: encoded.repeat(copies),
            message_bytes,
            version: message.version,
            packet_id_offset: (message.qos > 0).then(|| message_bytes - from_end.id),
            topic_number_offset: (cycle.topics > 1)
                .then(|| message_bytes - from_end.topic_end - NUMBER_BYTES),
            cycle,
            timestamp_offset: has_timestamp.then(|| message_bytes - from_end.payload),
            limits,
            sent_count: 0,
            in_flight: InFlightWindow::new(limits.window),
        }
    }

    /// Whether the broker acknowledges this publisher's messages, as it does with QoS 1 and 2.
    pub(crate) fn expects_acks(&self) -> bool {
        self.packet_id_offset.is_some()
    }

    /// Returns the number of messages that lack their final acknowledgement.
    pub(crate) fn outstanding(&self) -> u64 {
        self.in_flight.outstanding()
    }

    /// Returns how many messages the next batch may have. `backlog_allowance` is the number of
    /// further messages that the backlog limit allows.
    pub(crate) fn sendable_count(&self, now: u64, backlog_allowance: u64) -> u64 {
        let copies = to_u64(self.template.len() / self.message_bytes);
        let window = if self.expects_acks() {
            self.in_flight.available()
        } else {
            copies
        };
        let limit = self.limits.sendable_count(self.sent_count, now);
        copies.min(window).min(limit).min(backlog_allowance)
    }

    /// Returns when the rate allows the next message, as a time since the start of the benchmark.
    pub(crate) fn next_due(&self) -> Option<Duration> {
        self.limits.next_due(self.sent_count)
    }

    /// Prepares the next `messages` messages, counts them as sent, and returns their range in the
    /// template.
    pub(crate) fn prepare_batch(&mut self, messages: u64, now: u64) -> Range<usize> {
        let batch = 0..to_usize(messages) * self.message_bytes;
        let part = self.template.get_mut(batch.clone()).unwrap_or_default();
        let packet_id_offset = self.packet_id_offset;
        let topic_number_offset = self.topic_number_offset;
        let timestamp_offset = self.timestamp_offset;
        let has_varying_fields = packet_id_offset.is_some()
            || topic_number_offset.is_some()
            || timestamp_offset.is_some();
        if has_varying_fields {
            for message in part.chunks_exact_mut(self.message_bytes) {
                if let Some(offset) = packet_id_offset {
                    overwrite_at(message, offset, &self.in_flight.allocate(now).to_be_bytes());
                }
                if let Some(offset) = topic_number_offset {
                    let number = (self.cycle.first + self.sent_count) % self.cycle.topics;
                    overwrite_at(message, offset, &format_topic_number(number));
                }
                if let Some(offset) = timestamp_offset {
                    overwrite_at(message, offset, &now.to_be_bytes());
                }
                self.sent_count += 1;
            }
        } else {
            self.sent_count += messages;
        }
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

    /// Handles a packet from the broker, and appends any reply to `output`.
    pub(crate) fn handle(
        &mut self,
        packet: Packet<'_>,
        now: u64,
        output: &mut Vec<u8>,
        stats: &mut RunStats,
    ) -> Result<(), BenchError> {
        let kind = packet.kind();
        if !matches!(kind, kind::PUBACK | kind::PUBREC | kind::PUBCOMP) {
            return Ok(());
        }
        let (id, code) = packet.parse_ack(self.version)?;
        let refused = code >= wire::FAILURE_CODE_MIN;
        if kind == kind::PUBREC && !refused {
            self.in_flight.record_pubrec(id)?;
            wire::put_ack(output, first_byte::PUBREL, id);
            return Ok(());
        }

        let sent_at = self.in_flight.complete(id)?;
        if refused {
            stats.nacked += 1;
        } else {
            stats.confirmed += 1;
        }
        // With timestamps, the subscriber records the latency instead.
        if self.timestamp_offset.is_none() {
            stats.latency.record(now.saturating_sub(sent_at), 1);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn publisher(qos: u8, topics: u64, limits: Limits) -> Publisher {
        let message = Publish {
            version: Version::V311,
            topic: "bench/x/000/000/000",
            qos,
            retain: false,
            payload_bytes: 16,
        };
        Publisher::new(message, TopicCycle { first: 0, topics }, limits, true)
    }

    /// Each message as identifier, topic and time.
    fn messages(bytes: &[u8]) -> Vec<(u16, String, u64)> {
        let mut rest = bytes;
        let mut found = Vec::new();
        while let Some(packet) = wire::split_packet(&mut rest).unwrap() {
            let (id, payload) = packet.parse_publish().unwrap();
            let topic = String::from_utf8(packet.body[2..21].to_vec()).unwrap();
            let time = u64::from_be_bytes(payload[..8].try_into().unwrap());
            found.push((id, topic, time));
        }
        assert!(rest.is_empty());
        found
    }

    #[test]
    fn a_run_has_identifiers_topics_and_times() {
        let limits = Limits {
            window: 3,
            ..Limits::default()
        };
        let mut publisher = publisher(1, 2, limits);
        assert_eq!(publisher.sendable_count(0, 100), 3);
        assert_eq!(publisher.sendable_count(0, 2), 2);
        let batch = publisher.prepare_batch(3, 77);
        let topic = |number| format!("bench/x/000/000/00{number}");
        assert_eq!(
            messages(publisher.bytes(batch)),
            [(1, topic(0), 77), (2, topic(1), 77), (3, topic(0), 77)]
        );
        assert_eq!(publisher.sendable_count(0, 100), 0);
        let ack = |bytes: &'static [u8]| wire::split_packet(&mut &*bytes).unwrap().unwrap();
        let mut output = Vec::new();
        let mut stats = RunStats::new();
        publisher
            .handle(ack(&[0x40, 2, 0, 2]), 99, &mut output, &mut stats)
            .unwrap();
        assert_eq!((stats.confirmed, publisher.outstanding()), (1, 2));
        let batch = publisher.prepare_batch(1, 100);
        assert_eq!(messages(publisher.bytes(batch)), [(2, topic(1), 100)]);
        assert!(output.is_empty());
    }

    #[test]
    fn an_exchange_of_qos_2_ends_with_its_pubcomp_or_a_refusal() {
        let limits = Limits {
            window: 2,
            ..Limits::default()
        };
        let mut publisher = publisher(2, 1, limits);
        publisher.version = Version::V5;
        let _batch = publisher.prepare_batch(2, 1);
        let mut output = Vec::new();
        let mut stats = RunStats::new();
        for bytes in [
            &[0x50, 2, 0, 1][..],
            &[0x70, 2, 0, 1],
            &[0x50, 3, 0, 2, 0x97],
        ] {
            let packet = wire::split_packet(&mut &*bytes).unwrap().unwrap();
            publisher
                .handle(packet, 2, &mut output, &mut stats)
                .unwrap();
        }
        assert_eq!(output, [0x62, 2, 0, 1]);
        assert_eq!((stats.confirmed, stats.nacked), (1, 1));
        assert_eq!(publisher.sendable_count(0, 9), 2);
    }

    #[test]
    fn a_rate_and_a_number_of_messages_hold_it_back() {
        let limits = Limits {
            rate: Some((1000, 2)),
            messages: Some(4),
            ..Limits::default()
        };
        let mut publisher = publisher(0, 1, limits);
        assert_eq!(publisher.sendable_count(2_000_000, 100), 1);
        assert_eq!(publisher.next_due(), Some(Duration::from_millis(2)));
        assert_eq!(publisher.sendable_count(1_000_000_000, 100), 4);
        let _batch = publisher.prepare_batch(4, 0);
        assert_eq!(publisher.sendable_count(2_000_000_000, 100), 0);
    }
}
