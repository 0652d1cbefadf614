//! The audit trail: recording requests, and `/api/audit` (ADR 0040).

mod actions;
pub(super) mod recorder;
pub(super) mod search;
