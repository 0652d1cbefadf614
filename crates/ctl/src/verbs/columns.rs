//! The columns of rabbitmqctl's lists, and their fields in the API.

use serde_json::{Value, json};

use crate::error::{Error, Exit};
use crate::output::{array_items, field, join, value_text};

const HELP_WIDTH: usize = 80;

/// The columns of a list, separated by spaces. Each is `NAME`, or `NAME=PATH` if the API's field
/// has another name.
pub(super) struct Columns {
    /// The columns that are printed if the user selects none.
    defaults: &'static str,
    /// The additional columns that the user can select.
    optional: &'static str,
}

#[derive(Clone, Copy)]
pub(super) struct Column {
    pub(super) name: &'static str,
    pub(super) path: &'static str,
}

impl Columns {
    /// Creates a set of columns that are all printed by default.
    pub(super) const fn all_by_default(defaults: &'static str) -> Self {
        Self {
            defaults,
            optional: "",
        }
    }

    /// Returns the columns with these names, or the default columns if `names` is empty.
    pub(super) fn select(&self, names: &[String]) -> Result<Vec<Column>, Error> {
        if names.is_empty() {
            return Ok(parse_columns(self.defaults).collect());
        }
        let find = |name: &String| {
            parse_columns(self.defaults)
                .chain(parse_columns(self.optional))
                .find(|column| column.name == name)
                .ok_or_else(|| {
                    Exit::Usage.with_message(format!("unknown column {name:?}\n{}", self.help()))
                })
        };
        names
            .iter()
            .filter(|name| !name.is_empty())
            .map(find)
            .collect()
    }

    pub(super) fn all(&self) -> Vec<Column> {
        parse_columns(self.defaults)
            .chain(parse_columns(self.optional))
            .collect()
    }

    /// Lists the column names for `--help`, wrapped at `HELP_WIDTH` with indented continuations.
    pub(super) fn help(&self) -> String {
        let mut lines = Vec::new();
        for (heading, words) in [
            ("Default columns:", self.defaults),
            ("Other columns:", self.optional),
        ] {
            let mut line = heading.to_owned();
            for column in parse_columns(words) {
                if line.len() + column.name.len() >= HELP_WIDTH {
                    lines.push(std::mem::replace(&mut line, " ".to_owned()));
                }
                line.extend([" ", column.name]);
            }
            if !words.is_empty() {
                lines.push(line);
            }
        }
        lines.join("\n")
    }
}

fn parse_columns(words: &'static str) -> impl Iterator<Item = Column> {
    words.split_whitespace().map(|word| {
        let (name, path) = word.split_once('=').unwrap_or((word, word));
        Column { name, path }
    })
}

impl Column {
    /// Formats a value exactly as rabbitmqctl does, including Erlang terms, because scripts parse
    /// it.
    pub(super) fn format_cell(self, object: &Value, is_json: bool) -> Value {
        let value = field(object, self.path);
        match self.name {
            // The source of a binding is always an exchange, so the API has no such field.
            "source_kind" => json!("exchange"),
            _ if value.is_null() => json!(""),
            // The field holds the protocol's name and version, such as `STOMP 1.2`.
            "version" => json!(value_text(value).rsplit(' ').next()),
            // The field is the MQTT session expiry, which is 0 for a clean session.
            "clean_sess" => json!(value == 0),
            "definition" | "value" | "limits" => json!(value.to_string()),
            "arguments" | "client_properties" if !is_json => json!(erlang_term(value)),
            "arguments" | "client_properties" => {
                let (_, table) = with_amqp_type(value);
                table
            }
            "tags" | "members" | "online" if !is_json => {
                json!(format!(
                    "[{}]",
                    join(array_items(value).iter().map(value_text), ", ")
                ))
            }
            "cluster_state" if !is_json => {
                let pairs = value
                    .as_object()
                    .into_iter()
                    .flatten()
                    .map(|(node, state)| format!("{{{node}, {}}}", value_text(state)));
                json!(format!("[{}]", join(pairs, ", ")))
            }
            _ => value.clone(),
        }
    }
}

/// Formats a value as an Erlang term. A field table looks like `[{"x-max-length",5}]`.
fn erlang_term(value: &Value) -> String {
    let pair = |(key, value)| format!("{{{},{}}}", json!(key), erlang_term(value));
    match value {
        Value::Object(fields) => format!("[{}]", join(fields.iter().map(pair), ",")),
        Value::Array(items) => format!("[{}]", join(items.iter().map(erlang_term), ",")),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => value.to_string(),
    }
}

/// Returns a value's AMQP type, and a copy of the value in which each table has the form
/// `[["x-max-length","long",5]]`.
fn with_amqp_type(value: &Value) -> (&'static str, Value) {
    let triple = |(key, value)| {
        let (kind, value) = with_amqp_type(value);
        json!([key, kind, value])
    };
    match value {
        Value::Object(fields) => ("table", fields.iter().map(triple).collect()),
        Value::Array(items) => (
            "array",
            items
                .iter()
                .map(|item| json!(with_amqp_type(item)))
                .collect(),
        ),
        Value::Null => ("void", Value::Null),
        Value::Bool(_) => ("bool", value.clone()),
        Value::Number(number) if number.is_f64() => ("double", value.clone()),
        Value::Number(_) => ("long", value.clone()),
        Value::String(_) => ("longstr", value.clone()),
    }
}

pub(super) const QUEUES: Columns = Columns {
    defaults: "name messages",
    optional: "type state durable auto_delete exclusive arguments policy operator_policy on_hold \
             effective_policy_definition messages_ready messages_unacknowledged consumers \
             message_bytes message_bytes_ready message_bytes_unacknowledged memory \
             consumer_capacity consumer_utilisation leader members online pid=name \
             owner_pid=owner_pid_details.name exclusive_consumer_pid exclusive_consumer_tag \
             head_message_timestamp messages_persistent message_bytes_persistent messages_ram \
             messages_ready_ram messages_unacknowledged_ram message_bytes_ram disk_reads disk_writes \
             oldest_ready_seconds oldest_ready_is_lower_bound oldest_unacknowledged_seconds \
             oldest_unacknowledged_is_lower_bound delivery_rate max_unacked limited_by",
};
pub(super) const UNRESPONSIVE_QUEUES: Columns = Columns {
    defaults: "name",
    optional: "durable auto_delete arguments pid=name",
};
pub(super) const EXCHANGES: Columns = Columns {
    defaults: "name type",
    optional: "durable auto_delete internal arguments policy",
};
pub(super) const BINDINGS: Columns = Columns::all_by_default(
    "source_name=source source_kind=source destination_name=destination \
     destination_kind=destination_type routing_key arguments",
);
pub(super) const CONNECTIONS: Columns = Columns {
    defaults: "user peer_host peer_port state",
    optional: "pid=name name node vhost host port protocol auth_mechanism channels \
             channel_max frame_max timeout client_properties connected_at \
             recv_oct send_oct ssl ssl_protocol \
             ssl_key_exchange ssl_cipher ssl_hash peer_cert_subject peer_cert_issuer \
             peer_cert_validity peer_cert_serial_number container_id send_pend recv_cnt send_cnt",
};
pub(super) const STOMP_CONNECTIONS: Columns = Columns {
    defaults: "session_id=name conn_name=name",
    optional: "connection=name connection_state=state version=protocol auth_login=user \
             auth_mechanism peer_addr=peer_host host port peer_host peer_port protocol channels \
             channel_max frame_max client_properties ssl ssl_protocol ssl_key_exchange ssl_cipher \
             ssl_hash user vhost",
};
pub(super) const MQTT_CONNECTIONS: Columns = Columns {
    defaults: "client_id=client_properties.client_id conn_name=name",
    optional: "pid=name protocol host port peer_host peer_port ssl ssl_protocol ssl_key_exchange \
             ssl_cipher ssl_hash vhost user connection_state=state recv_oct send_oct send_pend \
             recv_cnt send_cnt clean_sess=session.expiry_seconds will_msg=session.will \
             messages_unacknowledged=session.in_flight",
};
pub(super) const STREAM_CONNECTIONS: Columns = Columns {
    defaults: CONNECTIONS.defaults,
    optional: "conn_name=name pid=name name node vhost host port protocol auth_mechanism channels \
             channel_max frame_max timeout heartbeat=timeout connection_state=state subscriptions \
             client_properties connected_at recv_oct send_oct ssl ssl_protocol ssl_key_exchange \
             ssl_cipher ssl_hash peer_cert_subject peer_cert_issuer peer_cert_validity",
};
pub(super) const CHANNELS: Columns = Columns {
    defaults: "pid=name user consumer_count messages_unacknowledged",
    optional: "name connection=connection_details.name number vhost state transactional confirm \
             messages_uncommitted acks_uncommitted messages_unconfirmed prefetch_count",
};
pub(super) const CONSUMERS: Columns = Columns {
    defaults: "queue_name=queue.name channel_pid=channel_details.name consumer_tag ack_required \
            prefetch_count active arguments",
    optional: "activity_status",
};
pub(super) const VHOSTS: Columns = Columns {
    defaults: "name",
    optional: "description tags default_queue_type tracing cluster_state protected_from_deletion \
             metadata",
};
pub(super) const DEPRECATED_FEATURES: Columns = Columns {
    defaults: "name deprecation_phase state",
    optional: "provided_by desc doc_url",
};
pub(super) const FEATURE_FLAGS: Columns = Columns {
    defaults: "name state",
    optional: "stability provided_by desc doc_url",
};
pub(super) const POLICIES: Columns =
    Columns::all_by_default("vhost name pattern apply-to definition priority");
pub(super) const MQTT_SESSIONS: Columns = Columns {
    defaults: "client_id connected subscriptions queued expiry_seconds",
    optional: "user durable queued_bytes in_flight dropped will disconnected_at expires_at on_hold \
             oldest_ready_seconds oldest_unacknowledged_seconds",
};
pub(super) const MQTT_SUBSCRIPTIONS: Columns =
    Columns::all_by_default("filter qos no_local retain_as_published identifier");
pub(super) const RETAINED: Columns = Columns {
    defaults: "topic qos payload_bytes",
    optional: "bytes expires_at",
};
pub(super) const STREAM_PUBLISHERS: Columns = Columns {
    defaults: "connection=connection_details.name stream=queue.name publisher_id reference \
            messages_published=published messages_confirmed=confirmed messages_errored=errored",
    optional: "connection_pid=connection_details.name node=connection_details.node",
};
pub(super) const STREAM_CONSUMERS: Columns = Columns {
    defaults: "connection=connection_details.name stream=queue.name subscription_id \
            messages_consumed=consumed offset offset_lag credits active",
    optional: "activity_status properties connection_pid=connection_details.name \
             node=connection_details.node",
};
pub(super) const CONSUMER_GROUPS: Columns =
    Columns::all_by_default("stream reference partition_index consumers");
pub(super) const GROUP_CONSUMERS: Columns =
    Columns::all_by_default("subscription_id connection_name state");
