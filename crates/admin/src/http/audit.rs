//! The audit trail: recording requests, and `/api/audit` (ADR 0040).

pub(super) mod pending;
pub(super) mod recorder;
pub(super) mod search;
