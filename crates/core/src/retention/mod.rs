//! Messages that exchanges retain, and their replay to new bindings.

mod replay;
mod store;

pub(crate) use replay::{Asker, Found, From, Piece, Probe, Replay};
pub(crate) use store::{Retention, Store};
