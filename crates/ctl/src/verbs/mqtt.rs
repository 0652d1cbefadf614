//! MQTT sessions and retained messages.

use clap::Subcommand;
use serde_json::json;

use super::Context;
use super::columns::{MQTT_SESSIONS, MQTT_SUBSCRIPTIONS, RETAINED};
use super::lists::{ColumnSelection, list, show};
use crate::client::encode_path;
use crate::error::{Error, Exit, NotFoundExt as _};
use crate::output::{array_items, field};

#[derive(Debug, Subcommand)]
#[command(rename_all = "snake_case")]
pub(crate) enum Verb {
    /// List MQTT sessions, connected or offline
    #[command(after_help = MQTT_SESSIONS.help())]
    ListMqttSessions(ColumnSelection),
    /// List the subscriptions of an MQTT session
    ListMqttSubscriptions { client_id: String },
    /// Delete an MQTT session and its messages
    ///
    /// The messages of a shared subscription are deleted with its last member.
    #[command(verbatim_doc_comment)]
    DeleteMqttSession { client_id: String },
    /// Delete the MQTT sessions of offline clients
    ///
    /// Their messages are deleted too. The messages of a shared subscription are
    /// deleted with its last member.
    #[command(verbatim_doc_comment)]
    DeleteMqttSessions {
        /// Minimum time for which a client has been offline
        #[arg(long = "away-seconds", value_name = "N")]
        away_seconds: u64,
    },
    /// List the retained messages of a virtual host
    #[command(after_help = RETAINED.help())]
    ListRetained {
        /// MQTT topic filter
        #[arg(long, default_value = "#")]
        filter: String,
        #[command(flatten)]
        selection: ColumnSelection,
    },
    /// Delete retained messages by topic filter
    DeleteRetained {
        /// MQTT topic filter
        filter: String,
    },
}

impl Verb {
    pub(super) fn run(self, context: &Context) -> Result<(), Error> {
        let client = &context.client;
        let vhost = context.vhost();
        // This describes the object that the error names if the server answers with 404.
        let mut subject = format!("vhost {vhost:?}");
        let result = match self {
            Self::ListMqttSessions(selection) => {
                let title = format!("MQTT sessions for vhost {vhost}");
                list(
                    context,
                    &title,
                    &["mqtt", "sessions", vhost],
                    &MQTT_SESSIONS,
                    &selection,
                )
            }
            Self::ListMqttSubscriptions { client_id } => {
                subject = context.describe_object("MQTT session", &client_id);
                context
                    .output
                    .print_banner(&format!("Listing subscriptions of {subject}"));
                list_subscriptions(context, &client_id)
            }
            Self::DeleteMqttSession { client_id } => {
                subject = context.describe_object("MQTT session", &client_id);
                context.output.print_banner(&format!("Deleting {subject}"));
                client.delete(&["mqtt", "sessions", vhost, &client_id])
            }
            Self::DeleteMqttSessions { away_seconds } => {
                delete_matching(context, "sessions", &format!("away_seconds={away_seconds}"))
            }
            Self::ListRetained { filter, selection } => list_retained(context, &filter, &selection),
            Self::DeleteRetained { filter } => delete_matching(
                context,
                "retained",
                &format!("filter={}", encode_path(&[&filter])),
            ),
        };
        result.or_not_found(Exit::Data, &subject)
    }
}

fn list_subscriptions(context: &Context, client_id: &str) -> Result<(), Error> {
    let session = context
        .client
        .get(&["mqtt", "sessions", context.vhost(), client_id])?;
    let subscriptions = array_items(field(&session, "subscription_details"));
    show(context, &MQTT_SUBSCRIPTIONS.all(), subscriptions.iter());
    let count = field(&session, "subscriptions");
    if *count != subscriptions.len() {
        context.output.print_info(&format!(
            "The list is truncated: the session has {count} subscriptions."
        ));
    }
    Ok(())
}

fn list_retained(
    context: &Context,
    filter: &str,
    selection: &ColumnSelection,
) -> Result<(), Error> {
    let client = &context.client;
    let vhost = context.vhost();
    let columns = selection.resolve(&RETAINED)?;
    context
        .output
        .print_banner(&format!("Listing retained messages for vhost {vhost}"));
    let target = format!(
        "mqtt/retained/{}/page?filter={}",
        encode_path(&[vhost]),
        encode_path(&[filter])
    );
    let mut pages = Vec::new();
    // An empty cursor requests the first page.
    let mut next = Some(String::new());
    while let Some(after) = next {
        let cursor = json!({"after": after}).to_string();
        let page = client.send(client.request("POST", &target), cursor.as_bytes())?;
        next = field(&page, "next").as_str().map(str::to_owned);
        pages.push(page);
    }
    show(
        context,
        &columns,
        pages
            .iter()
            .flat_map(|page| array_items(field(page, "items"))),
    );
    Ok(())
}

/// Deletes the `sessions` or `retained` messages that `query` selects, and prints their number.
fn delete_matching(context: &Context, kind: &str, query: &str) -> Result<(), Error> {
    let Context { client, output, .. } = context;
    let target = format!("{}?{query}", encode_path(&["mqtt", kind, context.vhost()]));
    let result = client.send(client.request("DELETE", &target), &[])?;
    output.print_result(
        &result,
        &[format!("Deleted: {}", field(&result, "deleted"))],
    );
    Ok(())
}
