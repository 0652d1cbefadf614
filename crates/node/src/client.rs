//! An asynchronous in-process client: one connection with one channel. The shard cannot tell it
//! from an AMQP client, so the same permissions, limits and ordering apply.
//!
//! Invariants: [`Client::next_output`] returns no output before the journal has committed what it
//! reveals. The connection's credit limits unread deliveries, and [`UNCONFIRMED_MAX`] limits unread
//! confirms. Dropping a client requeues its unacknowledged messages.
//!
//! A *batch* is one period for which the shard is locked. Its `flush_list` collects the
//! connections whose output must be flushed afterwards. *Credit* is the number of bytes that the
//! shard may deliver before the client has read them.

mod audit;
mod batches;
mod blocked;
mod import;
mod provenance;
mod replay;
mod session;
#[cfg(test)]
mod tests;
mod transfer;
mod turns;

use std::num::NonZeroU16;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::storage::commit_log::{CommitQuota, NotLeader};
use bytes::Bytes;
use menzil_amqp::Violation;
use menzil_core::{
    BlockReason, ChannelKey, Command, DeadLetterError, Output, Publish, Refusal, Rejection,
    Request, credit_bytes,
};
use menzil_model::{ChannelId, ConnectionId, DeliveryTag, Message, Name};
use tokio::sync::mpsc;

use crate::auth::access::{Identity, PermissionCache, Subject};
use crate::auth::users::Tag;
use crate::driver::Node;
use crate::driver::shard_driver::{Batch, FlushList, ShardDriver};
use crate::inspection::reader::Reader;

pub use audit::Attribution;
pub use blocked::MessageOrigin;
pub use import::ImportError;
pub use replay::{MissedTargets, ReplayKind, ReplayReport, ReplayTask};
pub use session::Session;
pub use transfer::{Action, Destination, Transfer, TransferReport, TransferStop};

/// The maximum number of publishes whose confirms the caller has not read yet.
pub const UNCONFIRMED_MAX: u64 = 1024;

/// A connection to one virtual host.
pub struct Client {
    node: Arc<Node>,
    shard: Arc<ShardDriver>,
    key: ChannelKey,
    permissions: Option<Box<PermissionCache>>,
    /// Each output, with the index that must be committed first.
    outputs: mpsc::UnboundedReceiver<(u64, Output)>,
    /// The output that waits for its commit.
    pending_output: Option<(u64, Output)>,
    /// Whether reading a delivery returns its credit.
    returns_credit: bool,
    publish_count: u64,
    confirmed: u64,
    /// This publisher's state in the commit log's fair scheduling of publishers.
    commit_quota: CommitQuota,
    /// The unacknowledged deliveries from [`Client::get`].
    unsettled: Vec<DeliveryTag>,
    /// The memory budget against which transfers and replays count the messages they read.
    reader: Option<Arc<Reader>>,
}

/// Why a request failed.
#[derive(Debug)]
pub enum ClientError {
    /// The error that an AMQP client would receive.
    Refused(Violation),
    /// A temporary failure; the request may be retried.
    Unavailable(&'static str),
    /// The message would reach a blocked backlog; the request may be retried.
    Blocked(BlockReason),
}

impl From<NotLeader> for ClientError {
    fn from(_: NotLeader) -> Self {
        Self::Unavailable(NotLeader::TEXT)
    }
}

/// A fetched message, as in `basic.get-ok`.
pub struct FetchedMessage {
    pub redelivered: bool,
    pub message_count: u32,
    /// Properties that replace those of the message, if any.
    pub properties: Option<Bytes>,
    pub message: Arc<Message>,
}

/// What to do with the messages of [`Client::get`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum SettleAction {
    Acknowledge,
    Reject,
    /// Requeue them. This does not count against a delivery limit.
    Requeue,
}

impl Client {
    /// Opens the connection and its channel, in confirm mode.
    pub async fn open(
        node: Arc<Node>,
        shard: Arc<ShardDriver>,
        identity: &Identity,
    ) -> Result<Self, ClientError> {
        let connection = next_connection_id();
        let key = ChannelKey {
            connection,
            channel: ChannelId(NonZeroU16::MIN),
        };

        let (sender, outputs) = mpsc::unbounded_channel();
        shard.clients.lock().insert(connection, sender);
        let mut client = Self {
            permissions: PermissionCache::for_user(
                &node.users,
                identity,
                &shard.name,
                None,
                node.clock.now_ms(),
            ),
            node,
            shard,
            key,
            outputs,
            pending_output: None,
            returns_credit: true,
            publish_count: 0,
            confirmed: 0,
            commit_quota: CommitQuota::default(),
            unsettled: Vec::new(),
            reader: None,
        };
        client.open_channel(identity).await?;
        Ok(client)
    }

    /// Registers the connection with the shard, and opens its channel in confirm mode.
    async fn open_channel(&mut self, identity: &Identity) -> Result<(), ClientError> {
        let connection = self.key.connection;
        self.execute(Command::ConnectionOpened {
            connection,
            user: identity.name.clone(),
            cancel_notify: true,
        });
        let is_impersonator = identity.tags.has(Tag::Impersonator);
        self.in_batch(|batch, flush_list| {
            // This only sets `is_impersonator`. A new connection has no consumers to review, so the
            // permission check accepts everything.
            batch.review_connection(connection, is_impersonator, &mut |_| true, flush_list);
        });
        self.execute(Command::ChannelOpened(self.key));
        // Discard the reply to the opening of the channel.
        self.next_output().await?;
        self.request(Request::ConfirmSelect { nowait: true });
        Ok(())
    }

    /// Sends a request if the user is permitted to. Its reply comes from [`Client::next_output`].
    pub async fn send(&mut self, request: Request) -> Result<(), ClientError> {
        if *self.node.stopping.borrow() {
            return Err(STOPPING);
        }
        let channel = self.key;
        self.if_permitted(request, |request, batch, flush_list| {
            batch.execute(Command::Request { channel, request }, flush_list);
        })
        .await
    }

    /// Sends a request and returns the next output, which is its reply if nothing else is pending.
    pub async fn call(&mut self, request: Request) -> Result<Output, ClientError> {
        self.send(request).await?;
        self.next_output().await
    }

    /// Sends a request like [`Client::call`] if the condition holds, and otherwise returns `None`.
    /// The shard stays locked from the test of the condition to the request.
    pub async fn call_if(
        &mut self,
        request: Request,
        condition: impl FnOnce(&menzil_core::Shard) -> bool,
    ) -> Result<Option<Output>, ClientError> {
        if *self.node.stopping.borrow() {
            return Err(STOPPING);
        }
        let channel = self.key;
        let sending = self.if_permitted(request, |request, batch, flush_list| {
            let is_met = condition(batch.shard());
            if is_met {
                batch.execute(Command::Request { channel, request }, flush_list);
            }
            is_met
        });
        if !sending.await? {
            return Ok(None);
        }
        self.next_output().await.map(Some)
    }

    /// Sends several requests with no other client's command between them, and waits for their
    /// replies. Nothing is sent unless all requests are permitted.
    pub async fn call_atomically(&mut self, requests: Vec<Request>) -> Result<(), ClientError> {
        if *self.node.stopping.borrow() {
            return Err(STOPPING);
        }
        let channel = self.key;
        let count = requests.len();
        self.if_all_permitted(requests, |requests, batch, flush_list| {
            for request in requests {
                batch.execute(Command::Request { channel, request }, flush_list);
            }
        })
        .await?;
        for _ in 0..count {
            self.next_output().await?;
        }
        Ok(())
    }

    /// The next reply, delivery, return or confirm. Cancelling the future loses nothing.
    pub async fn next_output(&mut self) -> Result<Output, ClientError> {
        let commit_index = self.wait_for_output().await?;
        self.node
            .log
            .wait_for_commit(&self.shard.commit_progress, commit_index)
            .await?;
        self.take_output().await
    }

    /// Whether [`Client::publish`] may be called before more confirms are read.
    pub fn has_credit(&self) -> bool {
        self.publish_count - self.confirmed < UNCONFIRMED_MAX
    }

    /// Waits until the journal can take more, publishes, and returns the number of the confirm.
    pub async fn publish(&mut self, publish: Publish) -> Result<u64, ClientError> {
        if !self.has_credit() {
            return Err(ClientError::Unavailable(
                "too many publishes are unconfirmed",
            ));
        }
        if self.node.refuses_in_process_clients() {
            return Err(ClientError::Unavailable(MAINTENANCE));
        }
        self.node
            .log
            .wait_for_quota(&self.shard.commit_progress, &self.commit_quota)
            .await;
        self.wait_for_journal().await?;
        self.check_unblocked(&publish).await?;
        self.send(Request::Publish(publish)).await?;
        self.publish_count += 1;
        Ok(self.publish_count)
    }

    /// Waits until the journal and any detached clients have caught up, or the node stops. Fails if
    /// publishers are blocked.
    async fn wait_for_journal(&self) -> Result<(), ClientError> {
        loop {
            if let Some(reason) = self.node.blocked_reason() {
                return Err(ClientError::Unavailable(reason));
            }
            if !self.node.is_journal_behind() && !self.shard.is_detached_backlog_full() {
                return Ok(());
            }
            let is_running = self.node.sleep(RETRY_AFTER).await;
            if !is_running {
                return Ok(());
            }
        }
    }

    /// Fetches the first message of a queue, which stays unacknowledged until [`Client::settle`].
    /// It does not wait for a commit, so the caller must sync the log before it passes the message
    /// on.
    pub async fn get(&mut self, queue: Name) -> Result<Option<FetchedMessage>, ClientError> {
        self.send(Request::Get {
            queue,
            no_ack: false,
        })
        .await?;
        let Output::GetOk {
            delivery_tag,
            redelivered,
            message_count,
            properties,
            message,
        } = self.take_output().await?
        else {
            return Ok(None);
        };
        self.unsettled.push(delivery_tag);
        Ok(Some(FetchedMessage {
            redelivered,
            message_count,
            properties,
            message,
        }))
    }

    /// Settles all messages of [`Client::get`].
    pub fn settle(&mut self, action: SettleAction) {
        let tags = std::mem::take(&mut self.unsettled);
        // With `multiple`, the last tag settles its whole chunk. Chunks keep each batch short.
        for &delivery_tag in tags.chunks(SETTLE_CHUNK_SIZE).filter_map(<[_]>::last) {
            self.request(match action {
                SettleAction::Acknowledge => Request::Ack {
                    delivery_tag,
                    multiple: true,
                },
                SettleAction::Reject | SettleAction::Requeue => Request::Reject {
                    delivery_tag,
                    multiple: true,
                    requeue: action == SettleAction::Requeue,
                    method: Rejection::Nack,
                },
            });
        }
    }

    /// Dead-letters the delivery `tag`, whose content is `message`, if a target is certain to keep
    /// it. The tag must still be acknowledged.
    pub fn dead_letter(&self, tag: DeliveryTag, message: &Message) -> Result<(), DeadLetterError> {
        self.in_batch(|batch, flush_list| {
            batch.dead_letter_delivery(self.key, tag, message, flush_list)
        })
    }

    /// Checks that the user may make the request, without executing it.
    async fn check_permission(&mut self, request: Request) -> Result<(), ClientError> {
        self.if_permitted(request, |_, _, _| ()).await
    }

    /// Checks that the user may make the request, and runs `work` in the same batch.
    async fn if_permitted<T>(
        &mut self,
        request: Request,
        work: impl FnOnce(Request, &mut Batch<'_>, &mut FlushList) -> T,
    ) -> Result<T, ClientError> {
        self.if_all_permitted([request], |[request], batch, flush_list| {
            work(request, batch, flush_list)
        })
        .await
    }

    /// As [`Client::if_permitted`], for several requests. If a permission is not cached, the shard
    /// is unlocked while the backend is asked, and the checks are repeated.
    async fn if_all_permitted<R: AsRef<[Request]>, T>(
        &mut self,
        requests: R,
        work: impl FnOnce(R, &mut Batch<'_>, &mut FlushList) -> T,
    ) -> Result<T, ClientError> {
        let mut flush_list = FlushList::new();
        if let Some(permissions) = &mut self.permissions {
            permissions.trim(self.node.clock.now_ms());
        }

        let result = loop {
            let refusal = {
                let mut batch = self.shard.batch(&self.node);
                let verdict = match &mut self.permissions {
                    Some(permissions) => {
                        permit_all(batch.shard(), self.key, requests.as_ref(), permissions)
                    }
                    None => Ok(()),
                };
                match verdict {
                    Ok(()) => {
                        let result = work(requests, &mut batch, &mut flush_list);
                        batch.charge_flow_control(&self.commit_quota, self.key.connection);
                        break result;
                    }
                    Err(refusal) => refusal,
                }
            };
            match &mut self.permissions {
                Some(permissions) if permissions.needs_lookup() => permissions
                    .look_up()
                    .await
                    .map_err(|reason| ClientError::Unavailable(reason.retry_text()))?,
                _ => return Err(self.refused(&refusal)),
            }
        };
        self.node.flush(&mut flush_list);
        Ok(result)
    }

    /// Replaces the cached permissions by those of `identity`. The client's tags do not change.
    pub fn reload_permissions(&mut self, identity: &Identity) {
        let now_ms = self.node.clock.now_ms();
        self.permissions =
            PermissionCache::for_user(&self.node.users, identity, &self.shard.name, None, now_ms);
    }

    /// Waits for an output, and returns the index that it depends on.
    async fn wait_for_output(&mut self) -> Result<u64, ClientError> {
        if self.pending_output.is_none() && !self.shard.is_deleted() {
            self.pending_output = tokio::select! {
                biased;
                output = self.outputs.recv() => output,
                () = self.node.stopped() => return Err(STOPPING),
            };
        }
        self.pending_output
            .as_ref()
            .map(|(commit_index, _)| *commit_index)
            .ok_or_else(|| ended_shard_error(&self.node, &self.shard))
    }

    /// Takes the next output, committed or not, and returns its credit to the shard.
    async fn take_output(&mut self) -> Result<Output, ClientError> {
        self.wait_for_output().await?;
        let (_, output) = self.pending_output.take().ok_or(DELETED)?;
        let bytes = self.record_output(&output)?;
        self.give_credit(bytes);
        Ok(output)
    }

    /// Accounts for an output that is taken, and returns the credit that it used.
    fn record_output(&mut self, output: &Output) -> Result<u64, ClientError> {
        match output {
            Output::Refused { refusal, .. } => return Err(self.refused(refusal)),
            Output::Confirm { .. } => self.confirmed += 1,
            Output::Deliver { message, .. } | Output::GetOk { message, .. } => {
                return Ok(credit_bytes(message));
            }
            Output::Reply(_)
            | Output::Return { .. }
            | Output::Cancelled { .. }
            | Output::Link(_) => {}
        }
        Ok(0)
    }

    /// Takes all credit from a new client. From then on, only [`Client::change_credit`] gives any.
    pub fn withhold_credit(&mut self) {
        self.returns_credit = false;
        self.change_credit(-self.node.settings.delivery_credit_bytes.0.cast_signed());
    }

    /// Raises or lowers the credit, which must not exceed `delivery_credit_bytes`.
    pub fn change_credit(&self, bytes: i64) {
        if bytes != 0 {
            self.in_batch(|batch, flush_list| {
                batch.change_credit(self.key.connection, bytes, flush_list);
            });
        }
    }

    fn give_credit(&self, bytes: u64) {
        if bytes > 0 && self.returns_credit {
            let connection = self.key.connection;
            self.execute(Command::Drained { connection, bytes });
        }
    }

    fn request(&self, request: Request) {
        let channel = self.key;
        self.execute(Command::Request { channel, request });
    }

    fn execute(&self, command: Command) {
        self.in_batch(|batch, flush_list| batch.execute(command, flush_list));
    }

    fn in_batch<T>(&self, work: impl FnOnce(&mut Batch<'_>, &mut FlushList) -> T) -> T {
        self.shard.with_batch(&self.node, work)
    }

    fn refused(&self, refusal: &Refusal) -> ClientError {
        let vhost = self.shard.name.as_bytes();
        ClientError::Refused(menzil_amqp::refusal::violation(refusal, vhost))
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        self.settle(SettleAction::Requeue);
        let connection = self.key.connection;
        self.shard.clients.lock().remove(&connection);
        self.execute(Command::ConnectionClosed { connection });
    }
}

/// Checks requests against the cached permissions. A permission that is not known counts as denied.
fn permit_all(
    shard: &menzil_core::Shard,
    channel: ChannelKey,
    requests: &[Request],
    cache: &mut PermissionCache,
) -> Result<(), Refusal> {
    let mut is_permitted = |subject: Subject<'_>| cache.check(subject).unwrap_or(false);
    for request in requests {
        shard.permit(channel, request, &mut is_permitted)?;
    }
    Ok(())
}

/// Returns why a shard no longer serves its clients.
fn ended_shard_error(node: &Node, shard: &ShardDriver) -> ClientError {
    if node.cluster.is_some() && node.has_vhost(shard.name.as_bytes()) {
        ClientError::Unavailable(NotLeader::TEXT)
    } else {
        DELETED
    }
}

fn next_connection_id() -> ConnectionId {
    // The IDs of socket connections count up from 1, so these count down.
    static NEXT: AtomicU64 = AtomicU64::new(u64::MAX);
    ConnectionId(NEXT.fetch_sub(1, Ordering::Relaxed))
}

const STOPPING: ClientError = ClientError::Unavailable("the server is shutting down");
const DELETED: ClientError = ClientError::Unavailable("the virtual host was deleted");
const MAINTENANCE: &str = "the node is in maintenance mode: end it with `menzil ctl revive`";
const SETTLE_CHUNK_SIZE: usize = 256;
const RETRY_AFTER: Duration = Duration::from_millis(2);
