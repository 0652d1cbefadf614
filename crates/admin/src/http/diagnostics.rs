//! Health checks, statistics, metrics and troubleshooting.

pub(crate) mod alerts;
pub(crate) mod doctor;
pub(crate) mod events;
pub(crate) mod explain;
pub(crate) mod health;
pub(crate) mod live;
pub(crate) mod metrics;
pub(crate) mod overview;
pub(crate) mod stats;
pub(crate) mod topology;
pub(crate) mod unroutable;
