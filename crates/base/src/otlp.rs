//! Exports the log to an OpenTelemetry collector (OTLP/HTTP with JSON) from a dedicated thread.
//!
//! Invariant: logging never waits for the export. Nothing is retried, because standard error has
//! every line.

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
use crate::{host, tls};

static MAILBOX: OnceLock<SyncSender<Item>> = OnceLock::new();

enum Item {
    Record(Value),
    /// Dropped once what came before it is sent.
    Flush(SyncSender<()>),
}

pub fn start(settings: &Settings) -> Result<(), String> {
    let url = http_client::url("log_otlp_url", &settings.log_otlp_url)?;
    let mut remote = Remote::with_tls("otlp", settings, tls::collector_config(settings)?);
    remote.headers = headers(settings)?;
    let no_thread = |error| format!("cannot start threads: {error}");
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(no_thread)?;
    let send = move |body| {
        let sent = remote.send(&url, "application/json", Some(body));
        runtime.block_on(async { tokio::time::timeout(PATIENCE, sent).await?.map(drop) })
    };
    let (sender, items) = sync_channel(WAITING_MAX);
    let thread = std::thread::Builder::new().name("otlp".to_owned());
    thread
        .spawn(move || export(&items, send))
        .map_err(no_thread)?;
    MAILBOX.get_or_init(|| sender);
    Ok(())
}

/// The headers of OpenTelemetry's variables and of `log_otlp_headers`; the last of a name wins.
/// Errors show no entry, because it may be an API key.
fn headers(settings: &Settings) -> Result<HeaderMap, String> {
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
        "OTEL_EXPORTER_OTLP_LOGS_HEADERS",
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
        let _ = sent.recv_timeout(PATIENCE);
    }
}

fn export(items: &Receiver<Item>, send: impl Fn(String) -> Result<(), Failure>) {
    let resource = attributes(&[
        ("service.name", &"menzil"),
        ("service.version", &env!("CARGO_PKG_VERSION")),
        ("host.name", &host::name()),
    ]);
    let mut is_failing = false;
    for first in items {
        std::thread::sleep(GATHER);
        let (mut records, mut waiting) = (Vec::new(), Vec::new());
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
const GATHER: Duration = Duration::from_millis(100);
const PATIENCE: Duration = Duration::from_secs(3);
