//! The audit trail (ADR 0040).

pub mod collector;
pub(crate) mod state;
