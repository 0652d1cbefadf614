//! The permissions that each request needs, in the order in which RabbitMQ checks them.
//!
//! The caller of the shard checks each request before it executes it, unless the user has all
//! permissions. A request that RabbitMQ would reject before its permission check needs no
//! permission here, so that the client gets the same error.
//!
//! A channel is *blocked* while one of its requests waits, for example for a disk read. The
//! topology may change before the requests queued behind it run, so they are checked for every
//! permission that they could need.

use menzil_model::fact::ExchangeKind;
use menzil_model::{ConnectionId, Name, Properties, Table, Value};

use super::method_ids::{NO_METHOD, PUBLISH, amqp_method_id_of};
use crate::api::Right::{self, Configure, Read, Write};
use crate::api::forwarding::{self, is_forwarding_object_name};
use crate::api::{
    ChannelKey, DIRECT_REPLY_TO, Effects, ExchangeDeclare, Log, Output, PublishRef, QueueDeclare,
    Request,
};
use crate::api::{Context, LinkRequest, Object, Refusal, Subject, Terminus, import};
use crate::shard::Shard;
use crate::shard::declare::queue::generate_name_if_empty;
use crate::topology::RoutingKeys;

const DEFAULT_EXCHANGE: &[u8] = b"";

/// Returns whether the user has a permission.
type PermissionFn<'a> = &'a mut dyn FnMut(Subject<'_>) -> bool;

impl Shard {
    /// Checks the permissions that a request needs, calling `is_permitted` for each.
    pub fn permit(
        &self,
        key: ChannelKey,
        request: &Request,
        is_permitted: PermissionFn<'_>,
    ) -> Result<(), Refusal> {
        PermissionChecker {
            shard: self,
            key,
            is_permitted,
        }
        .check_request(request)
    }

    /// Like [`Shard::permit`], for a borrowed publish.
    pub fn permit_publish(
        &self,
        key: ChannelKey,
        publish: &PublishRef<'_>,
        is_permitted: PermissionFn<'_>,
    ) -> Result<(), Refusal> {
        PermissionChecker {
            shard: self,
            key,
            is_permitted,
        }
        .check_publish(publish)
    }

    /// Refuses a request that is not permitted and closes its channel. `request` is `None` if the
    /// request was a publish.
    pub fn deny(
        &mut self,
        now: u64,
        (key, request): (ChannelKey, Option<&Request>),
        refusal: Refusal,
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) {
        let mut cx = Context { now, log, effects };
        // The user's queues must not expire only because the broker refuses access to them.
        self.record_refusal(now, key.connection);
        if let Refusal::Access {
            object: Object::Queue(queue),
            ..
        } = &refusal
        {
            self.resume_expiry_renewals(key.connection, queue);
        }
        self.flush_blocked_channel_requests(&mut cx, key);
        if self.clients.channels.contains_key(&key) {
            self.hold_queues_of_channel(key, cx.log);
            self.refuse_request(
                &mut cx,
                key,
                refusal,
                request.map_or(PUBLISH, amqp_method_id_of),
            );
        }
        self.process_pending_work(&mut cx);
    }

    /// Applies changed permissions to a connection. Cancels the consumers of queues that the user
    /// may no longer read, or closes their channels if the client lacks cancel notifications.
    pub fn review_connection(
        &mut self,
        now: u64,
        (connection, is_impersonator): (ConnectionId, bool),
        is_permitted: PermissionFn<'_>,
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) {
        let Some(state) = self.clients.connections.get_mut(&connection) else {
            return;
        };
        state.is_impersonator = is_impersonator;
        let cancel_notify = state.cancel_notify;
        let mut cx = Context { now, log, effects };
        let channels = state.channels.clone();
        let keys = channels.iter().map(|&channel| ChannelKey {
            connection,
            channel,
        });
        for key in keys.clone() {
            self.recheck_channel_permissions(&mut cx, key, cancel_notify, is_permitted);
        }

        // Refusing one link ends all links of its AMQP 1.0 session, so a second pass stops
        // deliveries to the other links.
        for key in keys {
            if let Some(channel) = self.clients.channel_mut(key) {
                channel.revoke_credit_if_ended(key, cx.effects);
            }
        }
        self.streams.recheck_stream_permissions(
            self.topology_index,
            &mut cx,
            connection,
            is_permitted,
        );
        self.process_pending_work(&mut cx);
    }

    fn recheck_channel_permissions(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        cancel_notify: bool,
        is_permitted: PermissionFn<'_>,
    ) {
        let Some(channel) = self.clients.channels.get_mut(&key) else {
            return;
        };
        // Discard the channel's cached route, which includes the result of the `user_id` check.
        channel.route = None;
        for (consumer_tag, id) in channel.consumers.clone() {
            let Some(consumer) = self.clients.consumers.get(&id) else {
                continue;
            };
            let Some(queue) = self.queues.by_id.get(&consumer.queue) else {
                continue;
            };

            let mut checker = PermissionChecker {
                shard: self,
                key,
                is_permitted,
            };
            let Err(refusal) = checker.check_queue_permission(&queue.definition.name, Read) else {
                continue;
            };

            // The client did not cause this cancellation, so the queue is protected from deletion
            // and the deliveries do not count as failed.
            self.hold_queue(queue.definition.id, cx.log);
            self.exempt_from_failure_count(key);
            if !cancel_notify {
                self.hold_queues_of_channel(key, cx.log);
                self.refuse_request(cx, key, refusal, NO_METHOD);
                return;
            }
            self.remove_consumer(cx, id);
            cx.send_to_channel(key, self.topology_index, Output::Cancelled { consumer_tag });
        }
    }
}

/// Checks the requests of one channel against its user's permissions.
struct PermissionChecker<'a> {
    shard: &'a Shard,
    key: ChannelKey,
    is_permitted: PermissionFn<'a>,
}

impl PermissionChecker<'_> {
    fn check_request(&mut self, request: &Request) -> Result<(), Refusal> {
        match request {
            Request::Publish(publish) => self.check_publish(&publish.borrowed()),
            Request::ExchangeDeclare(declare) => self.check_exchange_declare(declare),
            Request::ExchangeDelete { exchange, .. } => match exchange.as_bytes() {
                // These exchanges cannot be deleted, which is reported when the request runs.
                name if name.is_empty() || name.starts_with(b"amq.") => Ok(()),
                name => self.check_exchange_permission(name, Configure),
            },
            Request::ExchangeBind(bind) | Request::ExchangeUnbind(bind) => {
                let destination = bind.destination.as_bytes();
                self.check_exchange_permission(destination, Write)?;
                // An exchange that belongs to a shovel or federation link needs the configure
                // permission too.
                if is_forwarding_object_name(destination) {
                    self.check_exchange_permission(destination, Configure)?;
                }
                self.check_binding_source(&bind.source, &bind.routing_key)
            }
            Request::QueueDeclare(declare) => self.check_queue_declare(declare),
            Request::QueueBind(bind) | Request::QueueUnbind(bind) => {
                let queue = self.resolve_queue_name(&bind.queue)?;
                self.check_queue_message_access(&queue, Write)?;
                // If the queue name and the key are both empty, the key is the queue's name.
                let binding_key = if bind.queue.is_empty() && bind.routing_key.is_empty() {
                    &queue
                } else {
                    &bind.routing_key
                };
                self.check_binding_source(&bind.exchange, binding_key)
            }
            Request::QueueDelete { queue, .. } => {
                self.check_queue_permission(&self.resolve_queue_name(queue)?, Configure)
            }
            Request::QueuePurge { queue, .. } | Request::Get { queue, .. } => {
                self.check_queue_message_access(&self.resolve_queue_name(queue)?, Read)
            }
            Request::Consume(consume) if consume.queue.as_bytes() != DIRECT_REPLY_TO => self
                .check_consume(
                    &self.resolve_queue_name(&consume.queue)?,
                    &consume.arguments,
                ),
            Request::Link(request) => self.check_link_request(request),
            Request::Consume(_)
            | Request::Qos { .. }
            | Request::Cancel { .. }
            | Request::Ack { .. }
            | Request::Reject { .. }
            | Request::Recover { .. }
            | Request::ConfirmSelect { .. }
            | Request::Identify(_)
            | Request::TxSelect
            | Request::TxCommit
            | Request::TxRollback => Ok(()),
        }
    }

    fn check_link_request(&mut self, request: &LinkRequest) -> Result<(), Refusal> {
        match request {
            LinkRequest::Attach {
                terminus,
                is_temporary,
            } => self.check_attach(terminus, *is_temporary),
            LinkRequest::DeclareAndAttach {
                terminus, queue, ..
            } => {
                self.check_queue_permission(queue, Configure)?;
                self.check_attach(terminus, false)
            }
            LinkRequest::AttachAndBind { terminus, bind } => {
                self.check_attach(terminus, true)?;
                self.check_queue_permission(&bind.queue, Write)?;
                self.check_binding_source(&bind.exchange, &bind.routing_key)
            }
            LinkRequest::CheckTarget(exchange) => {
                self.check_exchange_permission(exchange.as_bytes(), Write)
            }
            LinkRequest::DeclareQueue(declare) => self.check_queue_declare(declare),
            LinkRequest::ListBindings {
                source,
                destination,
                key,
            } => {
                match destination {
                    Object::Queue(name) => self.check_queue_permission(name, Write)?,
                    Object::Exchange(name) => {
                        self.check_exchange_permission(name.as_bytes(), Write)?;
                    }
                }
                self.check_binding_source(source, key)
            }
            LinkRequest::Credit { .. }
            | LinkRequest::Annotate { .. }
            | LinkRequest::Release
            | LinkRequest::HoldQueue
            | LinkRequest::Sync => Ok(()),
        }
    }

    fn check_attach(&mut self, terminus: &Terminus, is_temporary: bool) -> Result<(), Refusal> {
        let queue = match terminus {
            Terminus::Unbound => return Ok(()),
            Terminus::Exchange(name) => {
                return self.check_exchange_permission(name.as_bytes(), Write);
            }
            Terminus::Queue(queue) => {
                // Messages reach the queue through the default exchange.
                self.check_exchange_permission(DEFAULT_EXCHANGE, Write)?;
                queue
            }
            Terminus::Source(consume, _) if consume.queue.as_bytes() == DIRECT_REPLY_TO => {
                return Ok(());
            }
            Terminus::Source(consume, _) => {
                self.check_consume(&consume.queue, &consume.arguments)?;
                &consume.queue
            }
        };
        if is_temporary {
            self.check_queue_permission(queue, Configure)
        } else {
            Ok(())
        }
    }

    fn check_publish(&mut self, publish: &PublishRef<'_>) -> Result<(), Refusal> {
        if publish.exchange == import::EXCHANGE.as_bytes() {
            return self.check_import(publish);
        }
        self.check_exchange_permission(publish.exchange, Write)?;
        if !self.needs_topic_permission_check(publish.exchange) {
            return Ok(());
        }

        let properties = Properties::of_stored(publish.properties);
        let keys = RoutingKeys::new(publish.routing_key, &properties)?;
        keys.iter()
            .try_for_each(|key| self.check_topic_permission(publish.exchange, key, Write))
    }

    /// Checks the import of a message. The user must be allowed to write to the default exchange,
    /// and to every exchange and routing key that the message claims to have been published with.
    fn check_import(&mut self, publish: &PublishRef<'_>) -> Result<(), Refusal> {
        self.check_exchange_permission(DEFAULT_EXCHANGE, Write)?;
        for (exchange, key) in self.shard.claimed_origins(publish)? {
            self.check_exchange_permission(exchange.as_bytes(), Write)?;
            if self.needs_topic_permission_check(exchange.as_bytes()) {
                self.check_topic_permission(exchange.as_bytes(), &key, Write)?;
            }
        }
        Ok(())
    }

    fn check_exchange_declare(&mut self, declare: &ExchangeDeclare) -> Result<(), Refusal> {
        let name = declare.exchange.as_bytes();
        if name.is_empty() {
            return Ok(());
        }
        if declare.passive {
            return check_any_permission(|right| self.check_exchange_permission(name, right));
        }
        self.check_exchange_permission(name, Configure)?;
        let may_create_exchange =
            self.is_channel_blocked() || self.shard.topology.exchange(name).is_none();
        if may_create_exchange {
            for alternate in string_values_of_argument(&declare.arguments, b"alternate-exchange") {
                self.check_exchange_permission(name, Read)?;
                self.check_exchange_permission(alternate, Write)?;
            }
        }
        Ok(())
    }

    fn check_queue_declare(&mut self, declare: &QueueDeclare) -> Result<(), Refusal> {
        if declare.queue.as_bytes().starts_with(DIRECT_REPLY_TO) {
            return Ok(());
        }
        let name = name_of_declared_queue(declare)?;
        if declare.passive {
            return check_any_permission(|right| self.check_queue_permission(&name, right));
        }
        self.check_queue_permission(&name, Configure)?;
        let may_create_queue = self.is_channel_blocked()
            || self.shard.queue_id(name.as_bytes()).is_none()
            || self.shard.queue_being_deleted(&name).is_some();
        if may_create_queue {
            for exchange in string_values_of_argument(&declare.arguments, b"x-dead-letter-exchange")
            {
                self.check_queue_permission(&name, Read)?;
                self.check_exchange_permission(exchange, Write)?;
            }
        }
        Ok(())
    }

    /// Checks the permissions to consume from a queue. Reading a stream under the name of another
    /// user's shovel or federation link moves that link's offset, so it also requires the configure
    /// permission.
    fn check_consume(&mut self, queue: &Name, arguments: &Table) -> Result<(), Refusal> {
        self.check_queue_message_access(queue, Read)?;
        if let Some(Value::LongString(link)) = arguments.find(forwarding::ARGUMENT.as_bytes())
            && !self.key.connection.is_in_process()
            && self.shard.queues.is_offset_of_other_user(
                &self.shard.clients,
                &self.shard.topology,
                self.key,
                queue,
                &Name::truncated_from(link),
            )
        {
            self.check_queue_permission(queue, Configure)?;
        }
        Ok(())
    }

    /// Checks access to a queue. A shovel's or federation link's own queue also requires the
    /// configure permission.
    fn check_queue_message_access(&mut self, name: &Name, right: Right) -> Result<(), Refusal> {
        self.check_queue_permission(name, right)?;
        if is_forwarding_object_name(name.as_bytes()) {
            self.check_queue_permission(name, Configure)?;
        }
        Ok(())
    }

    /// Checks the read permissions for the source exchange of a binding.
    fn check_binding_source(&mut self, exchange: &Name, binding_key: &Name) -> Result<(), Refusal> {
        if exchange.is_empty() {
            return Ok(());
        }
        self.check_exchange_permission(exchange.as_bytes(), Read)?;
        if self.needs_topic_permission_check(exchange.as_bytes()) {
            self.check_topic_permission(exchange.as_bytes(), binding_key.as_bytes(), Read)?;
        }
        Ok(())
    }

    /// Resolves a queue name as it will be resolved when the request runs.
    ///
    /// An empty name means the last queue declared on the channel. On a blocked channel, that
    /// declaration may still be queued.
    fn resolve_queue_name(&self, name: &Name) -> Result<Name, Refusal> {
        if name.is_empty()
            && let Some(channel) = self.shard.clients.channels.get(&self.key)
            && let Some(blocked) = &channel.blocked_requests
        {
            for request in blocked.queued.iter().rev() {
                if let Request::QueueDeclare(declare) = request {
                    return name_of_declared_queue(declare);
                }
            }
        }
        self.shard.clients.resolve_queue_name(self.key, name)
    }

    fn is_channel_blocked(&self) -> bool {
        self.shard
            .clients
            .channels
            .get(&self.key)
            .is_some_and(|channel| channel.blocked_requests.is_some())
    }

    /// Whether the exchange is a topic exchange, or could become one before a request that waits on
    /// a blocked channel runs.
    fn needs_topic_permission_check(&self, exchange: &[u8]) -> bool {
        let definition = self.shard.topology.exchange(exchange);
        definition.is_some_and(|definition| definition.kind == ExchangeKind::Topic)
            || (!exchange.is_empty() && self.is_channel_blocked())
    }

    fn check_queue_permission(&mut self, name: &Name, right: Right) -> Result<(), Refusal> {
        if (self.is_permitted)(Subject::Queue(name.as_bytes(), right)) {
            return Ok(());
        }
        Err(self.access_refusal(right, Object::Queue(name.clone()), None))
    }

    fn check_exchange_permission(&mut self, name: &[u8], right: Right) -> Result<(), Refusal> {
        if (self.is_permitted)(Subject::exchange(name, right)) {
            return Ok(());
        }
        let name = if name.is_empty() {
            Name::from("amq.default")
        } else {
            Name::truncated_from(name)
        };
        Err(self.access_refusal(right, Object::Exchange(name), None))
    }

    fn check_topic_permission(
        &mut self,
        exchange: &[u8],
        key: &[u8],
        right: Right,
    ) -> Result<(), Refusal> {
        if (self.is_permitted)(Subject::Topic {
            exchange,
            key,
            right,
        }) {
            return Ok(());
        }
        Err(self.access_refusal(
            right,
            Object::Exchange(Name::truncated_from(exchange)),
            Some(Name::truncated_from(key)),
        ))
    }

    fn access_refusal(&self, right: Right, object: Object, topic: Option<Name>) -> Refusal {
        let connection = self.shard.clients.connections.get(&self.key.connection);
        let user = connection.map_or_else(Name::empty, |connection| connection.user.clone());
        Refusal::Access {
            right,
            object,
            topic,
            user,
        }
    }
}

/// Succeeds if the user has any permission on the object, which is enough for a passive
/// declaration.
fn check_any_permission(
    mut check: impl FnMut(Right) -> Result<(), Refusal>,
) -> Result<(), Refusal> {
    check(Read)
        .or_else(|_| check(Write))
        .or_else(|_| check(Configure))
}

fn name_of_declared_queue(declare: &QueueDeclare) -> Result<Name, Refusal> {
    let mut named = declare.clone();
    if !declare.passive {
        generate_name_if_empty(&mut named)?;
    }
    Ok(named.queue)
}

/// Returns every string value of an argument, because a table may repeat a key.
fn string_values_of_argument<'a>(
    arguments: &'a Table,
    argument_name: &'a [u8],
) -> impl Iterator<Item = &'a [u8]> {
    arguments.fields().filter_map(move |field| match field {
        (key, Value::LongString(text)) if key == argument_name => Some(text),
        _ => None,
    })
}
