//! Imports definitions from a file. They are declared without a client, and all are validated
//! before any is applied.
//!
//! As in RabbitMQ, existing exchanges and queues are left unchanged, so the same file can be
//! imported again.

use menzil_model::fact::{Destination, ExchangeDefinition, PolicyDefinition};
use menzil_model::{ExchangeId, Map, Name, QueueId, Set, Table};

use super::exchange::{
    ResolvedBinding, build_exchange_binding, build_exchange_definition, check_equivalent_exchange,
    check_new_exchange, source_and_destination,
};
use super::queue::{build_queue_definition, check_equivalent_settings, check_new_queue};
use crate::api::{
    Context, Effects, ExchangeBind, ExchangeDeclare, Log, Object, QueueBind, QueueDeclare, Refusal,
};
use crate::arguments::check_argument_levels;
use crate::feature_level::Unsupported;
use crate::policy::{ObjectKind, POLICIES_MAX, Policies, check_policy_level};
use crate::retention::{ReplayRequester, ReplayStart, Retention};
use crate::shard::{Queues, Shard, VirtualHostOptions};
use crate::topology::{Topology, check_binding};

/// The definitions of one virtual host. They are applied and numbered in field order, so that each
/// one's dependencies exist first.
#[derive(Clone, Debug, Default)]
pub struct Definitions {
    /// Validated policies.
    pub policies: Vec<PolicyDefinition>,
    /// Exchanges; `passive` and `nowait` are ignored.
    pub exchanges: Vec<ExchangeDeclare>,
    /// Named, non-exclusive queues; `passive` and `nowait` are ignored.
    pub queues: Vec<QueueDeclare>,
    /// Bindings between exchanges.
    pub exchange_bindings: Vec<ExchangeBind>,
    /// Bindings of queues.
    pub queue_bindings: Vec<QueueBind>,
}

/// A single definition.
#[derive(Clone, Copy, Debug)]
pub enum Definition<'a> {
    /// A policy.
    Policy(&'a PolicyDefinition),
    /// An exchange.
    Exchange(&'a ExchangeDeclare),
    /// A queue.
    Queue(&'a QueueDeclare),
    /// A binding between exchanges.
    ExchangeBinding(&'a ExchangeBind),
    /// A binding of a queue.
    QueueBinding(&'a QueueBind),
}

impl<'a> Definition<'a> {
    /// Returns the declaration if this defines a queue.
    pub fn queue(&self) -> Option<&'a QueueDeclare> {
        match self {
            Self::Queue(declare) => Some(declare),
            Self::Policy(_)
            | Self::Exchange(_)
            | Self::ExchangeBinding(_)
            | Self::QueueBinding(_) => None,
        }
    }

    /// The size of the variable-length fields in the definition's journal record.
    fn variable_bytes(&self) -> usize {
        let (name, other_bytes, arguments) = match self {
            Self::Policy(policy) => (&policy.name, policy.pattern.len(), &policy.definition),
            Self::Exchange(declare) => (
                &declare.exchange,
                declare.kind.as_bytes().len(),
                &declare.arguments,
            ),
            Self::Queue(declare) => (&declare.queue, 0, &declare.arguments),
            Self::ExchangeBinding(bind) => (&bind.routing_key, 0, &bind.arguments),
            Self::QueueBinding(bind) => (&bind.routing_key, 0, &bind.arguments),
        };
        name.as_bytes().len() + other_bytes + arguments.as_bytes().len()
    }
}

impl Definitions {
    /// Iterates over all definitions in the order in which they are applied.
    pub fn iter(&self) -> impl Iterator<Item = Definition<'_>> {
        let policies = self.policies.iter().map(Definition::Policy);
        let exchanges = self.exchanges.iter().map(Definition::Exchange);
        let queues = self.queues.iter().map(Definition::Queue);
        let exchange_bindings = self
            .exchange_bindings
            .iter()
            .map(Definition::ExchangeBinding);
        let queue_bindings = self.queue_bindings.iter().map(Definition::QueueBinding);
        policies
            .chain(exchanges)
            .chain(queues)
            .chain(exchange_bindings)
            .chain(queue_bindings)
    }

    /// Finds the first definition with a key or an argument that needs a higher feature level than
    /// `level`, and returns it with its position.
    #[doc(hidden)]
    pub fn find_unsupported(&self, level: u32) -> Option<(usize, Unsupported)> {
        self.iter().enumerate().find_map(|(position, definition)| {
            let checked = match definition {
                Definition::Policy(policy) => check_policy_level(policy, level),
                Definition::Exchange(declare) => check_argument_levels(&declare.arguments, level),
                Definition::Queue(declare) => check_argument_levels(&declare.arguments, level),
                Definition::ExchangeBinding(bind) => check_argument_levels(&bind.arguments, level),
                Definition::QueueBinding(bind) => check_argument_levels(&bind.arguments, level),
            };
            Some((position, checked.err()?))
        })
    }
}

/// Checks that the source exchange will retain the messages that the binding wants replayed.
fn check_replay_arguments(
    policies: &Policies,
    source: &ExchangeDefinition,
    arguments: &Table,
) -> Result<(), Refusal> {
    if arguments.as_bytes().is_empty() {
        return Ok(());
    }
    let policy_values = policies.effective_values(ObjectKind::Exchange, source.name.as_bytes());
    let retains_messages = Retention::with_policies(source, &policy_values).is_some();
    // Only validity matters here, so the current time is given as 0 and the result is dropped.
    ReplayStart::from_arguments(arguments, source, retains_messages, 0).map(drop)
}

impl Shard {
    /// Validates all definitions. On failure, returns the position of the first invalid one and the
    /// reason. Existing objects must be equivalent, as in a client's redeclaration. Disk space is
    /// not checked.
    pub fn check_definitions(
        &self,
        definitions: &Definitions,
    ) -> Result<(), Box<(usize, Refusal)>> {
        // `planned` collects the objects that the file would create, so that its bindings can refer
        // to them.
        let mut planned = Topology::default();
        let mut policies = self.policies.clone();
        for policy in &definitions.policies {
            policies.set(policy.clone());
        }
        let mut planned_queues: Map<&Name, &QueueDeclare> = Map::default();
        let mut policy_counts = PolicyCounts {
            regular: self.policies.count(false),
            operator: self.policies.count(true),
        };
        for (position, definition) in definitions.iter().enumerate() {
            let result = match definition {
                Definition::Policy(policy) => {
                    policy_counts.add_if_new(&self.policies, policy);
                    check_policy_count(policy_counts.regular.max(policy_counts.operator))
                }
                Definition::Exchange(declare) => {
                    check_imported_exchange(&self.topology, &mut planned, position, declare)
                }
                Definition::Queue(declare) => {
                    let earlier_declaration = planned_queues.insert(&declare.queue, declare);
                    check_imported_queue(
                        &self.topology,
                        &self.queues,
                        &mut planned,
                        position,
                        declare,
                        earlier_declaration,
                    )
                }
                Definition::ExchangeBinding(bind) => {
                    check_imported_exchange_binding(&self.topology, &planned, &policies, bind)
                }
                Definition::QueueBinding(bind) => {
                    check_imported_queue_binding(&self.topology, &planned, &policies, bind)
                }
            };
            result
                .and_then(|()| self.check_features(definition))
                .map_err(|refusal| Box::new((position, refusal)))?;
        }
        Ok(())
    }

    /// Refuses a new queue or exchange that needs a disabled feature.
    fn check_features(&self, definition: Definition<'_>) -> Result<(), Refusal> {
        let rules = &self.settings.rules;
        match definition {
            Definition::Queue(declare) if !self.is_defined(definition) => {
                rules.check_queue(declare)
            }
            Definition::Exchange(declare) if !self.is_defined(definition) => {
                rules.check_exchange(&declare.exchange, declare.kind.as_bytes())
            }
            Definition::Policy(_)
            | Definition::Exchange(_)
            | Definition::Queue(_)
            | Definition::ExchangeBinding(_)
            | Definition::QueueBinding(_) => Ok(()),
        }
    }

    /// Checks the definitions against the queue limit in `options`. Errors are reported as in
    /// [`Shard::check_definitions`].
    pub fn check_queue_count(
        &self,
        definitions: &Definitions,
        options: VirtualHostOptions,
    ) -> Result<(), Box<(usize, Refusal)>> {
        if options.queues_max.is_none() {
            return Ok(());
        }
        let mut new_queues = Set::default();
        for (position, definition) in definitions.iter().enumerate() {
            let count = self.queue_count_for_limit() + new_queues.len();
            if let Some(QueueDeclare { queue, .. }) = definition.queue()
                && self.topology.queue(queue.as_bytes()).is_none()
                && new_queues.insert(queue)
            {
                options
                    .check_queue_limit(count, queue)
                    .map_err(|refusal| Box::new((position, refusal)))?;
            }
        }
        Ok(())
    }

    /// Returns the size of the names and arguments of each definition that would add something
    /// durable.
    pub fn durable_additions(&self, definitions: &Definitions) -> Vec<u64> {
        let transient_queues: Set<&Name> = definitions
            .queues
            .iter()
            .filter(|declare| !declare.durable)
            .map(|declare| &declare.queue)
            .collect();
        let transient_exchanges: Set<&Name> = definitions
            .exchanges
            .iter()
            .filter(|declare| !declare.durable)
            .map(|declare| &declare.exchange)
            .collect();
        let is_durable = |definition: &Definition<'_>| match definition {
            Definition::Policy(_) => true,
            Definition::Exchange(declare) => declare.durable,
            Definition::Queue(declare) => declare.durable,
            Definition::ExchangeBinding(bind) => {
                !transient_exchanges.contains(&bind.source)
                    && !transient_exchanges.contains(&bind.destination)
            }
            Definition::QueueBinding(bind) => {
                !transient_exchanges.contains(&bind.exchange)
                    && !transient_queues.contains(&bind.queue)
            }
        };
        definitions
            .iter()
            .filter(is_durable)
            .filter(|definition| !self.is_defined(*definition))
            .map(|definition| definition.variable_bytes() as u64)
            .collect()
    }

    /// Whether the object already exists, so that [`Shard::define`] would change nothing.
    pub fn is_defined(&self, definition: Definition<'_>) -> bool {
        let topology = &self.topology;
        match definition {
            Definition::Policy(policy) => {
                self.policies.find(&policy.name, policy.is_operator) == Some(policy)
            }
            Definition::Exchange(declare) => {
                topology.exchange(declare.exchange.as_bytes()).is_some()
            }
            Definition::Queue(declare) => topology.queue(declare.queue.as_bytes()).is_some(),
            Definition::ExchangeBinding(bind) => source_and_destination(&self.topology, bind)
                .is_ok_and(|[source, destination]| {
                    topology.has_binding(&build_exchange_binding(source, destination, bind).binding)
                }),
            Definition::QueueBinding(bind) => {
                let Some(id) = topology.queue(bind.queue.as_bytes()) else {
                    return false;
                };
                self.queues
                    .build_queue_binding(topology, bind, id, bind.queue.clone())
                    .is_ok_and(|(resolved, _)| topology.has_binding(&resolved.binding))
            }
        }
    }

    /// Applies one definition. Returns true if it created or changed something.
    pub fn define(
        &mut self,
        now: u64,
        definition: Definition<'_>,
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) -> Result<bool, Refusal> {
        if let Definition::Policy(policy) = definition {
            // An unchanged policy writes no record, so the journal index stays the same.
            let index_before = self.topology_index;
            let index = self.set_policy(now, policy.clone(), log, effects)?;
            return Ok(index != index_before);
        }
        let mut cx = Context { now, log, effects };
        let is_new = match definition {
            Definition::Policy(_) => false,
            Definition::Exchange(declare) => {
                let is_new = !self.is_defined(definition);
                if is_new {
                    self.create_exchange(&mut cx, declare)?;
                }
                is_new
            }
            Definition::Queue(declare) => {
                let existing = self.topology.queue(declare.queue.as_bytes());
                if let Some(id) = existing {
                    self.cancel_deferred_deletion(&mut cx, id);
                } else {
                    self.create_queue_unchecked(&mut cx, declare)?;
                }
                existing.is_none()
            }
            Definition::ExchangeBinding(bind) => {
                let [source, destination] = source_and_destination(&self.topology, bind)?;
                let resolved = build_exchange_binding(source, destination, bind);
                self.import_binding(&mut cx, resolved)?
            }
            Definition::QueueBinding(bind) => {
                let name = bind.queue.clone();
                let Some(id) = self.topology.queue(name.as_bytes()) else {
                    return Err(Refusal::NotFound(Object::Queue(name)));
                };
                let (resolved, _) =
                    self.queues
                        .build_queue_binding(&self.topology, bind, id, name)?;
                self.import_binding(&mut cx, resolved)?
            }
        };
        self.process_pending_work(&mut cx);
        Ok(is_new)
    }

    /// Adds a binding unless it exists. Returns whether it is new.
    fn import_binding(
        &mut self,
        cx: &mut Context<'_>,
        resolved: ResolvedBinding,
    ) -> Result<bool, Refusal> {
        // The count includes bindings that are still replaying retained messages.
        let count_before = self.replays.binding_count(&self.topology);
        self.add_binding_and_replay(cx, resolved, ReplayRequester::without_client_channel())?;
        Ok(self.replays.binding_count(&self.topology) > count_before)
    }
}

/// The numbers of regular and operator policies, which are limited separately.
struct PolicyCounts {
    regular: usize,
    operator: usize,
}

impl PolicyCounts {
    fn add_if_new(&mut self, existing: &Policies, policy: &PolicyDefinition) {
        if existing.find(&policy.name, policy.is_operator).is_some() {
            return;
        }
        if policy.is_operator {
            self.operator += 1;
        } else {
            self.regular += 1;
        }
    }
}

/// Validates an exchange and, if it is new, adds it to `planned`. Its `position` in the file
/// serves as a temporary ID.
fn check_imported_exchange(
    topology: &Topology,
    planned: &mut Topology,
    position: usize,
    declare: &ExchangeDeclare,
) -> Result<(), Refusal> {
    let name = declare.exchange.as_bytes();
    let existing = topology.exchange(name);
    if let Some(current) = existing.or_else(|| planned.exchange(name)) {
        return check_equivalent_exchange(current, declare);
    }
    let kind = check_new_exchange(declare)?;
    let id = ExchangeId(position as u64);
    planned.declare_exchange(build_exchange_definition(id, kind, declare));
    Ok(())
}

/// Validates a queue and adds it to `planned`. If the file has an earlier declaration of the same
/// name, the two must be equivalent.
fn check_imported_queue(
    topology: &Topology,
    queues: &Queues,
    planned: &mut Topology,
    position: usize,
    declare: &QueueDeclare,
    earlier_declaration: Option<&QueueDeclare>,
) -> Result<(), Refusal> {
    let id = topology.queue(declare.queue.as_bytes());
    if let Some(queue) = id.and_then(|id| queues.by_id.get(&id)) {
        if queue.owner.is_some() {
            return Err(Refusal::Locked(declare.queue.clone()));
        }
        return check_equivalent_settings(&queue.definition, declare);
    }
    check_new_queue(declare)?;
    let id = QueueId(position as u64);
    if let Some(earlier_declaration) = earlier_declaration {
        return check_equivalent_settings(
            &build_queue_definition(id, earlier_declaration),
            declare,
        );
    }
    planned.declare_queue_name(declare.queue.clone(), id);
    Ok(())
}

fn find_existing_or_new_exchange<'a>(
    topology: &'a Topology,
    planned: &'a Topology,
    name: &Name,
) -> Result<&'a ExchangeDefinition, Refusal> {
    if name.is_empty() {
        return Err(Refusal::DefaultExchange);
    }
    let existing = topology.exchange(name.as_bytes());
    existing
        .or_else(|| planned.exchange(name.as_bytes()))
        .ok_or_else(|| Refusal::NotFound(Object::Exchange(name.clone())))
}

fn check_policy_count(count: usize) -> Result<(), Refusal> {
    if count > POLICIES_MAX {
        return Err(Refusal::LimitReached {
            what: "policies",
            limit: POLICIES_MAX as u64,
        });
    }
    Ok(())
}

fn check_imported_exchange_binding(
    topology: &Topology,
    planned: &Topology,
    policies: &Policies,
    bind: &ExchangeBind,
) -> Result<(), Refusal> {
    let target = find_existing_or_new_exchange(topology, planned, &bind.destination)?;
    let source = find_existing_or_new_exchange(topology, planned, &bind.source)?;
    check_replay_arguments(policies, source, &bind.arguments)?;
    check_binding(
        source,
        Destination::Exchange(target.id),
        bind.routing_key.as_bytes(),
        &bind.arguments,
    )
}

fn check_imported_queue_binding(
    topology: &Topology,
    planned: &Topology,
    policies: &Policies,
    bind: &QueueBind,
) -> Result<(), Refusal> {
    let name = bind.queue.as_bytes();
    let Some(id) = planned.queue(name).or_else(|| topology.queue(name)) else {
        return Err(Refusal::NotFound(Object::Queue(bind.queue.clone())));
    };
    let source = find_existing_or_new_exchange(topology, planned, &bind.exchange)?;
    check_replay_arguments(policies, source, &bind.arguments)?;
    check_binding(
        source,
        Destination::Queue(id),
        bind.routing_key.as_bytes(),
        &bind.arguments,
    )
}
