//! A panic while handling one client's input ends that connection, not the node.
//!
//! A shard that is released while a panic unwinds stops the node, because a command may have left
//! it half changed. These functions catch a panic before the connection releases or takes its
//! shard. A panic inside a command still stops the node; see `EffectDispatcher` in `menzil-node`.

use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::task::Poll;

use menzil_base::log;
use menzil_node::driver::connection::ConnectionHandle;

/// Runs a protocol session while the caller may hold the shard. Returns false if it panicked; the
/// connection must then end.
pub(crate) fn run_catching_panic(connection: &ConnectionHandle, work: impl FnOnce()) -> bool {
    let outcome = catch_unwind(AssertUnwindSafe(|| {
        work();
        #[cfg(test)]
        planted::panic_if_planted(&planted::IN_SESSION, connection);
    }));
    if outcome.is_err() {
        log::error(PANIC_LOG_TEXT, &connection.log_fields(&[]));
    }
    outcome.is_ok()
}

/// Runs a connection's task until it ends or panics, so that the connection is dropped afterwards
/// and not during the unwinding.
pub(crate) fn run_isolated(
    mut task: Pin<&mut impl Future<Output = ()>>,
) -> impl Future<Output = ()> {
    poll_fn(move |cx| {
        catch_unwind(AssertUnwindSafe(|| task.as_mut().poll(cx))).unwrap_or_else(|_| {
            log::error(PANIC_LOG_TEXT, &[]);
            Poll::Ready(())
        })
    })
}

const PANIC_LOG_TEXT: &str =
    "connection closed after an internal error: this is a bug, please report it";

#[cfg(test)]
pub(crate) mod planted;
