//! What a node reports about itself: metrics, events, traces and warnings.

pub mod configuration;
pub mod discards;
pub mod events;
pub mod meters;
pub(crate) mod presence;
pub mod queue_totals;
pub mod system_events;
pub mod system_topics;
pub mod traces;
pub mod views;
pub(crate) mod warnings;
