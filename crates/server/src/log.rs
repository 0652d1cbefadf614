//! The server's log: one line per event on standard error, as text or JSON.
//!
//! Each line is a `tracing` event, so a program that embeds the server may install its own
//! subscriber.

use menzil_base::config::Settings;
use menzil_base::log::install;
pub use menzil_base::log::{Field, Loggable, debug, error, info, warn};
#[cfg(feature = "otlp")]
use menzil_base::otlp;

/// Installs the server's subscriber for the process, unless it already has one.
pub fn init(settings: &Settings) -> Result<(), String> {
    // A trial must not send its log to the collectors of the original server.
    let settings = &mut settings.clone();
    crate::trial::restrict(settings);
    if !settings.trace_otlp_url.is_empty() {
        #[cfg(feature = "otlp")]
        otlp::start_span_exporter(settings)?;
        #[cfg(not(feature = "otlp"))]
        return Err(lacks_otlp("trace_otlp_url"));
    }
    if settings.log_otlp_url.is_empty() {
        install(settings, None);
        return Ok(());
    }
    #[cfg(feature = "otlp")]
    {
        install(settings, Some(otlp::export_log_line));
        otlp::start_log_exporter(settings)
    }
    #[cfg(not(feature = "otlp"))]
    Err(lacks_otlp("log_otlp_url"))
}

#[cfg(not(feature = "otlp"))]
fn lacks_otlp(setting: &str) -> String {
    format!("{setting} is set, but this build has no OTLP support: build with `--features otlp`")
}

/// Waits briefly for lines that are being sent to a collector.
pub fn flush() {
    #[cfg(feature = "otlp")]
    otlp::flush();
}
