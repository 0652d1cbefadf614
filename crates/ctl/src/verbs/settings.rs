//! Commands that change virtual hosts, policies, limits and parameters.

use clap::{Args, Subcommand};
use serde_json::{Map, Value, json};

use super::lists::limits_of;
use super::losses;
use super::{Context, parse_json};
use crate::commands::policy::{Policy, Scope, kind_name};
use crate::error::{Error, Exit, NotFoundExt as _};

const USER_LIMITS: [&str; 2] = ["max-connections", "max-channels"];
const VHOST_LIMITS: [&str; 3] = ["max-connections", "max-queues", "max-bytes"];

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
        let clear = |subject: String, route: &[&str]| {
            output.print_banner(&format!("Clearing {subject}"));
            client
                .delete(route)
                .or_not_found(Exit::Unavailable, &subject)
        };
        match self {
            Self::AddVhost(metadata) => {
                output.print_banner(&format!("Adding vhost {:?}", metadata.name));
                match client.get(&["vhosts", &metadata.name]).optional()? {
                    Some(_) => Ok(()),
                    None => client.put(&["vhosts", &metadata.name], &metadata.request_body()),
                }
            }
            Self::UpdateVhostMetadata(metadata) => {
                update_vhost(context, &metadata.name, &metadata.request_body())
            }
            Self::DeleteVhost { name } => {
                output.print_banner(&format!("Deleting vhost {name:?}"));
                client
                    .delete(&["vhosts", &name])
                    .or_not_found(Exit::Data, &format!("vhost {name:?}"))
            }
            Self::SetVhostTags { name, tags } => {
                update_vhost(context, &name, &json!({"tags": tags}))
            }
            Self::EnableVhostDeletionProtection { name } => {
                set_deletion_protection(context, &name, true)
            }
            Self::DisableVhostDeletionProtection { name } => {
                set_deletion_protection(context, &name, false)
            }
            Self::RestartVhost => {
                context.virtual_host(vhost)?;
                let running = format!("Vhost {vhost:?} is already running");
                output.print_result(&json!({"result": "ok"}), &[running]);
                Ok(())
            }
            Self::TraceOn => update_vhost(context, vhost, &json!({"tracing": true})),
            Self::TraceOff => update_vhost(context, vhost, &json!({"tracing": false})),
            Self::SetPolicy(policy) => set_policy(context, &policy, &policy_scope(context)),
            Self::SetOperatorPolicy(policy) => {
                set_policy(context, &policy, &operator_policy_scope(context))
            }
            Self::ClearPolicy { name } => clear_policy(context, &name, &policy_scope(context)),
            Self::ClearOperatorPolicy { name } => {
                clear_policy(context, &name, &operator_policy_scope(context))
            }
            Self::SetVhostLimits { definition } => replace_vhost_limits(context, &definition),
            Self::ClearVhostLimits => replace_vhost_limits(context, &Map::new()),
            Self::SetUserLimits { user, definition } => {
                set_user_limits(context, &user, &definition)
            }
            Self::ClearUserLimits { user, limit } => clear_user_limits(context, &user, &limit),
            Self::SetParameter {
                component,
                name,
                value,
            } => {
                output.print_banner(&format!(
                    "Setting {}",
                    context.describe_object("parameter", &name)
                ));
                client.put(
                    &["parameters", &component, vhost, &name],
                    &json!({"value": value}),
                )
            }
            Self::ClearParameter { component, name } => clear(
                context.describe_object("parameter", &name),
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
    fn request_body(&self) -> Value {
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

fn policy_scope(context: &Context) -> Scope {
    Scope {
        operator: false,
        vhost: context.vhost().to_owned(),
    }
}

fn operator_policy_scope(context: &Context) -> Scope {
    Scope {
        operator: true,
        vhost: context.vhost().to_owned(),
    }
}

fn set_policy(context: &Context, policy: &Policy, scope: &Scope) -> Result<(), Error> {
    let Policy {
        name,
        pattern,
        definition,
        priority,
        ..
    } = policy;
    let vhost = &scope.vhost;
    context.output.print_banner(&format!(
        "Setting policy {name:?} for pattern \"{pattern}\" to \"{definition}\" with priority \
         \"{priority}\" for vhost {vhost:?}"
    ));
    let no_query = "";
    scope.set(&context.client, policy, no_query).map(drop)
}

fn clear_policy(context: &Context, name: &str, scope: &Scope) -> Result<(), Error> {
    let subject = context.describe_object(kind_name(scope.operator), name);
    context.output.print_banner(&format!("Clearing {subject}"));
    scope.clear(&context.client, name)
}

fn set_deletion_protection(context: &Context, vhost: &str, is_on: bool) -> Result<(), Error> {
    update_vhost(context, vhost, &json!({"protected_from_deletion": is_on}))
}

/// Changes some fields of a virtual host, and keeps the others.
fn update_vhost(context: &Context, vhost: &str, changes: &Value) -> Result<(), Error> {
    context
        .output
        .print_banner(&format!("Updating vhost {vhost:?} with {changes}"));
    // RabbitMQ can only replace the whole object, so these fields are read and sent back to it.
    let preserved_fields = ["description", "tags", "default_queue_type", "tracing"];
    let result = context
        .client
        .update(&["vhosts", vhost], changes, &preserved_fields);
    result.or_not_found(Exit::Unavailable, &format!("vhost {vhost:?}"))
}

/// Replaces all limits in one request, so that concurrent commands cannot mix their limits.
fn replace_vhost_limits(context: &Context, limits: &Map<String, Value>) -> Result<(), Error> {
    let vhost = context.vhost();
    begin_limit_change(context, "vhost", vhost)?;
    check_limit_names("vhost", limits, &VHOST_LIMITS)?;

    let route = ["parameters", "vhost-limits", vhost, "limits"];
    if limits.is_empty() {
        context.client.delete(&route).optional().map(drop)
    } else {
        context.client.put(&route, &json!({"value": limits}))
    }
}

/// Sets the given limits of a user, and keeps the others.
fn set_user_limits(
    context: &Context,
    user: &str,
    limits: &Map<String, Value>,
) -> Result<(), Error> {
    begin_limit_change(context, "user", user)?;
    // Validate first: each limit takes its own request, so a late error would leave a partial
    // change.
    check_limit_names("user", limits, &USER_LIMITS)?;

    for limit in USER_LIMITS {
        if let Some(value) = limits.get(limit) {
            context
                .client
                .put(&["user-limits", user, limit], &json!({"value": value}))?;
        }
    }
    Ok(())
}

/// Clears the user's limit that is named `selected`, or every limit if `selected` is `all`.
fn clear_user_limits(context: &Context, user: &str, selected: &str) -> Result<(), Error> {
    let current_limits = begin_limit_change(context, "user", user)?;
    for limit in USER_LIMITS {
        let is_selected = selected == "all" || selected == limit;
        if is_selected && current_limits.get(limit).is_some() {
            context.client.delete(&["user-limits", user, limit])?;
        }
    }
    Ok(())
}

/// Prints the banner, and returns the current limits. `scope` is `user` or `vhost`. It fails if
/// the server does not find that user or virtual host.
fn begin_limit_change(context: &Context, scope: &str, name: &str) -> Result<Value, Error> {
    context
        .output
        .print_banner(&format!("Changing limits for {scope} {name:?}"));
    limits_of(context, scope, name)
}

fn check_limit_names(
    scope: &str,
    limits: &Map<String, Value>,
    known: &[&str],
) -> Result<(), Error> {
    if let Some(limit) = limits.keys().find(|limit| !known.contains(&limit.as_str())) {
        return Err(Exit::Unavailable.with_message(format!(
            "unknown {scope} limit {limit:?}; the limits are {}",
            known.join(", ")
        )));
    }
    Ok(())
}

fn parse_limits(text: &str) -> Result<Map<String, Value>, String> {
    parse_json(text)?
        .as_object()
        .cloned()
        .filter(|limits| limits.values().all(Value::is_i64))
        .ok_or_else(|| {
            let example = if text.contains("max-bytes") {
                r#"{"max-bytes": 1073741824} for 1 GiB"#
            } else {
                r#"{"max-connections": 100}"#
            };
            format!("must be a JSON object with integer values, such as {example}")
        })
}
