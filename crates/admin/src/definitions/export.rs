//! What a node has, in RabbitMQ's JSON. The lists of the catalog are the HTTP API's too.
//!
//! Everything is in the order of its names, so that two exports of the same state are equal.

use menzil_base::config::IngestRule;
use menzil_base::host::RABBITMQ_VERSION;
use menzil_model::fact::{Destination, PolicyDefinition};
use menzil_model::{Name, Table, text_of};
use menzil_node::auth::access::Owner;
use menzil_node::auth::owners;
use menzil_node::auth::users::{Account, Directory};
use menzil_node::driver::Node;
use menzil_node::driver::shard_driver::ShardDriver;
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
use super::import::finish_last;
use super::json::json_of;
use super::plan::{OPERATOR_POLICY, QUEUE_TYPE, is_passed_over};
use super::{ImportError, exact, leaders, link_objects};

/// A whole file.
#[derive(Serialize)]
pub(crate) struct Export {
    /// Whose form it has: RabbitMQ takes files without it for older than 3.6.
    rabbit_version: &'static str,
    rabbitmq_version: &'static str,
    product_name: &'static str,
    product_version: &'static str,
    #[serde(flatten)]
    head: Value,
    #[serde(flatten)]
    objects: Objects,
}

impl Export {
    /// Of the whole node or cluster, and never of half an import. Not for tasks.
    pub(crate) fn of_node(node: &Node, by: &Name) -> Result<Self, ImportError> {
        let turn = CatalogLock::take(node, by);
        turn.check_granted()?;
        if node.cluster.is_some() {
            finish_last(node, &turn)?;
        }
        let draft = turn.draft();
        let all = draft.directory();
        let catalog = &draft.catalog;
        // Elsewhere nothing would keep them to MQTT.
        let accounts: Vec<_> = all
            .accounts()
            .filter(|(_, account)| !account.is_mqtt_only())
            .collect();
        let users = || accounts.iter().map(|(name, _)| *name);
        let vhosts = draft.vhosts.iter().map(|name| {
            let vhost = catalog.vhost(name.as_bytes());
            json!({ "name": text(name), "metadata": metadata(vhost), "limits": vhost.limits })
        });
        let mut export = Self::new(json!({
            "rabbitmq_definition_format": "cluster",
            "original_cluster_name": catalog.cluster_name(),
            "users": accounts.iter().map(|one| user(all, *one)).collect::<Value>(),
            "vhosts": vhosts.collect::<Value>(),
            "permissions": users().flat_map(|user| permissions(node, all, user)).collect::<Value>(),
            "topic_permissions": users().flat_map(|user| topic_permissions(all, user)).collect::<Value>(),
            "global_parameters": global_parameters(catalog),
        }));
        for name in &draft.vhosts {
            if node.cluster.is_some() {
                export.objects.append(leaders::export(node, &text(name))?);
            } else if let Some(shard) = node.shards.get(name.as_bytes()) {
                export.add(node, catalog, &shard, Some(&text(name)));
            }
        }
        Ok(export)
    }

    /// One virtual host's part of [`Export::of_node`].
    pub(super) fn objects_of(node: &Node, shard: &ShardDriver) -> Objects {
        let mut export = Self::new(Value::Null);
        export.add(node, &node.catalog.read(), shard, Some(&text(&shard.name)));
        export.objects
    }

    /// Of one virtual host, to be imported into any. Not for tasks.
    pub(crate) fn of_vhost(node: &Node, by: &Name, shard: &ShardDriver) -> Self {
        let _turn = CatalogLock::take(node, by);
        let catalog = node.catalog.read();
        let vhost = catalog.vhost(shard.name.as_bytes());
        let mut export = Self::new(json!({
            "rabbitmq_definition_format": "single_virtual_host",
            "original_vhost_name": text(&shard.name),
            "description": vhost.description,
            "metadata": metadata(vhost),
            "limits": vhost.limits,
        }));
        export.add(node, &catalog, shard, None);
        export
    }

    fn new(head: Value) -> Self {
        Self {
            rabbit_version: RABBITMQ_VERSION,
            rabbitmq_version: RABBITMQ_VERSION,
            product_name: "Menzil",
            product_version: env!("CARGO_PKG_VERSION"),
            head,
            objects: Objects::default(),
        }
    }

    fn add(&mut self, node: &Node, catalog: &Catalog, shard: &ShardDriver, vhost: Option<&str>) {
        let objects = &mut self.objects;
        let vhost = || vhost.map(str::to_owned);
        objects
            .parameters
            .extend(parameters(catalog, shard).into_iter().map(|one| Parameter {
                vhost: vhost(),
                ..one
            }));
        objects
            .policies
            .extend(policies(shard, false).map(|one| Policy {
                vhost: vhost(),
                name: text(&one.name),
                parts: parts(&one),
            }));
        let rules = ingest_rules::all(&node.settings, catalog, &shard.name).into_iter();
        let suspended = owners::rule_checker(node).suspended(&shard.name);
        objects.ingest_rules.extend(rules.map(|one| {
            let name = one.name().as_bytes();
            let creator = catalog.creator([shard.name.as_bytes(), INGEST_RULE.as_bytes(), name]);
            // An administrator's rule belongs to the administrators of the broker that imports it.
            let is_restricted = !Owner::stored(&node.users, creator).is_administrator()
                || suspended.iter().any(|(other, _)| other.as_bytes() == name);
            let creator = creator.filter(|_| is_restricted && node.has_feature_level(2));
            Rule {
                created_by: creator.map(str::to_owned),
                rule: IngestRule {
                    vhost: vhost(),
                    ..one
                },
            }
        }));
        let mut outline = shard.outline();
        link_objects::omit(&mut outline, catalog);
        outline
            .exchanges
            .sort_unstable_by(|a, b| a.name.cmp(&b.name));
        outline.queues.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        // Deleted and declared again meanwhile.
        outline.queues.dedup_by(|a, b| a.name == b.name);
        let exchanges = outline.exchanges.iter().map(|one| Exchange {
            vhost: vhost(),
            name: text(&one.name),
            r#type: one.kind.name().to_owned(),
            durable: one.durable,
            auto_delete: one.auto_delete,
            internal: one.internal,
            arguments: object_of(&one.arguments),
            exact: exact::write(&one.arguments),
        });
        objects
            .exchanges
            .extend(exchanges.filter(|one| !is_passed_over(&one.name)));
        objects.queues.extend(outline.queues.iter().map(|one| {
            // Without the argument it would get the default of the virtual host that it comes to.
            let mut arguments = object_of(&one.arguments);
            let kind = arguments
                .entry(QUEUE_TYPE)
                .or_insert_with(|| "classic".into());
            Queue {
                vhost: vhost(),
                name: text(&one.name),
                r#type: kind.as_str().map(str::to_owned),
                durable: one.durable,
                auto_delete: one.auto_delete,
                arguments,
                exact: exact::write(&one.arguments),
            }
        }));
        outline.each_binding(&mut |source, destination, binding| {
            let kind = match binding.destination {
                Destination::Queue(_) => "queue",
                Destination::Exchange(_) => "exchange",
            };
            objects.bindings.push(Binding {
                vhost: vhost(),
                source: text(source),
                destination: text(destination),
                destination_type: kind.to_owned(),
                routing_key: text(&binding.key),
                arguments: object_of(&binding.arguments),
                exact: exact::write_of_binding(&binding.arguments),
            });
        });
    }
}

pub(crate) fn user(all: Directory<'_>, (name, account): (&[u8], Account<'_>)) -> Value {
    let password = account.password();
    json!({
        "name": text_of(name),
        "password_hash": password,
        "hashing_algorithm": password.hashing().name(),
        "tags": account.tags(),
        "limits": all.catalog.user_limits.get([name]).cloned().unwrap_or_default(),
    })
}

/// Of one user, by virtual host.
pub(crate) fn permissions(node: &Node, all: Directory<'_>, user: &[u8]) -> Vec<Value> {
    let vhosts: Vec<Name> = if all.is_of_settings(user) {
        node.vhost_names()
    } else {
        all.catalog
            .permissions
            .under(user)
            .map(|([_, vhost], _)| vhost.clone())
            .collect()
    };
    vhosts
        .iter()
        .filter_map(|vhost| {
            Some(granted(
                user,
                vhost,
                all.permission(user, vhost.as_bytes())?,
            ))
        })
        .collect()
}

/// Of one user, by virtual host and exchange.
pub(crate) fn topic_permissions(all: Directory<'_>, user: &[u8]) -> Vec<Value> {
    let own = all.catalog.topic_permissions.under(user);
    own.map(|([_, vhost, exchange], permission)| {
        granted(
            user,
            vhost,
            OnExchange {
                exchange: text(exchange),
                permission: permission.clone(),
            },
        )
    })
    .collect()
}

fn granted(user: &[u8], vhost: &Name, what: impl Serialize) -> Value {
    let user = text_of(user);
    let vhost = text(vhost);
    json!(Granted { user, vhost, what })
}

pub(crate) fn metadata(vhost: &VirtualHost) -> Value {
    json!({
        "description": vhost.description,
        "tags": vhost.tags,
        "default_queue_type": vhost.default_queue_type(),
        "protected_from_deletion": vhost.protected_from_deletion,
    })
}

/// Of one virtual host; its limits and operator policies are among them.
pub(crate) fn parameters(catalog: &Catalog, shard: &ShardDriver) -> Vec<Parameter> {
    let parameter = |component: &str, name: String, value| Parameter {
        vhost: Some(text(&shard.name)),
        component: component.to_owned(),
        name,
        value,
        paused: None,
        created_by: None,
    };
    let kept = catalog.parameters.under(shard.name.as_bytes());
    let mut all: Vec<_> = kept
        .map(|(key @ [_, component, name], value)| {
            let component = text(component);
            let state = catalog.links.get(key.each_ref());
            Parameter {
                paused: is_paused(&component, state).then_some(true),
                created_by: state.and_then(|state| state.creator.clone()),
                ..parameter(&component, text(name), value.clone())
            }
        })
        .collect();
    all.extend(
        policies(shard, true)
            .map(|one| parameter(OPERATOR_POLICY, text(&one.name), json!(parts(&one)))),
    );
    let limits = &catalog.vhost(shard.name.as_bytes()).limits;
    if !limits.0.is_empty() {
        all.push(parameter(VHOST_LIMITS, "limits".to_owned(), json!(limits)));
    }
    all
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
                name: text(name),
                value: value.clone()
            })
        })
        .collect()
}

fn policies(shard: &ShardDriver, of_operator: bool) -> impl Iterator<Item = PolicyDefinition> {
    let mut all = shard.policies();
    all.sort_by(|a, b| a.name.cmp(&b.name));
    all.into_iter()
        .filter(move |one| one.is_operator == of_operator)
}

fn parts(policy: &PolicyDefinition) -> PolicyParts {
    PolicyParts {
        pattern: Some(text_of(&policy.pattern).into()),
        apply_to: Some(policy.apply_to.name().into()),
        priority: Some(policy.priority.into()),
        definition: Some(json_of(&policy.definition)),
    }
}

fn text(name: &Name) -> String {
    text_of(name.as_bytes())
}

fn object_of(table: &Table) -> Arguments {
    json_of(table)
        .as_object_mut()
        .map(std::mem::take)
        .unwrap_or_default()
}
