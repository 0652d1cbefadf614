//! The MQTT metadata of a message, stored in its notes (the broker's own per-message metadata).
//!
//! ```text
//! notes := 0x80 | 0x40 if others | qos   topic length:varint topic   others length:varint others
//!          properties
//! ```
//!
//! `properties` are forwarded to subscribers unchanged and in order (MQTT-3.3.2-17, -18): they are
//! all the properties of PUBLISH except the message expiry interval, the topic alias and the
//! subscription identifier. `others` are the notes for AMQP, such as the dead-letter state. A
//! message without MQTT metadata stores only those notes. Their first byte is below 0x80, so the
//! two forms cannot be confused.
//!
//! The first byte combines the marker 0x80, the flag 0x40 and the QoS. `others` and its length are
//! present only if that flag is set.

use menzil_model::wire::{Reader, Writer};

/// The MQTT QoS, topic and properties, as stored in a message's notes (broker metadata).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TopicNotes<'a> {
    /// The QoS that the message was published with.
    pub qos: u8,
    /// The topic name.
    pub topic: &'a [u8],
    /// The rest of the message's internal metadata: the AMQP part, such as dead-letter history.
    pub others: &'a [u8],
    /// The MQTT properties as on the wire, without their length.
    pub properties: &'a [u8],
}

const TOPIC_MARKER: u8 = 0x80;
const HAS_OTHERS: u8 = 0x40;
const QOS_MASK: u8 = 0x03;

impl<'a> TopicNotes<'a> {
    /// Appends the encoded metadata to `out`.
    pub fn write(&self, out: &mut Vec<u8>) {
        let others = if self.others.is_empty() {
            0
        } else {
            HAS_OTHERS
        };
        out.put_u8(TOPIC_MARKER | others | (self.qos & QOS_MASK));
        out.put_varint(self.topic.len() as u64);
        out.put(self.topic);
        if others != 0 {
            out.put_varint(self.others.len() as u64);
            out.put(self.others);
        }
        out.put(self.properties);
    }

    /// Parses a message's internal metadata; `None` if it has no MQTT part.
    pub fn read(notes: &'a [u8]) -> Option<Self> {
        let mut reader = Reader::new(notes);
        let flags = reader.u8().ok().filter(|flags| flags & TOPIC_MARKER != 0)?;
        let length = usize::try_from(reader.varint().ok()?).ok()?;
        let topic = reader.bytes(length).ok()?;
        let others = if flags & HAS_OTHERS == 0 {
            &[][..]
        } else {
            let length = usize::try_from(reader.varint().ok()?).ok()?;
            reader.bytes(length).ok()?
        };
        Some(Self {
            qos: flags & QOS_MASK,
            topic,
            others,
            properties: reader.rest(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn notes_round_trip(
            qos in 0..3_u8,
            topic in prop::collection::vec(any::<u8>(), 1..300),
            others in prop::collection::vec(any::<u8>(), 0..9),
            properties in prop::collection::vec(any::<u8>(), 0..300),
        ) {
            let notes = TopicNotes { qos, topic: &topic, others: &others, properties: &properties };
            let mut out = Vec::new();
            notes.write(&mut out);
            prop_assert_eq!(TopicNotes::read(&out), Some(notes));
        }

        #[test]
        fn parsing_arbitrary_bytes_does_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..50)) {
            let _ = TopicNotes::read(&bytes);
        }
    }

    #[test]
    fn dead_letter_notes_are_not_topic_notes() {
        for flags in 0..0x80 {
            assert_eq!(TopicNotes::read(&[flags, 1, b't']), None);
        }
    }
}
