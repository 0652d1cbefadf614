//! Messages that exchanges retain, and their replay to new bindings.

mod replay;
mod store;

pub(crate) use replay::{MatchRun, Probe, Replay, ReplayMatches, ReplayStart, Requester};
pub(crate) use store::{Retention, Store};
