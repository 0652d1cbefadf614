//! A file of definitions as what each virtual host is to have.

use std::collections::BTreeMap;

use bytes::Bytes;
use menzil_base::config::IngestRule;
use menzil_core::{
    Definitions, ExchangeBind, ExchangeDeclare, PolicyError, PolicyRequest, QueueBind,
    QueueDeclare, Shard, VirtualHostOptions,
};
use menzil_model::fact::PolicyDefinition;
use menzil_model::{Name, Table, Value};
use menzil_node::metadata::ingest_rules;
use serde_json::Value as Json;

use super::access::Access;
use super::file::{Arguments, Binding, Exchange, File, Parameter, Policy, PolicyParts, Queue};
use super::ignored::{Ignored, add};
use super::json::field_of;
use super::{ImportError, Parsed, Place, exact};

/// The component of a parameter that is an operator policy.
pub(crate) const OPERATOR_POLICY: &str = "operator_policy";

/// What one virtual host is to have, and where each of it stands in the file.
#[derive(Default)]
pub(crate) struct Plan {
    pub(crate) definitions: Definitions,
    /// Set by [`Plan::give_types`].
    pub(super) terms: VirtualHostOptions,
    /// In a cluster, the same objects as a file for the leader; `None` if there are none.
    pub(super) file: Option<Bytes>,
    policies: Vec<Place>,
    exchanges: Vec<Place>,
    queues: Vec<Place>,
    exchange_bindings: Vec<Place>,
    queue_bindings: Vec<Place>,
    /// The ingest rules, which are numbered after the definitions.
    rules: Vec<(Place, IngestRule)>,
}

impl Parsed {
    /// The ingest rules of a virtual host, as its shard needs them.
    pub(crate) fn collection_rules(&self, vhost: &str) -> Vec<menzil_core::CollectionRules> {
        let rules = self.access.ingest_rules.iter().map(|one| &one.rule);
        let own: Vec<_> = rules
            .filter(|rule| rule.vhost.as_deref() == Some(vhost))
            .collect();
        ingest_rules::by_collection(&own)
    }
}

impl Plan {
    /// Where the definition of that number stands.
    pub(crate) fn place(&self, number: usize) -> String {
        match self.entry(number) {
            Some((Place(list, number), name)) => format!("{list}[{number}] {name:?}"),
            None => "definitions".to_owned(),
        }
    }

    /// An error in the definition of that number.
    pub(super) fn error(&self, number: usize, what: String) -> ImportError {
        match self.entry(number) {
            Some((place, name)) => error(place, &name, what),
            None => ImportError::new("definitions", what),
        }
    }

    fn entry(&self, number: usize) -> Option<(Place, String)> {
        let name = |name: &Name| name.to_string();
        let definitions = &self.definitions;
        let names = definitions
            .policies
            .iter()
            .map(|one| name(&one.name))
            .chain(definitions.exchanges.iter().map(|one| name(&one.exchange)))
            .chain(definitions.queues.iter().map(|one| name(&one.queue)));
        let between = definitions.exchange_bindings.iter();
        let names = names.chain(between.map(|one| pair(&one.source, &one.destination)));
        let bindings = definitions.queue_bindings.iter();
        let mut names = names
            .chain(bindings.map(|one| pair(&one.exchange, &one.queue)))
            .chain(self.rules.iter().map(|(_, rule)| rule.name().to_owned()));
        self.places().nth(number).zip(names.nth(number))
    }

    /// Queues that say no type get the default of their virtual host.
    pub(super) fn give_types(&mut self, terms: VirtualHostOptions) {
        self.terms = terms;
        for queue in &mut self.definitions.queues {
            terms.apply_default_type(queue);
        }
    }

    fn places(&self) -> impl Iterator<Item = Place> + '_ {
        let places = self
            .policies
            .iter()
            .chain(&self.exchanges)
            .chain(&self.queues)
            .chain(&self.exchange_bindings);
        let rules = self.rules.iter().map(|(place, _)| place);
        places.chain(&self.queue_bindings).chain(rules).copied()
    }

    /// The number of the first ingest rule that the shard's collections exclude, and the reason.
    pub(super) fn refused_rule(&self, shard: &Shard) -> Option<(usize, String)> {
        let collections = self.rules.iter().map(|(_, rule)| rule.collection.as_str());
        let (number, why) = ingest_rules::case_conflict(shard, collections)?;
        Some((self.places().count() - self.rules.len() + number, why))
    }
}

fn pair(source: &Name, target: &Name) -> String {
    format!("{source} -> {target}")
}

/// Sorts a file's objects by virtual host.
pub(super) fn plans(mut file: File) -> Result<Parsed, ImportError> {
    // Other nodes need no creators, and those of Menzil 0.2.0 would refuse them.
    let rules = file.objects.ingest_rules.clone();
    for one in &mut file.objects.ingest_rules {
        one.created_by = None;
    }
    let objects = serde_json::to_string(&file.objects).ok();
    let named = file
        .access
        .vhosts
        .iter()
        .map(|one| (one.name.clone(), Plan::default()));
    let mut plans = Plans {
        plans: named.collect(),
        access: file.access,
        passed_over: file.passed_over,
    };
    for (number, one) in file.objects.policies.into_iter().enumerate() {
        plans.policy(number, one)?;
    }
    for (number, one) in file.objects.parameters.into_iter().enumerate() {
        plans.parameter(number, one)?;
    }
    for (number, one) in rules.into_iter().enumerate() {
        let place = Place("ingest_rules", number);
        let rule = &one.rule;
        let plan = plans.of(rule.vhost.clone(), place, rule.name())?;
        plan.rules.push((place, rule.clone()));
        plans.access.ingest_rules.push(one);
    }
    for (number, one) in file.objects.exchanges.into_iter().enumerate() {
        plans.exchange(number, one)?;
    }
    for (number, one) in file.objects.queues.into_iter().enumerate() {
        plans.queue(number, one)?;
    }
    for (number, one) in file.objects.bindings.into_iter().enumerate() {
        plans.binding(number, one)?;
    }
    let Plans {
        plans,
        access,
        passed_over,
    } = plans;
    let objects = objects.filter(|_| plans.values().any(|plan| plan.places().next().is_some()));
    Ok(Parsed {
        plans,
        objects,
        access,
        passed_over,
        digest: None,
        keeps_operator_policies: false,
    })
}

struct Plans {
    plans: BTreeMap<String, Plan>,
    access: Access,
    passed_over: Vec<Ignored>,
}

impl Plans {
    fn of(
        &mut self,
        vhost: Option<String>,
        place: Place,
        name: &str,
    ) -> Result<&mut Plan, ImportError> {
        let vhost = vhost.ok_or_else(|| {
            error(
                place,
                name,
                "no virtual host is given, as in an export of a single virtual host; add \"vhost\", \
                 or import with --vhost",
            )
        })?;
        Ok(self.plans.entry(vhost).or_default())
    }

    fn policy(&mut self, number: usize, one: Policy) -> Result<(), ImportError> {
        let place = Place("policies", number);
        let policy = imported_policy(&one.name, false, &one.parts)
            .map_err(|what| error(place, &one.name, what))?;
        let plan = self.of(one.vhost, place, &one.name)?;
        plan.definitions.policies.push(policy);
        plan.policies.push(place);
        Ok(())
    }

    fn parameter(&mut self, number: usize, one: Parameter) -> Result<(), ImportError> {
        let place = Place("parameters", number);
        if one.component != OPERATOR_POLICY {
            self.of(one.vhost.clone(), place, &one.name)?;
            self.access.parameters.push((number, one));
            return Ok(());
        }
        let parts: Result<PolicyParts, _> = serde_json::from_value(one.value);
        let parts = parts.map_err(|what| error(place, &one.name, what.to_string()))?;
        let policy = imported_policy(&one.name, true, &parts)
            .map_err(|what| error(place, &one.name, what))?;
        let plan = self.of(one.vhost, place, &one.name)?;
        plan.definitions.policies.push(policy);
        plan.policies.push(place);
        Ok(())
    }

    fn exchange(&mut self, number: usize, one: Exchange) -> Result<(), ImportError> {
        let place = Place("exchanges", number);
        let name = name_of(place, &one.name)?;
        let declare = ExchangeDeclare {
            exchange: name,
            kind: name_of(place, &one.r#type)?,
            passive: false,
            durable: one.durable,
            auto_delete: one.auto_delete,
            internal: one.internal,
            nowait: true,
            arguments: arguments_of(place, &one.name, &one.arguments, one.exact.as_deref())?,
        };
        let plan = self.of(one.vhost, place, &one.name)?;
        if is_passed_over(&one.name) {
            add(&mut self.passed_over, Ignored::own("exchanges"));
        } else {
            plan.definitions.exchanges.push(declare);
            plan.exchanges.push(place);
        }
        Ok(())
    }

    fn queue(&mut self, number: usize, mut one: Queue) -> Result<(), ImportError> {
        let place = Place("queues", number);
        // Where the default of its virtual host made it what it is, no argument says so.
        if let Some(kind @ (CLASSIC | QUORUM | STREAM)) = one.r#type.as_deref()
            && !one.arguments.contains_key(QUEUE_TYPE)
        {
            one.arguments
                .insert(QUEUE_TYPE.to_owned(), Json::from(kind));
        }
        let declare = QueueDeclare {
            queue: name_of(place, &one.name)?,
            passive: false,
            durable: one.durable,
            exclusive: false,
            auto_delete: one.auto_delete,
            nowait: true,
            arguments: arguments_of(place, &one.name, &one.arguments, one.exact.as_deref())?,
            entropy: 0,
        };
        let plan = self.of(one.vhost, place, &one.name)?;
        if is_passed_over(&one.name) {
            add(&mut self.passed_over, Ignored::own("queues"));
        } else {
            plan.definitions.queues.push(declare);
            plan.queues.push(place);
        }
        Ok(())
    }

    fn binding(&mut self, number: usize, one: Binding) -> Result<(), ImportError> {
        let place = Place("bindings", number);
        let between = format!("{} -> {}", one.source, one.destination);
        let source = name_of(place, &one.source)?;
        let target = name_of(place, &one.destination)?;
        let routing_key = name_of(place, &one.routing_key)?;
        let arguments = arguments_of(place, &between, &one.arguments, one.exact.as_deref())?;
        let plan = self.of(one.vhost, place, &between)?;
        match one.destination_type.as_str() {
            "queue" if one.source.is_empty() || is_passed_over(&one.destination) => {
                let is_of_default = one.source.is_empty();
                add(&mut self.passed_over, Ignored::binding(is_of_default));
            }
            "queue" => {
                plan.definitions.queue_bindings.push(QueueBind {
                    queue: target,
                    exchange: source,
                    routing_key,
                    nowait: true,
                    arguments,
                });
                plan.queue_bindings.push(place);
            }
            "exchange" => {
                plan.definitions.exchange_bindings.push(ExchangeBind {
                    destination: target,
                    source,
                    routing_key,
                    nowait: true,
                    arguments,
                });
                plan.exchange_bindings.push(place);
            }
            other => {
                let what =
                    format!("destination_type is {other:?}, but must be \"queue\" or \"exchange\"");
                return Err(error(place, &between, what));
            }
        }
        Ok(())
    }
}

pub(super) const QUEUE_TYPE: &str = "x-queue-type";
const CLASSIC: &str = "classic";
const QUORUM: &str = "quorum";
const STREAM: &str = "stream";

pub(super) fn is_passed_over(name: &str) -> bool {
    name.is_empty() || name.starts_with("amq.")
}

fn error(place: Place, name: &str, what: impl Into<String>) -> ImportError {
    ImportError::in_entry(place, name, what)
}

fn name_of(place: Place, name: &str) -> Result<Name, ImportError> {
    let shown: String = name.chars().take(32).collect();
    Name::new(name.as_bytes())
        .ok_or_else(|| error(place, &shown, "the name is longer than 255 bytes"))
}

fn arguments_of(
    place: Place,
    name: &str,
    arguments: &Arguments,
    exact: Option<&str>,
) -> Result<Table, ImportError> {
    exact::read(arguments, exact).map_err(|what| error(place, name, what))
}

/// A policy from its parts, or RabbitMQ's text of what is wrong with it.
fn imported_policy(
    name: &str,
    is_operator: bool,
    parts: &PolicyParts,
) -> Result<PolicyDefinition, String> {
    policy_of(name, is_operator, parts).map_err(|mistakes| {
        let texts: Vec<String> = mistakes.into_iter().map(|mistake| mistake.text).collect();
        let keys = parts.definition.as_ref().and_then(Json::as_object);
        let has = |prefix| keys.is_some_and(|all| all.keys().any(|key| key.starts_with(prefix)));
        let fix = if has("ha-") {
            "; queue mirroring is not supported: remove the ha-* keys, and any policy that is then empty"
        } else {
            ""
        };
        format!("Validation failed: {}{fix}", texts.join("; "))
    })
}

/// A policy from its parts, or what is wrong with it.
pub(crate) fn policy_of(
    name: &str,
    is_operator: bool,
    parts: &PolicyParts,
) -> Result<PolicyDefinition, Vec<PolicyError>> {
    let unreadable = |what: String| {
        let plain = what.clone();
        vec![PolicyError { text: what, plain }]
    };
    let part = |key: &str, value: &Option<Json>| {
        value
            .as_ref()
            .map(field_of)
            .transpose()
            .map_err(|what| unreadable(format!("{key}: {what}")))
    };
    let pattern = part("pattern", &parts.pattern)?;
    let apply_to = part("apply-to", &parts.apply_to)?;
    let priority = part("priority", &parts.priority)?;
    let definition = part("definition", &parts.definition)?;
    let request = PolicyRequest {
        name: name.as_bytes(),
        is_operator,
        pattern: value_of(pattern.as_ref()),
        apply_to: value_of(apply_to.as_ref()),
        priority: value_of(priority.as_ref()),
        definition: value_of(definition.as_ref()),
    };
    request.check()
}

fn value_of(field: Option<&Table>) -> Option<Value<'_>> {
    field?.find(b"")
}
