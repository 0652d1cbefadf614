//! Declaring, deleting and binding exchanges.
//!
//! Replies wait for the commit of `topology_index`, the journal index of the latest change to the
//! topology. An exchange can retain messages, and a new binding can ask for a *replay* of them to
//! its destination.

use menzil_model::fact::{Binding, Destination, ExchangeDefinition, ExchangeKind};
use menzil_model::{ExchangeId, Fact, Map, Name, QueueId, Set, Table, Value};

use crate::api::{ChannelKey, Context, ExchangeBind, ExchangeDeclare, Object, Refusal, Reply};
use crate::arguments::{
    ArgumentTarget, RedeclaredObject, check_argument_levels, check_extension_arguments,
    compare_argument, compare_flag, compare_text, invalid_argument,
};
use crate::headers::check_delayed_exchange;
use crate::retention::{ReplayRequester, Retention};
use crate::shard::Shard;
use crate::shard::clients::method_ids::EXCHANGE_BIND;
use crate::shard::exchange_store::replay::replay_start_of;
use crate::shard::publish::combine_into_atomic_record;
use crate::topology::{
    EMPTY_MATCHES_ANY, Topology, check_binding, check_exchange, only_broker_may_publish,
};

/// Exchange types of RabbitMQ or its common plugins that this broker does not support.
const UNSUPPORTED_KINDS: [&str; 2] = ["x-jms-topic", "x-message-deduplication"];

impl Shard {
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

            // `create_exchange` validates too, but an invalid declaration must be reported before
            // the limit on exchanges.
            check_new_exchange(declare)?;
            self.check_room_for_exchange(&name)?;
            self.create_exchange(cx, declare)?;
        }
        let commit_index = self.topology_index;
        cx.send_reply(key, declare.nowait, commit_index, Reply::ExchangeDeclareOk);
        Ok(())
    }

    pub(crate) fn create_exchange(
        &mut self,
        cx: &mut Context<'_>,
        declare: &ExchangeDeclare,
    ) -> Result<(), Refusal> {
        let kind = check_new_exchange(declare)?;
        check_argument_levels(&declare.arguments, self.queues.feature_level)
            .map_err(|error| error.into_refusal(Object::Exchange(declare.exchange.clone())))?;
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
            let is_in_use = || {
                self.topology.has_bindings_from(id)
                    || self.exchange_has_delayed_messages(name.as_bytes())
            };
            if if_unused && is_in_use() {
                return Err(Refusal::InUse(Object::Exchange(name.clone())));
            }

            self.audit_exchange_deletion(cx, key.connection, name.as_bytes());
            let deleted = cascade_deleted_exchanges(&self.topology, DeletedObject::Exchange(id));
            self.record_cascading_deletion(cx, None, &deleted);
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
        let destination_id = Destination::Exchange(destination.id);
        check_argument_levels(&bind.arguments, self.queues.feature_level)
            .map_err(|error| error.into_refusal(Object::Exchange(bind.source.clone())))?;
        check_binding(
            source,
            destination_id,
            bind.routing_key.as_bytes(),
            &bind.arguments,
        )?;
        let resolved = build_exchange_binding(source, destination, bind);
        let requester = ReplayRequester {
            channel: Some(key),
            nowait: bind.nowait,
            reply: Reply::ExchangeBindOk,
            method: EXCHANGE_BIND,
        };
        self.add_binding_and_replay(cx, resolved, requester)
    }

    pub(crate) fn unbind_exchange(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        bind: &ExchangeBind,
    ) -> Result<(), Refusal> {
        match source_and_destination(&self.topology, bind) {
            Err(refusal @ Refusal::DefaultExchange) => return Err(refusal),
            // Unbinding succeeds if either exchange does not exist.
            Err(_) => {}
            Ok([source, destination]) => {
                let ResolvedBinding { binding, durable } =
                    build_exchange_binding(source, destination, bind);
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
        resolved: ResolvedBinding,
        requester: ReplayRequester,
    ) -> Result<(), Refusal> {
        let ResolvedBinding { binding, durable } = resolved;
        if !self.policy_refresh.is_up_to_date() {
            // A policy that enables retention may not have been applied to this exchange yet.
            self.policy_applier()
                .apply_policies_to_exchange(binding.source);
        }

        let replay_start = replay_start_of(&self.topology, &self.settings, &binding, cx.now)?;
        if !self.topology.has_binding(&binding) {
            ensure_disk_space(cx, durable, &binding.arguments)?;
            self.monitoring.count_routing_addition();
            if let Some(replay_start) = replay_start {
                // The replay adds the binding and sends the reply when it has finished.
                self.start_replay(cx, binding, durable, replay_start, requester);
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
        self.record_lost_route(binding.destination);
        let deleted =
            cascade_deleted_exchanges(&self.topology, DeletedObject::Binding(binding.source));
        self.record_cascading_deletion(cx, Some((Fact::Unbound(binding), durable)), &deleted);
        self.monitoring.count_routing_removal();
    }

    /// Writes the deletion of a queue or binding, and the exchange deletions that it causes, as one
    /// journal record. `cause` is the fact of that first deletion, and whether it is durable.
    pub(crate) fn record_cascading_deletion(
        &mut self,
        cx: &mut Context<'_>,
        cause: Option<(Fact, bool)>,
        exchanges: &[ExchangeId],
    ) {
        let mut facts = Vec::new();
        let mut durable = false;
        if let Some((fact, is_durable)) = cause {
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
        if let Some(fact) = combine_into_atomic_record(facts) {
            self.journal_and_apply(cx, fact, durable);
        }
    }
}

/// A binding whose source and destination have been looked up.
pub(crate) struct ResolvedBinding {
    pub(crate) binding: Binding,
    /// Whether both the source and the destination are durable.
    pub(crate) durable: bool,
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

/// Builds an exchange-to-exchange binding.
pub(crate) fn build_exchange_binding(
    source: &ExchangeDefinition,
    destination: &ExchangeDefinition,
    bind: &ExchangeBind,
) -> ResolvedBinding {
    let binding = Binding {
        source: source.id,
        destination: Destination::Exchange(destination.id),
        key: bind.routing_key.clone(),
        arguments: bind.arguments.clone(),
    };
    ResolvedBinding {
        binding,
        durable: source.durable && destination.durable,
    }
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
    let routing_kind = check_delayed_exchange(kind, &declare.arguments, &object)?;
    check_exchange(routing_kind, &declare.arguments, &object)?;
    Retention::from_arguments(kind, &declare.arguments, || object.clone())?;
    Ok(kind)
}

fn parse_exchange_kind(name: &Name) -> Result<ExchangeKind, Refusal> {
    ExchangeKind::from_name(name.as_bytes()).ok_or_else(|| {
        if UNSUPPORTED_KINDS
            .iter()
            .any(|unsupported| unsupported.as_bytes() == name.as_bytes())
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
                    argument: Name::truncated_from(name),
                    kind: value.type_name(),
                });
            }
            (b"atomic-routing", _) => {
                return Err(invalid_argument(
                    object.clone(),
                    "atomic-routing",
                    value,
                    "true or false",
                ));
            }
            _ => {}
        }
    }
    Ok(())
}

/// The arguments that must be equal when an exchange is redeclared. RabbitMQ compares fewer
/// arguments; see [`check_equivalent_exchange`].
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
    let redeclared = RedeclaredObject { object };
    compare_text(redeclared, "type", kind.name(), current.kind.name())?;
    compare_flag(redeclared, "durable", declare.durable, current.durable)?;
    compare_flag(
        redeclared,
        "auto_delete",
        declare.auto_delete,
        current.auto_delete,
    )?;
    compare_flag(redeclared, "internal", declare.internal, current.internal)?;
    for argument in EQUIVALENCE_ARGUMENTS {
        compare_argument(
            redeclared,
            argument,
            None,
            &declare.arguments,
            &current.arguments,
        )?;
    }

    // Unlike the arguments above, this one has a default: omitting it is the same as passing false.
    let default = Some(Value::Bool(false));
    compare_argument(
        redeclared,
        EMPTY_MATCHES_ANY,
        default,
        &declare.arguments,
        &current.arguments,
    )
}

/// Looks up the source and the destination exchange of a binding, in that order. Neither may be the
/// default exchange.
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

/// Returns the exchanges to delete along with `cause`: `cause` itself if it is an exchange and,
/// transitively, the auto-delete exchanges that lose their last outgoing binding.
pub(crate) fn cascade_deleted_exchanges(
    topology: &Topology,
    cause: DeletedObject,
) -> Vec<ExchangeId> {
    let mut deleted = Vec::new();
    let mut lost_bindings: Map<ExchangeId, usize> = Map::default();
    // The deleted queues and exchanges whose incoming bindings have yet to be examined.
    let mut unvisited: Vec<Destination> = Vec::new();
    // The exchanges that have just lost bindings and must be checked for auto-deletion.
    let mut sources = Vec::new();
    match cause {
        DeletedObject::Binding(source) => {
            lost_bindings.insert(source, 1);
            sources.push(source);
        }
        DeletedObject::Queue(id) => unvisited.push(Destination::Queue(id)),
        DeletedObject::Exchange(id) => {
            deleted.push(id);
            unvisited.push(Destination::Exchange(id));
        }
    }

    let mut deleted_set: Set<ExchangeId> = deleted.iter().copied().collect();
    loop {
        for source in sources.drain(..) {
            let has_lost_all_bindings =
                lost_bindings.get(&source) == Some(&topology.count_from(source));
            let exchange = topology.exchange_by_id(source);
            let must_delete =
                has_lost_all_bindings && exchange.is_some_and(|exchange| exchange.auto_delete);
            if must_delete && deleted_set.insert(source) {
                deleted.push(source);
                unvisited.push(Destination::Exchange(source));
            }
        }
        let Some(destination) = unvisited.pop() else {
            return deleted;
        };

        for (source, count) in topology.auto_delete_sources(destination) {
            *lost_bindings.entry(source).or_default() += count;
            if sources.last() != Some(&source) {
                sources.push(source);
            }
        }
    }
}
