//! Exports the log and the spans of traced messages to OpenTelemetry collectors (OTLP/HTTP with
//! JSON), each from a dedicated thread.
//!
//! Invariant: nothing waits for an export. Nothing is retried, because standard error has every
//! line, and the HTTP API every step.

use std::sync::OnceLock;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;

use hyper::HeaderMap;
use hyper::header::{HeaderName, HeaderValue};
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};

use crate::config::{LogLevel, Settings};
use crate::http_client::{self, Failure, Remote};
use crate::log::{Field, name};
use crate::spans::{self, Span};
use crate::{entropy, host, tls};

static MAILBOX: OnceLock<SyncSender<Item>> = OnceLock::new();

enum Item {
    Record(Value),
    /// Dropped once what came before it is sent.
    Flush(SyncSender<()>),
}

pub fn start(settings: &Settings) -> Result<(), String> {
    let send = connect(settings, "log_otlp_url", &settings.log_otlp_url, "LOGS")?;
    let (sender, items) = sync_channel(WAITING_MAX);
    spawn(move || export(&items, send))?;
    MAILBOX.get_or_init(|| sender);
    Ok(())
}

/// Starts to export the spans of [`spans::export`].
pub fn start_spans(settings: &Settings) -> Result<(), String> {
    let send = connect(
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

/// Returns a function that posts to a collector. `signal` is as in OpenTelemetry's variables.
fn connect(
    settings: &Settings,
    setting: &'static str,
    url: &str,
    signal: &str,
) -> Result<impl Fn(String) -> Result<(), Failure> + use<>, String> {
    let url = http_client::url(setting, url)?;
    let mut remote = Remote::with_tls("otlp", settings, tls::collector_config(settings)?);
    remote.headers = headers(settings, signal)?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| no_thread(&error))?;
    Ok(move |body| {
        let sent = remote.send(&url, "application/json", Some(body));
        runtime.block_on(async { tokio::time::timeout(TIMEOUT, sent).await?.map(drop) })
    })
}

fn spawn(work: impl FnOnce() + Send + 'static) -> Result<(), String> {
    let thread = std::thread::Builder::new().name("otlp".to_owned());
    thread
        .spawn(work)
        .map(drop)
        .map_err(|error| no_thread(&error))
}

fn no_thread(error: &std::io::Error) -> String {
    format!("cannot start threads: {error}")
}

/// The headers of OpenTelemetry's variables and of `log_otlp_headers`; the last of a name wins.
/// Errors show no entry, because it may be an API key.
fn headers(settings: &Settings, signal: &str) -> Result<HeaderMap, String> {
    let mut headers = HeaderMap::new();
    let mut add = |source: &str, number: usize, entry: &str, decode: fn(&str) -> Vec<u8>| {
        let header = entry.split_once('=').and_then(|(name, value)| {
            let name = HeaderName::try_from(name.trim()).ok()?;
            Some((name, HeaderValue::try_from(decode(value.trim())).ok()?))
        });
        let (name, value) = header.ok_or_else(|| {
            format!("entry {number} of {source} must be an HTTP header, written as NAME=VALUE")
        })?;
        headers.insert(name, value);
        Ok::<_, String>(())
    };
    for variable in [
        "OTEL_EXPORTER_OTLP_HEADERS",
        &format!("OTEL_EXPORTER_OTLP_{signal}_HEADERS"),
    ] {
        let list = std::env::var(variable).unwrap_or_default();
        for (number, entry) in (1..).zip(list.split(',').filter(|one| !one.trim().is_empty())) {
            add(variable, number, entry, |value| {
                percent_decode_str(value).collect()
            })?;
        }
    }
    for (number, entry) in (1..).zip(&settings.log_otlp_headers) {
        add("log_otlp_headers", number, entry, |value| value.into())?;
    }
    Ok(headers)
}

pub fn post(since_1970: Duration, level: LogLevel, message: &str, fields: &[Field<'_>]) {
    let Some(mailbox) = MAILBOX.get() else {
        return;
    };
    let severity = match level {
        LogLevel::Debug => 5,
        LogLevel::Info => 9,
        LogLevel::Warn => 13,
        LogLevel::Error => 17,
    };
    let _ = mailbox.try_send(Item::Record(json!({
        "timeUnixNano": since_1970.as_nanos().to_string(),
        "severityNumber": severity,
        "severityText": name(level),
        "body": {"stringValue": message},
        "attributes": attributes(fields),
    })));
}

pub fn flush() {
    let (sender, sent) = sync_channel(0);
    if let Some(mailbox) = MAILBOX.get()
        && mailbox.try_send(Item::Flush(sender)).is_ok()
    {
        let _ = sent.recv_timeout(TIMEOUT);
    }
}

fn export(items: &Receiver<Item>, send: impl Fn(String) -> Result<(), Failure>) {
    let resource = resource();
    let mut is_failing = false;
    for first in items {
        std::thread::sleep(GATHER);
        let mut records = Vec::new();
        let mut waiting = Vec::new();
        for item in std::iter::once(first).chain(items.try_iter().take(WAITING_MAX)) {
            match item {
                Item::Record(record) => records.push(record),
                Item::Flush(sender) => waiting.push(sender),
            }
        }
        let body = json!({"resourceLogs": [{
            "resource": {"attributes": resource},
            "scopeLogs": [{"scope": {"name": "menzil"}, "logRecords": records}],
        }]});
        let sent = send(body.to_string());
        // Once, for this line goes the same way.
        if let Err(why) = &sent
            && !is_failing
        {
            crate::log::warn(
                "cannot send log lines to log_otlp_url",
                &[("why", &why.to_string())],
            );
        }
        is_failing = sent.is_err();
    }
}

fn export_spans(batches: &Receiver<Vec<Span>>, send: impl Fn(String) -> Result<(), Failure>) {
    let resource = resource();
    let mut is_failing = false;
    for batch in batches {
        let sent = batch.chunks(SPANS_PER_REQUEST).try_for_each(|some| {
            let spans: Vec<_> = some.iter().map(span_json).collect();
            let body = json!({"resourceSpans": [{
                "resource": {"attributes": resource},
                "scopeSpans": [{"scope": {"name": "menzil"}, "spans": spans}],
            }]});
            send(body.to_string())
        });
        if let Err(why) = &sent
            && !is_failing
        {
            crate::log::warn(
                "cannot send spans to trace_otlp_url",
                &[("why", &why.to_string())],
            );
        }
        is_failing = sent.is_err();
    }
}

fn span_json(span: &Span) -> Value {
    let nanoseconds = |ms: u64| Duration::from_millis(ms).as_nanos().to_string();
    let attributes: Vec<_> = span
        .attributes
        .iter()
        .map(|(key, text)| json!({"key": key, "value": {"stringValue": text}}))
        .collect();
    json!({
        "traceId": format!("{:032x}", span.trace_id),
        "spanId": format!("{:016x}", (entropy::entropy() >> 64) | 1),
        "parentSpanId": format!("{:016x}", span.parent_id),
        "name": span.name,
        "kind": SPAN_KIND_INTERNAL,
        "startTimeUnixNano": nanoseconds(span.times.0),
        "endTimeUnixNano": nanoseconds(span.times.1),
        "attributes": attributes,
        "status": {"code": if span.is_error { STATUS_ERROR } else { 0 }},
    })
}

fn resource() -> Value {
    attributes(&[
        ("service.name", &"menzil"),
        ("service.version", &env!("CARGO_PKG_VERSION")),
        ("host.name", &host::name()),
    ])
}

fn attributes(fields: &[Field<'_>]) -> Value {
    let attribute = |(key, value): &Field<'_>| {
        let value = match value.json() {
            truth if truth.is_boolean() => json!({"boolValue": truth}),
            number if number.is_i64() => json!({"intValue": number.to_string()}),
            _ => json!({"stringValue": value.text()}),
        };
        json!({"key": key, "value": value})
    };
    fields.iter().map(attribute).collect()
}

const WAITING_MAX: usize = 2048;
const SPANS_PER_REQUEST: usize = 512;
const SPAN_KIND_INTERNAL: u8 = 1;
const STATUS_ERROR: u8 = 2;
const GATHER: Duration = Duration::from_millis(100);
const TIMEOUT: Duration = Duration::from_secs(3);
