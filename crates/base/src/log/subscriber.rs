//! A `tracing` subscriber that writes events to the log's destinations. It ignores spans.
//!
//! Invariant: each line is a single write, so lines from different threads do not interleave.
//!
//! One destination is a channel whose receivers publish the lines to the exchange
//! `amq.rabbitmq.log`.
//!
//! Levels compare by verbosity, so `Error` is the smallest.

use std::io::Write as _;
use std::path::PathBuf;
use std::sync::OnceLock;
use std::time::{SystemTime, UNIX_EPOCH};

use parking_lot::RwLock;
use serde_json::Value;
use tokio::sync::broadcast;
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::{Event, Level, Metadata, Subscriber, span};

use super::event::TARGET;
use super::file::LogFile;
use super::syslog::Syslog;
use super::{Loggable, as_json, as_text, format_timestamp};
use crate::config::{LogFormat, LogLevel, Settings};

/// The categories of `log_levels`, each with a list of field names. A log line belongs to the first
/// category for which it has all of the listed fields.
const CATEGORIES: [(&str, &[&str]); 4] = [
    ("connection", &["connection"]),
    ("connection", &["peer", "why"]),
    ("federation", &["upstream"]),
    ("queue", &["queue"]),
];

/// The number of lines that a receiver for the exchange may lag behind before it misses some.
const EXCHANGE_LINES_MAX: usize = 4096;
/// The length to which lines are truncated for the exchange.
const EXCHANGE_LINE_BYTES_MAX: usize = 8 << 10;

static LEVELS: RwLock<Levels> = RwLock::new(Levels::without_categories(LogLevel::Info));
static DESTINATIONS: RwLock<Destinations> = RwLock::new(Destinations {
    file: None,
    syslog: None,
    exchange_level: LogLevel::Debug,
});
static EXCHANGE_SENDER: OnceLock<broadcast::Sender<(LogLevel, String)>> = OnceLock::new();

/// The least severe levels that are logged.
struct Levels {
    default: LogLevel,
    /// The level of each category that has one, in the order of [`CATEGORIES`].
    categories: [Option<LogLevel>; CATEGORIES.len()],
}

impl Levels {
    const fn without_categories(default: LogLevel) -> Self {
        Self {
            default,
            categories: [None; CATEGORIES.len()],
        }
    }

    /// The level that applies to an event: the level of its category, or else the default.
    fn level_for_event(&self, metadata: &Metadata<'_>) -> LogLevel {
        for ((_, names), level) in CATEGORIES.iter().zip(self.categories) {
            if names
                .iter()
                .all(|name| metadata.fields().field(name).is_some())
            {
                return level.unwrap_or(self.default);
            }
        }
        self.default
    }

    fn install(self) {
        *LEVELS.write() = self;
        // `tracing` caches the result of `enabled` for each call site.
        tracing::callsite::rebuild_interest_cache();
    }
}

/// The destinations that a reload can change.
struct Destinations {
    file: Option<LogFile>,
    syslog: Option<Syslog>,
    /// The least severe level that is sent to the exchange.
    exchange_level: LogLevel,
}

/// Formats each event as a line, and writes it to standard error and the configured destinations.
pub(super) struct LogSubscriber {
    format: LogFormat,
    sink: Option<super::Sink>,
}

pub(super) fn set_levels(settings: &Settings) {
    let levels = Levels {
        default: settings.log_level,
        categories: CATEGORIES.map(|(name, _)| settings.log_level_for(name)),
    };
    levels.install();
}

pub(super) fn set_destinations(settings: &Settings, file: Option<LogFile>, syslog: Option<Syslog>) {
    *DESTINATIONS.write() = Destinations {
        file,
        syslog,
        exchange_level: settings
            .log_level_for("exchange")
            .unwrap_or(LogLevel::Debug),
    };
}

/// The file that gets a copy of the log.
#[doc(hidden)]
pub fn file_path() -> Option<PathBuf> {
    Some(DESTINATIONS.read().file.as_ref()?.path.clone())
}

/// Sets the least severe level that is logged. As in RabbitMQ, it applies to all categories.
pub fn set_level(level: LogLevel) {
    Levels::without_categories(level).install();
}

/// The least severe level that is logged, unless a category has its own.
pub fn level() -> LogLevel {
    LEVELS.read().default
}

/// Returns a receiver of the lines for `amq.rabbitmq.log`, from now on. Logging never waits for it.
pub fn subscribe() -> broadcast::Receiver<(LogLevel, String)> {
    let sender = EXCHANGE_SENDER.get_or_init(|| broadcast::Sender::new(EXCHANGE_LINES_MAX));
    sender.subscribe()
}

fn to_log_level(level: Level) -> LogLevel {
    match level {
        Level::ERROR => LogLevel::Error,
        Level::WARN => LogLevel::Warn,
        Level::INFO => LogLevel::Info,
        _ => LogLevel::Debug,
    }
}

impl LogSubscriber {
    pub(super) fn new(settings: &Settings, sink: Option<super::Sink>) -> Self {
        Self {
            format: settings.log_format,
            sink,
        }
    }
}

impl Subscriber for LogSubscriber {
    /// Libraries may log only warnings and errors, because their other lines may contain client
    /// data.
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        let level = *metadata.level();
        let is_library_detail = level > Level::WARN && metadata.target() != TARGET;
        metadata.is_event()
            && to_log_level(level) <= LEVELS.read().level_for_event(metadata)
            && !is_library_detail
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        let levels = LEVELS.read();
        let category_levels = levels.categories.into_iter().flatten();
        Some(match category_levels.fold(levels.default, LogLevel::max) {
            LogLevel::Error => LevelFilter::ERROR,
            LogLevel::Warn => LevelFilter::WARN,
            LogLevel::Info => LevelFilter::INFO,
            LogLevel::Debug => LevelFilter::DEBUG,
        })
    }

    fn event(&self, event: &Event<'_>) {
        let mut content = EventContent::default();
        event.record(&mut content);
        let level = to_log_level(*event.metadata().level());
        let since_epoch = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default();
        let time = format_timestamp(u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX));
        let fields: Vec<_> = content
            .fields
            .iter()
            .map(|(name, value)| (*name, value as &dyn Loggable))
            .collect();
        let text = match self.format {
            LogFormat::Text => as_text(&time, level, &content.message, &fields),
            LogFormat::Json => as_json(&time, level, &content.message, &fields),
        };

        // A single write keeps the lines of different threads apart. A closed standard error is
        // ignored.
        let _ = std::io::stderr().write_all(text.as_bytes());
        super::recent::push(&text);
        let destinations = DESTINATIONS.read();
        if let Some(file) = &destinations.file {
            // Standard error has the line, even if the file's disk is full.
            let _ = file.append(&text);
        }
        if let Some(syslog) = &destinations.syslog {
            syslog.send(&time, level, &text);
        }
        if let Some(sender) = EXCHANGE_SENDER.get()
            && level <= destinations.exchange_level
        {
            let truncated = text.get(..text.floor_char_boundary(EXCHANGE_LINE_BYTES_MAX));
            let _ = sender.send((level, truncated.unwrap_or_default().to_owned()));
        }
        drop(destinations);
        if let Some(sink) = self.sink {
            sink(since_epoch, level, &content.message, &fields);
        }
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        // Spans are ignored, but the trait requires a non-zero ID.
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}
    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}
    fn enter(&self, _: &span::Id) {}
    fn exit(&self, _: &span::Id) {}
}

/// The message and the fields of an event.
#[derive(Default)]
struct EventContent {
    message: String,
    fields: Vec<(&'static str, Value)>,
}

impl Visit for EventContent {
    fn record_u64(&mut self, field: &Field, value: u64) {
        self.fields.push((field.name(), value.into()));
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.fields.push((field.name(), value.into()));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        if field.name() == "message" && self.message.is_empty() {
            value.clone_into(&mut self.message);
        } else {
            self.fields.push((field.name(), value.into()));
        }
    }

    fn record_debug(&mut self, field: &Field, value: &dyn std::fmt::Debug) {
        self.record_str(field, &format!("{value:?}"));
    }
}
