//! Message headers that the broker reads or writes.

mod cycle;
pub(crate) mod death;
mod delay;
mod last_death;
mod rewrite;

pub(crate) use cycle::{is_dead_letter_cycle, restart_cycle_detection};
pub(crate) use death::{
    DeadLetterEvent, DeadLetterMetadata, DeadLetterReason, TRACE_EXCHANGE, encode_bcc_metadata,
    is_firehose_trace,
};
pub(crate) use delay::{check_delayed_exchange, message_delay_ms, negate_delay_header};
pub use last_death::LastDeath;
pub(crate) use rewrite::rewrite_headers;
