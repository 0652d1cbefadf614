//! Commands for *links*, the common term for shovels, federation links and MQTT bridges.

mod overview;

use clap::Subcommand;
use serde_json::{Value, json};

use super::losses;
use super::streams::print_table;
use super::{Context, parse_json};
use crate::error::{Error, Exit, NotFoundExt as _};
use crate::output::{array_items, field, value_text};

// Each link is defined by a runtime parameter. These are the parameters' component names.
const SHOVEL: &str = "shovel";
const BRIDGE: &str = "mqtt-bridge";
const UPSTREAM: &str = "federation-upstream";
const UPSTREAM_SET: &str = "federation-upstream-set";

#[derive(Debug, Subcommand)]
#[command(rename_all = "snake_case")]
pub(crate) enum Verb {
    /// List shovels, federation links and bridges
    ListLinks,
    /// Show a link or upstream with its history
    ShowLink {
        /// Name or ID of the link
        name: String,
    },
    /// Change some keys of a shovel or upstream
    #[command(after_long_help = losses::LINK_WARNING)]
    EditLink {
        /// Name or ID of the link
        name: String,
        /// A JSON object; null removes a key, and *** keeps a password
        #[arg(value_parser = parse_json)]
        keys: Value,
    },
    /// Show the state of shovels
    ShovelStatus,
    /// Pause a shovel until it is resumed
    #[command(after_long_help = losses::LINK_WARNING)]
    PauseShovel { name: String },
    /// Resume a paused shovel
    ResumeShovel { name: String },
    /// Make a shovel reconnect now
    #[command(after_long_help = losses::LINK_WARNING)]
    RestartShovel { name: String },
    /// Delete a dynamic shovel
    #[command(after_long_help = losses::LINK_WARNING)]
    DeleteShovel {
        name: String,
        /// Also delete a shovel that the key `internal` protects
        #[arg(long)]
        force: bool,
    },
    /// Show the state of federation links
    FederationStatus {
        /// Show only links that are not running
        #[arg(long = "only-down")]
        only_down: bool,
    },
    /// Pause the links of an upstream
    #[command(after_long_help = losses::LINK_WARNING)]
    PauseFederationUpstream { name: String },
    /// Resume the links of an upstream
    ResumeFederationUpstream { name: String },
    /// Pause the links of an upstream set
    #[command(after_long_help = losses::LINK_WARNING)]
    PauseFederationSet { name: String },
    /// Resume the links of an upstream set
    ResumeFederationSet { name: String },
    /// Show the state of all MQTT bridges
    BridgeStatus,
    /// Pause an MQTT bridge until it is resumed
    #[command(after_long_help = losses::BRIDGE_WARNING)]
    PauseBridge { name: String },
    /// Resume a paused MQTT bridge
    ResumeBridge { name: String },
    /// Make a federation link reconnect now
    #[command(after_long_help = losses::LINK_WARNING)]
    RestartFederationLink {
        /// ID of the link, as shown by `federation_status`
        id: String,
    },
}

impl Verb {
    pub(super) fn run(self, context: &Context) -> Result<(), Error> {
        let client = &context.client;
        let vhost = context.vhost();
        let pause = |component, name: &str| {
            run_with_banner(context, "Pausing", component, name, &|| {
                client.put(&["parameters", component, vhost, name, "pause"], &json!({}))
            })
        };
        let resume = |component, name: &str| {
            run_with_banner(context, "Resuming", component, name, &|| {
                client.put(
                    &["parameters", component, vhost, name, "resume"],
                    &json!({}),
                )
            })
        };

        match self {
            Self::ListLinks => overview::list(context),
            Self::ShowLink { name } => overview::show(context, &name),
            Self::EditLink { name, keys } => overview::edit(context, &name, &keys),
            Self::ShovelStatus => {
                context.output.print_banner("Listing shovels");
                let columns =
                    "vhost name type state src_uri dest_uri forwarded rate lag blocked reason";
                print_table(
                    context,
                    columns,
                    array_items(&fetch_list(context, "shovels")?),
                )
            }
            Self::FederationStatus { only_down } => {
                context.output.print_banner("Listing federation links");
                let mut links = array_items(&fetch_list(context, "federation-links")?).to_vec();
                links.retain(|link| !only_down || field(link, "status") != "running");
                let columns =
                    "id vhost exchange queue upstream status uri forwarded rate lag blocked error";
                print_table(context, columns, &links)
            }
            Self::BridgeStatus => {
                context.output.print_banner("Listing MQTT bridges");
                let columns = "vhost name state uri forwarded rate lag blocked error";
                print_table(
                    context,
                    columns,
                    array_items(&client.get(&["mqtt", "bridges"])?),
                )
            }
            Self::PauseBridge { name } => pause(BRIDGE, &name),
            Self::ResumeBridge { name } => resume(BRIDGE, &name),
            Self::PauseShovel { name } => pause(SHOVEL, &name),
            Self::ResumeShovel { name } => resume(SHOVEL, &name),
            Self::PauseFederationUpstream { name } => pause(UPSTREAM, &name),
            Self::ResumeFederationUpstream { name } => resume(UPSTREAM, &name),
            Self::PauseFederationSet { name } => pause(UPSTREAM_SET, &name),
            Self::ResumeFederationSet { name } => resume(UPSTREAM_SET, &name),
            Self::RestartShovel { name } => {
                run_with_banner(context, "Restarting", SHOVEL, &name, &|| {
                    client.delete(&["shovels", "vhost", vhost, &name, "restart"])
                })
            }
            Self::DeleteShovel { name, force } => {
                run_with_banner(context, "Deleting", SHOVEL, &name, &|| {
                    delete_shovel(context, &name, force)
                })
            }
            Self::RestartFederationLink { id } => restart_federation_link(context, &id),
        }
    }
}

fn restart_federation_link(context: &Context, id: &str) -> Result<(), Error> {
    let client = &context.client;
    let links = fetch_list(context, "federation-links")?;
    let link = array_items(&links)
        .iter()
        .find(|link| *field(link, "id") == id);
    let link = link.ok_or_else(|| {
        Exit::Unavailable.with_message(format!("there is no federation link {id:?}"))
    })?;
    let [vhost, node] = ["vhost", "node"].map(|key| value_text(field(link, key)));
    context
        .output
        .print_banner(&format!("Restarting federation link {id}"));
    client.delete(&["federation-links", "vhost", &vhost, id, &node, "restart"])
}

fn delete_shovel(context: &Context, name: &str, force: bool) -> Result<(), Error> {
    let client = &context.client;
    let vhost = context.vhost();
    match client.delete(&["shovels", "vhost", vhost, name]) {
        // The server refuses with 405 to delete a shovel that is marked `internal`. Deleting the
        // shovel's parameter still works.
        Err(error) if force && error.status == Some(405) => {
            client.delete(&["parameters", SHOVEL, vhost, name])
        }
        other => other,
    }
}

/// Fetches a list for the selected virtual host, or for all virtual hosts if none is selected.
fn fetch_list(context: &Context, list_name: &str) -> Result<Value, Error> {
    let mut route = vec![list_name];
    route.extend(context.vhost.as_deref());
    context.client.get(&route)
}

/// Announces an action on a link and sends its request. The error for a 404 names the link.
fn run_with_banner(
    context: &Context,
    action: &str,
    component: &str,
    name: &str,
    request: &dyn Fn() -> Result<(), Error>,
) -> Result<(), Error> {
    let subject = context.describe_object(component, name);
    context.output.print_banner(&format!("{action} {subject}"));
    request().or_not_found(Exit::Unavailable, &subject)
}
