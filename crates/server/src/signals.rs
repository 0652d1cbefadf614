//! The signals that stop a server or reload its settings.
//!
//! Their handlers stay installed, so a signal is lost unless a [`Signals`] exists at that time.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};

use tokio::signal::unix::{Signal, SignalKind, signal};

/// Whether the server has yet to create its first [`Signals`].
static IS_STARTING: LazyLock<Arc<AtomicBool>> = LazyLock::new(|| Arc::new(AtomicBool::new(true)));

/// Makes SIGTERM and SIGINT end process 1 of a container until the server handles them. The kernel
/// discards a signal to that process unless it has a handler. Exiting is safe at any point of a
/// start.
pub fn exit_on_early_signal() -> io::Result<()> {
    use signal_hook::consts::{SIGINT, SIGTERM};
    if std::process::id() == 1 {
        for signal in [SIGTERM, SIGINT] {
            // The handler exits with status 0 while `IS_STARTING` is true.
            signal_hook::flag::register_conditional_shutdown(signal, 0, Arc::clone(&IS_STARTING))?;
        }
    }
    Ok(())
}

pub(crate) struct Signals {
    terminate: Signal,
    interrupt: Signal,
    hangup: Signal,
}

impl Signals {
    pub(crate) fn new() -> Result<Self, String> {
        let listen =
            |kind| signal(kind).map_err(|error| format!("cannot listen for signals: {error}"));
        let signals = Self {
            terminate: listen(SignalKind::terminate())?,
            interrupt: listen(SignalKind::interrupt())?,
            hangup: listen(SignalKind::hangup())?,
        };
        IS_STARTING.store(false, Ordering::SeqCst);
        Ok(signals)
    }

    /// Waits for SIGTERM or SIGINT and returns its name. Each SIGHUP meanwhile calls `on_hangup`.
    pub(crate) async fn next(&mut self, on_hangup: impl Fn()) -> &'static str {
        loop {
            tokio::select! {
                _ = self.terminate.recv() => return "SIGTERM",
                _ = self.interrupt.recv() => return "SIGINT",
                Some(()) = self.hangup.recv() => on_hangup(),
            }
        }
    }
}
