//! Tracks a subscription's position in a stream, so that it can resume after a reconnection.
//!
//! While the subscription is disconnected, the stream may lose old messages, be replaced by another
//! of the same name, or be restored from a backup. The application may then miss messages. Such a
//! *gap* is reported to a callback. Two checks detect gaps.
//!
//! First, Menzil generates a consumer tag that contains the stream's ID, the consumer's start
//! offset and the stream's end offset. Other brokers do not.
//!
//! Second, a new consumer starts at the last message that the application took, so that message
//! arrives again as the *repeat*. If the repeat differs from the original, the stream has changed.
//!
//! Invariant: the repeat is the only message that is withheld from the application.

use std::fmt;

use crate::{Error, ErrorKind, FieldValue, Message};

/// The name of the consumer argument that sets the start, and of the header with a message's
/// offset.
pub(super) const STREAM_OFFSET: &str = "x-stream-offset";
/// Asks Menzil to generate a consumer tag that is a [`PositionTag`].
pub(super) const STREAM_ID: &str = "x-menzil-stream-id";

pub(super) struct Position {
    /// Where a consumer starts while no offset is known.
    start_offset: FieldValue,
    progress: Progress,
    pub(super) is_stream: bool,
    pub(super) has_gap: bool,
    on_gap: fn(&dyn fmt::Display),
}

/// The subscription's progress in one stream.
#[derive(Default)]
struct Progress {
    stream_id: Option<u64>,
    /// The highest end offset that has been seen. A stream with a lower end has been restored.
    end_offset: i64,
    /// The offset that the application must take next.
    next_offset: Option<i64>,
    last_taken: Option<TakenMessage>,
    /// Whether the next message may be the repeat. This is set from a reconnect until a message
    /// arrives.
    awaits_repeat: bool,
    /// Whether the consumer tag failed to prove that this is the same stream as before. Only the
    /// repeat can then prove it.
    is_identity_unverified: bool,
}

/// A message that the application has taken.
struct TakenMessage {
    offset: i64,
    message: Message,
}

/// The consumer tag `x-menzil-stream-id:IDENTITY:START:END:RANDOM`.
#[derive(Clone, Copy)]
struct PositionTag {
    stream_id: u64,
    start: i64,
    end_offset: i64,
}

/// A reason why the application may have missed messages.
#[derive(Clone, Copy)]
enum Gap {
    Offsets { first: i64, last: i64 },
    Replaced,
    Unverified,
}

impl Position {
    pub(super) fn new(start: Option<FieldValue>, on_gap: fn(&dyn fmt::Display)) -> Self {
        Self {
            start_offset: start.unwrap_or_else(|| "next".into()),
            progress: Progress::default(),
            is_stream: false,
            has_gap: false,
            on_gap,
        }
    }

    /// The `x-stream-offset` of the next consumer.
    pub(super) fn start_offset(&self) -> FieldValue {
        match (&self.progress.last_taken, self.progress.next_offset) {
            (Some(last), _) => last.offset.into(),
            (None, Some(offset)) => offset.into(),
            (None, None) => self.start_offset.clone(),
        }
    }

    /// Records that the consumer reads a queue. A stream that later replaces the queue is read from
    /// its start.
    pub(super) fn on_queue_consumer(&mut self) {
        if self.is_stream {
            self.report(Gap::Replaced);
        }
        self.rewind();
    }

    /// Records that the consumer reads a stream. Fails if the stream was replaced or restored, and
    /// the consumer must then start again.
    pub(super) fn on_stream_consumer(&mut self, consumer_tag: &[u8]) -> Result<(), Error> {
        let is_resumed = self.is_stream;
        self.is_stream = true;
        // Whether the tag proves that this is the same stream as before.
        let mut is_identified = false;
        if let Some(tag) = PositionTag::parse(consumer_tag) {
            let previous_id = self.progress.stream_id.replace(tag.stream_id);
            let is_replaced = previous_id.is_some_and(|id| id != tag.stream_id);
            let is_restored = tag.end_offset < self.progress.end_offset;
            if is_replaced || is_restored {
                return Err(self.handle_replaced_stream());
            }
            is_identified = previous_id.is_some();
            self.progress.end_offset = tag.end_offset;
            self.skip_to(tag.start);
        }

        self.progress.awaits_repeat = self.progress.last_taken.is_some();
        if is_resumed && !is_identified {
            if self.progress.awaits_repeat {
                self.progress.is_identity_unverified = true;
            } else {
                self.report(Gap::Unverified);
            }
        }
        Ok(())
    }

    /// Whether an arriving message is the repeat. Fails if the message shows that the stream was
    /// replaced or restored, and the consumer must then start again.
    pub(super) fn is_repeat(&mut self, message: &Message) -> Result<bool, Error> {
        let awaits_repeat = std::mem::take(&mut self.progress.awaits_repeat);
        let is_identity_unverified = std::mem::take(&mut self.progress.is_identity_unverified);
        if !awaits_repeat {
            return Ok(false);
        }
        let Some(last) = &self.progress.last_taken else {
            return Ok(false);
        };
        match offset_of(message) {
            Some(offset) if offset == last.offset && is_same_message(message, &last.message) => {
                Ok(true)
            }
            // The stream no longer has the repeat, for example because of its retention limits.
            Some(offset) if offset > last.offset => {
                if is_identity_unverified {
                    self.report(Gap::Unverified);
                }
                Ok(false)
            }
            Some(_) | None => Err(self.handle_replaced_stream()),
        }
    }

    /// Records that the application has taken a message. If the broker's offsets are consecutive, a
    /// jump is reported as a gap.
    pub(super) fn on_taken(&mut self, message: &Message, has_consecutive_offsets: bool) {
        if self.is_stream
            && let Some(offset) = offset_of(message)
        {
            if has_consecutive_offsets {
                self.skip_to(offset);
            }
            let next = offset.saturating_add(1);
            self.progress.last_taken = Some(TakenMessage {
                offset,
                message: message.clone(),
            });
            self.progress.next_offset = Some(next);
            self.progress.end_offset = self.progress.end_offset.max(next);
        }
    }

    pub(super) fn on_close(&mut self) {
        if self.progress.is_identity_unverified {
            self.report(Gap::Unverified);
        }
    }

    /// Advances to `offset`, and reports any skipped offsets as a gap.
    fn skip_to(&mut self, offset: i64) {
        let first = *self.progress.next_offset.get_or_insert(offset);
        if first < offset {
            self.progress.next_offset = Some(offset);
            self.report(Gap::Offsets {
                first,
                last: offset - 1,
            });
        }
    }

    /// Reports a replaced stream, and returns the error that ends the current consumer.
    fn handle_replaced_stream(&mut self) -> Error {
        self.report(Gap::Replaced);
        self.rewind();
        let text = "the stream will be read from its oldest message";
        Error::new(ErrorKind::Cancelled, text)
    }

    /// Forgets the stream, so that the next consumer does not count as resumed.
    fn rewind(&mut self) {
        self.start_offset = "first".into();
        self.progress = Progress::default();
        self.is_stream = false;
    }

    fn report(&mut self, gap: Gap) {
        self.has_gap = true;
        (self.on_gap)(&gap);
    }
}

impl PositionTag {
    fn parse(consumer_tag: &[u8]) -> Option<Self> {
        let text = str::from_utf8(consumer_tag).ok()?.strip_prefix(STREAM_ID)?;
        let mut parts = text.strip_prefix(':')?.split(':');
        Some(Self {
            stream_id: u64::from_str_radix(parts.next()?, 16).ok()?,
            start: parts.next()?.parse().ok()?,
            end_offset: parts.next()?.parse().ok()?,
        })
    }
}

impl fmt::Display for Gap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Offsets { first, last } => write!(
                f,
                "skipped offsets {first} to {last}, which the stream did not deliver; read faster, \
                 or raise its retention limits"
            ),
            Self::Replaced => f.write_str(
                "the stream was replaced or restored, so messages may have been skipped; reading \
                 continues at the oldest message",
            ),
            Self::Unverified => f.write_str(
                "the position in the stream could not be verified after a reconnect, so messages \
                 may have been skipped",
            ),
        }
    }
}

/// Whether two deliveries are the same message. Headers are not compared, because the broker adds
/// some, which an upgrade can change.
fn is_same_message(message: &Message, other: &Message) -> bool {
    message.body == other.body
        && message.properties.message_id == other.properties.message_id
        && message.properties.timestamp == other.properties.timestamp
}

fn offset_of(message: &Message) -> Option<i64> {
    let FieldValue::I64(offset) = message.properties.headers.as_ref()?.get(STREAM_OFFSET)? else {
        return None;
    };
    Some(offset)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PLAIN_TAG: &[u8] = b"amq.ctag-1";

    fn message(offset: i64, body: &'static str) -> Message {
        Message::new("", "s", body).with_header(STREAM_OFFSET, offset)
    }

    fn tag(start: i64, end_offset: i64) -> Vec<u8> {
        format!("{STREAM_ID}:1f:{start}:{end_offset}:x").into_bytes()
    }

    fn after_offset_9(consumer_tag: &[u8]) -> Position {
        let mut position = Position::new(None, |_| {});
        position.on_stream_consumer(consumer_tag).unwrap();
        position.on_taken(&message(9, "old"), true);
        position
    }

    #[test]
    fn only_a_missing_offset_is_a_gap_after_a_reconnect() {
        for start in [9, 10, 11] {
            let mut position = after_offset_9(&tag(9, 9));
            position.on_stream_consumer(&tag(start, 11)).unwrap();
            position.on_close();
            assert_eq!(position.has_gap, start == 11);
        }
    }

    #[test]
    fn without_an_identity_only_the_repeat_verifies_the_position() {
        for offset in [None, Some(9), Some(10)] {
            let mut position = after_offset_9(PLAIN_TAG);
            position.on_stream_consumer(PLAIN_TAG).unwrap();
            if let Some(offset) = offset {
                let is_repeat = position.is_repeat(&message(offset, "old")).unwrap();
                assert_eq!(is_repeat, offset == 9);
            }
            position.on_close();
            assert_eq!(position.has_gap, offset != Some(9));
        }
    }

    #[test]
    fn another_message_in_place_of_the_repeat_restarts_the_stream() {
        for other in [message(9, "new"), message(3, "old")] {
            let mut position = after_offset_9(PLAIN_TAG);
            position.on_stream_consumer(PLAIN_TAG).unwrap();
            assert!(position.is_repeat(&other).is_err() && position.has_gap);
            assert_eq!(position.start_offset(), FieldValue::from("first"));
        }
    }
}
