//! Declaring, deleting and purging queues.
//!
//! Replies wait for the commit of `topology_index`, the journal index of the latest change to the
//! topology, so that a client never sees a durable change that a crash could undo.

mod binding;

use menzil_model::fact::{QueueDefinition, RemovalReason};
use menzil_model::{Fact, Name, QueueId, Table, Value};

use super::exchange::{DeletedObject, cascade_deleted_exchanges, ensure_disk_space};
use crate::api::{
    ChannelKey, Context, DIRECT_REPLY_TO, Object, QueueDeclare, Refusal, Reply, generated_name,
};
use crate::arguments::{
    ArgumentTarget, RedeclaredObject, check_argument_levels, check_extension_arguments,
    compare_argument, compare_flag,
};
use crate::delivery::Consumer;
use crate::mqtt::SHARED_QUEUE_PREFIX;
use crate::queue::{Queue, Settings, arguments_compared_on_redeclare, queue_type};
use crate::shard::deliver::consume::send_cancel_notifications;
use crate::shard::{Clients, NO_COMMIT_WAIT, Shard};

/// The maximum length of `x-name-prefix`.
const NAME_PREFIX_BYTES_MAX: usize = 64;

/// The counts that `queue.declare-ok` reports.
struct QueueCounts {
    messages: u64,
    consumers: u64,
}

impl Shard {
    /// Looks up a queue and checks that it is not exclusive to another connection. An empty name
    /// means the last queue declared on the channel. Returns the queue's ID and its actual name.
    pub(crate) fn find_accessible_queue(
        &self,
        key: ChannelKey,
        name: &Name,
    ) -> Result<(QueueId, Name), Refusal> {
        self.find_queue_by_exact_name(key, self.clients.resolve_queue_name(key, name)?)
    }

    /// Like [`Shard::find_accessible_queue`], but an empty name is taken literally and matches no
    /// queue.
    fn find_queue_by_exact_name(
        &self,
        key: ChannelKey,
        name: Name,
    ) -> Result<(QueueId, Name), Refusal> {
        let Some(id) = self.queue_id(name.as_bytes()) else {
            return Err(Refusal::NotFound(Object::Queue(name)));
        };
        match self.queues.by_id.get(&id).and_then(|queue| queue.owner) {
            Some(owner) if owner != key.connection => Err(Refusal::Locked(name)),
            _ => Ok((id, name)),
        }
    }

    /// Like [`Shard::find_queue_by_exact_name`], but a queue that will get no more messages is not found.
    fn find_open_queue(&self, key: ChannelKey, name: Name) -> Result<(QueueId, Name), Refusal> {
        let (id, name) = self.find_queue_by_exact_name(key, name)?;
        if self.is_ending(id) {
            return Err(Refusal::NotFound(Object::Queue(name)));
        }
        Ok((id, name))
    }

    /// Looks up a queue by name. This includes the queues of MQTT shared subscriptions, which the
    /// default exchange does not route to.
    pub(crate) fn queue_id(&self, name: &[u8]) -> Option<QueueId> {
        let routable = self.topology.queue(name);
        routable.or_else(|| self.sessions.shared_queue_by_name(name))
    }

    pub(crate) fn declare_queue(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        declare: QueueDeclare,
    ) -> Result<(), Refusal> {
        let nowait = declare.nowait;
        if declare.queue.as_bytes().starts_with(DIRECT_REPLY_TO) {
            return self.clients.declare_direct_reply_queue(
                cx,
                self.topology_index,
                key,
                declare.queue,
                nowait,
            );
        }

        let first_new_id = self.next_queue;
        let (id, name) = if declare.passive {
            self.find_open_queue(key, declare.queue)?
        } else {
            let (id, name) = self.declare_queue_non_passive(cx, key, declare)?;
            self.cancel_deferred_deletion(cx, id);
            (id, name)
        };
        self.queues.counters.queues_declared += 1;
        // The queue remembers its users, so that it is not deleted merely because they lose access.
        let is_reader = false;
        self.record_queue_user(key, id, is_reader, cx.log);
        self.record_declarer(cx.log, id, key.connection, id.0 < first_new_id);
        // A shovel that reads a stream is told how many messages it has yet to read.
        let backlog = self
            .streams
            .shovel_stream_backlog(&self.queues, &self.clients, key, id);
        let mut counts = None;
        if let Some(queue) = self.queues.by_id.get_mut(&id) {
            // Every declaration renews `x-expires`, a passive one too.
            queue.unused_since = cx.now;
            counts = Some(QueueCounts {
                messages: backlog.unwrap_or_else(|| queue.message_count()),
                consumers: queue.consumers.count() as u64,
            });
        }

        self.queues.schedule_queue(id);
        self.clients
            .send_queue_declare_ok(cx, self.topology_index, key, nowait, name, counts);
        Ok(())
    }

    /// Creates the queue, or checks that the existing queue is equivalent. Returns its ID and its
    /// name, which may be generated.
    fn declare_queue_non_passive(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        mut declare: QueueDeclare,
    ) -> Result<(QueueId, Name), Refusal> {
        let is_server_named = generate_name_if_empty(&mut declare)?;
        if is_server_named {
            let id = self.create_queue(cx, key, &declare)?;
            return Ok((id, declare.queue));
        }
        self.options.apply_default_type(&mut declare);
        let name = declare.queue.clone();
        let Some(id) = self.queue_id(name.as_bytes()) else {
            if name.as_bytes().starts_with(b"amq.") {
                return Err(Refusal::ReservedPrefix(Object::Queue(name)));
            }
            let id = self.create_queue(cx, key, &declare)?;
            return Ok((id, name));
        };

        if let Some(queue) = self.queues.by_id.get(&id) {
            self.settings
                .rules
                .relax_redeclaration(&queue.definition.arguments, &mut declare);
            check_equivalent(queue, key, &declare)?;
        }
        Ok((id, name))
    }

    /// Creates a queue for a client, within the server's limits. An exclusive queue belongs to the
    /// client's connection.
    pub(crate) fn create_queue(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        declare: &QueueDeclare,
    ) -> Result<QueueId, Refusal> {
        // `create_queue_unchecked` validates too, but an invalid declaration must be reported
        // before the queue limit.
        check_new_queue(declare)?;
        self.settings.rules.check_queue(declare)?;
        // The 0 says that this request creates no other queue first.
        self.check_room_for_queue(0, &declare.queue)?;
        let id = self.create_queue_unchecked(cx, declare)?;
        if declare.exclusive
            && let Some(queue) = self.queues.by_id.get_mut(&id)
        {
            queue.owner = Some(key.connection);
            if let Some(connection) = self.clients.connections.get_mut(&key.connection) {
                connection.exclusive_queues.insert(id);
            }
            self.record_queue_owner(cx.log, key.connection, id);
        }
        Ok(id)
    }

    /// Creates a queue that does not exist yet. The caller has checked `max-queues`.
    pub(crate) fn create_queue_unchecked(
        &mut self,
        cx: &mut Context<'_>,
        declare: &QueueDeclare,
    ) -> Result<QueueId, Refusal> {
        check_new_queue(declare)?;
        check_argument_levels(&declare.arguments, self.queues.feature_level)
            .map_err(|error| error.into_refusal(Object::Queue(declare.queue.clone())))?;
        let id = QueueId(self.next_queue);
        let definition = build_queue_definition(id, declare);
        let durable = definition.durable;
        ensure_disk_space(cx, durable, &declare.arguments)?;
        self.journal_and_apply(cx, Fact::QueueDeclared(definition), durable);
        self.queues.counters.queues_created += 1;
        if let Some(queue) = self.queues.by_id.get_mut(&id) {
            queue.unused_since = cx.now;
        }
        self.queues.schedule_queue(id);
        Ok(id)
    }

    pub(crate) fn delete_queue_by_name(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        name: &Name,
        if_unused: bool,
        if_empty: bool,
        nowait: bool,
    ) -> Result<(), Refusal> {
        let (message_count, cancelled) = match self.find_accessible_queue(key, name) {
            Ok((id, name)) => {
                let Some(queue) = self.queues.by_id.get(&id) else {
                    return Ok(());
                };
                if self.sessions.shared_queue_has_members(&self.queues, id) {
                    // The queue of a shared subscription is deleted only when its last member
                    // leaves.
                    return Err(Refusal::ReservedPrefix(Object::Queue(name)));
                }
                if if_empty && queue.has_waiting_messages() {
                    return Err(Refusal::NotEmpty(name));
                }
                if if_unused && self.streams.consumer_count(queue) > 0 {
                    return Err(Refusal::InUse(Object::Queue(name)));
                }
                let ready = queue.message_count();
                self.audit_queue_deletion(cx, key.connection, id);
                if !if_empty && self.try_defer_requested_deletion(cx.now, key, id, nowait) {
                    return Ok(());
                }
                (saturating_u32(ready), self.remove_queue(cx, id))
            }
            // As in RabbitMQ, deleting a queue that does not exist succeeds.
            Err(Refusal::NotFound(_)) => (0, Vec::new()),
            Err(refusal) => return Err(refusal),
        };
        let reply = Reply::QueueDeleteOk { message_count };
        cx.send_reply(key, nowait, self.topology_index, reply);
        // Send the cancels after the reply: a client may close its connection when it gets one.
        send_cancel_notifications(cx, self.topology_index, cancelled);
        Ok(())
    }

    /// Like [`Self::delete_queue_now`], but first moves the queue's dead letters.
    pub(crate) fn delete_queue(&mut self, cx: &mut Context<'_>, id: QueueId) {
        if !self.try_defer_deletion(cx.now, id) {
            self.delete_queue_now(cx, id);
        }
    }

    /// Deletes a queue and cancels its consumers.
    pub(crate) fn delete_queue_now(&mut self, cx: &mut Context<'_>, id: QueueId) {
        let cancelled = self.remove_queue(cx, id);
        send_cancel_notifications(cx, self.topology_index, cancelled);
    }

    /// Deletes a queue with its bindings, its entries, and the auto-delete exchanges that it
    /// leaves without bindings. Returns the consumers that are to get a `basic.cancel`.
    fn remove_queue(&mut self, cx: &mut Context<'_>, id: QueueId) -> Vec<Consumer> {
        self.discard_dead_letters(id);
        let Some(queue) = self.queues.by_id.get(&id) else {
            return Vec::new();
        };
        if queue.role.is_visible_to_clients() {
            self.queues.counters.queues_deleted += 1;
        }

        let durable = queue.definition.durable;
        if let Some(connection) = queue
            .owner
            .and_then(|owner| self.clients.connections.get_mut(&owner))
        {
            connection.exclusive_queues.remove(&id);
        }

        let has_links = self.links.on_queue_deleted(id);
        if has_links || queue.role.is_stream() {
            // AMQP 1.0 links and stream clients of the queue are notified later in this call, after
            // the reply.
            self.queues.schedule_queue(id);
        }

        let deleted_exchanges = cascade_deleted_exchanges(&self.topology, DeletedObject::Queue(id));
        let cancelled = self.delivery_settler().take_consumers(id);
        self.record_cascading_deletion(
            cx,
            Some((Fact::QueueDeleted { id }, durable)),
            &deleted_exchanges,
        );
        self.end_deferred_deletion(cx, id);
        cancelled
    }

    pub(crate) fn purge_queue(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        name: &Name,
        nowait: bool,
    ) -> Result<(), Refusal> {
        if self.clients.has_reply_consumer(name) {
            let reply = Reply::QueuePurgeOk { message_count: 0 };
            cx.send_reply(key, nowait, NO_COMMIT_WAIT, reply);
            return Ok(());
        }
        let (id, name) = self.find_accessible_queue(key, name)?;
        // Complete any postponed requeues first, so that the purge includes those messages.
        self.queues
            .finish_deferred_requeues(&mut self.monitoring, id);
        let Some(queue) = self.queues.by_id.get(&id) else {
            return Ok(());
        };
        if queue.role.is_stream() {
            return Err(Refusal::StreamPurge(name));
        }

        let ranges = queue.index.ready_sequence_ranges();
        let message_count = queue.index.ready_count();
        let durable = queue.definition.durable;
        self.audit_queue_action(cx, key.connection, "queue.purged", id, message_count);
        let mut commit_index = self.topology_index;
        if message_count > 0 {
            let fact = Fact::Settled {
                queue: id,
                ranges,
                why: RemovalReason::Purged,
            };
            commit_index = commit_index.max(self.journal_and_apply(cx, fact, durable));
        }

        self.queues.schedule_queue(id);
        cx.send_reply(
            key,
            nowait,
            commit_index,
            Reply::QueuePurgeOk {
                message_count: saturating_u32(message_count),
            },
        );
        Ok(())
    }
}

impl Clients {
    /// Resolves a queue name. An empty name means the last queue declared on the channel.
    pub(crate) fn resolve_queue_name(&self, key: ChannelKey, name: &Name) -> Result<Name, Refusal> {
        if !name.is_empty() {
            return Ok(name.clone());
        }
        self.channels
            .get(&key)
            .and_then(|channel| channel.last_queue.clone())
            .ok_or(Refusal::NoQueueDeclared)
    }

    /// Remembers the channel's last declared queue and sends `queue.declare-ok` with its counts.
    fn send_queue_declare_ok(
        &mut self,
        cx: &mut Context<'_>,
        topology_index: u64,
        key: ChannelKey,
        nowait: bool,
        queue: Name,
        counts: Option<QueueCounts>,
    ) {
        if let Some(channel) = self.channels.get_mut(&key) {
            channel.last_queue = Some(queue.clone());
        }
        if let Some(counts) = counts {
            let reply = Reply::QueueDeclareOk {
                queue,
                message_count: saturating_u32(counts.messages),
                consumer_count: saturating_u32(counts.consumers),
            };
            cx.send_reply(key, nowait, topology_index, reply);
        }
    }

    /// Answers the declaration of a direct reply-to name, which succeeds if its consumer exists. No
    /// queue is created.
    fn declare_direct_reply_queue(
        &mut self,
        cx: &mut Context<'_>,
        topology_index: u64,
        key: ChannelKey,
        name: Name,
        nowait: bool,
    ) -> Result<(), Refusal> {
        if name.as_bytes() != DIRECT_REPLY_TO && !self.has_reply_consumer(&name) {
            return Err(Refusal::NotFound(Object::Queue(name)));
        }
        let counts = QueueCounts {
            messages: 0,
            consumers: 1,
        };
        self.send_queue_declare_ok(cx, topology_index, key, nowait, name, Some(counts));
        Ok(())
    }
}

/// Generates a queue name if the client gave none. Returns whether it did.
pub(crate) fn generate_name_if_empty(declare: &mut QueueDeclare) -> Result<bool, Refusal> {
    let prefix = take_name_prefix_argument(&mut declare.arguments);
    if !declare.queue.is_empty() {
        return Ok(false);
    }
    let kind = queue_type(&declare.arguments);
    if kind != "classic" {
        return Err(Refusal::ServerNamed { kind });
    }

    let prefix = prefix.as_deref().unwrap_or(b"amq.gen");
    if prefix.len() > NAME_PREFIX_BYTES_MAX {
        return Err(Refusal::NamePrefixTooLong(Name::truncated_from(prefix)));
    }
    declare.queue = generated_name([prefix, b"-"].concat(), declare.entropy);
    Ok(true)
}

/// Removes and returns `x-name-prefix`, which only affects generated names. As in RabbitMQ, an
/// empty or non-string value is ignored.
fn take_name_prefix_argument(arguments: &mut Table) -> Option<Vec<u8>> {
    let name = b"x-name-prefix";
    let mut prefix = None;
    if let Value::LongString(text) = arguments.find(name)?
        && !text.is_empty()
    {
        let without_line_breaks = text.iter().filter(|byte| !matches!(byte, b'\r' | b'\n'));
        prefix = Some(without_line_breaks.copied().collect());
    }
    *arguments = arguments.without(name);
    prefix
}

/// Clamps a count to the 32 bits of its wire field.
fn saturating_u32(number: u64) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

/// Checks that a redeclaration is equivalent to the existing queue. The order is RabbitMQ's: owner,
/// durable, auto-delete, then arguments.
fn check_equivalent(queue: &Queue, key: ChannelKey, declare: &QueueDeclare) -> Result<(), Refusal> {
    let current = &queue.definition;
    let owner_differs = match queue.owner {
        Some(owner) => owner != key.connection || !declare.exclusive,
        None => declare.exclusive,
    };
    if owner_differs {
        return Err(Refusal::Locked(current.name.clone()));
    }
    check_equivalent_settings(current, declare)
}

/// Checks that a redeclaration is equivalent to the existing queue, ignoring ownership.
pub(crate) fn check_equivalent_settings(
    current: &QueueDefinition,
    declare: &QueueDeclare,
) -> Result<(), Refusal> {
    let object = Object::Queue(current.name.clone());
    let redeclared = RedeclaredObject { object: &object };
    let durable = declare.durable && !declare.exclusive;
    compare_flag(redeclared, "durable", durable, current.durable)?;
    compare_flag(
        redeclared,
        "auto_delete",
        declare.auto_delete,
        current.auto_delete,
    )?;
    for &argument in arguments_compared_on_redeclare(queue_type(&current.arguments)) {
        let default = (argument == "x-queue-type").then_some(Value::LongString(b"classic"));
        compare_argument(
            redeclared,
            argument,
            default,
            &declare.arguments,
            &current.arguments,
        )?;
    }
    Ok(())
}

/// Builds a queue definition from a declaration.
pub(crate) fn build_queue_definition(id: QueueId, declare: &QueueDeclare) -> QueueDefinition {
    QueueDefinition {
        id,
        name: declare.queue.clone(),
        durable: declare.durable && !declare.exclusive,
        exclusive: declare.exclusive,
        auto_delete: declare.auto_delete,
        arguments: declare.arguments.clone(),
    }
}

/// Validates the declaration of a new queue.
pub(crate) fn check_new_queue(declare: &QueueDeclare) -> Result<(), Refusal> {
    // This prefix is reserved for the queues of MQTT shared subscriptions.
    if declare.queue.as_bytes().starts_with(SHARED_QUEUE_PREFIX) {
        return Err(Refusal::ReservedPrefix(Object::Queue(
            declare.queue.clone(),
        )));
    }
    Settings::parse(&declare.queue, &declare.arguments)?;
    if queue_type(&declare.arguments) != "classic" {
        check_quorum_or_stream_flags(&declare.queue, declare)?;
    }
    let object = Object::Queue(declare.queue.clone());
    check_extension_arguments(ArgumentTarget::Queue, &declare.arguments, &object)
}

/// Refuses the flags that RabbitMQ does not allow for a quorum queue or a stream.
fn check_quorum_or_stream_flags(name: &Name, declare: &QueueDeclare) -> Result<(), Refusal> {
    let invalid = |property| Refusal::InvalidProperty {
        object: Object::Queue(name.clone()),
        property,
    };
    if declare.auto_delete {
        return Err(invalid("auto-delete"));
    }
    if declare.exclusive {
        return Err(invalid("exclusive-owner"));
    }
    if !declare.durable {
        return Err(invalid("non-durable"));
    }
    Ok(())
}
