//! Offline tools for a data directory: dump, inspect, verify and repair.

pub(crate) mod cold_repair;
pub(crate) mod damaged_payload;
pub(crate) mod dump;
pub(crate) mod inspect;
pub(crate) mod repair;
pub(crate) mod salvage;
pub(crate) mod verify;
