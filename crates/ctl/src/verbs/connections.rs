//! Lists the connections of one protocol, with the columns that its RabbitMQ plugin prints.

use std::collections::BTreeMap;

use clap::Subcommand;
use serde_json::Value;

use super::Context;
use super::columns::{Column, Columns, MQTT_CONNECTIONS, STOMP_CONNECTIONS, STREAM_CONNECTIONS};
use super::lists::{ColumnSelection, add_field, fetch, show};
use crate::error::{Error, Exit, NotFoundExt as _};
use crate::output::{array_items, field, value_text};

#[derive(Debug, Subcommand)]
#[command(rename_all = "snake_case")]
#[expect(clippy::enum_variant_names, reason = "they are rabbitmqctl's")]
pub(crate) enum Verb {
    /// List STOMP and Web STOMP connections
    #[command(after_help = STOMP_CONNECTIONS.help())]
    ListStompConnections(ColumnSelection),
    /// List MQTT connections without WebSocket
    #[command(after_help = MQTT_CONNECTIONS.help())]
    ListMqttConnections(ColumnSelection),
    /// List MQTT connections over WebSocket
    #[command(after_help = MQTT_CONNECTIONS.help())]
    ListWebMqttConnections(ColumnSelection),
    /// List the connections of the stream protocol
    #[command(after_help = STREAM_CONNECTIONS.help())]
    ListStreamConnections(ColumnSelection),
}

impl Verb {
    pub(super) fn run(self, context: &Context) -> Result<(), Error> {
        match self {
            Self::ListStompConnections(selection) => {
                let protocols = ["STOMP", "Web STOMP"];
                list_by_protocol(context, &protocols, &STOMP_CONNECTIONS, &selection)
            }
            Self::ListMqttConnections(selection) => {
                list_by_protocol(context, &["MQTT"], &MQTT_CONNECTIONS, &selection)
            }
            Self::ListWebMqttConnections(selection) => {
                list_by_protocol(context, &["Web MQTT"], &MQTT_CONNECTIONS, &selection)
            }
            Self::ListStreamConnections(selection) => list_stream_connections(context, &selection)
                .or_not_found(Exit::Data, &format!("vhost {:?}", context.vhost())),
        }
    }
}

fn list_by_protocol(
    context: &Context,
    protocols: &[&str],
    columns: &Columns,
    selection: &ColumnSelection,
) -> Result<(), Error> {
    let columns = selection.resolve(columns)?;
    let banner = format!("Listing {} connections", protocols.join(" and "));
    context.output.print_banner(&banner);
    let extra_fields = ["protocol", "vhost", CLIENT_ID_FIELD];
    let mut connections = fetch(context, &["connections"], &columns, &extra_fields)?;
    connections.retain(|connection| {
        let protocol = value_text(field(connection, "protocol"));
        protocols.iter().any(|name| protocol.starts_with(name))
    });
    let shows_sessions = columns
        .iter()
        .any(|column| column.path.starts_with("session."));
    if shows_sessions {
        add_sessions(context, &mut connections)?;
    }
    show(context, &columns, connections.iter());
    Ok(())
}

const CLIENT_ID_FIELD: &str = "client_properties.client_id";

/// Adds each connection's MQTT session as the field `session`, matched by virtual host and client
/// ID.
fn add_sessions(context: &Context, connections: &mut [Value]) -> Result<(), Error> {
    let key = |object: &Value, client_id_field| {
        (
            value_text(field(object, "vhost")),
            value_text(field(object, client_id_field)),
        )
    };
    let sessions = context.client.get(&["mqtt", "sessions"])?;
    let sessions: BTreeMap<_, _> = array_items(&sessions)
        .iter()
        .map(|object| (key(object, "client_id"), object))
        .collect();
    for connection in connections {
        if let Some(session) = sessions.get(&key(connection, CLIENT_ID_FIELD)) {
            add_field(connection, "session", Value::clone(session));
        }
    }
    Ok(())
}

/// Lists stream connections. If the program was invoked as a RabbitMQ tool, it uses that tool's
/// default columns, and covers all virtual hosts unless one is selected.
fn list_stream_connections(context: &Context, selection: &ColumnSelection) -> Result<(), Error> {
    let columns: Vec<Column> = if context.is_rabbitmq_tool && selection.is_default() {
        Columns::all_by_default("node conn_name=name").all()
    } else {
        selection.resolve(&STREAM_CONNECTIONS)?
    };
    let covers_all_vhosts = context.is_rabbitmq_tool && context.vhost.is_none();
    let vhost = (!covers_all_vhosts).then(|| context.vhost());
    let scope = vhost.map(|name| format!(" for vhost {name}"));
    let banner = format!("Listing stream connections{}", scope.unwrap_or_default());
    context.output.print_banner(&banner);

    let fetch_stream_objects = |kind: &str, columns: &[Column], extra_fields: &str| {
        let route: Vec<_> = ["stream", kind].into_iter().chain(vhost).collect();
        fetch(context, &route, columns, &[extra_fields])
    };
    let mut connections = fetch_stream_objects("connections", &columns, "name")?;
    // The API has no count of subscriptions, so count the consumers of each connection.
    if columns.iter().any(|column| column.name == "subscriptions") {
        let connection_field = "connection_details.name";
        let mut counts = BTreeMap::<_, u64>::new();
        for consumer in fetch_stream_objects("consumers", &[], connection_field)? {
            *counts
                .entry(value_text(field(&consumer, connection_field)))
                .or_default() += 1;
        }
        for connection in &mut connections {
            let count = counts.get(&value_text(field(connection, "name"))).copied();
            add_field(connection, "subscriptions", count.unwrap_or(0).into());
        }
    }
    show(context, &columns, connections.iter());
    Ok(())
}
