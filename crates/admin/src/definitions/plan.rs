//! Converts a definitions file into one plan for each virtual host.
//!
//! A *plan* lists the objects to declare. A *location* is an entry's section and index in the file,
//! which error messages show. The *number* of a definition is its index in the whole plan, in the
//! order policies, exchanges, queues, exchange bindings, queue bindings and ingest rules.
//!
//! The *catalog* holds the broker-wide metadata, such as users and the list of virtual hosts. An
//! *ingest rule* selects messages to be stored as queryable documents in a *collection*.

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

use super::access::CatalogSections;
use super::file::{
    Arguments, Binding, DefinitionsFile, Exchange, Parameter, Policy, PolicyParts, Queue, Rule,
};
use super::ignored::{self, Ignored};
use super::json::field_from_json;
use super::{EntryLocation, ImportError, ParsedDefinitions, exact};

/// The component of a parameter that is an operator policy.
pub(crate) const OPERATOR_POLICY: &str = "operator_policy";

/// The objects to declare in one virtual host, and their locations in the file.
#[derive(Default)]
pub(crate) struct Plan {
    pub(crate) definitions: Definitions,
    /// The virtual host's queue limit and default queue type, which [`Plan::apply_options`] sets.
    pub(super) vhost_options: VirtualHostOptions,
    /// In a cluster, the same objects as a file for the leader; `None` if there are none.
    pub(super) file: Option<Bytes>,
    // Each of these lists has the locations of the list with the same name in `definitions`.
    policies: Vec<EntryLocation>,
    exchanges: Vec<EntryLocation>,
    queues: Vec<EntryLocation>,
    exchange_bindings: Vec<EntryLocation>,
    queue_bindings: Vec<EntryLocation>,
    /// The ingest rules, which are numbered after the definitions.
    rules: Vec<(EntryLocation, IngestRule)>,
}

impl ParsedDefinitions {
    /// Returns the ingest rules of a virtual host, grouped by collection.
    pub(crate) fn collection_rules(&self, vhost: &str) -> Vec<menzil_core::CollectionRules> {
        let rules = self
            .catalog_sections
            .ingest_rules
            .iter()
            .map(|entry| &entry.rule);
        let selected: Vec<_> = rules
            .filter(|rule| rule.vhost.as_deref() == Some(vhost))
            .collect();
        ingest_rules::group_by_collection(&selected)
    }
}

impl Plan {
    /// Describes the location in the file of the definition with that number.
    pub(crate) fn describe_location(&self, number: usize) -> String {
        match self.entry(number) {
            Some((EntryLocation(section, index), name)) => format!("{section}[{index}] {name:?}"),
            None => "definitions".to_owned(),
        }
    }

    /// An error in the definition of that number.
    pub(super) fn error_at(&self, number: usize, reason: String) -> ImportError {
        match self.entry(number) {
            Some((location, name)) => entry_error(location, &name, reason),
            None => ImportError::new("definitions", reason),
        }
    }

    /// Returns the location and the name of the definition with that number.
    fn entry(&self, number: usize) -> Option<(EntryLocation, String)> {
        let name = |name: &Name| name.to_string();
        let definitions = &self.definitions;
        let names = definitions
            .policies
            .iter()
            .map(|entry| name(&entry.name))
            .chain(
                definitions
                    .exchanges
                    .iter()
                    .map(|entry| name(&entry.exchange)),
            )
            .chain(definitions.queues.iter().map(|entry| name(&entry.queue)))
            .chain(
                definitions
                    .exchange_bindings
                    .iter()
                    .map(|binding| binding_name(&binding.source, &binding.destination)),
            )
            .chain(
                definitions
                    .queue_bindings
                    .iter()
                    .map(|binding| binding_name(&binding.exchange, &binding.queue)),
            )
            .chain(self.rules.iter().map(|(_, rule)| rule.name().to_owned()));
        self.locations().zip(names).nth(number)
    }

    /// Stores the options of the virtual host, and gives its default type to queues without a type.
    pub(super) fn apply_options(&mut self, vhost_options: VirtualHostOptions) {
        self.vhost_options = vhost_options;
        for queue in &mut self.definitions.queues {
            vhost_options.apply_default_type(queue);
        }
    }

    fn locations(&self) -> impl Iterator<Item = EntryLocation> + '_ {
        let locations = self
            .policies
            .iter()
            .chain(&self.exchanges)
            .chain(&self.queues)
            .chain(&self.exchange_bindings);
        let rules = self.rules.iter().map(|(location, _)| location);
        locations.chain(&self.queue_bindings).chain(rules).copied()
    }

    /// Finds the first ingest rule whose collection name differs only in case from another one.
    /// Returns the rule's number and the error message.
    pub(super) fn find_conflicting_rule(&self, shard: &Shard) -> Option<(usize, String)> {
        let collections = self.rules.iter().map(|(_, rule)| rule.collection.as_str());
        let (number, reason) = ingest_rules::find_case_conflict(shard, collections)?;
        Some((self.locations().count() - self.rules.len() + number, reason))
    }
}

fn binding_name(source: &Name, destination: &Name) -> String {
    format!("{source} -> {destination}")
}

/// Sorts a file's objects by virtual host.
pub(super) fn build_plans(mut file: DefinitionsFile) -> Result<ParsedDefinitions, ImportError> {
    // The serialized objects are sent to other nodes. `created_by`, the user who created a rule, is
    // left out, because those nodes do not need it and Menzil 0.2.0 would refuse the field.
    let rules = file.objects.ingest_rules.clone();
    for entry in &mut file.objects.ingest_rules {
        entry.created_by = None;
    }
    let objects = serde_json::to_string(&file.objects).ok();
    let empty_plans = file
        .catalog
        .vhosts
        .iter()
        .map(|entry| (entry.name.clone(), Plan::default()));
    let mut builder = PlanBuilder {
        plans: empty_plans.collect(),
        catalog_sections: file.catalog,
        ignored_entries: file.ignored_entries,
    };

    for (index, entry) in file.objects.policies.into_iter().enumerate() {
        builder.add_policy(index, entry)?;
    }
    for (index, entry) in file.objects.parameters.into_iter().enumerate() {
        builder.add_parameter(index, entry)?;
    }
    for (index, entry) in rules.into_iter().enumerate() {
        builder.add_ingest_rule(index, entry)?;
    }
    for (index, entry) in file.objects.exchanges.into_iter().enumerate() {
        builder.add_exchange(index, entry)?;
    }
    for (index, entry) in file.objects.queues.into_iter().enumerate() {
        builder.add_queue(index, entry)?;
    }
    for (index, entry) in file.objects.bindings.into_iter().enumerate() {
        builder.add_binding(index, entry)?;
    }

    let PlanBuilder {
        plans,
        catalog_sections,
        ignored_entries,
    } = builder;
    let has_objects = plans.values().any(|plan| plan.locations().next().is_some());
    Ok(ParsedDefinitions {
        plans,
        objects_json: if has_objects { objects } else { None },
        catalog_sections,
        ignored_entries,
        keeps_operator_policies: false,
    })
}

struct PlanBuilder {
    plans: BTreeMap<String, Plan>,
    catalog_sections: CatalogSections,
    ignored_entries: Vec<Ignored>,
}

impl PlanBuilder {
    /// Returns the plan of an entry's virtual host, and creates it if necessary. Fails if the entry
    /// names no virtual host.
    fn plan_for(
        &mut self,
        vhost: Option<String>,
        location: EntryLocation,
        name: &str,
    ) -> Result<&mut Plan, ImportError> {
        let vhost = vhost.ok_or_else(|| {
            entry_error(
                location,
                name,
                "no virtual host is given, as in an export of a single virtual host; add \"vhost\", \
                 or import with --vhost",
            )
        })?;
        Ok(self.plans.entry(vhost).or_default())
    }

    fn add_policy(&mut self, index: usize, entry: Policy) -> Result<(), ImportError> {
        let location = EntryLocation("policies", index);
        let is_operator = false;
        let policy = parse_imported_policy(&entry.name, is_operator, &entry.parts)
            .map_err(|reason| entry_error(location, &entry.name, reason))?;
        let plan = self.plan_for(entry.vhost, location, &entry.name)?;
        plan.definitions.policies.push(policy);
        plan.policies.push(location);
        Ok(())
    }

    fn add_parameter(&mut self, index: usize, entry: Parameter) -> Result<(), ImportError> {
        let location = EntryLocation("parameters", index);
        if entry.component != OPERATOR_POLICY {
            // The catalog stores this parameter. The call ensures that it names a virtual host.
            self.plan_for(entry.vhost.clone(), location, &entry.name)?;
            self.catalog_sections.parameters.push((index, entry));
            return Ok(());
        }
        let parts: Result<PolicyParts, _> = serde_json::from_value(entry.value);
        let parts =
            parts.map_err(|reason| entry_error(location, &entry.name, reason.to_string()))?;
        let is_operator = true;
        let policy = parse_imported_policy(&entry.name, is_operator, &parts)
            .map_err(|reason| entry_error(location, &entry.name, reason))?;
        let plan = self.plan_for(entry.vhost, location, &entry.name)?;
        plan.definitions.policies.push(policy);
        plan.policies.push(location);
        Ok(())
    }

    fn add_ingest_rule(&mut self, index: usize, entry: Rule) -> Result<(), ImportError> {
        let location = EntryLocation("ingest_rules", index);
        let rule = &entry.rule;
        let plan = self.plan_for(rule.vhost.clone(), location, rule.name())?;
        plan.rules.push((location, rule.clone()));
        self.catalog_sections.ingest_rules.push(entry);
        Ok(())
    }

    fn add_exchange(&mut self, index: usize, entry: Exchange) -> Result<(), ImportError> {
        let location = EntryLocation("exchanges", index);
        let name = parse_name(location, &entry.name)?;
        let declare = ExchangeDeclare {
            exchange: name,
            kind: parse_name(location, &entry.r#type)?,
            passive: false,
            durable: entry.durable,
            auto_delete: entry.auto_delete,
            internal: entry.internal,
            nowait: true,
            arguments: parse_arguments(
                location,
                &entry.name,
                &entry.arguments,
                entry.exact.as_deref(),
            )?,
        };
        let plan = self.plan_for(entry.vhost, location, &entry.name)?;
        if is_reserved(&entry.name) {
            ignored::add(&mut self.ignored_entries, Ignored::reserved("exchanges"));
        } else {
            plan.definitions.exchanges.push(declare);
            plan.exchanges.push(location);
        }
        Ok(())
    }

    fn add_queue(&mut self, index: usize, mut entry: Queue) -> Result<(), ImportError> {
        let location = EntryLocation("queues", index);
        // A queue that got its type from the exporting virtual host's default has no `x-queue-type`
        // argument. The argument is added, so that the queue keeps its type here.
        if let Some(kind @ (CLASSIC | QUORUM | STREAM)) = entry.r#type.as_deref()
            && !entry.arguments.contains_key(QUEUE_TYPE)
        {
            entry
                .arguments
                .insert(QUEUE_TYPE.to_owned(), Json::from(kind));
        }
        let declare = QueueDeclare {
            queue: parse_name(location, &entry.name)?,
            passive: false,
            durable: entry.durable,
            exclusive: false,
            auto_delete: entry.auto_delete,
            nowait: true,
            arguments: parse_arguments(
                location,
                &entry.name,
                &entry.arguments,
                entry.exact.as_deref(),
            )?,
            // Randomness is needed only for server-generated names, which an import never requests.
            entropy: 0,
        };
        let plan = self.plan_for(entry.vhost, location, &entry.name)?;
        if is_reserved(&entry.name) {
            ignored::add(&mut self.ignored_entries, Ignored::reserved("queues"));
        } else {
            plan.definitions.queues.push(declare);
            plan.queues.push(location);
        }
        Ok(())
    }

    fn add_binding(&mut self, index: usize, entry: Binding) -> Result<(), ImportError> {
        let location = EntryLocation("bindings", index);
        let description = format!("{} -> {}", entry.source, entry.destination);
        let source = parse_name(location, &entry.source)?;
        let destination = parse_name(location, &entry.destination)?;
        let routing_key = parse_name(location, &entry.routing_key)?;
        let arguments = parse_arguments(
            location,
            &description,
            &entry.arguments,
            entry.exact.as_deref(),
        )?;
        let plan = self.plan_for(entry.vhost, location, &description)?;
        match entry.destination_type.as_str() {
            "queue" if entry.source.is_empty() => {
                ignored::add(
                    &mut self.ignored_entries,
                    Ignored::default_exchange_binding(),
                );
            }
            "queue" if is_reserved(&entry.destination) => {
                ignored::add(
                    &mut self.ignored_entries,
                    Ignored::binding_to_ignored_queue(),
                );
            }
            "queue" => {
                plan.definitions.queue_bindings.push(QueueBind {
                    queue: destination,
                    exchange: source,
                    routing_key,
                    nowait: true,
                    arguments,
                });
                plan.queue_bindings.push(location);
            }
            "exchange" => {
                plan.definitions.exchange_bindings.push(ExchangeBind {
                    destination,
                    source,
                    routing_key,
                    nowait: true,
                    arguments,
                });
                plan.exchange_bindings.push(location);
            }
            other => {
                let reason =
                    format!("destination_type is {other:?}, but must be \"queue\" or \"exchange\"");
                return Err(entry_error(location, &description, reason));
            }
        }
        Ok(())
    }
}

pub(super) const QUEUE_TYPE: &str = "x-queue-type";
const CLASSIC: &str = "classic";
const QUORUM: &str = "quorum";
const STREAM: &str = "stream";

pub(super) fn is_reserved(name: &str) -> bool {
    name.is_empty() || name.starts_with("amq.")
}

fn entry_error(location: EntryLocation, name: &str, reason: impl Into<String>) -> ImportError {
    ImportError::in_entry(location, name, reason)
}

fn parse_name(location: EntryLocation, name: &str) -> Result<Name, ImportError> {
    let truncated: String = name.chars().take(32).collect();
    Name::new(name.as_bytes())
        .ok_or_else(|| entry_error(location, &truncated, "the name is longer than 255 bytes"))
}

fn parse_arguments(
    location: EntryLocation,
    name: &str,
    arguments: &Arguments,
    exact: Option<&str>,
) -> Result<Table, ImportError> {
    exact::decode_arguments(arguments, exact).map_err(|reason| entry_error(location, name, reason))
}

/// Validates a policy of a file. The error has RabbitMQ's wording.
fn parse_imported_policy(
    name: &str,
    is_operator: bool,
    parts: &PolicyParts,
) -> Result<PolicyDefinition, String> {
    parse_policy(name, is_operator, parts).map_err(|errors| {
        let texts: Vec<String> = errors.into_iter().map(|error| error.text).collect();
        format!("Validation failed: {}", texts.join("; "))
    })
}

/// Validates the parts of a policy, and returns the policy or its errors.
pub(crate) fn parse_policy(
    name: &str,
    is_operator: bool,
    parts: &PolicyParts,
) -> Result<PolicyDefinition, Vec<PolicyError>> {
    let unreadable = |reason: String| {
        let plain = reason.clone();
        vec![PolicyError {
            text: reason,
            plain,
        }]
    };
    let convert_field = |key: &str, value: &Option<Json>| {
        value
            .as_ref()
            .map(field_from_json)
            .transpose()
            .map_err(|reason| unreadable(format!("{key}: {reason}")))
    };
    let pattern = convert_field("pattern", &parts.pattern)?;
    let apply_to = convert_field("apply-to", &parts.apply_to)?;
    let priority = convert_field("priority", &parts.priority)?;
    let definition = convert_field("definition", &parts.definition)?;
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

/// Extracts a value from the result of `field_from_json`, a table with one field whose key is
/// empty.
fn value_of(field: Option<&Table>) -> Option<Value<'_>> {
    field?.find(b"")
}
