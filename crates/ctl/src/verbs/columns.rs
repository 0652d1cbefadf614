//! rabbitmqctl's columns, and where the API has them.

use serde_json::{Value, json};

use crate::error::{Error, Exit};
use crate::output::{field, items, joined, text};

/// Words `column`, or `column=path` where the API has another name for it.
pub(super) struct Columns {
    /// For who names none.
    usual: &'static str,
    others: &'static str,
}

#[derive(Clone, Copy)]
pub(super) struct Column {
    pub(super) name: &'static str,
    pub(super) path: &'static str,
}

impl Columns {
    pub(super) const fn only(usual: &'static str) -> Self {
        Self { usual, others: "" }
    }

    pub(super) fn choose(&self, names: &[String]) -> Result<Vec<Column>, Error> {
        if names.is_empty() {
            return Ok(each(self.usual).collect());
        }
        let find = |name: &String| {
            each(self.usual)
                .chain(each(self.others))
                .find(|column| column.name == name)
                .ok_or_else(|| {
                    Exit::Usage.because(format!("unknown column {name:?}\n{}", self.help()))
                })
        };
        names
            .iter()
            .filter(|name| !name.is_empty())
            .map(find)
            .collect()
    }

    pub(super) fn all(&self) -> Vec<Column> {
        each(self.usual).chain(each(self.others)).collect()
    }

    pub(super) fn help(&self) -> String {
        let mut lines = Vec::new();
        for (heading, words) in [
            ("Default columns:", self.usual),
            ("Other columns:", self.others),
        ] {
            let mut line = heading.to_owned();
            for column in each(words) {
                if line.len() + column.name.len() >= 80 {
                    lines.push(std::mem::replace(&mut line, " ".to_owned()));
                }
                line.extend([" ", column.name]);
            }
            lines.extend((!words.is_empty()).then_some(line));
        }
        lines.join("\n")
    }
}

fn each(words: &'static str) -> impl Iterator<Item = Column> {
    words.split_whitespace().map(|word| {
        let (name, path) = word.split_once('=').unwrap_or((word, word));
        Column { name, path }
    })
}

impl Column {
    /// Scripts look for rabbitmqctl's very characters, Erlang's as they are.
    pub(super) fn cell(self, object: &Value, is_json: bool) -> Value {
        let value = field(object, self.path);
        match (self.name, is_json) {
            ("source_kind", _) => json!("exchange"),
            _ if value.is_null() => json!(""),
            ("version", _) => json!(text(value).rsplit(' ').next()),
            ("clean_sess", _) => json!(value == 0),
            ("definition" | "value" | "limits", _) => json!(value.to_string()),
            ("arguments" | "client_properties", false) => json!(term(value)),
            ("arguments" | "client_properties", true) => typed(value).1,
            ("tags" | "members" | "online", false) => {
                json!(format!("[{}]", joined(items(value).iter().map(text), ", ")))
            }
            ("cluster_state", false) => {
                let pairs = value
                    .as_object()
                    .into_iter()
                    .flatten()
                    .map(|(node, state)| format!("{{{node}, {}}}", text(state)));
                json!(format!("[{}]", joined(pairs, ", ")))
            }
            _ => value.clone(),
        }
    }
}

/// A field table as `[{"x-max-length",5}]`.
fn term(value: &Value) -> String {
    let pair = |(key, value)| format!("{{{},{}}}", json!(key), term(value));
    match value {
        Value::Object(fields) => format!("[{}]", joined(fields.iter().map(pair), ",")),
        Value::Array(items) => format!("[{}]", joined(items.iter().map(term), ",")),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => value.to_string(),
    }
}

/// A field table as `[["x-max-length","long",5]]`.
fn typed(value: &Value) -> (&'static str, Value) {
    let triple = |(key, value)| {
        let (kind, value) = typed(value);
        json!([key, kind, value])
    };
    match value {
        Value::Object(fields) => ("table", fields.iter().map(triple).collect()),
        Value::Array(items) => (
            "array",
            items.iter().map(|item| json!(typed(item))).collect(),
        ),
        Value::Null => ("void", Value::Null),
        Value::Bool(_) => ("bool", value.clone()),
        Value::Number(number) if number.is_f64() => ("double", value.clone()),
        Value::Number(_) => ("long", value.clone()),
        Value::String(_) => ("longstr", value.clone()),
    }
}

pub(super) const QUEUES: Columns = Columns {
    usual: "name messages",
    others: "type state durable auto_delete exclusive arguments policy operator_policy on_hold \
             effective_policy_definition messages_ready messages_unacknowledged consumers \
             message_bytes message_bytes_ready message_bytes_unacknowledged memory \
             consumer_capacity consumer_utilisation leader members online pid=name \
             owner_pid=owner_pid_details.name exclusive_consumer_pid exclusive_consumer_tag \
             head_message_timestamp messages_persistent message_bytes_persistent messages_ram \
             messages_ready_ram messages_unacknowledged_ram message_bytes_ram disk_reads disk_writes \
             oldest_ready_seconds oldest_ready_is_lower_bound oldest_unacknowledged_seconds \
             oldest_unacknowledged_is_lower_bound",
};
pub(super) const UNRESPONSIVE_QUEUES: Columns = Columns {
    usual: "name",
    others: "durable auto_delete arguments pid=name",
};
pub(super) const EXCHANGES: Columns = Columns {
    usual: "name type",
    others: "durable auto_delete internal arguments policy",
};
pub(super) const BINDINGS: Columns = Columns::only(
    "source_name=source source_kind=source destination_name=destination \
     destination_kind=destination_type routing_key arguments",
);
pub(super) const CONNECTIONS: Columns = Columns {
    usual: "user peer_host peer_port state",
    others: "pid=name name node vhost host port protocol auth_mechanism channels channel_max frame_max \
             timeout client_properties connected_at recv_oct send_oct ssl ssl_protocol \
             ssl_key_exchange ssl_cipher ssl_hash peer_cert_subject peer_cert_issuer \
             peer_cert_validity peer_cert_serial_number container_id send_pend recv_cnt send_cnt",
};
pub(super) const STOMP_CONNECTIONS: Columns = Columns {
    usual: "session_id=name conn_name=name",
    others: "connection=name connection_state=state version=protocol auth_login=user \
             auth_mechanism peer_addr=peer_host host port peer_host peer_port protocol channels \
             channel_max frame_max client_properties ssl ssl_protocol ssl_key_exchange ssl_cipher \
             ssl_hash user vhost",
};
pub(super) const MQTT_CONNECTIONS: Columns = Columns {
    usual: "client_id=client_properties.client_id conn_name=name",
    others: "pid=name protocol host port peer_host peer_port ssl ssl_protocol ssl_key_exchange \
             ssl_cipher ssl_hash vhost user connection_state=state recv_oct send_oct send_pend \
             recv_cnt send_cnt clean_sess=session.expiry_seconds will_msg=session.will \
             messages_unacknowledged=session.in_flight",
};
pub(super) const STREAM_CONNECTIONS: Columns = Columns {
    usual: CONNECTIONS.usual,
    others: "conn_name=name pid=name name node vhost host port protocol auth_mechanism channels \
             channel_max frame_max timeout heartbeat=timeout connection_state=state subscriptions \
             client_properties connected_at recv_oct send_oct ssl ssl_protocol ssl_key_exchange \
             ssl_cipher ssl_hash peer_cert_subject peer_cert_issuer peer_cert_validity",
};
pub(super) const CHANNELS: Columns = Columns {
    usual: "pid=name user consumer_count messages_unacknowledged",
    others: "name connection=connection_details.name number vhost state transactional confirm \
             messages_uncommitted acks_uncommitted messages_unconfirmed prefetch_count",
};
pub(super) const CONSUMERS: Columns = Columns {
    usual: "queue_name=queue.name channel_pid=channel_details.name consumer_tag ack_required \
            prefetch_count active arguments",
    others: "activity_status",
};
pub(super) const VHOSTS: Columns = Columns {
    usual: "name",
    others: "description tags default_queue_type tracing cluster_state protected_from_deletion \
             metadata",
};
pub(super) const DEPRECATED_FEATURES: Columns = Columns {
    usual: "name deprecation_phase state",
    others: "provided_by desc doc_url",
};
pub(super) const FEATURE_FLAGS: Columns = Columns {
    usual: "name state",
    others: "stability provided_by desc doc_url",
};
pub(super) const POLICIES: Columns =
    Columns::only("vhost name pattern apply-to definition priority");
pub(super) const MQTT_SESSIONS: Columns = Columns {
    usual: "client_id connected subscriptions queued expiry_seconds",
    others: "user durable queued_bytes in_flight dropped will disconnected_at expires_at on_hold \
             oldest_ready_seconds oldest_unacknowledged_seconds",
};
pub(super) const MQTT_SUBSCRIPTIONS: Columns =
    Columns::only("filter qos no_local retain_as_published identifier");
pub(super) const RETAINED: Columns = Columns {
    usual: "topic qos payload_bytes",
    others: "bytes expires_at",
};
pub(super) const STREAM_PUBLISHERS: Columns = Columns {
    usual: "connection=connection_details.name stream=queue.name publisher_id reference \
            messages_published=published messages_confirmed=confirmed messages_errored=errored",
    others: "connection_pid=connection_details.name node=connection_details.node",
};
pub(super) const STREAM_CONSUMERS: Columns = Columns {
    usual: "connection=connection_details.name stream=queue.name subscription_id \
            messages_consumed=consumed offset offset_lag credits active",
    others: "activity_status properties connection_pid=connection_details.name \
             node=connection_details.node",
};
pub(super) const CONSUMER_GROUPS: Columns =
    Columns::only("stream reference partition_index consumers");
pub(super) const GROUP_CONSUMERS: Columns = Columns::only("subscription_id connection_name state");
