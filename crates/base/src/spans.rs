//! Passes the steps of traced messages to the OpenTelemetry exporter, if the server has one.

use std::sync::OnceLock;
use std::sync::mpsc::SyncSender;

pub(crate) static EXPORTER: OnceLock<SyncSender<Vec<Span>>> = OnceLock::new();

/// One step of a traced message, as an OpenTelemetry span.
pub struct Span {
    pub trace_id: u128,
    pub parent_id: u64,
    pub name: String,
    /// The start, in Unix milliseconds.
    pub start_ms: u64,
    /// The end, in Unix milliseconds.
    pub end_ms: u64,
    pub is_error: bool,
    pub attributes: Vec<(&'static str, String)>,
}

/// Whether `trace_otlp_url` is in effect.
pub fn is_export_enabled() -> bool {
    EXPORTER.get().is_some()
}

/// Queues spans without waiting. Returns false if they are dropped because the collector is slow.
pub fn export(spans: Vec<Span>) -> bool {
    EXPORTER
        .get()
        .is_some_and(|exporter| exporter.try_send(spans).is_ok())
}
