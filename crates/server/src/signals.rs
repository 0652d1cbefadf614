//! The signals that stop a server or reload its settings.
//!
//! Their handlers stay installed, so a signal is lost unless a [`Signals`] exists at that time.

use std::io;

use tokio::signal::unix::{Signal, SignalKind, signal};

pub(crate) struct Signals {
    terminate: Signal,
    interrupt: Signal,
    hangup: Signal,
}

impl Signals {
    pub(crate) fn new() -> Result<Self, String> {
        let error = |error: io::Error| format!("cannot listen for signals: {error}");
        Ok(Self {
            terminate: signal(SignalKind::terminate()).map_err(error)?,
            interrupt: signal(SignalKind::interrupt()).map_err(error)?,
            hangup: signal(SignalKind::hangup()).map_err(error)?,
        })
    }

    /// The next that asks to stop.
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
