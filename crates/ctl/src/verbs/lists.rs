//! `list_queues` and its like.

use clap::{Args, Subcommand};
use serde_json::{Value, json};

use super::Context;
use super::columns::{
    BINDINGS, CHANNELS, CONNECTIONS, CONSUMERS, Column, Columns, EXCHANGES, POLICIES, QUEUES,
    VHOSTS,
};
use crate::client::path;
use crate::error::{Error, Exit, Found as _};
use crate::output::{field, items, joined, line};

#[derive(Debug, Subcommand)]
#[command(rename_all = "snake_case")]
#[expect(clippy::enum_variant_names, reason = "they are rabbitmqctl's")]
pub(crate) enum Verb {
    /// Queues of a virtual host
    #[command(after_help = QUEUES.help())]
    ListQueues(Chosen),
    /// Exchanges of a virtual host
    #[command(after_help = EXCHANGES.help())]
    ListExchanges(Chosen),
    /// Bindings of a virtual host
    #[command(after_help = BINDINGS.help())]
    ListBindings(Chosen),
    /// Consumers of a virtual host
    #[command(after_help = CONSUMERS.help())]
    ListConsumers(Chosen),
    /// Connections, of all protocols
    #[command(after_help = CONNECTIONS.help())]
    ListConnections(Chosen),
    /// Channels
    #[command(after_help = CHANNELS.help())]
    ListChannels(Chosen),
    /// Virtual hosts
    #[command(after_help = VHOSTS.help())]
    ListVhosts(Chosen),
    /// Users and their tags
    ListUsers,
    /// Who may do what in a virtual host
    ListPermissions,
    /// Who may use which routing keys
    ListTopicPermissions,
    /// What a user may do where
    ListUserPermissions { user: String },
    /// Which routing keys a user may use
    ListUserTopicPermissions { user: String },
    /// Policies of a virtual host
    ListPolicies,
    /// Operator policies of a virtual host
    ListOperatorPolicies,
    /// Parameters of a virtual host
    ListParameters,
    /// Parameters of the server
    ListGlobalParameters,
    /// Limits of a virtual host
    ListVhostLimits {
        /// Of all
        #[arg(long)]
        global: bool,
    },
    /// Limits of a user
    ListUserLimits {
        /// Whose
        #[arg(long, required_unless_present = "global")]
        user: Option<String>,
        /// Of all
        #[arg(long, conflicts_with = "user")]
        global: bool,
    },
    /// Feature flags
    ListFeatureFlags(Chosen),
}

#[derive(Debug, Default, Args)]
pub(crate) struct Chosen {
    /// What to show of each
    #[arg(value_name = "COLUMN", value_delimiter = ',')]
    pub(super) columns: Vec<String>,
    /// All are.
    #[arg(long, alias = "local", hide = true)]
    online: bool,
}

impl Verb {
    pub(super) fn run(self, context: &Context) -> Result<(), Error> {
        let vhost = context.vhost();
        let usual = Chosen::default();
        let all = |kind: &str, columns: &Columns, chosen: &Chosen| {
            list(context, &kind.replace('-', " "), &[kind], columns, chosen)
        };
        let of_vhost = |kind: &str, columns: &Columns, chosen: &Chosen| {
            let what = format!("{} for vhost {vhost}", kind.replace('-', " "));
            list(context, &what, &[kind, vhost], columns, chosen)
                .or_missing(Exit::Data, &format!("vhost {vhost:?}"))
        };
        let rights = |owner: &str, name: &str, kind: &str, columns| {
            let whose = format!("{owner} {name:?}");
            let what = format!("{} for {whose}", kind.replace('-', " "));
            list(
                context,
                &what,
                &[&format!("{owner}s"), name, kind],
                &Columns::only(columns),
                &usual,
            )
            .or_missing(Exit::Unavailable, &whose)
        };
        match self {
            Self::ListQueues(chosen) => {
                // Scripts count on two lines before the table.
                context
                    .output
                    .banner(&format!("Timeout: {}.0 seconds", context.timeout.as_secs()));
                of_vhost("queues", &QUEUES, &chosen)
            }
            Self::ListExchanges(chosen) => of_vhost("exchanges", &EXCHANGES, &chosen),
            Self::ListBindings(chosen) => of_vhost("bindings", &BINDINGS, &chosen),
            Self::ListConsumers(chosen) => of_vhost("consumers", &CONSUMERS, &chosen),
            Self::ListConnections(chosen) => all("connections", &CONNECTIONS, &chosen),
            Self::ListChannels(chosen) => all("channels", &CHANNELS, &chosen),
            Self::ListVhosts(chosen) => all("vhosts", &VHOSTS, &chosen),
            Self::ListUsers => all("users", &Columns::only("user=name tags"), &usual),
            Self::ListPermissions => {
                rights("vhost", vhost, "permissions", "user configure write read")
            }
            Self::ListTopicPermissions => rights(
                "vhost",
                vhost,
                "topic-permissions",
                "user exchange write read",
            ),
            Self::ListUserPermissions { user } => {
                rights("user", &user, "permissions", "vhost configure write read")
            }
            Self::ListUserTopicPermissions { user } => rights(
                "user",
                &user,
                "topic-permissions",
                "vhost exchange write read",
            ),
            Self::ListPolicies => of_vhost("policies", &POLICIES, &usual),
            Self::ListOperatorPolicies => of_vhost("operator-policies", &POLICIES, &usual),
            Self::ListParameters => parameters(context),
            Self::ListGlobalParameters => {
                all("global-parameters", &Columns::only("name value"), &usual)
            }
            Self::ListVhostLimits { global: true } => {
                all("vhost-limits", &Columns::only("vhost limits=value"), &usual)
            }
            Self::ListVhostLimits { global: false } => limits(context, "vhost", vhost),
            Self::ListUserLimits { user: None, .. } => {
                all("user-limits", &Columns::only("user limits=value"), &usual)
            }
            Self::ListUserLimits {
                user: Some(user), ..
            } => limits(context, "user", &user),
            Self::ListFeatureFlags(chosen) => {
                all("feature-flags", &Columns::only("name state"), &chosen)
            }
        }
    }
}

pub(super) fn list(
    context: &Context,
    what: &str,
    names: &[&str],
    columns: &Columns,
    chosen: &Chosen,
) -> Result<(), Error> {
    let Context { client, output, .. } = context;
    let columns = columns.choose(&chosen.columns)?;
    output.banner(&format!("Listing {what}"));
    let fields = joined(columns.iter().map(|column| column.path.to_owned()), ",");
    let request = client.request("GET", &format!("{}?columns={fields}", path(names)));
    show(context, &columns, items(&client.send(request, &[])?).iter());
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
            .map(|column| column.cell(object, is_json))
            .collect()
    };
    let names: Vec<_> = columns.iter().map(|column| column.name).collect();
    context
        .output
        .table(&names, &objects.map(row).collect::<Vec<_>>());
}

fn parameters(context: &Context) -> Result<(), Error> {
    let vhost = context.vhost();
    context
        .output
        .banner(&format!("Listing runtime parameters for vhost {vhost:?}"));
    let all = context.client.get(&["parameters"])?;
    let own = items(&all)
        .iter()
        .filter(|one| field(one, "vhost") == vhost);
    show(
        context,
        &Columns::only("component name value").choose(&[])?,
        own,
    );
    Ok(())
}

fn limits(context: &Context, owner: &str, name: &str) -> Result<(), Error> {
    context
        .output
        .banner(&format!("Listing limits for {owner} {name:?}"));
    let limits = limits_of(context, owner, name)?;
    if limits != json!({}) || context.output.is_json() {
        line(&limits.to_string());
    }
    Ok(())
}

/// Of a `user` or a `vhost`, as an object.
pub(super) fn limits_of(context: &Context, owner: &str, name: &str) -> Result<Value, Error> {
    let found = context.client.get(&[&format!("{owner}-limits"), name]);
    let found = found.or_missing(Exit::Data, &format!("{owner} {name:?}"))?;
    Ok(found
        .pointer("/0/value")
        .cloned()
        .unwrap_or_else(|| json!({})))
}
