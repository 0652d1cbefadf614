//! Executes the actions that the AMQP session decodes from one read.
//!
//! The actions run in one *batch*, during which the shard (the state of the virtual host) is
//! locked. Each command is followed by [`Batch::pause_reading`], which stops reading from the
//! connection if one of its channels now waits for the journal.

use std::sync::atomic::Ordering;

use menzil_amqp::{Action, CloseReason, Code, Outgoing, Sink, Violation};
use menzil_base::Secret;
use menzil_core::{
    BlockReason, ChannelKey, Command, PendingPublish, PublishRef, Refusal, Request, Shard, Subject,
};
use menzil_model::{DeliveryTag, Name};
use menzil_node::auth::access::PermissionCache;
use menzil_node::connections::slot::ConnectionSlot;
use menzil_node::driver::shard_driver::Batch;

use crate::connection::{LazyBatch, PermissionResult, log_denial};
use crate::sasl::Response;

/// Receives the session's actions, checks their permissions and passes them to the shard.
pub(crate) struct Executor<'a> {
    batch: LazyBatch<'a>,
    /// The connection's share of the user's limits, which also counts its channels.
    slot: &'a mut Option<ConnectionSlot>,
    /// The cached permission checks, or `None` if the user may do everything.
    permission_cache: Option<&'a mut PermissionCache>,
    has_published: bool,
    /// Further actions are deferred until the client reads some output or a backend answers.
    is_deferring: bool,
    /// The refusals to log after the shard is unlocked.
    denials: Vec<Refusal>,
    outcome: Outcome,
}

/// What a batch leaves for the connection to do.
#[derive(Default)]
pub(crate) struct Outcome {
    /// Deferred actions, in order.
    pub(crate) deferred: Vec<Action>,
    /// Whether the broker has sent `connection.close`.
    pub(crate) is_closing: bool,
    pub(crate) auth_request: Option<AuthRequest>,
    pub(crate) end: Option<CloseReason>,
    /// A violation that closes the connection.
    pub(crate) violation: Option<Violation>,
    /// Why the session has stopped at a publish, if a backlog is the cause.
    pub(crate) block_reason: Option<BlockReason>,
}

/// A decision that the session waits for.
pub(crate) enum AuthRequest {
    Login(Response),
    Open { virtual_host: Name },
}

impl<'a> Executor<'a> {
    pub(crate) fn new(
        batch: LazyBatch<'a>,
        slot: &'a mut Option<ConnectionSlot>,
        permission_cache: Option<&'a mut PermissionCache>,
    ) -> Self {
        Self {
            batch,
            slot,
            permission_cache,
            has_published: false,
            is_deferring: false,
            denials: Vec::new(),
            outcome: Outcome::default(),
        }
    }

    /// Unlocks the shard, logs the refusals, and returns the work that is left for the connection.
    pub(crate) fn finish(self) -> Outcome {
        let connection = self.batch.connection;
        self.batch.finish();
        for refusal in &self.denials {
            log_denial(connection, refusal);
        }
        self.outcome
    }

    /// Runs `check` on the permissions for a request, or for a publish if `request` is `None`.
    /// If the authorization backend has yet to answer, all further actions are deferred.
    #[inline(never)]
    fn check_permissions(
        &mut self,
        channel: ChannelKey,
        request: Option<&Request>,
        check: impl FnOnce(&Shard, &mut dyn FnMut(Subject<'_>) -> bool) -> Result<(), Refusal>,
    ) -> PermissionResult {
        let Some(cache) = &mut self.permission_cache else {
            return PermissionResult::Permitted;
        };
        let verdict = self
            .batch
            .authorize(cache, channel, request, check, &mut self.denials);
        if verdict == PermissionResult::Pending {
            self.is_deferring = true;
        }
        verdict
    }

    /// Checks permissions, and counts channels against the user's limit.
    fn admit(&mut self, command: &Command) -> PermissionResult {
        match (command, &mut *self.slot) {
            (Command::Request { channel, request }, _) if self.permission_cache.is_some() => {
                return self.check_permissions(*channel, Some(request), |shard, is_permitted| {
                    shard.permit(*channel, request, is_permitted)
                });
            }
            (Command::ChannelOpened(key), Some(slot)) => {
                if let Err(limit) = slot.open_channel(key.channel) {
                    self.batch.record_refusal();
                    self.outcome.violation =
                        Some(Violation::new(Code::NotAllowed, limit.to_string()));
                    return PermissionResult::Denied;
                }
            }
            (Command::ChannelClosed(key), Some(slot)) => slot.close_channel(key.channel),
            (Command::ConnectionClosed { .. }, slot) => *slot = None,
            _ => {}
        }
        PermissionResult::Permitted
    }

    /// Executes a command if it is permitted, or defers it if its permission is not known yet.
    fn execute_command(&mut self, command: Command) {
        match self.admit(&command) {
            PermissionResult::Permitted => {}
            PermissionResult::Denied => return,
            PermissionResult::Pending => {
                return self.outcome.deferred.push(Action::Command(command));
            }
        }

        let node = self.batch.node;
        let connection = self.batch.connection;
        let closes_connection = matches!(command, Command::ConnectionClosed { .. });
        let is_get_request = is_get(&command);
        let Some((batch, flush_list)) = self.batch.lock() else {
            return;
        };
        let opens_connection = matches!(command, Command::ConnectionOpened { .. });
        if opens_connection {
            batch.add_connection(connection);
        }
        batch.execute(command, flush_list);
        if opens_connection && let Some(origin) = &connection.tunnel_origin {
            // The client is connected through another node. Record that node and the client, so
            // that a later leader can resume the connection.
            batch.set_connection_node(connection.id, origin.node);
            batch.register_client(connection);
        }
        batch.pause_reading(connection);

        if is_get_request
            && let Some(outbound) = batch.outbound(connection, flush_list)
            && node.exceeds_outbox_limit(outbound.pending_bytes(), connection)
        {
            // A small request can fetch a large message, so defer the remaining input until the
            // client has read some output.
            self.is_deferring = true;
        } else if closes_connection {
            batch.remove_connection(connection.id);
        }
    }

    /// Queues a frame for the client.
    fn send(&mut self, outgoing: Outgoing) {
        let connection_id = self.batch.connection.id;
        if let Outgoing::ConnectionException { violation, .. } = &outgoing
            && violation.code == Code::ResourceError
            && let Some((batch, _)) = self.batch.lock()
        {
            // The broker closes the connection for lack of resources. The client did not choose to
            // leave, so its deliveries do not count as failed and its queues are kept.
            batch.interrupt(connection_id);
            batch.hold_connection_queues(connection_id);
        }
        self.outcome.is_closing |= matches!(outgoing, Outgoing::ConnectionException { .. });
        self.batch
            .send(|outbound| outbound.amqp().map(|amqp| amqp.send(outgoing)));
    }
}

impl Sink for Executor<'_> {
    fn action(&mut self, action: Action) {
        if self.is_deferring {
            self.outcome.deferred.push(action);
            return;
        }
        match action {
            Action::Command(Command::Request {
                channel,
                request: Request::Publish(publish),
            }) => self.publish(channel, &publish.borrowed()),
            Action::Command(command) => self.execute_command(command),
            Action::Send(outgoing) => self.send(outgoing),
            Action::Authenticate {
                mechanism,
                user,
                password,
            } => {
                let password = Secret::new(password.as_bytes());
                self.outcome.auth_request = Some(AuthRequest::Login(Response {
                    mechanism,
                    user,
                    password,
                }));
            }
            Action::Open { vhost } => {
                self.outcome.auth_request = Some(AuthRequest::Open {
                    virtual_host: vhost,
                });
            }
            Action::Close { reason } => self.outcome.end = Some(reason),
        }
    }

    fn publish(&mut self, channel: ChannelKey, publish: &PublishRef<'_>) {
        if !self.has_published {
            self.has_published = true;
            self.batch
                .connection
                .flow
                .is_publisher
                .store(true, Ordering::Relaxed);
        }

        if let Some(cache) = &mut self.permission_cache
            && !self.is_deferring
            && !cache.allows_any_routing_key(publish.exchange)
        {
            let verdict = self.check_permissions(channel, None, |shard, is_permitted| {
                shard.permit_publish(channel, publish, is_permitted)
            });
            if verdict == PermissionResult::Denied {
                return;
            }
        }

        // The permission check may just have begun to defer actions.
        if self.is_deferring {
            let request = Request::Publish(publish.to_owned());
            let command = Command::Request { channel, request };
            self.outcome.deferred.push(Action::Command(command));
            return;
        }
        let connection = self.batch.connection;
        if let Some((batch, flush_list)) = self.batch.lock() {
            batch.publish(channel, publish, flush_list);
            batch.pause_reading(connection);
        }
    }

    fn must_wait(
        &mut self,
        channel: ChannelKey,
        publish: &PublishRef<'_>,
        body_bytes: u64,
    ) -> bool {
        // Deferred actions may change the route, so they are executed first.
        if self.is_deferring {
            return true;
        }
        let Some(reason) = self.batch.find_block(PendingPublish::Exchange {
            publish,
            body_bytes,
        }) else {
            return false;
        };
        if let Some(cache) = &mut self.permission_cache
            && let Some(batch) = &self.batch.locked
        {
            let mut is_permitted = |subject: Subject<'_>| cache.check(subject) == Some(true);
            if batch
                .shard()
                .permit_publish(channel, publish, &mut is_permitted)
                .is_err()
            {
                // A denied publish continues to its refusal.
                return cache.needs_lookup();
            }
        }
        self.batch.connection.flow.hold();
        self.outcome.block_reason = Some(reason);
        true
    }

    fn must_rest_wait(&mut self, channel: ChannelKey, publish: &PublishRef<'_>) -> bool {
        if self.is_deferring {
            return false;
        }
        if let Some(cache) = &mut self.permission_cache
            && let Some((batch, _)) = self.batch.lock()
        {
            let mut is_permitted = |subject: Subject<'_>| cache.check(subject) == Some(true);
            if batch
                .shard()
                .permit_publish(channel, publish, &mut is_permitted)
                .is_err()
            {
                return cache.needs_lookup();
            }
        }
        let pending = PendingPublish::Exchange {
            publish,
            body_bytes: self.batch.assembling_bytes(),
        };
        let Some(reason) = self.batch.find_block_for_rest(pending) else {
            return false;
        };
        self.batch.connection.flow.hold();
        self.outcome.block_reason = Some(reason);
        true
    }

    fn must_wait_for_space(&mut self) -> bool {
        self.batch.must_wait_for_space(0)
    }

    fn must_commit_wait(&mut self, channel: ChannelKey) -> bool {
        if self.is_deferring {
            return false;
        }
        let Some(reason) = self.batch.find_commit_block(channel) else {
            return false;
        };
        self.batch.connection.flow.hold();
        self.outcome.block_reason = Some(reason);
        true
    }

    fn acknowledge(&mut self, channel: ChannelKey, delivery_tags: &[DeliveryTag]) {
        if self.is_deferring {
            return self.outcome.deferred.acknowledge(channel, delivery_tags);
        }
        let connection = self.batch.connection;
        if let Some((batch, flush_list)) = self.batch.lock() {
            batch.acknowledge(channel, delivery_tags, flush_list);
            batch.pause_reading(connection);
        }
    }

    /// Whether prefetching routing data is worthwhile for this batch.
    fn has_foresight(&self) -> bool {
        self.batch
            .locked
            .as_ref()
            .is_some_and(Batch::can_prefetch_routes)
    }

    /// Prefetches the routing data for the exchanges and routing keys of the next publishes.
    fn foresee(&mut self, keys: &[(&[u8], &[u8])]) {
        if let Some(batch) = &self.batch.locked {
            batch.prefetch_routes(keys);
        }
    }
}

fn is_get(command: &Command) -> bool {
    let Command::Request { request, .. } = command else {
        return false;
    };
    matches!(request, Request::Get { .. })
}
