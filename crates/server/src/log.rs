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
    if settings.log_otlp_url.is_empty() {
        install(settings, None);
        return Ok(());
    }
    #[cfg(feature = "otlp")]
    {
        install(settings, Some(otlp::post));
        otlp::start(settings)
    }
    #[cfg(not(feature = "otlp"))]
    Err(
        "log_otlp_url is set, but this build has no OTLP support: build with `--features otlp`"
            .into(),
    )
}

/// Waits briefly for lines that are being sent to a collector.
pub fn flush() {
    #[cfg(feature = "otlp")]
    otlp::flush();
}
