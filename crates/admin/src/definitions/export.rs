//! Exports definitions in RabbitMQ's JSON format. The HTTP API uses the same lists of the catalog.
//!
//! Everything is in the order of its names, so that two exports of the same state are equal.
//!
//! The *catalog* holds the broker-wide metadata, such as users and the list of virtual hosts. A
//! *shard* is the state of one virtual host. An *ingest rule* selects messages to be stored as
//! queryable documents in a *collection*.

use menzil_base::config::IngestRule;
use menzil_base::host::RABBITMQ_VERSION;
use menzil_model::fact::{Destination, PolicyDefinition, QueueDefinition};
use menzil_model::{Name, Table, text_of};
use menzil_node::auth::access::Owner;
use menzil_node::auth::owners;
use menzil_node::auth::users::{Account, UserDirectory};
use menzil_node::driver::Node;
use menzil_node::driver::shard_driver::ShardDriver;
use menzil_node::feature_level;
use menzil_node::metadata::catalog::link::{INGEST_RULE, is_paused};
use menzil_node::metadata::catalog::{Catalog, VirtualHost};
use menzil_node::metadata::changes::CatalogLock;
use menzil_node::metadata::changes::VHOST_LIMITS;
use menzil_node::metadata::ingest_rules;
use serde::Serialize;
use serde_json::{Value, json};

use super::access::{Granted, OnExchange};
use super::file::{
    Arguments, Binding, Exchange, Objects, Parameter, Policy, PolicyParts, Queue, Rule,
};
use super::import::finish_interrupted;
use super::json::table_to_json;
use super::plan::{OPERATOR_POLICY, QUEUE_TYPE, is_reserved};
use super::{ImportError, exact, leaders, link_objects};

/// The contents of an exported definitions file.
#[derive(Serialize)]
pub(crate) struct Export {
    /// The version of the format. Without it, RabbitMQ assumes a file from before 3.6.
    rabbit_version: &'static str,
    rabbitmq_version: &'static str,
    product_name: &'static str,
    product_version: &'static str,
    /// The top-level fields other than the objects, such as the users or a virtual host's metadata.
    #[serde(flatten)]
    top_level_fields: Value,
    #[serde(flatten)]
    objects: Objects,
}

impl Export {
    /// Exports the whole node or cluster. Blocks the thread until a running import has finished.
    pub(crate) fn from_node(node: &Node, user_name: &Name) -> Result<Self, ImportError> {
        let lock = CatalogLock::acquire(node, user_name);
        lock.check_cluster_lock()?;
        // A cluster finishes an interrupted import in the background, and the export must not
        // contain only a part of it.
        if node.cluster.is_some() {
            finish_interrupted(node, &lock)?;
        }
        let draft = lock.draft();
        let directory = draft.user_directory();
        let catalog = &draft.catalog;
        // MQTT-only users are omitted, because another broker would not restrict them to MQTT.
        let accounts: Vec<_> = directory
            .accounts()
            .filter(|(_, account)| !account.is_mqtt_only())
            .collect();
        let users = || accounts.iter().map(|(name, _)| *name);
        let vhosts = draft.vhosts.iter().map(|name| {
            let vhost = catalog.vhost(name.as_bytes());
            let name = name_to_string(name);
            json!({ "name": name, "metadata": metadata(vhost), "limits": vhost.limits })
        });
        let mut export = Self::new(json!({
            "rabbitmq_definition_format": "cluster",
            "original_cluster_name": catalog.cluster_name(),
            "users": accounts.iter().map(|(name, account)| user(directory, name, *account)).collect::<Value>(),
            "vhosts": vhosts.collect::<Value>(),
            "permissions": users().flat_map(|user| permissions(node, directory, user)).collect::<Value>(),
            "topic_permissions": users().flat_map(|user| topic_permissions(directory, user)).collect::<Value>(),
            "global_parameters": global_parameters(catalog),
        }));
        for name in &draft.vhosts {
            if node.cluster.is_some() {
                export
                    .objects
                    .append(leaders::export(node, &name_to_string(name))?);
            } else if let Some(shard) = node.shards.get(name.as_bytes()) {
                export.add_objects(node, catalog, &shard, Some(&name_to_string(name)));
            }
        }
        Ok(export)
    }

    /// Returns the objects of one virtual host, which its leader contributes to a cluster's export.
    pub(super) fn vhost_objects(node: &Node, shard: &ShardDriver) -> Objects {
        let mut export = Self::new(Value::Null);
        export.add_objects(
            node,
            &node.catalog.read(),
            shard,
            Some(&name_to_string(&shard.name)),
        );
        export.objects
    }

    /// Exports one virtual host, in a form that any virtual host can import. Blocks the thread.
    pub(crate) fn from_vhost(node: &Node, user_name: &Name, shard: &ShardDriver) -> Self {
        // An import holds this lock while it runs, so the export waits for a running import.
        let _lock = CatalogLock::acquire(node, user_name);
        let catalog = node.catalog.read();
        let vhost = catalog.vhost(shard.name.as_bytes());
        let mut export = Self::new(json!({
            "rabbitmq_definition_format": "single_virtual_host",
            "original_vhost_name": name_to_string(&shard.name),
            "description": vhost.description,
            "metadata": metadata(vhost),
            "limits": vhost.limits,
        }));
        export.add_objects(node, &catalog, shard, None);
        export
    }

    fn new(top_level_fields: Value) -> Self {
        Self {
            rabbit_version: RABBITMQ_VERSION,
            rabbitmq_version: RABBITMQ_VERSION,
            product_name: "Menzil",
            product_version: env!("CARGO_PKG_VERSION"),
            top_level_fields,
            objects: Objects::default(),
        }
    }

    /// Adds the objects of a shard. `vhost` is the name that each of them carries in the file.
    fn add_objects(
        &mut self,
        node: &Node,
        catalog: &Catalog,
        shard: &ShardDriver,
        vhost: Option<&str>,
    ) {
        self.add_parameters_and_policies(catalog, shard, vhost);
        self.add_ingest_rules(node, catalog, shard, vhost);
        self.add_topology(catalog, shard, vhost);
    }

    fn add_parameters_and_policies(
        &mut self,
        catalog: &Catalog,
        shard: &ShardDriver,
        vhost: Option<&str>,
    ) {
        let objects = &mut self.objects;
        let vhost = || vhost.map(str::to_owned);
        objects
            .parameters
            .extend(
                parameters(catalog, shard)
                    .into_iter()
                    .map(|parameter| Parameter {
                        vhost: vhost(),
                        ..parameter
                    }),
            );
        // Operator policies are among the parameters.
        objects.policies.extend(
            sorted_policies(shard)
                .filter(|policy| !policy.is_operator)
                .map(|policy| Policy {
                    vhost: vhost(),
                    name: name_to_string(&policy.name),
                    parts: policy_parts(&policy),
                }),
        );
    }

    fn add_ingest_rules(
        &mut self,
        node: &Node,
        catalog: &Catalog,
        shard: &ShardDriver,
        vhost: Option<&str>,
    ) {
        let rules = ingest_rules::all(&node.settings, catalog, &shard.name).into_iter();
        let suspended = owners::rule_checker(node).suspended_rules(&shard.name);
        self.objects.ingest_rules.extend(rules.map(|rule| {
            let name = rule.name().as_bytes();
            let creator = catalog.creator([shard.name.as_bytes(), INGEST_RULE.as_bytes(), name]);
            // A rule runs with the permissions of the user who created it. That user is exported
            // only if the user is not an administrator or the rule is suspended. Other rules belong
            // to the administrators of the importing broker.
            let is_restricted = !Owner::from_creator(&node.users, creator).is_administrator()
                || suspended.iter().any(|(other, _)| other.as_bytes() == name);
            // Release 0.2.0 refuses this field, so it is written only if all nodes are newer.
            let created_by = match creator {
                Some(creator)
                    if is_restricted && node.has_feature_level(feature_level::RELEASE_0_3) =>
                {
                    Some(creator.to_owned())
                }
                _ => None,
            };
            Rule {
                created_by,
                rule: IngestRule {
                    vhost: vhost.map(str::to_owned),
                    ..rule
                },
            }
        }));
    }

    fn add_topology(&mut self, catalog: &Catalog, shard: &ShardDriver, vhost: Option<&str>) {
        let objects = &mut self.objects;
        let vhost = || vhost.map(str::to_owned);
        // The objects that shovels and federation links declare for themselves are not exported.
        let mut topology = shard.collect_definitions();
        link_objects::omit(&mut topology, catalog);
        topology
            .exchanges
            .sort_unstable_by(|a, b| a.name.cmp(&b.name));
        topology.queues.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        // A queue appears twice if it was deleted and declared again during the scan.
        topology.queues.dedup_by(|a, b| a.name == b.name);

        let exchanges = topology.exchanges.iter().map(|exchange| Exchange {
            vhost: vhost(),
            name: name_to_string(&exchange.name),
            r#type: exchange.kind.name().to_owned(),
            durable: exchange.durable,
            auto_delete: exchange.auto_delete,
            internal: exchange.internal,
            arguments: arguments_to_json(&exchange.arguments),
            exact: exact::encode_arguments(&exchange.arguments),
        });
        objects
            .exchanges
            .extend(exchanges.filter(|exchange| !is_reserved(&exchange.name)));

        objects.queues.extend(
            topology
                .queues
                .iter()
                .map(|queue| queue_entry(queue, vhost())),
        );

        topology.each_binding(&mut |source, destination, binding| {
            let kind = match binding.destination {
                Destination::Queue(_) => "queue",
                Destination::Exchange(_) => "exchange",
            };
            objects.bindings.push(Binding {
                vhost: vhost(),
                source: name_to_string(source),
                destination: name_to_string(destination),
                destination_type: kind.to_owned(),
                routing_key: name_to_string(&binding.key),
                arguments: arguments_to_json(&binding.arguments),
                exact: exact::encode_binding_arguments(&binding.arguments),
            });
        });
    }
}

fn queue_entry(queue: &QueueDefinition, vhost: Option<String>) -> Queue {
    // Without the argument, the queue would get the importing virtual host's default type.
    let mut arguments = arguments_to_json(&queue.arguments);
    let kind = arguments
        .entry(QUEUE_TYPE)
        .or_insert_with(|| "classic".into());
    Queue {
        vhost,
        name: name_to_string(&queue.name),
        r#type: kind.as_str().map(str::to_owned),
        durable: queue.durable,
        auto_delete: queue.auto_delete,
        arguments,
        exact: exact::encode_arguments(&queue.arguments),
    }
}

/// Returns a user's entry in the `users` section.
pub(crate) fn user(directory: UserDirectory<'_>, name: &[u8], account: Account<'_>) -> Value {
    let password = account.password();
    json!({
        "name": text_of(name),
        "password_hash": password,
        "hashing_algorithm": password.hashing().name(),
        "tags": account.tags(),
        "limits": directory.catalog.user_limits.get([name]).cloned().unwrap_or_default(),
    })
}

/// Lists a user's permissions, ordered by virtual host.
pub(crate) fn permissions(node: &Node, directory: UserDirectory<'_>, user: &[u8]) -> Vec<Value> {
    // A user who is defined in the settings can have permissions that the catalog does not list.
    let vhosts: Vec<Name> = if directory.has_implicit_permissions(user) {
        node.vhost_names()
    } else {
        directory
            .catalog
            .permissions
            .iter_prefix(user)
            .map(|([_, vhost], _)| vhost.clone())
            .collect()
    };
    vhosts
        .iter()
        .filter_map(|vhost| {
            Some(permission_json(
                user,
                vhost,
                directory.permission(user, vhost.as_bytes())?,
            ))
        })
        .collect()
}

/// Lists a user's topic permissions, ordered by virtual host and exchange.
pub(crate) fn topic_permissions(directory: UserDirectory<'_>, user: &[u8]) -> Vec<Value> {
    let entries = directory.catalog.topic_permissions.iter_prefix(user);
    entries
        .map(|([_, vhost, exchange], permission)| {
            permission_json(
                user,
                vhost,
                OnExchange {
                    exchange: name_to_string(exchange),
                    permission: permission.clone(),
                },
            )
        })
        .collect()
}

fn permission_json(user: &[u8], vhost: &Name, permission: impl Serialize) -> Value {
    let user = text_of(user);
    let vhost = name_to_string(vhost);
    json!(Granted {
        user,
        vhost,
        permission
    })
}

pub(crate) fn metadata(vhost: &VirtualHost) -> Value {
    json!({
        "description": vhost.description,
        "tags": vhost.tags,
        "default_queue_type": vhost.default_queue_type(),
        "protected_from_deletion": vhost.protected_from_deletion,
    })
}

/// Lists the parameters of a virtual host, including its limits and operator policies.
pub(crate) fn parameters(catalog: &Catalog, shard: &ShardDriver) -> Vec<Parameter> {
    let parameter = |component: &str, name: String, value| Parameter {
        vhost: Some(name_to_string(&shard.name)),
        component: component.to_owned(),
        name,
        value,
        paused: None,
        created_by: None,
    };
    let stored = catalog.parameters.iter_prefix(shard.name.as_bytes());
    let mut parameters: Vec<_> = stored
        .map(|(key @ [_, component, name], value)| {
            let component = name_to_string(component);
            let state = catalog.links.get(key.each_ref());
            Parameter {
                paused: is_paused(&component, state).then_some(true),
                created_by: state.and_then(|state| state.creator.clone()),
                ..parameter(&component, name_to_string(name), value.clone())
            }
        })
        .collect();
    parameters.extend(
        sorted_policies(shard)
            .filter(|policy| policy.is_operator)
            .map(|policy| {
                parameter(
                    OPERATOR_POLICY,
                    name_to_string(&policy.name),
                    json!(policy_parts(&policy)),
                )
            }),
    );
    let limits = &catalog.vhost(shard.name.as_bytes()).limits;
    if !limits.0.is_empty() {
        parameters.push(parameter(VHOST_LIMITS, "limits".to_owned(), json!(limits)));
    }
    parameters
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct GlobalParameter {
    pub(crate) name: String,
    pub(crate) value: Value,
}

pub(crate) fn global_parameters(catalog: &Catalog) -> Vec<Value> {
    catalog
        .global_parameters
        .iter()
        .map(|([name], value)| {
            json!(GlobalParameter {
                name: name_to_string(name),
                value: value.clone()
            })
        })
        .collect()
}

fn sorted_policies(shard: &ShardDriver) -> impl Iterator<Item = PolicyDefinition> {
    let mut policies = shard.policies();
    policies.sort_by(|a, b| a.name.cmp(&b.name));
    policies.into_iter()
}

fn policy_parts(policy: &PolicyDefinition) -> PolicyParts {
    PolicyParts {
        pattern: Some(text_of(&policy.pattern).into()),
        apply_to: Some(policy.apply_to.name().into()),
        priority: Some(policy.priority.into()),
        definition: Some(table_to_json(&policy.definition)),
    }
}

fn name_to_string(name: &Name) -> String {
    text_of(name.as_bytes())
}

fn arguments_to_json(table: &Table) -> Arguments {
    table_to_json(table)
        .as_object_mut()
        .map_or_default(std::mem::take)
}
