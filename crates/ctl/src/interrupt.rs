//! Tells the user about work that an interrupt does not stop.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::mpsc::RecvTimeoutError;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use signal_hook::consts::SIGINT;

use crate::output::warning;

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Runs a command's last request. An interrupt meanwhile prints the notice and ends the process.
pub(crate) fn with_notice<T>(notice: &'static str, request: impl FnOnce() -> T) -> T {
    let is_interrupted = Arc::new(AtomicBool::new(false));
    let _ = signal_hook::flag::register(SIGINT, Arc::clone(&is_interrupted));
    let (_running, finished) = mpsc::channel::<()>();
    std::thread::spawn(move || {
        while finished.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            if is_interrupted.load(Relaxed) {
                warning(notice);
                let _ = signal_hook::low_level::emulate_default_handler(SIGINT);
            }
        }
    });
    request()
}
