//! The `list_*` commands of rabbitmqctl, and the code that all lists share.

use clap::{Args, Subcommand};
use serde_json::{Value, json};

use super::Context;
use super::columns::{
    BINDINGS, CHANNELS, CONNECTIONS, CONSUMERS, Column, Columns, DEPRECATED_FEATURES, EXCHANGES,
    FEATURE_FLAGS, POLICIES, VHOSTS,
};
use crate::client::encode_path;
use crate::error::{Error, Exit, NotFoundExt as _};
use crate::output::{array_items, field, join, print_line};

#[derive(Debug, Subcommand)]
#[command(rename_all = "snake_case")]
#[expect(clippy::enum_variant_names, reason = "they are rabbitmqctl's")]
pub(crate) enum Verb {
    /// List the exchanges of a virtual host
    #[command(after_help = EXCHANGES.help())]
    ListExchanges(ColumnSelection),
    /// List the bindings of a virtual host
    #[command(after_help = BINDINGS.help())]
    ListBindings(ColumnSelection),
    /// List the consumers of a virtual host
    #[command(after_help = CONSUMERS.help())]
    ListConsumers(ColumnSelection),
    /// List connections of all protocols
    #[command(after_help = CONNECTIONS.help())]
    ListConnections(ColumnSelection),
    /// List channels
    #[command(after_help = CHANNELS.help())]
    ListChannels(ColumnSelection),
    /// List virtual hosts
    #[command(after_help = VHOSTS.help())]
    ListVhosts(ColumnSelection),
    /// List users and their tags
    ListUsers,
    /// List the permissions in a virtual host
    ListPermissions,
    /// List the topic permissions in a virtual host
    ListTopicPermissions,
    /// List a user's permissions
    ListUserPermissions { user: String },
    /// List a user's topic permissions
    ListUserTopicPermissions { user: String },
    /// List the policies of a virtual host
    ListPolicies,
    /// List the operator policies of a virtual host
    ListOperatorPolicies,
    /// List the parameters of a virtual host
    ListParameters,
    /// List global parameters
    ListGlobalParameters,
    /// List the limits of a virtual host
    ListVhostLimits {
        /// List the limits of all virtual hosts
        #[arg(long)]
        global: bool,
    },
    /// List the limits of a user
    ListUserLimits {
        /// User name
        #[arg(long, required_unless_present = "global")]
        user: Option<String>,
        /// List the limits of all users
        #[arg(long, conflicts_with = "user")]
        global: bool,
    },
    /// List feature flags
    #[command(after_help = FEATURE_FLAGS.help())]
    ListFeatureFlags(ColumnSelection),
    /// List deprecated features; Menzil has none
    #[command(hide = true)]
    ListDeprecatedFeatures {
        /// List only the features that are in use
        #[arg(long)]
        used: bool,
        #[command(flatten)]
        selection: ColumnSelection,
    },
    /// List policies with mirroring keys, which have no effect in Menzil
    #[command(hide = true)]
    ListPoliciesWithClassicQueueMirroring,
    /// List operator policies with mirroring keys, which have no effect in Menzil
    #[command(hide = true)]
    ListOperatorPoliciesWithClassicQueueMirroring,
}

#[derive(Debug, Default, Args)]
pub(crate) struct ColumnSelection {
    /// Columns to print
    #[arg(value_name = "COLUMN", value_delimiter = ',')]
    pub(super) columns: Vec<String>,
    /// Print all columns
    #[arg(long)]
    verbose: bool,
    /// For `list_queues`: only running queues
    #[arg(long, hide = true)]
    pub(super) online: bool,
    /// For `list_queues`: only queues that this node leads
    #[arg(long, hide = true)]
    pub(super) local: bool,
}

impl ColumnSelection {
    /// Returns the columns that the user has selected from the available `columns`.
    pub(super) fn resolve(&self, columns: &Columns) -> Result<Vec<Column>, Error> {
        if self.verbose {
            return Ok(columns.all());
        }
        columns.select(&self.columns)
    }

    pub(super) fn is_default(&self) -> bool {
        self.columns.is_empty() && !self.verbose
    }
}

impl Verb {
    pub(super) fn run(self, context: &Context) -> Result<(), Error> {
        let vhost = context.vhost();
        let defaults = ColumnSelection::default();

        match self {
            Self::ListExchanges(selection) => {
                list_in_vhost(context, "exchanges", &EXCHANGES, &selection)
            }
            Self::ListBindings(selection) => {
                list_in_vhost(context, "bindings", &BINDINGS, &selection)
            }
            Self::ListConsumers(selection) => {
                list_in_vhost(context, "consumers", &CONSUMERS, &selection)
            }
            Self::ListConnections(selection) => {
                list_global(context, "connections", &CONNECTIONS, &selection)
            }
            Self::ListChannels(selection) => {
                list_global(context, "channels", &CHANNELS, &selection)
            }
            Self::ListVhosts(selection) => list_global(context, "vhosts", &VHOSTS, &selection),
            Self::ListUsers => list_global(
                context,
                "users",
                &Columns::all_by_default("user=name tags"),
                &defaults,
            ),
            Self::ListPermissions => list_permissions(
                context,
                "vhost",
                vhost,
                "permissions",
                "user configure write read",
            ),
            Self::ListTopicPermissions => list_permissions(
                context,
                "vhost",
                vhost,
                "topic-permissions",
                "user exchange write read",
            ),
            Self::ListUserPermissions { user } => list_permissions(
                context,
                "user",
                &user,
                "permissions",
                "vhost configure write read",
            ),
            Self::ListUserTopicPermissions { user } => list_permissions(
                context,
                "user",
                &user,
                "topic-permissions",
                "vhost exchange write read",
            ),
            Self::ListPolicies => list_in_vhost(context, "policies", &POLICIES, &defaults),
            Self::ListOperatorPolicies => {
                list_in_vhost(context, "operator-policies", &POLICIES, &defaults)
            }
            Self::ListParameters => list_parameters(context),
            Self::ListGlobalParameters => list_global(
                context,
                "global-parameters",
                &Columns::all_by_default("name value"),
                &defaults,
            ),
            Self::ListVhostLimits { global: true } => list_global(
                context,
                "vhost-limits",
                &Columns::all_by_default("vhost limits=value"),
                &defaults,
            ),
            Self::ListVhostLimits { global: false } => list_limits(context, "vhost", vhost),
            Self::ListUserLimits { user: None, .. } => list_global(
                context,
                "user-limits",
                &Columns::all_by_default("user limits=value"),
                &defaults,
            ),
            Self::ListUserLimits {
                user: Some(user), ..
            } => list_limits(context, "user", &user),
            Self::ListFeatureFlags(selection) => {
                list_global(context, "feature-flags", &FEATURE_FLAGS, &selection)
            }
            Self::ListDeprecatedFeatures { used, selection } => {
                let mut route = vec!["deprecated-features"];
                if used {
                    route.push("used");
                }
                let title = "deprecated features";
                list(context, title, &route, &DEPRECATED_FEATURES, &selection)
            }
            Self::ListPoliciesWithClassicQueueMirroring => {
                list_mirroring_policies(context, "policies")
            }
            Self::ListOperatorPoliciesWithClassicQueueMirroring => {
                list_mirroring_policies(context, "operator-policies")
            }
        }
    }
}

/// Prints the objects of one kind from all virtual hosts. `kind` is the list's name in the API.
fn list_global(
    context: &Context,
    kind: &str,
    columns: &Columns,
    selection: &ColumnSelection,
) -> Result<(), Error> {
    let title = kind.replace('-', " ");
    list(context, &title, &[kind], columns, selection)
}

/// Prints the objects of one kind from the selected virtual host.
fn list_in_vhost(
    context: &Context,
    kind: &str,
    columns: &Columns,
    selection: &ColumnSelection,
) -> Result<(), Error> {
    let vhost = context.vhost();
    let title = format!("{} for vhost {vhost}", kind.replace('-', " "));
    list(context, &title, &[kind, vhost], columns, selection)
        .or_not_found(Exit::Data, &format!("vhost {vhost:?}"))
}

/// Prints the permissions of a user or virtual host. `scope` is `user` or `vhost`, and `kind`
/// is `permissions` or `topic-permissions`.
fn list_permissions(
    context: &Context,
    scope: &str,
    name: &str,
    kind: &str,
    columns: &'static str,
) -> Result<(), Error> {
    let subject = format!("{scope} {name:?}");
    let title = format!("{} for {subject}", kind.replace('-', " "));
    let route = [&format!("{scope}s"), name, kind];
    let columns = Columns::all_by_default(columns);
    list(
        context,
        &title,
        &route,
        &columns,
        &ColumnSelection::default(),
    )
    .or_not_found(Exit::Unavailable, &subject)
}

/// Fetches and prints a list. `route` has the segments of its path in the API.
pub(super) fn list(
    context: &Context,
    title: &str,
    route: &[&str],
    columns: &Columns,
    selection: &ColumnSelection,
) -> Result<(), Error> {
    let columns = selection.resolve(columns)?;
    context.output.print_banner(&format!("Listing {title}"));
    show(
        context,
        &columns,
        fetch(context, route, &columns, &[])?.iter(),
    );
    Ok(())
}

/// Fetches the objects at `route`. It requests only the fields that `columns`
/// display, and the `extra_fields` that the caller needs.
pub(super) fn fetch(
    context: &Context,
    route: &[&str],
    columns: &[Column],
    extra_fields: &[&str],
) -> Result<Vec<Value>, Error> {
    let paths = columns.iter().map(|column| column.path);
    let fields = join(
        paths.chain(extra_fields.iter().copied()).map(str::to_owned),
        ",",
    );
    let target = format!("{}?columns={fields}", encode_path(route));
    let client = &context.client;
    let mut objects = client.send(client.request("GET", &target), &[])?;
    Ok(objects.as_array_mut().map_or_default(std::mem::take))
}

/// Adds a field that the API's list lacks.
pub(super) fn add_field(object: &mut Value, name: &str, value: Value) {
    if let Some(object) = object.as_object_mut() {
        object.insert(name.to_owned(), value);
    }
}

/// Returns the policies that mirror classic queues. `kind` is `policies` or `operator-policies`.
pub(super) fn mirroring_policies(context: &Context, kind: &str) -> Result<Vec<Value>, Error> {
    let mut policies = array_items(&context.client.get(&[kind])?).to_vec();
    policies.retain(|policy| !field(policy, "definition.ha-mode").is_null());
    Ok(policies)
}

fn list_mirroring_policies(context: &Context, kind: &str) -> Result<(), Error> {
    let output = &context.output;
    output.print_banner("Listing policies with classic queue mirroring");
    show(
        context,
        &POLICIES.all(),
        mirroring_policies(context, kind)?.iter(),
    );
    Ok(())
}

pub(super) fn show<'v>(
    context: &Context,
    columns: &[Column],
    objects: impl Iterator<Item = &'v Value>,
) {
    let is_json = context.output.is_json();
    let row = |object| {
        columns
            .iter()
            .map(|column| column.format_cell(object, is_json))
            .collect()
    };
    let headings: Vec<_> = columns.iter().map(|column| column.name).collect();
    context
        .output
        .print_table(&headings, &objects.map(row).collect::<Vec<_>>());
}

fn list_parameters(context: &Context) -> Result<(), Error> {
    let vhost = context.vhost();
    context
        .output
        .print_banner(&format!("Listing runtime parameters for vhost {vhost:?}"));
    let parameters = context.client.get(&["parameters"])?;
    let in_vhost = array_items(&parameters)
        .iter()
        .filter(|parameter| field(parameter, "vhost") == vhost);
    show(
        context,
        &Columns::all_by_default("component name value").all(),
        in_vhost,
    );
    Ok(())
}

fn list_limits(context: &Context, scope: &str, name: &str) -> Result<(), Error> {
    context
        .output
        .print_banner(&format!("Listing limits for {scope} {name:?}"));
    let limits = limits_of(context, scope, name)?;
    // If there are no limits, Ansible's modules expect an empty line for a virtual host, but `{}`
    // for a user.
    let is_unlimited_vhost = limits == json!({}) && scope == "vhost";
    if is_unlimited_vhost && !context.output.is_json() {
        print_line("");
    } else {
        context.output.print_result(&limits, &[limits.to_string()]);
    }
    Ok(())
}

/// Returns the limits of a user or virtual host as an object. `scope` is `user` or `vhost`.
pub(super) fn limits_of(context: &Context, scope: &str, name: &str) -> Result<Value, Error> {
    let response = context.client.get(&[&format!("{scope}-limits"), name]);
    let response = response.or_not_found(Exit::Data, &format!("{scope} {name:?}"))?;
    // The response is an array, which is empty if no limit is set.
    Ok(response
        .pointer("/0/value")
        .cloned()
        .unwrap_or_else(|| json!({})))
}
