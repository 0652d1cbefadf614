//! Commands for *links*, the common term for shovels, federation links and MQTT bridges.

mod overview;

use clap::Subcommand;
use serde_json::{Value, json};

use super::losses;
use super::streams::print_table;
use super::{Context, parse_json};
use crate::error::{Error, Exit, NotFoundExt as _};
use crate::output::{array_items, field, value_text};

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
        let list = |route| {
            let mut names = vec![route];
            names.extend(context.vhost.as_deref());
            client.get(&names)
        };
        let change = |action: &str, kind, name: &str, request: &dyn Fn() -> Result<(), Error>| {
            let named = context.named(kind, name);
            context.output.print_banner(&format!("{action} {named}"));
            request().or_not_found(Exit::Unavailable, &named)
        };
        // A link is defined by a runtime parameter, whose route also pauses and resumes it.
        let put = |action, component, name: &str, verb| {
            change(action, component, name, &|| {
                client.put(&["parameters", component, vhost, name, verb], &json!({}))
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
                print_table(context, columns, array_items(&list("shovels")?))
            }
            Self::FederationStatus { only_down } => {
                context.output.print_banner("Listing federation links");
                let mut links = array_items(&list("federation-links")?).to_vec();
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
            Self::PauseBridge { name } => put("Pausing", BRIDGE, &name, "pause"),
            Self::ResumeBridge { name } => put("Resuming", BRIDGE, &name, "resume"),
            Self::PauseShovel { name } => put("Pausing", SHOVEL, &name, "pause"),
            Self::ResumeShovel { name } => put("Resuming", SHOVEL, &name, "resume"),
            Self::PauseFederationUpstream { name } => put("Pausing", UPSTREAM, &name, "pause"),
            Self::ResumeFederationUpstream { name } => put("Resuming", UPSTREAM, &name, "resume"),
            Self::PauseFederationSet { name } => put("Pausing", UPSTREAM_SET, &name, "pause"),
            Self::ResumeFederationSet { name } => put("Resuming", UPSTREAM_SET, &name, "resume"),
            Self::RestartShovel { name } => change("Restarting", SHOVEL, &name, &|| {
                client.delete(&["shovels", "vhost", vhost, &name, "restart"])
            }),
            Self::DeleteShovel { name, force } => {
                change("Deleting", SHOVEL, &name, &|| match client
                    .delete(&["shovels", "vhost", vhost, &name])
                {
                    // The server refuses with 405 to delete a shovel that is marked `internal`.
                    // Deleting its parameter still works.
                    Err(error) if force && error.status == Some(405) => {
                        client.delete(&["parameters", SHOVEL, vhost, &name])
                    }
                    other => other,
                })
            }
            Self::RestartFederationLink { id } => {
                let links = list("federation-links")?;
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
                client.delete(&["federation-links", "vhost", &vhost, &id, &node, "restart"])
            }
        }
    }
}
