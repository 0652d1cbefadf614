//! Declaring, deleting and binding exchanges.

use menzil_model::fact::{Binding, Destination, ExchangeDefinition, ExchangeKind};
use menzil_model::{ExchangeId, Fact, Map, Name, QueueId, Set, Table, Value};

use crate::api::{ChannelKey, Context, ExchangeBind, ExchangeDeclare, Log, Object, Refusal, Reply};
use crate::arguments::{
    ArgumentTarget, RedeclaredObject, check_extension_arguments, compare_argument, compare_flag,
    compare_text, invalid_argument,
};
use crate::headers::check_delayed_exchange;
use crate::queue::Queue;
use crate::retention::{ReplayRequester, Retention};
use crate::shard::Shard;
use crate::shard::exchange_store::replay::replay_start_of;
use crate::shard::monitoring::{EVENT_EXCHANGE, LOG_EXCHANGE};
use crate::statistics::Counters;
use crate::topology::{
    EMPTY_MATCHES_ANY, Topology, check_binding, check_exchange, only_broker_may_publish,
};

/// Exchange types of RabbitMQ or its common plugins that this broker does not support.
const UNSUPPORTED_KINDS: [&str; 2] = ["x-jms-topic", "x-message-deduplication"];

/// The predeclared exchanges: name, kind, internal.
const PREDECLARED: [(&str, ExchangeKind, bool); 7] = [
    ("", ExchangeKind::Direct, false),
    ("amq.direct", ExchangeKind::Direct, false),
    ("amq.fanout", ExchangeKind::Fanout, false),
    ("amq.headers", ExchangeKind::Headers, false),
    ("amq.match", ExchangeKind::Headers, false),
    ("amq.rabbitmq.trace", ExchangeKind::Topic, true),
    ("amq.topic", ExchangeKind::Topic, false),
];

impl Shard {
    /// Starts an empty or recovered shard: writes its name and predeclared exchanges if they are
    /// missing, and starts its timers. Call it once, after the last [`Shard::apply`] and after
    /// [`Shard::needs`].
    pub fn start(&mut self, now: u64, name: &Name, log: &mut dyn Log) {
        let mut effects = Vec::new();
        let mut cx = Context {
            now,
            log,
            effects: &mut effects,
        };
        self.recover_state(&mut cx, name);
        self.begin_service(&mut cx);
    }

    /// The first half of [`Shard::start`]: all exchanges, queues and sessions exist afterwards.
    pub(crate) fn recover_state(&mut self, cx: &mut Context<'_>, name: &Name) {
        // Reset the counters: what recovery replayed was already counted when it first happened.
        self.queues.counters = Counters::default();
        self.monitoring.clear_deleted_totals();
        self.take_discards();
        self.queues.releases.enable_reference_release();
        // A follower may be promoted while its checkpoint is being prepared.
        self.abandon_draft();
        self.targets.seed(cx.now);
        let is_new = self.name.is_empty();
        if is_new {
            self.journal_and_apply(cx, Fact::VirtualHostCreated { name: name.clone() }, true);
            self.add_first_policies(cx, name);
        }
        let has_events = self.settings.event_virtual_host.as_ref() == Some(name);
        let of_events = has_events.then_some((EVENT_EXCHANGE, ExchangeKind::Topic, true));
        let has_log = self.settings.rules.log_virtual_host.as_ref() == Some(name);
        let of_log = has_log.then_some((LOG_EXCHANGE, ExchangeKind::Topic, true));
        for (name, kind, internal) in PREDECLARED.into_iter().chain(of_events).chain(of_log) {
            if self.topology.exchange(name.as_bytes()).is_some() {
                continue;
            }
            let definition = ExchangeDefinition {
                id: ExchangeId(self.next_exchange),
                name: Name::from(name),
                kind,
                durable: true,
                auto_delete: false,
                internal,
                arguments: Table::empty(),
            };
            self.journal_and_apply(cx, Fact::ExchangeDeclared(definition), true);
        }
        self.restore_transient_state(cx, is_new);
        self.delete_unbound_exchanges(cx);
        self.begin_message_id_epoch(cx);
        self.start_database_ingest(cx);
        self.policy_applier().apply_policies_after_recovery(cx.now);
        for id in self.queues.by_id.keys().copied().collect::<Vec<_>>() {
            if let Some(queue) = self.queues.by_id.get_mut(&id) {
                queue.bound_unknown_arrivals(self.queues.arrival_second);
                queue.reset_counters();
                if !queue.holds_delayed_messages() {
                    queue.finish_recovery(cx.now);
                }
            }
        }
    }

    /// The second half of [`Shard::start`]: does what is due, and starts the timers.
    pub(crate) fn begin_service(&mut self, cx: &mut Context<'_>) {
        self.delete_unclaimed_queues(cx);
        self.resumption.note_pending_sessions();
        // The `no-ack` consumers of a handoff count as in `basic.consume`.
        self.queues.has_transient_messages |= !self.clients.reply_consumers.is_empty()
            || self.clients.consumers.values().any(|one| one.no_ack);
        let mut ids: Vec<_> = self.queues.by_id.keys().copied().collect();
        ids.sort_unstable();
        for id in ids {
            if self
                .queues
                .by_id
                .get(&id)
                .is_some_and(Queue::holds_delayed_messages)
            {
                // Leave disk reads to the timer: read requests are discarded during startup.
                self.queues.reset_queue_timer(id);
                continue;
            }
            if let Some(slot) = self.queues.by_id.slot_of(&id) {
                self.queues.suspend_if_over_limit(id, slot);
            }
            self.queues.schedule_queue(id);
        }
        self.recover_sessions(cx);
        // Disk reads are not possible yet, so dead-lettering waits for the first call after
        // startup.
        self.process_scheduled_queues(cx);
        self.finish(cx.log);
    }

    pub(crate) fn declare_exchange(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        declare: &ExchangeDeclare,
    ) -> Result<(), Refusal> {
        let name = declare.exchange.clone();
        if name.is_empty() {
            return Err(Refusal::DefaultExchange);
        }
        let object = Object::Exchange(name.clone());
        if declare.passive {
            if self.topology.exchange(name.as_bytes()).is_none() {
                return Err(Refusal::NotFound(object));
            }
        } else if let Some(current) = self.topology.exchange(name.as_bytes()) {
            check_equivalent_exchange(current, declare)?;
        } else {
            self.settings
                .rules
                .check_exchange(&name, declare.kind.as_bytes())?;
            // An invalid declaration is reported before the limit.
            check_new_exchange(declare)?;
            self.check_room_for_exchange(&name)?;
            self.create_exchange(cx, declare)?;
        }
        let after = self.topology_index;
        cx.send_reply(key, declare.nowait, after, Reply::ExchangeDeclareOk);
        Ok(())
    }

    pub(crate) fn create_exchange(
        &mut self,
        cx: &mut Context<'_>,
        declare: &ExchangeDeclare,
    ) -> Result<(), Refusal> {
        let kind = check_new_exchange(declare)?;
        let definition = build_exchange_definition(ExchangeId(self.next_exchange), kind, declare);
        ensure_disk_space(cx, declare.durable, &declare.arguments)?;
        self.journal_and_apply(cx, Fact::ExchangeDeclared(definition), declare.durable);
        self.monitoring.count_routing_addition();
        Ok(())
    }

    pub(crate) fn delete_exchange(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        name: &Name,
        if_unused: bool,
        nowait: bool,
    ) -> Result<(), Refusal> {
        if name.is_empty() {
            return Err(Refusal::DefaultExchange);
        }
        if name.as_bytes().starts_with(b"amq.") {
            return Err(Refusal::SystemExchange(name.clone()));
        }
        if let Some(exchange) = self.topology.exchange(name.as_bytes()) {
            let id = exchange.id;
            if if_unused
                && (self.topology.has_bindings_from(id)
                    || self.exchange_has_delayed_messages(name.as_bytes()))
            {
                return Err(Refusal::InUse(Object::Exchange(name.clone())));
            }
            self.audit_exchange_deletion(cx, key.connection, name.as_bytes());
            let gone = cascade_deleted_exchanges(&self.topology, DeletedObject::Exchange(id));
            self.record_cascading_deletion(cx, None, &gone);
            self.monitoring.count_routing_removal();
        }
        cx.send_reply(key, nowait, self.topology_index, Reply::ExchangeDeleteOk);
        Ok(())
    }

    pub(crate) fn bind_exchange(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        bind: &ExchangeBind,
    ) -> Result<(), Refusal> {
        let [source, destination] = source_and_destination(&self.topology, bind)?;
        if only_broker_may_publish(&destination.name) {
            return Err(Refusal::InternalExchange(destination.name.clone()));
        }
        let to = Destination::Exchange(destination.id);
        check_binding(source, to, bind.routing_key.as_bytes(), &bind.arguments)?;
        let bound = build_exchange_binding(source, destination, bind);
        let requester = ReplayRequester {
            channel: Some(key),
            nowait: bind.nowait,
            reply: Reply::ExchangeBindOk,
            method: (40, 30),
        };
        self.add_binding_and_replay(cx, bound, requester)
    }

    pub(crate) fn unbind_exchange(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        bind: &ExchangeBind,
    ) -> Result<(), Refusal> {
        match source_and_destination(&self.topology, bind) {
            Err(refusal @ Refusal::DefaultExchange) => return Err(refusal),
            Err(_) => {}
            Ok([source, destination]) => {
                let (binding, durable) = build_exchange_binding(source, destination, bind);
                self.remove_binding(cx, key, binding, durable);
            }
        }
        cx.send_reply(
            key,
            bind.nowait,
            self.topology_index,
            Reply::ExchangeUnbindOk,
        );
        Ok(())
    }

    /// Adds a binding unless it exists, and replays the retained messages that it requests.
    pub(crate) fn add_binding_and_replay(
        &mut self,
        cx: &mut Context<'_>,
        (binding, durable): (Binding, bool),
        requester: ReplayRequester,
    ) -> Result<(), Refusal> {
        if !self.sweep.is_up_to_date() {
            // A policy that enables retention may not have been applied to this exchange yet.
            self.policy_applier()
                .apply_policies_to_exchange(binding.source);
        }
        let from = replay_start_of(&self.topology, &self.settings, &binding, cx.now)?;
        if !self.topology.has_binding(&binding) {
            ensure_disk_space(cx, durable, &binding.arguments)?;
            self.monitoring.count_routing_addition();
            if let Some(from) = from {
                self.start_replay(cx, binding, durable, from, requester);
                return Ok(());
            }
            if !durable {
                self.record_transient_binding(cx, binding.source);
            }
            self.journal_and_apply(cx, Fact::Bound(binding), durable);
        }
        self.send_bind_reply(cx, &requester, Ok(()));
        Ok(())
    }

    /// Removes a binding, and deletes the auto-delete exchanges that lose their last binding.
    pub(crate) fn remove_binding(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        binding: Binding,
        durable: bool,
    ) {
        if !self.topology.has_binding(&binding) {
            return;
        }
        self.audit_unbinding(cx, key.connection, &binding);
        let gone =
            cascade_deleted_exchanges(&self.topology, DeletedObject::Binding(binding.source));
        self.record_cascading_deletion(cx, Some((Fact::Unbound(binding), durable)), &gone);
        self.monitoring.count_routing_removal();
    }

    /// Writes the deletion of a queue or binding, and the exchange deletions that it causes, as one
    /// journal record.
    pub(crate) fn record_cascading_deletion(
        &mut self,
        cx: &mut Context<'_>,
        first: Option<(Fact, bool)>,
        exchanges: &[ExchangeId],
    ) {
        let mut facts = Vec::new();
        let mut durable = false;
        if let Some((fact, is_durable)) = first {
            durable |= is_durable;
            facts.push(fact);
        }
        for id in exchanges {
            durable |= self
                .topology
                .exchange_by_id(*id)
                .is_some_and(|exchange| exchange.durable);
            facts.push(Fact::ExchangeDeleted { id: *id });
        }
        match (facts.pop(), facts.is_empty()) {
            (Some(only), true) => {
                self.journal_and_apply(cx, only, durable);
            }
            (Some(last), false) => {
                facts.push(last);
                self.journal_and_apply(cx, Fact::Group(facts), durable);
            }
            (None, _) => {}
        }
    }
}

/// The deleted object that may cause auto-delete exchanges to be deleted in turn.
#[derive(Clone, Copy)]
pub(crate) enum DeletedObject {
    /// A binding from this exchange.
    Binding(ExchangeId),
    /// A queue.
    Queue(QueueId),
    /// An exchange.
    Exchange(ExchangeId),
}

/// Builds an exchange definition from a declaration.
pub(crate) fn build_exchange_definition(
    id: ExchangeId,
    kind: ExchangeKind,
    declare: &ExchangeDeclare,
) -> ExchangeDefinition {
    ExchangeDefinition {
        id,
        name: declare.exchange.clone(),
        kind,
        durable: declare.durable,
        auto_delete: declare.auto_delete,
        internal: declare.internal,
        arguments: declare.arguments.clone(),
    }
}

/// Builds an exchange-to-exchange binding, and returns whether it is durable.
pub(crate) fn build_exchange_binding(
    source: &ExchangeDefinition,
    destination: &ExchangeDefinition,
    bind: &ExchangeBind,
) -> (Binding, bool) {
    let binding = Binding {
        source: source.id,
        destination: Destination::Exchange(destination.id),
        key: bind.routing_key.clone(),
        arguments: bind.arguments.clone(),
    };
    (binding, source.durable && destination.durable)
}

/// Refuses a durable addition when the disk is full. The remaining space is reserved for
/// acknowledgements, deletions and a checkpoint.
pub(crate) fn ensure_disk_space(
    cx: &mut Context<'_>,
    durable: bool,
    arguments: &Table,
) -> Result<(), Refusal> {
    let bytes = arguments.as_bytes().len() as u64;
    if durable && !cx.log.may_grow(bytes) {
        return Err(Refusal::NoRoom);
    }
    Ok(())
}

/// Validates the declaration of a new exchange and returns its type.
pub(crate) fn check_new_exchange(declare: &ExchangeDeclare) -> Result<ExchangeKind, Refusal> {
    let kind = parse_exchange_kind(&declare.kind)?;
    let object = Object::Exchange(declare.exchange.clone());
    if declare.exchange.as_bytes().starts_with(b"amq.") {
        return Err(Refusal::ReservedPrefix(object));
    }
    check_arguments(&declare.arguments, &object)?;
    check_extension_arguments(ArgumentTarget::Exchange, &declare.arguments, &object)?;
    let routes_as = check_delayed_exchange(kind, &declare.arguments, &object)?;
    check_exchange(routes_as, &declare.arguments, &object)?;
    Retention::from_arguments(kind, &declare.arguments, || object.clone())?;
    Ok(kind)
}

fn parse_exchange_kind(name: &Name) -> Result<ExchangeKind, Refusal> {
    ExchangeKind::from_name(name.as_bytes()).ok_or_else(|| {
        if UNSUPPORTED_KINDS
            .iter()
            .any(|known| known.as_bytes() == name.as_bytes())
        {
            Refusal::UnsupportedExchangeType(name.clone())
        } else {
            Refusal::UnknownExchangeType(name.clone())
        }
    })
}

fn check_arguments(arguments: &Table, object: &Object) -> Result<(), Refusal> {
    for (name, value) in arguments.fields() {
        match (name, value) {
            (b"alternate-exchange", Value::LongString(_)) | (b"atomic-routing", Value::Bool(_)) => {
            }
            (b"alternate-exchange", _) => {
                return Err(Refusal::InvalidType {
                    object: object.clone(),
                    argument: Name::cut(name),
                    kind: value.type_name(),
                });
            }
            (b"atomic-routing", _) => {
                let wanted = "true or false";
                return Err(invalid_argument(
                    object.clone(),
                    "atomic-routing",
                    value,
                    wanted,
                ));
            }
            _ => {}
        }
    }
    Ok(())
}

/// Arguments that take part in redeclare equivalence. In RabbitMQ only the first does; the others
/// are this broker's own.
const EQUIVALENCE_ARGUMENTS: [&str; 8] = [
    "x-delayed-type",
    "x-delayed",
    "alternate-exchange",
    "atomic-routing",
    "x-max-weight",
    "x-retain-messages",
    "x-retain-bytes",
    "x-retain-age",
];

/// Checks that a redeclaration is equivalent to the existing exchange. RabbitMQ compares the type,
/// the flags and, among the arguments, only the alternate exchange.
pub(crate) fn check_equivalent_exchange(
    current: &ExchangeDefinition,
    declare: &ExchangeDeclare,
) -> Result<(), Refusal> {
    let kind = parse_exchange_kind(&declare.kind)?;
    let object = &Object::Exchange(current.name.clone());
    let of = RedeclaredObject { object };
    compare_text(of, "type", kind.name(), current.kind.name())?;
    compare_flag(of, "durable", declare.durable, current.durable)?;
    compare_flag(of, "auto_delete", declare.auto_delete, current.auto_delete)?;
    compare_flag(of, "internal", declare.internal, current.internal)?;
    for argument in EQUIVALENCE_ARGUMENTS {
        compare_argument(of, argument, None, &declare.arguments, &current.arguments)?;
    }
    let off = Some(Value::Bool(false));
    compare_argument(
        of,
        EMPTY_MATCHES_ANY,
        off,
        &declare.arguments,
        &current.arguments,
    )
}

pub(crate) fn source_and_destination<'a>(
    topology: &'a Topology,
    bind: &ExchangeBind,
) -> Result<[&'a ExchangeDefinition; 2], Refusal> {
    if bind.source.is_empty() || bind.destination.is_empty() {
        return Err(Refusal::DefaultExchange);
    }
    let find = |name: &Name| {
        topology
            .exchange(name.as_bytes())
            .ok_or_else(|| Refusal::NotFound(Object::Exchange(name.clone())))
    };
    Ok([find(&bind.source)?, find(&bind.destination)?])
}

/// Returns the exchanges to delete along with `first`: `first` itself if it is an exchange and,
/// transitively, the auto-delete exchanges that lose their last outgoing binding.
pub(crate) fn cascade_deleted_exchanges(
    topology: &Topology,
    first: DeletedObject,
) -> Vec<ExchangeId> {
    let mut gone = Vec::new();
    let mut lost: Map<ExchangeId, usize> = Map::default();
    // The deleted queues and exchanges whose incoming bindings have yet to be examined.
    let mut going: Vec<Destination> = Vec::new();
    let mut sources = Vec::new();
    match first {
        DeletedObject::Binding(source) => {
            lost.insert(source, 1);
            sources.push(source);
        }
        DeletedObject::Queue(id) => going.push(Destination::Queue(id)),
        DeletedObject::Exchange(id) => {
            gone.push(id);
            going.push(Destination::Exchange(id));
        }
    }
    let mut is_gone: Set<ExchangeId> = gone.iter().copied().collect();
    loop {
        for source in sources.drain(..) {
            let is_last = lost.get(&source) == Some(&topology.count_from(source));
            let exchange = topology.exchange_by_id(source);
            if is_last && exchange.is_some_and(|e| e.auto_delete) && is_gone.insert(source) {
                gone.push(source);
                going.push(Destination::Exchange(source));
            }
        }
        let Some(destination) = going.pop() else {
            return gone;
        };
        for (source, count) in topology.auto_delete_sources(destination) {
            *lost.entry(source).or_default() += count;
            if sources.last() != Some(&source) {
                sources.push(source);
            }
        }
    }
}
