//! Lets a connection's thread run the replication engine for the input that it has just executed.
//! One such run is a *step*.
//!
//! A shard announces new facts while it is locked, when the engine must not be stepped. Within a
//! [`DeferredStep`], the announcement is therefore kept until the read has been processed.

use std::cell::Cell;
use std::marker::PhantomData;

use super::{Cluster, Inbox};

thread_local! {
    /// Whether a step was requested in the current [`DeferredStep`], or `None` outside of one.
    static IS_WANTED: Cell<Option<bool>> = const { Cell::new(None) };
}

/// A section in which this thread does not wake the replication thread. Do not wait for a commit
/// in it. If it is dropped without [`DeferredStep::finish`], the next tick does the step. The
/// pointer marker keeps the value on its thread.
#[must_use]
pub struct DeferredStep(PhantomData<*const ()>);

impl DeferredStep {
    /// Begins the section.
    #[inline]
    pub fn begin() -> Self {
        IS_WANTED.set(Some(false));
        Self(PhantomData)
    }

    /// Ends the section, and runs or schedules a step if the engine asked for one. The caller must
    /// hold no lock.
    #[inline]
    pub fn finish(self, cluster: Option<&Cluster>) {
        let is_wanted = IS_WANTED.get() == Some(true);
        drop(self);
        if is_wanted && let Some(cluster) = cluster {
            if cluster.uncommitted.has_proposed() {
                // Several requests are under way. This thread goes on to read the next ones, which
                // then share an entry with this one.
                cluster.inbox.wake();
            } else {
                // The step counts the uncommitted bytes itself, so there are none to add.
                cluster.inbox.step_or_wake(0);
            }
        }
    }
}

impl Drop for DeferredStep {
    #[inline]
    fn drop(&mut self) {
        IS_WANTED.set(None);
    }
}

/// Wakes the replication thread, or only records the request within a [`DeferredStep`].
pub(crate) fn request_step(inbox: &Inbox) {
    match IS_WANTED.get() {
        Some(_) => IS_WANTED.set(Some(true)),
        None => inbox.wake(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_wakes_the_replication_thread_only_outside_the_section() {
        let inbox = Inbox::default();
        let is_woken = || inbox.try_begin_step(0).is_none();
        let section = DeferredStep::begin();
        request_step(&inbox);
        assert_eq!((IS_WANTED.get(), is_woken()), (Some(true), false));
        drop(section);
        request_step(&inbox);
        assert!(is_woken());
    }
}
