//! Replay of an exchange's retained messages to a new binding.
//!
//! A replay scans the exchange's store and collects references to the matching records, packed like
//! a queue's pages. The binding does not exist yet, and messages that reach the store meanwhile are
//! matched on arrival. When the scan reaches the point at which the replay began, the binding and
//! the entries take effect together, in one call and one record. There are thus no gaps or
//! duplicates, and a crash leaves all or nothing. Nothing is removed from the store during a
//! replay.

mod matches;
mod probe;

use std::collections::BTreeMap;

use menzil_model::fact::{Binding, ExchangeDefinition};
use menzil_model::{Name, QueueId, Sequence, Table, Value};

use crate::api::{ChannelKey, Object, Refusal, Reply};
use crate::arguments::{invalid_argument, milliseconds_of};
use crate::queue::{Scanned, sequence_at};

pub(crate) use matches::{MatchRun, ReplayMatches};
pub(crate) use probe::Probe;

/// The binding argument that requests a replay.
const ARGUMENT: &str = "x-replay-from";

/// Where a replay starts among the matching messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReplayStart {
    /// At the oldest message.
    First,
    /// This many messages before the end.
    Last(u64),
    /// At this arrival time, in milliseconds since 1970.
    Time(u64),
}

impl ReplayStart {
    /// Parses and validates the arguments of a new binding. `keeps` says whether the exchange
    /// retains messages.
    pub(crate) fn read(
        arguments: &Table,
        exchange: &ExchangeDefinition,
        keeps: bool,
        now: u64,
    ) -> Result<Option<Self>, Refusal> {
        let Some(value) = arguments.find(ARGUMENT.as_bytes()) else {
            return Ok(None);
        };
        let object = || Object::Exchange(exchange.name.clone());
        if !keeps {
            return Err(Refusal::InvalidArgument {
                object: object(),
                argument: Name::from(ARGUMENT),
                reason: NO_RETENTION_ERROR.to_owned(),
            });
        }
        let from = match (value, value.as_integer()) {
            (Value::LongString(b"first"), _) => Some(Self::First),
            (Value::LongString(b"last"), _) => Some(Self::Last(1)),
            (Value::LongString(text), _) => {
                milliseconds_of(text).map(|ago| Self::Time(now.saturating_sub(ago)))
            }
            (Value::Timestamp(seconds), _) => Some(Self::Time(seconds.saturating_mul(1000))),
            (_, Some(number)) => u64::try_from(number).ok().map(Self::Last),
            (_, None) => None,
        };
        from.map(Some)
            .ok_or_else(|| invalid_argument(object(), ARGUMENT, value, VALID_VALUES))
    }
}

const VALID_VALUES: &str = "first, last, a count, a timestamp, or an interval such as 1h";

const NO_RETENTION_ERROR: &str = "the exchange retains no messages: set x-retain-messages, \
                            x-retain-bytes or x-retain-age, or the matching policy key";

/// The matches of a replay, by target queue and priority.
pub(crate) type MatchesByQueue = BTreeMap<(QueueId, u8), ReplayMatches>;

/// The client request that waits for a replay.
#[derive(Debug)]
pub(crate) struct Requester {
    /// `None` if the channel has closed. The replay still completes.
    pub(crate) channel: Option<ChannelKey>,
    pub(crate) nowait: bool,
    pub(crate) reply: Reply,
    /// Class and method number, for a refusal.
    pub(crate) method: (u16, u16),
}

/// A replay in progress.
#[derive(Debug)]
pub(crate) struct Replay {
    pub(crate) requester: Requester,
    pub(crate) binding: Binding,
    pub(crate) durable: bool,
    /// The binding's source and destination, for the error if one is deleted.
    pub(crate) ends: [Object; 2],
    pub(crate) store: QueueId,
    /// Selects the matching messages; `None` if all match.
    pub(crate) probe: Option<Probe>,
    /// The initial backward scan: the sequence to scan below, and the number of messages to find.
    pub(crate) backward_scan: Option<(Sequence, u64)>,
    /// The sequence at which the forward scan continues.
    pub(crate) next: Sequence,
    /// Entries before this sequence are outside the retention limits, or about to be removed.
    pub(crate) first: Sequence,
    /// Messages that arrived after the replay began have at least this sequence, and are matched on
    /// arrival.
    pub(crate) end: Sequence,
    /// Matching needs the messages themselves, not only their entries.
    pub(crate) needs_content: bool,
    /// The matches found by the scan.
    pub(crate) found: MatchesByQueue,
    /// The matches among messages that arrived after the replay began.
    pub(crate) live: MatchesByQueue,
    /// Entries whose messages are being read.
    pub(crate) waits_for: Option<Vec<Scanned>>,
}

impl Requester {
    /// Returns the requester for a binding from a definitions file, which needs no reply.
    pub(crate) fn without_client() -> Self {
        Self {
            channel: None,
            nowait: true,
            reply: Reply::QueueBindOk,
            method: (0, 0),
        }
    }
}

impl Replay {
    /// Sets the starting position of the scan.
    pub(crate) fn begin(&mut self, from: ReplayStart) {
        (self.backward_scan, self.next) = match from {
            ReplayStart::First => (None, self.first),
            ReplayStart::Time(time) => (None, sequence_at(time).max(self.first)),
            ReplayStart::Last(count) => (Some((self.end, count)), self.end),
        };
    }

    /// Advances the scan past these entries, forward or backward.
    pub(crate) fn advance(&mut self, entries: &[Scanned]) {
        let (Some(first), Some(last)) = (entries.first(), entries.last()) else {
            return;
        };
        match &mut self.backward_scan {
            Some((below, _)) => *below = first.item.sequence,
            None => self.next = Sequence(last.item.sequence.0 + 1),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use menzil_model::fact::ExchangeKind;
    use menzil_model::{ExchangeId, TableBuilder};

    const NOW: u64 = 10_000_000;

    fn read(value: Value<'_>, keeps: bool) -> Result<Option<ReplayStart>, String> {
        let exchange = ExchangeDefinition {
            id: ExchangeId(3),
            name: Name::from("x"),
            kind: ExchangeKind::Fanout,
            durable: true,
            auto_delete: false,
            internal: false,
            arguments: Table::empty(),
        };
        let table = TableBuilder::new().field(ARGUMENT, value).build();
        ReplayStart::read(&table, &exchange, keeps, NOW).map_err(|refusal| {
            let Refusal::InvalidArgument {
                argument, reason, ..
            } = refusal
            else {
                panic!("{refusal:?}")
            };
            assert_eq!(argument, Name::from(ARGUMENT));
            reason
        })
    }

    #[test]
    fn start_is_a_keyword_count_timestamp_or_interval() {
        for (value, expected) in [
            (Value::LongString(b"first"), ReplayStart::First),
            (Value::LongString(b"last"), ReplayStart::Last(1)),
            (Value::I32(5), ReplayStart::Last(5)),
            (Value::U8(0), ReplayStart::Last(0)),
            (Value::I64(5), ReplayStart::Last(5)),
            (Value::Timestamp(9_000), ReplayStart::Time(9_000_000)),
            (Value::LongString(b"10s"), ReplayStart::Time(NOW - 10_000)),
            (Value::LongString(b"9Y"), ReplayStart::Time(0)),
        ] {
            assert_eq!(read(value, true), Ok(Some(expected)), "{value:?}");
        }
        for (value, given) in [
            (Value::LongString(b"next"), "\"next\""),
            (Value::LongString(b""), "\"\""),
            (Value::LongString(b"5"), "\"5\""),
            (Value::I32(-1), "-1"),
            (Value::Bool(true), "true"),
            (Value::F64(1.0), "1.0"),
        ] {
            let words = format!("must be {VALID_VALUES}, got {given}");
            assert_eq!(read(value, true), Err(words), "{value:?}");
        }
        let nothing = read(Value::LongString(b"first"), false);
        assert_eq!(nothing, Err(NO_RETENTION_ERROR.to_owned()));
    }
}
