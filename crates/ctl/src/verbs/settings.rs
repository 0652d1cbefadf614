//! Commands that change virtual hosts, policies, limits and parameters.

use clap::{Args, Subcommand};
use serde_json::{Map, Value, json};

use super::lists::limits_of;
use super::losses;
use super::{Context, parse_json};
use crate::commands::policy::{Policy, Scope, kind_name};
use crate::error::{Error, Exit, NotFoundExt as _};

#[derive(Debug, Subcommand)]
#[command(rename_all = "snake_case")]
pub(crate) enum Verb {
    /// Add a virtual host if it does not exist
    AddVhost(Metadata),
    /// Change the metadata of a virtual host
    UpdateVhostMetadata(Metadata),
    /// Delete a virtual host and everything in it
    ///
    /// The queues that its links own on other brokers can be deleted too, with their
    /// messages. An auto-delete source queue that loses its last consumer can be
    /// deleted with its messages.
    #[command(verbatim_doc_comment)]
    DeleteVhost { name: String },
    /// Replace the tags of a virtual host
    SetVhostTags { name: String, tags: Vec<String> },
    /// Protect a virtual host from deletion
    #[command(hide = true)]
    EnableVhostDeletionProtection { name: String },
    /// Allow the deletion of a virtual host
    #[command(hide = true)]
    DisableVhostDeletionProtection { name: String },
    /// Check that a virtual host runs; it needs no restart
    #[command(hide = true)]
    RestartVhost,
    /// Copy messages to amq.rabbitmq.trace
    TraceOn,
    /// Stop copying messages to amq.rabbitmq.trace
    TraceOff,
    /// Create or replace a policy
    ///
    /// New limits can discard messages at once. So can the loss of the settings of a
    /// policy that this one replaces or displaces.
    #[command(verbatim_doc_comment)]
    SetPolicy(Policy),
    /// Delete a policy
    ///
    /// The next matching policy applies at once, and its limits can discard messages.
    /// An exchange that loses its retention or federation loses its retained messages
    /// or its upstream queue.
    #[command(verbatim_doc_comment)]
    ClearPolicy { name: String },
    /// Create or replace an operator policy
    ///
    /// New limits can discard messages at once. So can the loss of the settings of a
    /// policy that this one replaces or displaces.
    #[command(verbatim_doc_comment)]
    SetOperatorPolicy(Policy),
    /// Delete an operator policy
    ///
    /// The next matching policy applies at once, and its limits can discard messages.
    /// An exchange that loses its retention or federation loses its retained messages
    /// or its upstream queue.
    #[command(verbatim_doc_comment)]
    ClearOperatorPolicy { name: String },
    /// Replace the limits of a virtual host
    SetVhostLimits {
        /// JSON, such as '{"max-connections": 100, "max-queues": 1000}'
        #[arg(value_parser = parse_limits)]
        definition: Map<String, Value>,
    },
    /// Clear the limits of a virtual host
    ClearVhostLimits,
    /// Set a user's limits
    SetUserLimits {
        user: String,
        /// JSON, such as '{"max-connections": 10, "max-channels": 100}'
        #[arg(value_parser = parse_limits)]
        definition: Map<String, Value>,
    },
    /// Clear one or all of a user's limits
    ClearUserLimits {
        user: String,
        #[arg(value_parser = ["max-connections", "max-channels", "all"])]
        limit: String,
    },
    /// Set a parameter of a virtual host
    #[command(after_long_help = losses::LINK_WARNING)]
    SetParameter {
        /// Component, such as shovel or federation-upstream
        component: String,
        name: String,
        /// JSON value
        #[arg(value_parser = parse_json)]
        value: Value,
    },
    /// Clear a parameter of a virtual host
    #[command(after_long_help = losses::LINK_WARNING)]
    ClearParameter {
        /// Component, such as shovel or federation-upstream
        component: String,
        name: String,
    },
    /// Set a global parameter
    SetGlobalParameter {
        name: String,
        /// JSON value
        #[arg(value_parser = parse_json)]
        value: Value,
    },
    /// Clear a global parameter
    ClearGlobalParameter { name: String },
    /// Set the cluster name reported to clients
    SetClusterName { name: String },
}

#[derive(Debug, Args)]
pub(crate) struct Metadata {
    name: String,
    /// Description of the virtual host
    #[arg(long, value_name = "TEXT")]
    description: Option<String>,
    /// Comma-separated tags
    #[arg(long)]
    tags: Option<String>,
    /// Type of queues declared without one
    #[arg(long, value_name = "TYPE")]
    default_queue_type: Option<String>,
    /// Prevent deletion
    #[arg(long = "protected-from-deletion", value_name = "BOOL", num_args = 0..=1,
          require_equals = true, default_missing_value = "true")]
    is_protected: Option<bool>,
    /// Same as --protected-from-deletion=false
    #[arg(
        long = "no-protected-from-deletion",
        hide = true,
        conflicts_with = "is_protected"
    )]
    is_unprotected: bool,
}

impl Verb {
    pub(super) fn run(self, context: &Context) -> Result<(), Error> {
        let Context { client, output, .. } = context;
        let vhost = context.vhost();
        let clear = |subject: String, names: &[&str]| {
            output.print_banner(&format!("Clearing {subject}"));
            client
                .delete(names)
                .or_not_found(Exit::Unavailable, &subject)
        };
        match self {
            Self::AddVhost(metadata) => {
                output.print_banner(&format!("Adding vhost {:?}", metadata.name));
                match client.get(&["vhosts", &metadata.name]).optional()? {
                    Some(_) => Ok(()),
                    None => client.put(&["vhosts", &metadata.name], &metadata.given()),
                }
            }
            Self::UpdateVhostMetadata(metadata) => {
                update(context, &metadata.name, &metadata.given())
            }
            Self::DeleteVhost { name } => {
                output.print_banner(&format!("Deleting vhost {name:?}"));
                client
                    .delete(&["vhosts", &name])
                    .or_not_found(Exit::Data, &format!("vhost {name:?}"))
            }
            Self::SetVhostTags { name, tags } => update(context, &name, &json!({"tags": tags})),
            Self::EnableVhostDeletionProtection { name } => protect(context, &name, true),
            Self::DisableVhostDeletionProtection { name } => protect(context, &name, false),
            Self::RestartVhost => {
                context.virtual_host(vhost)?;
                let running = format!("Vhost {vhost:?} is already running");
                output.print_result(&json!({"result": "ok"}), &[running]);
                Ok(())
            }
            Self::TraceOn => update(context, vhost, &json!({"tracing": true})),
            Self::TraceOff => update(context, vhost, &json!({"tracing": false})),
            Self::SetPolicy(policy) => set_policy(context, &policy, false),
            Self::SetOperatorPolicy(policy) => set_policy(context, &policy, true),
            Self::ClearPolicy { name } => clear_policy(context, &name, false),
            Self::ClearOperatorPolicy { name } => clear_policy(context, &name, true),
            Self::SetVhostLimits { definition } => {
                change_limits(context, "vhost", vhost, &definition, "all")
            }
            Self::ClearVhostLimits => change_limits(context, "vhost", vhost, &Map::new(), "all"),
            Self::SetUserLimits { user, definition } => {
                change_limits(context, "user", &user, &definition, "none")
            }
            Self::ClearUserLimits { user, limit } => {
                change_limits(context, "user", &user, &Map::new(), &limit)
            }
            Self::SetParameter {
                component,
                name,
                value,
            } => {
                output.print_banner(&format!("Setting {}", context.named("parameter", &name)));
                client.put(
                    &["parameters", &component, vhost, &name],
                    &json!({"value": value}),
                )
            }
            Self::ClearParameter { component, name } => clear(
                context.named("parameter", &name),
                &["parameters", &component, vhost, &name],
            ),
            Self::SetGlobalParameter { name, value } => {
                output.print_banner(&format!("Setting global parameter {name:?}"));
                client.put(&["global-parameters", &name], &json!({"value": value}))
            }
            Self::ClearGlobalParameter { name } => clear(
                format!("global parameter {name:?}"),
                &["global-parameters", &name],
            ),
            Self::SetClusterName { name } => {
                output.print_banner(&format!("Setting cluster name to {name}"));
                client.put(&["cluster-name"], &json!({"name": name}))
            }
        }
    }
}

impl Metadata {
    /// Returns a request body with only the fields that the user has given.
    fn given(&self) -> Value {
        let fields = [
            ("description", &self.description),
            ("tags", &self.tags),
            ("default_queue_type", &self.default_queue_type),
        ];
        let is_protected = self
            .is_protected
            .or_else(|| self.is_unprotected.then_some(false));
        fields
            .into_iter()
            .filter_map(|(key, text)| Some((key, json!(text.as_ref()?))))
            .chain(is_protected.map(|is_on| ("protected_from_deletion", json!(is_on))))
            .collect()
    }
}

/// Sets a policy, or an operator policy if `operator` is true.
fn set_policy(context: &Context, policy: &Policy, operator: bool) -> Result<(), Error> {
    let Policy {
        name,
        pattern,
        definition,
        priority,
        ..
    } = policy;
    let vhost = context.vhost().to_owned();
    context.output.print_banner(&format!(
        "Setting policy {name:?} for pattern \"{pattern}\" to \"{definition}\" with priority \
         \"{priority}\" for vhost {vhost:?}"
    ));
    let scope = Scope { operator, vhost };
    scope.set(&context.client, policy, "").map(drop)
}

fn clear_policy(context: &Context, name: &str, operator: bool) -> Result<(), Error> {
    let subject = context.named(kind_name(operator), name);
    context.output.print_banner(&format!("Clearing {subject}"));
    let vhost = context.vhost().to_owned();
    Scope { operator, vhost }.clear(&context.client, name)
}

fn protect(context: &Context, vhost: &str, is_on: bool) -> Result<(), Error> {
    update(context, vhost, &json!({"protected_from_deletion": is_on}))
}

/// Changes some fields of a virtual host, and keeps the others.
fn update(context: &Context, vhost: &str, changes: &Value) -> Result<(), Error> {
    context
        .output
        .print_banner(&format!("Updating vhost {vhost:?} with {changes}"));
    // RabbitMQ can only replace the whole object, so these fields are read and sent back to it.
    let kept = ["description", "tags", "default_queue_type", "tracing"];
    let result = context.client.update(&["vhosts", vhost], changes, &kept);
    result.or_not_found(Exit::Unavailable, &format!("vhost {vhost:?}"))
}

/// Sets the `new` limits of a user or virtual host. `owner` is `user` or `vhost`.
///
/// A virtual host loses all its other limits. A user loses only the limit that `cleared` names,
/// which can also be `all` or `none`.
fn change_limits(
    context: &Context,
    owner: &str,
    name: &str,
    new: &Map<String, Value>,
    cleared: &str,
) -> Result<(), Error> {
    let Context { client, output, .. } = context;
    output.print_banner(&format!("Changing limits for {owner} {name:?}"));
    let kind = format!("{owner}-limits");
    let before = limits_of(context, owner, name)?;
    let known = [
        "max-connections",
        if owner == "user" {
            "max-channels"
        } else {
            "max-queues"
        },
    ];
    // Validate first: each of a user's limits takes its own request, so a late error would leave
    // a partial change.
    if let Some(limit) = new.keys().find(|limit| !known.contains(&limit.as_str())) {
        return Err(Exit::Unavailable.with_message(format!(
            "unknown {owner} limit {limit:?}; the limits are {}",
            known.join(" and ")
        )));
    }
    if owner == "vhost" {
        // Replace all limits in one request, so that concurrent commands cannot mix their limits.
        let parameter = ["parameters", "vhost-limits", name, "limits"];
        return if new.is_empty() {
            client.delete(&parameter).optional().map(drop)
        } else {
            client.put(&parameter, &json!({"value": new}))
        };
    }
    for limit in known {
        if let Some(value) = new.get(limit) {
            client.put(&[&kind, name, limit], &json!({"value": value}))?;
        } else if before.get(limit).is_some() && ["all", limit].contains(&cleared) {
            client.delete(&[&kind, name, limit])?;
        }
    }
    Ok(())
}

fn parse_limits(text: &str) -> Result<Map<String, Value>, String> {
    parse_json(text)?
        .as_object()
        .cloned()
        .filter(|limits| limits.values().all(Value::is_i64))
        .ok_or_else(|| "must be a JSON object with integer values".to_owned())
}
