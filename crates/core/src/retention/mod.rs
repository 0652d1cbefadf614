//! Messages that recent-history and replayable exchanges retain, and their replay to new bindings.
//!
//! An exchange's messages are in an internal queue, its store (`QueueId::store_of`), so a
//! publish is still one record, with one more entry. A sequence in a store encodes the arrival
//! time: milliseconds since 1970 above a counter. A store has no name, bindings or consumers. It is
//! created with the exchange if arguments request it, or when a policy first applies. It is deleted
//! with the exchange, and emptied when retention is turned off.

mod replay;

pub(crate) use crate::arguments::{ReplayStart, Retention};
pub(crate) use replay::{BindingMatcher, MatchedMessages, Replay, ReplayMatches, ReplayRequester};
