//! The position of a subscription in a stream.
//!
//! A new consumer starts at the last message that the application took, not after it. Receiving that
//! message again shows that the stream is the same one, and that retention has not passed it. Menzil
//! also sends the identity of the stream, which tells two streams with equal messages apart.
//!
//! Invariant: the application takes consecutive messages of one stream, or a gap is reported.

use std::fmt;
use std::time::{Duration, UNIX_EPOCH};

use tokio::time::Instant;

use crate::{Error, ErrorKind, FieldValue, Message};

/// Both a consumer's argument and a header of each message of a stream.
pub(super) const OFFSET: &str = "x-stream-offset";
/// Asks Menzil for the identity of the stream, in the consumer tag of the first delivery.
pub(super) const STREAM_ID: &str = "x-menzil-stream-id";
/// How long the repeat of the last message may take to begin. A new, shorter stream sends nothing,
/// so the next consumer starts at the oldest message to learn the stream's identity.
const REPEAT_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct Position {
    /// Where a consumer starts while there is no last message.
    start: FieldValue,
    /// Whether `start` means a later message as time passes.
    is_start_relative: bool,
    last: Option<Taken>,
    stream_id: Option<Vec<u8>>,
    /// Set from a reconnect until the last message has been repeated.
    awaits_repeat: bool,
    pub(super) repeat_deadline: Option<Instant>,
    is_repeat_overdue: bool,
    /// The offset that the application must take next, if it is known.
    next_offset: Option<i64>,
    pub(super) is_stream: bool,
    pub(super) has_gap: bool,
    on_gap: fn(&dyn fmt::Display),
}

struct Taken {
    offset: i64,
    message: Message,
}

#[derive(Clone, Copy)]
enum Gap {
    Offsets { first: i64, last: i64 },
    BeforeFirstMessage,
    LastMessageMissing,
}

impl Position {
    pub(super) fn new(start: Option<FieldValue>, on_gap: fn(&dyn fmt::Display)) -> Self {
        let start = start.unwrap_or_else(|| "next".into());
        let now_seconds = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        let is_fixed = start == FieldValue::from("first")
            || matches!(start, FieldValue::I64(_))
            || matches!(start, FieldValue::Timestamp(seconds) if seconds <= now_seconds);
        Self {
            start,
            is_start_relative: !is_fixed,
            last: None,
            stream_id: None,
            awaits_repeat: false,
            repeat_deadline: None,
            is_repeat_overdue: false,
            next_offset: None,
            is_stream: false,
            has_gap: false,
            on_gap,
        }
    }

    /// The `x-stream-offset` of the next consumer.
    pub(super) fn start(&self) -> FieldValue {
        match &self.last {
            Some(_) if self.is_repeat_overdue => "first".into(),
            Some(last) => last.offset.into(),
            None => self.start.clone(),
        }
    }

    pub(super) fn on_subscribed(&mut self, is_stream: bool, is_first: bool) {
        self.is_stream = is_stream;
        match (is_stream, self.last.is_some()) {
            (true, true) => {
                self.awaits_repeat = true;
                if self.stream_id.is_some() && !self.is_repeat_overdue {
                    self.repeat_deadline = Some(Instant::now() + REPEAT_TIMEOUT);
                }
            }
            (true, false) if !is_first => {
                if let FieldValue::I64(offset) = self.start {
                    self.next_offset = Some(offset);
                } else if self.is_start_relative {
                    self.report(Gap::BeforeFirstMessage);
                } else {
                    // Only retention can have moved this start, so the run does not fail.
                    (self.on_gap)(&Gap::BeforeFirstMessage);
                }
            }
            (false, true) => self.rewind(),
            (_, false) => {}
        }
    }

    /// Fails if the last message came from another stream.
    pub(super) fn check_stream_id(&mut self, id: Vec<u8>) -> Result<(), Error> {
        if self.last.is_some() && self.stream_id.as_ref().is_some_and(|known| *known != id) {
            return Err(self.restart());
        }
        self.stream_id = Some(id);
        Ok(())
    }

    /// Whether the application has already taken a message that arrives. An error ends the consumer.
    pub(super) fn is_repeat(&mut self, message: &Message) -> Result<bool, Error> {
        let (true, Some(last)) = (self.awaits_repeat, &self.last) else {
            return Ok(false);
        };
        match offset_of(message) {
            Some(offset) if offset < last.offset => Ok(true),
            Some(offset) if offset > last.offset => {
                // In a stream with the same identity, `on_taken` finds a gap.
                if self.stream_id.is_none() {
                    self.report(Gap::LastMessageMissing);
                }
                self.end_wait();
                Ok(false)
            }
            Some(_) if is_same(message, &last.message) => {
                self.end_wait();
                Ok(true)
            }
            Some(_) | None => Err(self.restart()),
        }
    }

    /// Fails if the last message was not repeated in time.
    pub(super) fn check_deadline(&mut self, is_receiving: bool) -> Result<(), Error> {
        if self.repeat_deadline.is_some_and(|at| at <= Instant::now()) {
            if !is_receiving {
                self.is_repeat_overdue = true;
                let text = "the stream will be searched for the last message that was read";
                return Err(Error::new(ErrorKind::Cancelled, text));
            }
            self.repeat_deadline = Some(Instant::now() + REPEAT_TIMEOUT);
        }
        Ok(())
    }

    pub(super) fn on_taken(&mut self, message: &Message, has_consecutive_offsets: bool) {
        if self.is_stream
            && let Some(offset) = offset_of(message)
        {
            let message = message.clone();
            self.last = Some(Taken { offset, message });
            if let Some(expected) = self.next_offset.replace(offset.saturating_add(1))
                && has_consecutive_offsets
                && expected < offset
            {
                self.report(Gap::Offsets {
                    first: expected,
                    last: offset - 1,
                });
            }
        }
    }

    pub(super) fn on_channel_lost(&mut self) {
        self.awaits_repeat = false;
        self.repeat_deadline = None;
    }

    pub(super) fn on_close(&mut self) {
        if self.awaits_repeat {
            self.report(Gap::LastMessageMissing);
        }
    }

    fn restart(&mut self) -> Error {
        self.rewind();
        let text = "the stream will be read from its oldest message";
        Error::new(ErrorKind::Cancelled, text)
    }

    /// The oldest message is the next one both in a new stream and after retention.
    fn rewind(&mut self) {
        self.report(Gap::LastMessageMissing);
        self.end_wait();
        self.last = None;
        self.next_offset = None;
        self.stream_id = None;
        self.start = "first".into();
        self.is_start_relative = false;
    }

    fn end_wait(&mut self) {
        self.awaits_repeat = false;
        self.repeat_deadline = None;
        self.is_repeat_overdue = false;
    }

    fn report(&mut self, gap: Gap) {
        self.has_gap = true;
        (self.on_gap)(&gap);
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
            Self::BeforeFirstMessage => f.write_str(
                "the subscription was interrupted before its first message, so messages may have \
                 been skipped; start at an offset to avoid this",
            ),
            Self::LastMessageMissing => f.write_str(
                "the last message that was read was not found again, so messages may have been \
                 skipped; the stream may have been deleted, or shortened by retention",
            ),
        }
    }
}

/// Headers are left out, because the broker adds some, which an upgrade can change.
fn is_same(one: &Message, other: &Message) -> bool {
    one.body == other.body
        && one.properties.message_id == other.properties.message_id
        && one.properties.timestamp == other.properties.timestamp
}

fn offset_of(message: &Message) -> Option<i64> {
    let FieldValue::I64(offset) = message.properties.headers.as_ref()?.get(OFFSET)? else {
        return None;
    };
    Some(offset)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    fn message(offset: i64) -> Message {
        Message::new("", "s", "body").with_header(OFFSET, offset)
    }

    /// A subscription that has taken offset 9 and reconnected.
    fn resumed() -> Position {
        let mut position = Position::new(None, |_| {});
        position.on_subscribed(true, true);
        position.check_stream_id(vec![1]).unwrap();
        position.on_taken(&message(9), true);
        position.on_subscribed(true, false);
        position
    }

    #[test]
    fn a_late_repeat_is_no_gap_and_nothing_is_taken_twice() {
        let mut position = resumed();
        position.repeat_deadline = Some(Instant::now());
        assert!(position.check_deadline(false).is_err());
        position.on_channel_lost();
        position.on_subscribed(true, false);
        position.check_stream_id(vec![1]).unwrap();
        for offset in 0..=10 {
            assert_eq!(position.is_repeat(&message(offset)).unwrap(), offset < 10);
        }
        assert!(!position.has_gap);
    }

    #[test]
    fn a_reconnect_before_the_oldest_message_only_warns() {
        static HAS_WARNED: AtomicBool = AtomicBool::new(false);
        let mut position = Position::new(Some("first".into()), |_| {
            HAS_WARNED.store(true, Ordering::Relaxed);
        });
        position.on_subscribed(true, false);
        assert!(HAS_WARNED.load(Ordering::Relaxed) && !position.has_gap);
    }

    #[test]
    fn only_a_missing_offset_is_a_gap_after_a_reconnect() {
        for offset in [10, 11] {
            let mut unread = Position::new(Some(FieldValue::I64(10)), |_| {});
            unread.on_subscribed(true, false);
            for mut position in [resumed(), unread] {
                assert!(!position.is_repeat(&message(offset)).unwrap());
                position.on_taken(&message(offset), true);
                assert_eq!(position.has_gap, offset == 11);
            }
        }
    }
}
