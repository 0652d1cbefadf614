//! An MQTT subscriber, which counts and acknowledges deliveries, and measures their latency.

use super::wire::{self, Packet, Version, first_byte, kind};
use crate::BenchError;
use crate::engine::RunStats;
use crate::publisher::TIMESTAMP_BYTES;

/// The state of one subscriber between packets.
#[derive(Debug)]
pub(crate) struct Subscriber {
    pub(crate) version: Version,
    /// Whether each payload begins with its send time.
    pub(crate) has_timestamps: bool,
}

impl Subscriber {
    /// Handles a packet from the broker, and appends any reply to `output`.
    #[inline]
    pub(crate) fn handle(
        &mut self,
        packet: Packet<'_>,
        now: u64,
        output: &mut Vec<u8>,
        stats: &mut RunStats,
    ) -> Result<(), BenchError> {
        match packet.kind() {
            kind::PUBLISH => self.handle_publish(packet, now, output, stats),
            kind::PUBREL => {
                let (id, _) = packet.parse_ack(self.version)?;
                wire::put_ack(output, first_byte::PUBCOMP, id);
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn handle_publish(
        &self,
        packet: Packet<'_>,
        now: u64,
        output: &mut Vec<u8>,
        stats: &mut RunStats,
    ) -> Result<(), BenchError> {
        stats.delivered += 1;
        let qos = packet.qos();
        if qos == 0 && !self.has_timestamps {
            return Ok(());
        }

        let (id, rest) = packet.parse_publish()?;
        match qos {
            0 => {}
            1 => wire::put_ack(output, first_byte::PUBACK, id),
            _ => wire::put_ack(output, first_byte::PUBREC, id),
        }
        if self.has_timestamps {
            let payload = wire::publish_payload(rest, self.version)?;
            let timestamp = payload
                .first_chunk::<TIMESTAMP_BYTES>()
                .ok_or(BenchError::Malformed("a message without a timestamp"))?;
            let sent = u64::from_be_bytes(*timestamp);
            stats.latency.record(now.saturating_sub(sent), 1);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deliveries_are_counted_timed_and_acknowledged() {
        let mut subscriber = Subscriber {
            version: Version::V5,
            has_timestamps: true,
        };
        let mut output = Vec::new();
        let mut stats = RunStats::new();
        let timestamp = [0, 0, 0, 0, 0, 0, 0, 40];
        for (flags, id) in [(0x30, None), (0x32, Some([0, 7])), (0x34, Some([0, 8]))] {
            let mut bytes = vec![flags, 0, 0, 1, b't'];
            bytes.extend(id.into_iter().flatten());
            bytes.push(0);
            bytes.extend(timestamp);
            bytes[1] = u8::try_from(bytes.len() - 2).unwrap();
            let packet = wire::split_packet(&mut &bytes[..]).unwrap().unwrap();
            subscriber
                .handle(packet, 100, &mut output, &mut stats)
                .unwrap();
        }
        let release = wire::split_packet(&mut &[0x62, 2, 0, 8][..])
            .unwrap()
            .unwrap();
        subscriber
            .handle(release, 100, &mut output, &mut stats)
            .unwrap();
        assert_eq!(output, [0x40, 2, 0, 7, 0x50, 2, 0, 8, 0x70, 2, 0, 8]);
        assert_eq!(stats.delivered, 3);
        assert_eq!(stats.latency.max(), Some(60));
    }
}
