//! Handles signals during work that must finish, or that continues on the server after this process
//! has ended.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::mpsc::RecvTimeoutError;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

use crate::output::print_warning;

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Runs `work`, and delays SIGINT and SIGTERM until it has finished. If it fails, its error is
/// returned instead of ending the process.
pub(crate) fn defer(work: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    let is_finished = Arc::new(AtomicBool::new(false));
    let mut signals = Signals::new([SIGINT, SIGTERM])?;
    // Once the work is finished, the signals have their default effect again.
    for signal in [SIGINT, SIGTERM] {
        signal_hook::flag::register_conditional_default(signal, Arc::clone(&is_finished))?;
    }
    let result = work();
    is_finished.store(true, Relaxed);
    result?;
    match signals.pending().next() {
        Some(signal) => signal_hook::low_level::emulate_default_handler(signal),
        None => Ok(()),
    }
}

/// Runs a command's last request. An interrupt meanwhile prints the notice and ends the process.
pub(crate) fn with_notice<T>(notice: &'static str, request: impl FnOnce() -> T) -> T {
    let is_interrupted = Arc::new(AtomicBool::new(false));
    let _ = signal_hook::flag::register(SIGINT, Arc::clone(&is_interrupted));
    // The sender is dropped when this function returns, which ends the thread.
    let (_running, finished) = mpsc::channel::<()>();
    std::thread::spawn(move || {
        while finished.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            if is_interrupted.load(Relaxed) {
                print_warning(notice);
                let _ = signal_hook::low_level::emulate_default_handler(SIGINT);
            }
        }
    });
    request()
}
