//! Access to the shard, the state of a virtual host, while one read from a socket is processed.
//!
//! The shard is locked at the first command and stays locked until the batch ends, so all commands
//! of one read share one lock. Only after unusually costly commands is it unlocked in between.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use menzil_core::{
    BlockReason, ChannelKey, PendingPublish, PublishBlock, Refusal, Request, Shard, Subject,
};
use menzil_node::auth::access::PermissionCache;
use menzil_node::auth::users::Tag;
use menzil_node::driver::Node;
use menzil_node::driver::connection::ConnectionHandle;
use menzil_node::driver::outbound::Outbound;
use menzil_node::driver::shard_driver::{Batch, FlushList};
use menzil_node::resources::monitor::watermarks::measure_disk_now;
use tokio::runtime::{Handle, RuntimeFlavor};

/// The time that [`release_worker`] allows another thread to start.
const WORKER_START_DELAY: Duration = Duration::from_micros(200);

/// A connection's batch, which locks the shard when it is first needed.
pub(crate) struct LazyBatch<'a> {
    pub(crate) node: &'a Node,
    pub(crate) connection: &'a Arc<ConnectionHandle>,
    /// `Some` while the shard is locked.
    pub(crate) locked: Option<Batch<'a>>,
    /// The connections that have new output, which is written after the shard is unlocked.
    flush_list: &'a mut FlushList,
    /// Whether [`Self::send`] has queued output for this connection.
    has_output: bool,
    /// Whether the shard had a blocked backlog when the batch began. A block that begins during the
    /// batch applies from the next read.
    pub(crate) has_blocks: bool,
}

/// The most input that is being executed, and so is not yet part of `assembling_bytes`.
const UNCOUNTED_INPUT_BYTES: u64 = 512 << 10;

/// The result of a permission check.
#[derive(PartialEq)]
pub(crate) enum PermissionResult {
    Permitted,
    /// The client has been sent the refusal.
    Denied,
    /// The request must be deferred until the authorization backend answers.
    Pending,
}

impl<'a> LazyBatch<'a> {
    pub(crate) fn new(
        node: &'a Node,
        connection: &'a Arc<ConnectionHandle>,
        flush_list: &'a mut FlushList,
    ) -> Self {
        Self {
            node,
            connection,
            locked: None,
            flush_list,
            has_output: false,
            has_blocks: connection.shard().is_some_and(|shard| shard.has_blocks()),
        }
    }

    /// Locks the shard if necessary, and returns the batch with the list of connections to flush.
    /// If the batch has used up its budget of work, other threads get the lock first. Returns
    /// `None` if the connection has no shard yet.
    #[inline]
    pub(crate) fn lock(&mut self) -> Option<(&mut Batch<'a>, &mut FlushList)> {
        if self.is_over_budget() {
            self.yield_lock();
            release_worker();
        }
        self.lock_without_yield()
    }

    /// Whether the commands so far have used up the shard's budget of work for one lock.
    #[inline]
    pub(crate) fn is_over_budget(&self) -> bool {
        self.locked
            .as_ref()
            .is_some_and(|batch| batch.shard().is_over_budget())
    }

    /// Unlocks the shard so that waiting threads can take it, and sends the output so far.
    #[cold]
    pub(crate) fn yield_lock(&mut self) {
        if let Some(batch) = self.locked.take() {
            batch.yield_lock();
        }
        self.node.flush(self.flush_list);
    }

    /// Like [`Self::lock`], but no other client's command comes between this one and the last.
    #[inline]
    pub(crate) fn lock_without_yield(&mut self) -> Option<(&mut Batch<'a>, &mut FlushList)> {
        if self.locked.is_none() {
            self.lock_shard();
        }
        Some((self.locked.as_mut()?, self.flush_list))
    }

    /// Locks the connection's shard, if it has one.
    #[inline(never)]
    fn lock_shard(&mut self) {
        let Some(shard) = self.connection.shard() else {
            return;
        };
        let mut batch = shard.batch_for_connection(self.node, self.connection);
        // Tell the shard how much output has been written, so that it can deliver more.
        batch.return_credit(self.connection, self.flush_list);
        // A client that can resume on another leader needs a flush even without output, because the
        // flush reports to the client's node how much input was executed.
        if self.connection.resumption().is_some() && self.connection.mark_for_flush() {
            self.flush_list.push(Arc::clone(self.connection));
        }
        self.locked = Some(batch);
    }

    /// Runs `work` on the connection's output buffer. While the shard is locked, the buffer is
    /// reached through the batch, which may already hold the buffer's lock.
    pub(crate) fn with_outbound<T>(
        &mut self,
        work: impl FnOnce(&mut Outbound) -> Option<T>,
    ) -> Option<T> {
        match &mut self.locked {
            Some(batch) => work(batch.outbound(self.connection, self.flush_list)?),
            None => work(&mut self.connection.outbound()),
        }
    }

    /// Like [`Self::with_outbound`], and has the connection flushed after the batch.
    pub(crate) fn send(&mut self, work: impl FnOnce(&mut Outbound) -> Option<()>) {
        self.has_output = true;
        self.with_outbound(work);
    }

    /// Checks the permissions for a request, or for a publish if `request` is `None`, and sends the
    /// refusal if one is missing. Refusals that are to be logged are added to `refusals_to_log`.
    pub(crate) fn authorize(
        &mut self,
        cache: &mut PermissionCache,
        channel: ChannelKey,
        request: Option<&Request>,
        check: impl FnOnce(&Shard, &mut dyn FnMut(Subject<'_>) -> bool) -> Result<(), Refusal>,
        refusals_to_log: &mut Vec<Refusal>,
    ) -> PermissionResult {
        let node = self.node;
        let Some((batch, flush_list)) = self.lock() else {
            return PermissionResult::Permitted;
        };
        let mut is_permitted = |subject: Subject<'_>| cache.check(subject) == Some(true);
        match check(batch.shard(), &mut is_permitted) {
            Ok(()) => PermissionResult::Permitted,
            Err(_) if cache.needs_lookup() => PermissionResult::Pending,
            Err(refusal) => {
                if node.refusal_log_limiter.try_acquire(node.clock.uptime_ms()) {
                    refusals_to_log.push(refusal.clone());
                }
                batch.deny(channel, request, refusal, flush_list);
                PermissionResult::Denied
            }
        }
    }

    /// Returns the reason if the publish must wait for a blocked backlog. The shard has a
    /// connection throttled if it may pass the block.
    #[cold]
    pub(crate) fn find_block(&mut self, pending: PendingPublish<'_>) -> Option<BlockReason> {
        let connection = self.connection.id;
        let (batch, _) = self.lock()?;
        let block = batch.find_publish_block(connection, pending)?;
        let may_pass = batch.try_pass_block(connection, &block, Some(pending.bytes()));
        (!may_pass).then(|| self.reason_for_user(block))
    }

    /// Returns the reason if the commit of the channel's transaction must wait.
    #[cold]
    pub(crate) fn find_commit_block(&mut self, channel: ChannelKey) -> Option<BlockReason> {
        let (batch, _) = self.lock()?;
        let block = batch.find_commit_block(channel, measure_disk_now)?;
        let may_pass = batch.try_pass_block(channel.connection, &block, None);
        (!may_pass).then(|| self.reason_for_user(block))
    }

    fn reason_for_user(&self, block: PublishBlock) -> BlockReason {
        let identity = self.connection.identity();
        if identity.is_some_and(|identity| identity.current_tags().has(Tag::Monitoring)) {
            block.full_reason
        } else {
            block.reason
        }
    }

    /// Returns an upper estimate of what has arrived of the connection's incomplete messages.
    pub(crate) fn assembling_bytes(&self) -> u64 {
        self.connection.assembling_bytes.load(Ordering::Relaxed) + UNCOUNTED_INPUT_BYTES
    }

    /// Returns the reason if the rest of a large message must wait, because the messages that many
    /// connections have begun can fill the disk. A message that cannot be kept in memory is finished.
    #[cold]
    pub(crate) fn find_block_for_rest(
        &mut self,
        pending: PendingPublish<'_>,
    ) -> Option<BlockReason> {
        let node = self.node;
        let connection = self.connection;
        let assembling_bytes = self.assembling_bytes();
        let (batch, _) = self.lock()?;
        let block = batch.find_publish_block(connection.id, pending)?;
        if node.alarms.is_memory_near_limit() || batch.try_pass_block(connection.id, &block, None) {
            return None;
        }
        let bytes = assembling_bytes + batch.shard().transaction_bytes(connection.id);
        node.alarms
            .reserve_held_bytes(
                &connection.flow,
                bytes,
                node.settings.assembling_bytes_per_node.0,
            )
            .then(|| self.reason_for_user(block))
    }

    /// Blocks the connection if this permitted publish must wait, and returns whether it must.
    #[inline]
    pub(crate) fn hold_if_blocked<'p>(&mut self, pending: impl Into<PendingPublish<'p>>) -> bool {
        let is_blocked = self.has_blocks && self.find_block(pending.into()).is_some();
        if is_blocked {
            self.connection.flow.hold();
        }
        is_blocked
    }

    /// Blocks the connection if the disk may lack space for a message that is under way. The
    /// connection's incomplete input is always counted.
    #[inline]
    pub(crate) fn must_wait_for_space(&self, message_bytes: u64) -> bool {
        let must_wait = self
            .node
            .must_wait_for_space(self.connection, message_bytes);
        if must_wait {
            self.node.alarms.on_publish(&self.connection.flow);
        }
        must_wait
    }

    /// Tells the shard that the user was refused outside it, for example by a channel limit. This
    /// restarts the expiry period of the user's queues, so that they do not expire while the user
    /// cannot reach them.
    #[cold]
    pub(crate) fn record_refusal(&mut self) {
        if let Some(identity) = self.connection.identity()
            && let Some((batch, _)) = self.lock()
        {
            batch.renew_queue_expiry_for_user(identity.name);
        }
    }

    /// Unlocks the shard. The caller then flushes `flush_list`.
    pub(crate) fn finish(self) {
        drop(self.locked);
        if self.has_output && self.connection.mark_for_flush() {
            self.flush_list.push(Arc::clone(self.connection));
        }
    }
}

/// Lets another thread take over this Tokio worker's tasks and sockets while a costly read
/// continues. The short sleep gives that thread time to start. If it does not start in time, the
/// handover is attempted again when the batch next yields the lock.
#[cold]
fn release_worker() {
    let flavor = Handle::try_current().map(|runtime| runtime.runtime_flavor());
    if flavor.is_ok_and(|flavor| flavor == RuntimeFlavor::MultiThread) {
        tokio::task::block_in_place(|| std::thread::sleep(WORKER_START_DELAY));
    }
}
