//! Message headers that the broker reads or writes.

pub(crate) mod death;
mod delay;
mod last_death;
mod rewrite;

pub(crate) use death::{Death, Notes, Reason, TRACE_EXCHANGE, is_trace, notes_of_bcc};
pub(crate) use delay::{check_delayed, delay_of, negate_delay};
pub use last_death::LastDeath;
pub(crate) use rewrite::rewrite_headers;
