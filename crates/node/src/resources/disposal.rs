//! Frees large structures on a thread of their own, so that no lock is held meanwhile.

use std::sync::LazyLock;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread;

/// The most structures that wait to be freed.
const WAITING_MAX: usize = 1024;

/// The channel to the disposal thread, which starts on first use. If the thread cannot start, the
/// channel is closed.
static WAITING: LazyLock<SyncSender<Box<dyn Send>>> = LazyLock::new(|| {
    let (sender, receiver) = sync_channel(WAITING_MAX);
    let builder = thread::Builder::new().name("disposal".to_owned());
    let _ = builder.spawn(move || {
        for garbage in receiver {
            drop(garbage);
        }
    });
    sender
});

/// Drops `garbage` on the disposal thread, or here if that thread cannot take it.
pub(crate) fn drop_in_background(garbage: Box<dyn Send>) {
    // A failed send returns the value in its error, so it is dropped here.
    drop(WAITING.try_send(garbage));
}
