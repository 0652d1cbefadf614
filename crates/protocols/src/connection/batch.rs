//! Access to the shard while one read is processed.
//!
//! The shard is locked at the first command and stays locked until the batch ends, so all commands
//! of one read share one lock. Only after unusually costly commands is it unlocked in between.

use std::sync::Arc;
use std::time::Duration;

use menzil_core::{ChannelKey, Refusal, Request, Shard, Subject};
use menzil_node::auth::access::PermissionCache;
use menzil_node::driver::Node;
use menzil_node::driver::link::ConnectionHandle;
use menzil_node::driver::outbound::Outbound;
use menzil_node::driver::shard_driver::{Batch, FlushList};
use tokio::runtime::{Handle, RuntimeFlavor};

/// A connection's batch, which locks the shard when it is first needed.
pub(crate) struct LazyBatch<'a> {
    pub(crate) node: &'a Node,
    pub(crate) link: &'a Arc<ConnectionHandle>,
    /// `Some` while the shard is locked.
    pub(crate) locked: Option<Batch<'a>>,
    touched: &'a mut FlushList,
    has_output: bool,
}

impl<'a> LazyBatch<'a> {
    pub(crate) fn new(
        node: &'a Node,
        link: &'a Arc<ConnectionHandle>,
        touched: &'a mut FlushList,
    ) -> Self {
        Self {
            node,
            link,
            locked: None,
            touched,
            has_output: false,
        }
    }

    /// Locks the shard, if the link has one yet, and returns the link's delivery credit to it.
    #[inline]
    pub(crate) fn lock(&mut self) -> Option<(&mut Batch<'a>, &mut FlushList)> {
        if self.is_overdrawn() {
            self.give_way();
            release_worker();
        }
        self.keep_locked()
    }

    /// Whether the commands so far have used up the work of one turn.
    #[inline]
    pub(crate) fn is_overdrawn(&self) -> bool {
        self.locked
            .as_ref()
            .is_some_and(|batch| batch.shard().is_overdrawn())
    }

    /// Unlocks the shard, lets whoever waits for it go first, and sends the output so far.
    #[cold]
    pub(crate) fn give_way(&mut self) {
        if let Some(batch) = self.locked.take() {
            batch.yield_lock();
        }
        self.node.flush(self.touched);
    }

    /// Like [`Self::lock`], but no other client's command comes between this one and the last.
    #[inline]
    pub(crate) fn keep_locked(&mut self) -> Option<(&mut Batch<'a>, &mut FlushList)> {
        if self.locked.is_none() {
            self.begin();
        }
        Some((self.locked.as_mut()?, self.touched))
    }

    /// Locks the connection's shard, if it has one.
    #[inline(never)]
    fn begin(&mut self) {
        let Some(shard) = self.link.shard() else {
            return;
        };
        let mut batch = shard.batch_for_connection(self.node, self.link);
        batch.return_credit(self.link, self.touched);
        // Its progress is sent by a flush, even if it has no output.
        if self.link.resumption().is_some() && self.link.mark_for_flush() {
            self.touched.push(Arc::clone(self.link));
        }
        self.locked = Some(batch);
    }

    /// Uses the connection's outbound, whose lock a running batch may already hold.
    pub(crate) fn outbound<T>(
        &mut self,
        work: impl FnOnce(&mut Outbound) -> Option<T>,
    ) -> Option<T> {
        match &mut self.locked {
            Some(batch) => work(batch.outbound(self.link, self.touched)?),
            None => work(&mut self.link.outbound()),
        }
    }

    /// Like [`Self::outbound`], and has the connection flushed after the batch.
    pub(crate) fn send(&mut self, work: impl FnOnce(&mut Outbound) -> Option<()>) {
        self.has_output = true;
        self.outbound(work);
    }

    /// Checks a request, or without one a publish, and refuses it if it lacks a permission. `None`
    /// if a backend has yet to answer. Refusals that are to be logged go to `denied`.
    pub(crate) fn permit(
        &mut self,
        guard: &mut PermissionCache,
        asked: (ChannelKey, Option<&Request>),
        check: impl FnOnce(&Shard, &mut dyn FnMut(Subject<'_>) -> bool) -> Result<(), Refusal>,
        denied: &mut Vec<Refusal>,
    ) -> Option<bool> {
        let node = self.node;
        let Some((batch, touched)) = self.lock() else {
            return Some(true);
        };
        match check(batch.shard(), &mut |subject| {
            guard.may(subject) == Some(true)
        }) {
            Ok(()) => Some(true),
            Err(_) if guard.has_unknown() => None,
            Err(refusal) => {
                if node.refusal_log_limiter.take(node.clock.uptime_ms()) {
                    denied.push(refusal.clone());
                }
                batch.deny(asked, refusal, touched);
                Some(false)
            }
        }
    }

    /// Renews the user's queues after a refusal that the shard does not see.
    #[cold]
    pub(crate) fn note_refusal(&mut self) {
        if let Some(identity) = self.link.identity()
            && let Some((batch, _)) = self.lock()
        {
            batch.renew_queues_of(identity.name);
        }
    }

    /// Unlocks the shard. The caller then flushes `touched`.
    pub(crate) fn finish(self) {
        drop(self.locked);
        if self.has_output && self.link.mark_for_flush() {
            self.touched.push(Arc::clone(self.link));
        }
    }
}

/// Lets another thread take over this worker's tasks and sockets while a costly read continues. The
/// pause gives that thread time to start; if it is late, the next turn tries again.
#[cold]
fn release_worker() {
    let flavor = Handle::try_current().map(|runtime| runtime.runtime_flavor());
    if flavor.is_ok_and(|flavor| flavor == RuntimeFlavor::MultiThread) {
        tokio::task::block_in_place(|| std::thread::sleep(Duration::from_micros(200)));
    }
}
