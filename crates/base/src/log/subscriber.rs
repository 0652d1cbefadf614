//! A `tracing` subscriber that writes events to standard error and to the log file. It ignores spans.
//!
//! Invariant: each line is a single write, so lines from different threads do not interleave.

use std::io::Write as _;
use std::time::{SystemTime, UNIX_EPOCH};

use parking_lot::RwLock;
use serde_json::Value;
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::{Event, Level, Metadata, Subscriber, span};

use super::event::TARGET;
use super::file::LogFile;
use super::{Loggable, as_json, as_text, timestamp};
use crate::config::{LogFormat, LogLevel, Settings};

static LEAST: RwLock<Level> = RwLock::new(Level::INFO);

/// See the module.
pub(super) struct Lines {
    format: LogFormat,
    file: Option<LogFile>,
    sink: Option<super::Sink>,
}

/// From now on less important lines are left out.
pub fn set_level(level: LogLevel) {
    *LEAST.write() = match level {
        LogLevel::Error => Level::ERROR,
        LogLevel::Warn => Level::WARN,
        LogLevel::Info => Level::INFO,
        LogLevel::Debug => Level::DEBUG,
    };
    tracing::callsite::rebuild_interest_cache();
}

/// The least severe level that is logged.
pub fn level() -> LogLevel {
    level_of(*LEAST.read())
}

fn level_of(level: Level) -> LogLevel {
    match level {
        Level::ERROR => LogLevel::Error,
        Level::WARN => LogLevel::Warn,
        Level::INFO => LogLevel::Info,
        _ => LogLevel::Debug,
    }
}

impl Lines {
    pub(super) fn new(
        settings: &Settings,
        file: Option<LogFile>,
        sink: Option<super::Sink>,
    ) -> Self {
        set_level(settings.log_level);
        Self {
            format: settings.log_format,
            file,
            sink,
        }
    }
}

impl Subscriber for Lines {
    /// Of libraries only warnings and errors: their other lines may hold what clients sent.
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        let level = *metadata.level();
        metadata.is_event()
            && level <= *LEAST.read()
            && (level <= Level::WARN || metadata.target() == TARGET)
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::from_level(*LEAST.read()))
    }

    fn event(&self, event: &Event<'_>) {
        let mut said = Said::default();
        event.record(&mut said);
        let level = level_of(*event.metadata().level());
        let since = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default();
        let time = timestamp(u64::try_from(since.as_millis()).unwrap_or(u64::MAX));
        let fields = said.fields.iter();
        let fields: Vec<_> = fields
            .map(|(name, value)| (*name, value as &dyn Loggable))
            .collect();
        let text = match self.format {
            LogFormat::Text => as_text(&time, level, &said.message, &fields),
            LogFormat::Json => as_json(&time, level, &said.message, &fields),
        };
        // One write per line keeps lines of several threads whole; a closed stderr is no failure.
        let _ = std::io::stderr().write_all(text.as_bytes());
        super::recent::push(&text);
        if let Some(file) = &self.file {
            // Standard error has the line, even if the file's disk is full.
            let _ = file.append(&text);
        }
        if let Some(sink) = self.sink {
            sink(since, level, &said.message, &fields);
        }
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}
    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}
    fn enter(&self, _: &span::Id) {}
    fn exit(&self, _: &span::Id) {}
}

#[derive(Default)]
struct Said {
    message: String,
    fields: Vec<(&'static str, Value)>,
}

impl Visit for Said {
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
