//! The server's log: one line per event on standard error and the configured destinations, as text
//! or JSON.
//!
//! Each line is a `tracing` event, so a program that embeds the server may install its own
//! subscriber. Invariant: our subscriber escapes values here and nowhere else, so client-supplied
//! text cannot forge a line. Individual messages of clients are not logged.

mod event;
mod file;
pub mod http;
pub mod recent;
mod subscriber;
mod syslog;

use std::fmt::{Display, Write as _};
use std::io::Read as _;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use menzil_journal::{CheckpointError, Damage, ReadError, TornTail};
use menzil_model::{ConnectionId, Escaped, Name, Position, text_of};
use serde_json::Value;
use tracing::Level;

pub use subscriber::{file_path, level, set_level, subscribe};

use crate::config::{LogLevel, Settings};

const MOTD_BYTES_MAX: u64 = 16 << 10;

/// A named value of a line.
pub type Field<'a> = (&'a str, &'a dyn Loggable);

/// A value that can be logged. In JSON it is a string, unless the type overrides
/// [`Loggable::json`].
pub trait Loggable: Display {
    /// The unescaped text. It is escaped once, when the line is formatted.
    fn text(&self) -> String {
        self.to_string()
    }

    /// The value in a line of JSON.
    fn json(&self) -> Value {
        Value::String(self.text())
    }
}

impl Loggable for Name {
    fn text(&self) -> String {
        text_of(self.as_bytes())
    }
}

impl Loggable for Escaped<'_> {
    fn text(&self) -> String {
        text_of(self.0)
    }
}

impl Loggable for u64 {
    fn json(&self) -> Value {
        (*self).into()
    }
}

impl Loggable for usize {
    fn json(&self) -> Value {
        (*self).into()
    }
}

impl Loggable for bool {
    fn json(&self) -> Value {
        (*self).into()
    }
}

impl Loggable for ConnectionId {
    fn json(&self) -> Value {
        self.0.into()
    }
}

impl Loggable for Value {
    fn text(&self) -> String {
        self.as_str()
            .map_or_else(|| self.to_string(), str::to_owned)
    }

    fn json(&self) -> Value {
        self.clone()
    }
}

impl Loggable for &str {}
impl Loggable for String {}
impl Loggable for std::io::Error {}
impl Loggable for std::net::SocketAddr {}
impl Loggable for std::path::Display<'_> {}
impl Loggable for Position {}
impl Loggable for Damage {}
impl Loggable for TornTail {}
impl Loggable for ReadError {}
impl Loggable for CheckpointError {}

/// An additional destination for lines, such as the OpenTelemetry exporter. It gets the time since
/// 1970, level, message and fields.
pub type Sink = fn(Duration, LogLevel, &str, &[Field<'_>]);

/// Installs Menzil's subscriber, unless the process already has a subscriber. Then logs any
/// destination that could not be opened, and the message of the day (`motd_file`).
pub fn install(settings: &Settings, sink: Option<Sink>) {
    let _ = tracing::subscriber::set_global_default(subscriber::LogSubscriber::new(settings, sink));
    subscriber::set_levels(settings);
    open_destinations(settings);
    if let Err(cause) = http::open(settings) {
        let message = "cannot write log_http_file, so requests are not logged";
        error(message, &[("why", &cause)]);
    }

    if !settings.motd_file.as_os_str().is_empty()
        && let Err(cause) = log_motd(&settings.motd_file)
    {
        let file = settings.motd_file.display();
        warn("cannot read motd_file", &[("file", &file), ("why", &cause)]);
    }
}

/// Applies reloaded levels and destinations. A level from [`set_level`] stays unless the settings
/// have changed the levels.
#[doc(hidden)]
pub fn reload(previous: &Settings, settings: &Settings) {
    if previous.log_level != settings.log_level || previous.log_levels != settings.log_levels {
        subscriber::set_levels(settings);
    }
    open_destinations(settings);
}

/// A destination that cannot be opened is left out, so that it stops no start or reload.
fn open_destinations(settings: &Settings) {
    // Failures are logged to the destinations that remain.
    let mut failures = Vec::new();
    let file = file::LogFile::open(&settings.log_file, settings).unwrap_or_else(|cause| {
        failures.push((
            "cannot write log_file, so the log goes only to standard error",
            cause,
        ));
        None
    });
    let syslog = syslog::Syslog::open(settings).unwrap_or_else(|cause| {
        failures.push(("cannot use log_syslog; correct it and reload", cause));
        None
    });
    subscriber::set_destinations(settings, file, syslog);
    for (message, cause) in failures {
        error(message, &[("why", &cause)]);
    }
}

fn log_motd(path: &Path) -> std::io::Result<()> {
    let mut text = Vec::new();
    std::fs::File::open(path)?
        .take(MOTD_BYTES_MAX)
        .read_to_end(&mut text)?;
    for line in String::from_utf8_lossy(&text).trim_end().lines() {
        info(line, &[]);
    }
    Ok(())
}

/// Logs a failure that needs an operator.
pub fn error(message: &str, fields: &[Field<'_>]) {
    event::emit(Level::ERROR, message, fields);
}

/// Logs a problem that does not stop the server.
pub fn warn(message: &str, fields: &[Field<'_>]) {
    event::emit(Level::WARN, message, fields);
}

/// Logs a normal event, such as a start, a stop or a recovery.
pub fn info(message: &str, fields: &[Field<'_>]) {
    event::emit(Level::INFO, message, fields);
}

/// Logs a detail, such as an event of a single connection.
pub fn debug(message: &str, fields: &[Field<'_>]) {
    event::emit(Level::DEBUG, message, fields);
}

pub fn level_name(level: LogLevel) -> &'static str {
    match level {
        LogLevel::Error => "error",
        LogLevel::Warn => "warn",
        LogLevel::Info => "info",
        LogLevel::Debug => "debug",
    }
}

fn as_text(time: &str, level: LogLevel, message: &str, fields: &[Field<'_>]) -> String {
    let mut line = format!(
        "{time} {:5} {}",
        level_name(level),
        Escaped(message.as_bytes())
    );
    for (key, value) in fields {
        let value = Escaped(value.text().as_bytes()).to_string();
        let can_omit_quotes = !value.is_empty() && !value.contains([' ', '"', '=']);
        let _ = if can_omit_quotes {
            write!(line, " {key}={value}")
        } else {
            write!(line, " {key}=\"{}\"", value.replace('"', "\\\""))
        };
    }
    line.push('\n');
    line
}

fn as_json(time: &str, level: LogLevel, message: &str, fields: &[Field<'_>]) -> String {
    let mut object = serde_json::Map::new();
    for (key, value) in [
        ("time", time),
        ("level", level_name(level)),
        ("message", message),
    ] {
        object.insert(key.to_owned(), value.into());
    }
    for (key, value) in fields {
        object.insert((*key).to_owned(), value.json());
    }
    format!("{}\n", Value::Object(object))
}

/// Formats milliseconds since 1970 as `2026-11-30T16:10:14.123Z`. Years may exceed four digits.
pub fn format_timestamp(millis: u64) -> String {
    // `humantime` fails after the year 9999, which a client can reach by choosing a long message
    // delay. The calendar repeats every 400 years (146,097 days), so format the time within its
    // cycle and add the whole cycles to the year.
    const CYCLE_MS: u64 = 146_097 * 86_400_000;
    let time = UNIX_EPOCH + Duration::from_millis(millis % CYCLE_MS);
    let text = humantime::format_rfc3339_millis(time).to_string();
    let (year, rest) = text.split_once('-').unwrap_or_default();
    let year = year.parse().unwrap_or(0) + millis / CYCLE_MS * 400;
    format!("{year}-{rest}")
}

/// The parts of a result of [`format_timestamp`], for the formats that use the name of the month.
struct Date<'a> {
    year: &'a str,
    month: &'static str,
    day: u64,
    /// The time as `HH:MM:SS`.
    time_of_day: &'a str,
}

impl<'a> Date<'a> {
    fn from_timestamp(timestamp: &'a str) -> Self {
        let mut parts = timestamp.split(['-', 'T', '.']);
        let [year, month, day, time_of_day] =
            std::array::from_fn(|_| parts.next().unwrap_or_default());
        // The dash takes position 0, because months are numbered from 1.
        let mut months = "- Jan Feb Mar Apr May Jun Jul Aug Sep Oct Nov Dec".split(' ');
        Self {
            year,
            month: months.nth(month.parse().unwrap_or(0)).unwrap_or_default(),
            day: day.parse().unwrap_or(0),
            time_of_day,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_cannot_be_forged_by_a_value() {
        let value = "x\n2026 error \"forged\"";
        let text = as_text(
            "T",
            LogLevel::Info,
            "hello",
            &[("user", &value), ("n", &3_u64)],
        );
        assert_eq!(
            text,
            "T info  hello user=\"x\\n2026 error \\\"forged\\\"\" n=3\n"
        );
        let json = as_json("T", LogLevel::Info, "hello", &[("user", &value)]);
        assert_eq!(json.matches('\n').count(), 1);
        let read: Value = serde_json::from_str(&json).unwrap();
        assert_eq!(read["user"], value);
    }

    #[test]
    fn what_a_client_chose_is_escaped_once() {
        let name = Name::new(b"a\\b\t").unwrap();
        let user = Escaped(b"c\\d");
        let binary = Name::new(b"\xff").unwrap();
        let fields: [Field<'_>; 3] = [("name", &name), ("user", &user), ("odd", &binary)];
        let text = as_text("T", LogLevel::Info, "hello", &fields[..2]);
        assert_eq!(text, "T info  hello name=a\\\\b\\t user=c\\\\d\n");
        let read: Value =
            serde_json::from_str(&as_json("T", LogLevel::Info, "hello", &fields)).unwrap();
        assert_eq!(read["name"], "a\\b\t");
        assert_eq!(read["user"], "c\\d");
        // Bytes that are not UTF-8 are escaped in JSON too.
        assert_eq!(read["odd"], "\\xff");
    }

    #[test]
    fn json_has_numbers_and_truth_values_as_such_and_names_as_texts() {
        let name = Name::new(b"42").unwrap();
        let fields: [Field<'_>; 3] = [("count", &3_u64), ("full", &true), ("name", &name)];
        let line = as_json("T", LogLevel::Info, "hello", &fields);
        let read: Value = serde_json::from_str(&line).unwrap();
        assert_eq!(read["count"], 3);
        assert_eq!(read["full"], true);
        assert_eq!(read["name"], "42");
    }

    #[test]
    fn timestamps_are_those_of_the_calendar() {
        assert_eq!(format_timestamp(0), "1970-01-01T00:00:00.000Z");
        assert_eq!(
            format_timestamp(951_782_400_000),
            "2000-02-29T00:00:00.000Z"
        );
        assert_eq!(
            format_timestamp(1_796_055_014_123),
            "2026-11-30T16:10:14.123Z"
        );
        assert_eq!(
            format_timestamp(4_107_542_399_999),
            "2100-02-28T23:59:59.999Z"
        );
    }

    #[test]
    fn timestamps_continue_after_the_year_9999() {
        assert_eq!(
            format_timestamp(12_622_780_799_999),
            "2369-12-31T23:59:59.999Z"
        );
        assert_eq!(
            format_timestamp(12_622_780_800_000),
            "2370-01-01T00:00:00.000Z"
        );
        assert_eq!(
            format_timestamp(253_402_300_799_999),
            "9999-12-31T23:59:59.999Z"
        );
        assert_eq!(
            format_timestamp(253_402_300_800_000),
            "10000-01-01T00:00:00.000Z"
        );
        assert_eq!(format_timestamp(u64::MAX), "584556019-04-03T14:25:51.615Z");
    }
}
