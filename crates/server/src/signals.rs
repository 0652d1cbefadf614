//! The signals that stop a server or reload its settings.
//!
//! Tokio never uninstalls a signal handler. After a [`Signals`] is dropped, signals are therefore
//! ignored, so the server uses the same value from its creation until the stop.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};

use tokio::signal::unix::{Signal, SignalKind, signal};

/// Whether the server has yet to create its first [`Signals`].
static IS_STARTING: LazyLock<Arc<AtomicBool>> = LazyLock::new(|| Arc::new(AtomicBool::new(true)));

/// Is set by every SIGHUP, including one that arrives before the server can reload.
static HAS_HANGUP: LazyLock<Arc<AtomicBool>> = LazyLock::new(Arc::default);

/// Makes SIGTERM and SIGINT exit the process until the server creates its [`Signals`].
///
/// This is needed only for process 1 of a container, for which the kernel discards signals that
/// have no handler. Exiting is safe at any point of a start.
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

/// Keeps SIGUSR1 and SIGUSR2 from ending the process. They ask mosquitto to save its data and to print
/// its subscriptions. Menzil's data is always saved. SIGHUP is remembered until the server
/// can reload. SIGRTMIN asks mosquitto to reopen its log, which Menzil does by itself.
#[doc(hidden)]
pub fn ignore_user_signals() -> io::Result<()> {
    use signal_hook::consts::{SIGHUP, SIGUSR1, SIGUSR2};
    for signal in [SIGUSR1, SIGUSR2] {
        signal_hook::flag::register(signal, Arc::default())?;
    }
    signal_hook::flag::register(SIGHUP, Arc::clone(&HAS_HANGUP))?;
    // The sender's C library decides the number of SIGRTMIN, and this one may reserve the lower one.
    for signal in [34, 35] {
        drop(signal_hook::flag::register(signal, Arc::default()));
    }
    Ok(())
}

/// Whether a SIGHUP has arrived during the start, perhaps after the settings were read.
pub(crate) fn has_early_hangup() -> bool {
    HAS_HANGUP.load(Ordering::SeqCst)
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

    /// Waits for SIGTERM or SIGINT and returns its name. SIGHUP is ignored.
    pub(crate) async fn wait_for_stop(&mut self) -> &'static str {
        loop {
            if let Request::Stop(name) = self.next().await {
                return name;
            }
        }
    }

    pub(crate) async fn next(&mut self) -> Request {
        tokio::select! {
            _ = self.terminate.recv() => Request::Stop("SIGTERM"),
            _ = self.interrupt.recv() => Request::Stop("SIGINT"),
            Some(()) = self.hangup.recv() => Request::Reload,
        }
    }
}

/// What a signal asks for.
pub(crate) enum Request {
    /// It has the signal's name.
    Stop(&'static str),
    Reload,
}
