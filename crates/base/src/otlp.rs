//! Exports the log and the spans of traced messages to OpenTelemetry collectors (OTLP/HTTP with
//! JSON), each from a dedicated thread.
//!
//! Invariant: logging and tracing never wait for an export. A failed export is not retried, because
//! the log lines are also on standard error, and the traces are available from the HTTP API.

use std::sync::OnceLock;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;

use hyper::HeaderMap;
use hyper::header::{HeaderName, HeaderValue};
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};

use crate::config::{LogLevel, Settings};
use crate::http_client::{self, HttpClient, RequestError};
use crate::log::{Field, level_name};
use crate::spans::{self, Span};
use crate::{entropy, host, tls};

static LOG_QUEUE: OnceLock<SyncSender<Item>> = OnceLock::new();

enum Item {
    Record(Value),
    /// A flush request. The exporter drops the sender when it has sent the earlier records.
    Flush(SyncSender<()>),
}

/// Starts the thread that exports the log to `log_otlp_url`.
pub fn start_log_exporter(settings: &Settings) -> Result<(), String> {
    let send = collector_client(settings, "log_otlp_url", &settings.log_otlp_url, "LOGS")?;
    let (sender, items) = sync_channel(QUEUED_ITEMS_MAX);
    spawn(move || export_log(&items, send))?;
    LOG_QUEUE.get_or_init(|| sender);
    Ok(())
}

/// Starts to export the spans of [`spans::export`].
pub fn start_span_exporter(settings: &Settings) -> Result<(), String> {
    let send = collector_client(
        settings,
        "trace_otlp_url",
        &settings.trace_otlp_url,
        "TRACES",
    )?;
    let (sender, batches) = sync_channel(1);
    spawn(move || export_spans(&batches, send))?;
    spans::EXPORTER.get_or_init(|| sender);
    Ok(())
}

/// Returns a blocking function that posts a JSON body to the collector at `url`.
///
/// `setting` names the URL in errors. `signal` is `LOGS` or `TRACES`, and selects the variable
/// `OTEL_EXPORTER_OTLP_{signal}_HEADERS`.
fn collector_client(
    settings: &Settings,
    setting: &'static str,
    url: &str,
    signal: &str,
) -> Result<impl Fn(String) -> Result<(), RequestError> + use<>, String> {
    let url = http_client::parse_url(setting, url)?;
    let mut client = HttpClient::direct(tls::collector_config(settings)?);
    client.headers = request_headers(settings, signal)?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| thread_error(&error))?;
    Ok(move |body| {
        let sent = client.post_json(&url, body);
        runtime.block_on(async { tokio::time::timeout(TIMEOUT, sent).await?.map(drop) })
    })
}

fn spawn(work: impl FnOnce() + Send + 'static) -> Result<(), String> {
    let thread = std::thread::Builder::new().name("otlp".to_owned());
    thread
        .spawn(work)
        .map(drop)
        .map_err(|error| thread_error(&error))
}

fn thread_error(error: &std::io::Error) -> String {
    format!("cannot start threads: {error}")
}

/// Collects the request headers from OpenTelemetry's variables and `log_otlp_headers`. A later
/// header replaces an earlier one of the same name. Errors omit the header, which may be an API
/// key.
fn request_headers(settings: &Settings, signal: &str) -> Result<HeaderMap, String> {
    let mut headers = HeaderMap::new();

    for variable in [
        "OTEL_EXPORTER_OTLP_HEADERS",
        &format!("OTEL_EXPORTER_OTLP_{signal}_HEADERS"),
    ] {
        let list = std::env::var(variable).unwrap_or_default();
        for (number, entry) in (1..).zip(list.split(',').filter(|entry| !entry.trim().is_empty())) {
            let (name, value) = parse_header(entry, |value| percent_decode_str(value).collect())
                .ok_or_else(|| invalid_header(variable, number))?;
            headers.insert(name, value);
        }
    }
    for (number, entry) in (1..).zip(&settings.log_otlp_headers) {
        let (name, value) = parse_header(entry, |value| value.into())
            .ok_or_else(|| invalid_header("log_otlp_headers", number))?;
        headers.insert(name, value);
    }
    Ok(headers)
}

/// Parses an entry of the form `NAME=VALUE`. Returns `None` if it is not a valid header.
fn parse_header(entry: &str, decode: fn(&str) -> Vec<u8>) -> Option<(HeaderName, HeaderValue)> {
    let (name, value) = entry.split_once('=')?;
    let name = HeaderName::try_from(name.trim()).ok()?;
    let value = HeaderValue::try_from(decode(value.trim())).ok()?;
    Some((name, value))
}

fn invalid_header(source: &str, number: usize) -> String {
    format!("entry {number} of {source} must be an HTTP header, written as NAME=VALUE")
}

/// Queues a log line for export. The line is dropped if the queue is full.
pub fn export_log_line(since_1970: Duration, level: LogLevel, message: &str, fields: &[Field<'_>]) {
    let Some(queue) = LOG_QUEUE.get() else {
        return;
    };
    // These are OpenTelemetry's severity numbers.
    let severity = match level {
        LogLevel::Debug => 5,
        LogLevel::Info => 9,
        LogLevel::Warn => 13,
        LogLevel::Error => 17,
    };
    let _ = queue.try_send(Item::Record(json!({
        "timeUnixNano": since_1970.as_nanos().to_string(),
        "severityNumber": severity,
        "severityText": level_name(level),
        "body": {"stringValue": message},
        "attributes": attributes(fields),
    })));
}

/// Waits, for a limited time, until the queued log lines have been sent.
pub fn flush() {
    let (sender, sent) = sync_channel(0);
    if let Some(queue) = LOG_QUEUE.get()
        && queue.try_send(Item::Flush(sender)).is_ok()
    {
        let _ = sent.recv_timeout(TIMEOUT);
    }
}

fn export_log(items: &Receiver<Item>, send: impl Fn(String) -> Result<(), RequestError>) {
    let resource = resource_attributes();
    let mut is_failing = false;
    for first in items {
        // Let more lines arrive, so that they share one request.
        std::thread::sleep(BATCH_DELAY);
        let mut records = Vec::new();
        // These senders are dropped after the request, which wakes the callers of `flush`.
        let mut flushes = Vec::new();
        for item in std::iter::once(first).chain(items.try_iter().take(QUEUED_ITEMS_MAX)) {
            match item {
                Item::Record(record) => records.push(record),
                Item::Flush(sender) => flushes.push(sender),
            }
        }
        let body = json!({"resourceLogs": [{
            "resource": {"attributes": resource},
            "scopeLogs": [{"scope": {"name": "menzil"}, "logRecords": records}],
        }]});
        let sent = send(body.to_string());
        // Only the first failure in a row is logged, because the warning is exported too.
        if let Err(error) = &sent
            && !is_failing
        {
            crate::log::warn(
                "cannot send log lines to log_otlp_url",
                &[("why", &error.to_string())],
            );
        }
        is_failing = sent.is_err();
    }
}

fn export_spans(batches: &Receiver<Vec<Span>>, send: impl Fn(String) -> Result<(), RequestError>) {
    let resource = resource_attributes();
    let mut is_failing = false;
    for batch in batches {
        let sent = batch.chunks(SPANS_PER_REQUEST).try_for_each(|chunk| {
            let spans: Vec<_> = chunk.iter().map(span_json).collect();
            let body = json!({"resourceSpans": [{
                "resource": {"attributes": resource},
                "scopeSpans": [{"scope": {"name": "menzil"}, "spans": spans}],
            }]});
            send(body.to_string())
        });
        if let Err(error) = &sent
            && !is_failing
        {
            crate::log::warn(
                "cannot send spans to trace_otlp_url",
                &[("why", &error.to_string())],
            );
        }
        is_failing = sent.is_err();
    }
}

fn span_json(span: &Span) -> Value {
    // A span ID has 64 bits and must not be zero.
    let span_id = (entropy::entropy() >> 64) | 1;
    let nanoseconds = |ms: u64| Duration::from_millis(ms).as_nanos().to_string();
    let attributes: Vec<_> = span
        .attributes
        .iter()
        .map(|(key, text)| json!({"key": key, "value": {"stringValue": text}}))
        .collect();
    json!({
        "traceId": format!("{:032x}", span.trace_id),
        "spanId": format!("{span_id:016x}"),
        "parentSpanId": format!("{:016x}", span.parent_id),
        "name": span.name,
        "kind": SPAN_KIND_INTERNAL,
        "startTimeUnixNano": nanoseconds(span.start_ms),
        "endTimeUnixNano": nanoseconds(span.end_ms),
        "attributes": attributes,
        "status": {"code": if span.is_error { STATUS_ERROR } else { STATUS_UNSET }},
    })
}

/// Returns the attributes that identify this process to the collector.
fn resource_attributes() -> Value {
    attributes(&[
        ("service.name", &"menzil"),
        ("service.version", &env!("CARGO_PKG_VERSION")),
        ("host.name", &host::name()),
    ])
}

fn attributes(fields: &[Field<'_>]) -> Value {
    let attribute = |(key, value): &Field<'_>| {
        let value = match value.json() {
            flag if flag.is_boolean() => json!({"boolValue": flag}),
            number if number.is_i64() => json!({"intValue": number.to_string()}),
            _ => json!({"stringValue": value.text()}),
        };
        json!({"key": key, "value": value})
    };
    fields.iter().map(attribute).collect()
}

const QUEUED_ITEMS_MAX: usize = 2048;
const SPANS_PER_REQUEST: usize = 512;
const SPAN_KIND_INTERNAL: u8 = 1;
const STATUS_UNSET: u8 = 0;
const STATUS_ERROR: u8 = 2;
const BATCH_DELAY: Duration = Duration::from_millis(100);
const TIMEOUT: Duration = Duration::from_secs(3);
