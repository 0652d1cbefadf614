//! Operators' actions on messages.
//!
//! `peek` and `viewers` show messages without consuming them. `transfer` moves, copies and deletes
//! messages, `reroute` replays them and `import` adds them; each stores messages through
//! `destination`. `audit` holds audit records until they are copied to the server-wide audit trail.

pub(crate) mod audit;
pub(crate) mod destination;
pub(crate) mod import;
pub(crate) mod peek;
pub(crate) mod reroute;
pub(crate) mod transfer;
pub(crate) mod viewers;
