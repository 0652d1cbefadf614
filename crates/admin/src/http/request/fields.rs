//! Types of request body fields, which accept the forms that RabbitMQ's tools send.

use menzil_model::{Name, Table};
use serde_json::Map;

use crate::definitions::table_from_json_fields;
use crate::http::prelude::*;

/// A boolean, or the string `true` or `false`.
#[derive(Clone, Copy, Default, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(try_from = "Value")]
pub(crate) struct Flag(pub(crate) bool);

impl TryFrom<Value> for Flag {
    type Error = &'static str;

    fn try_from(value: Value) -> Result<Self, Self::Error> {
        let flag = value.as_bool().or_else(|| value.as_str()?.parse().ok());
        flag.map(Self).ok_or("expected true or false")
    }
}

/// A non-negative integer, as a number or a string.
#[derive(Clone, Copy, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(try_from = "Value")]
pub(crate) struct Count(pub(crate) u64);

impl TryFrom<Value> for Count {
    type Error = &'static str;

    fn try_from(value: Value) -> Result<Self, Self::Error> {
        let count = value.as_u64().or_else(|| value.as_str()?.parse().ok());
        count.map(Self).ok_or("expected a non-negative integer")
    }
}

/// A string of at most 255 bytes.
#[derive(Default, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(try_from = "String")]
pub(crate) struct Short(String);

impl Short {
    pub(crate) fn as_bytes(&self) -> &[u8] {
        self.0.as_bytes()
    }

    pub(crate) fn name(&self) -> Name {
        Name::truncated_from(self.as_bytes())
    }

    /// Returns the exchange name. In a path, `amq.default` stands for the default exchange.
    pub(crate) fn exchange_name(&self) -> Name {
        if self.0 == "amq.default" {
            Name::empty()
        } else {
            self.name()
        }
    }

    /// Validates the name of a new object. AMQP strips line breaks from names, so its clients could
    /// not use a name that contains one.
    pub(crate) fn check_new_name(&self) -> Result<(), ApiError> {
        if self.0.contains(['\r', '\n']) {
            return Err(ApiError::bad_request("name: must not contain a line break"));
        }
        Ok(())
    }
}

impl TryFrom<String> for Short {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        if text.len() > Name::BYTES_MAX {
            return Err("a name or key must not exceed 255 bytes");
        }
        Ok(Self(text))
    }
}

/// An AMQP field table. `[]` and `null` are accepted as an empty table.
#[derive(Default, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(try_from = "Value")]
#[cfg_attr(test, schema(value_type = Object))]
pub(crate) struct Arguments(pub(crate) Table);

impl TryFrom<Value> for Arguments {
    type Error = String;

    fn try_from(value: Value) -> Result<Self, String> {
        if value.is_null() || value == json!([]) {
            return Ok(Self::default());
        }
        let fields = value.as_object().ok_or("expected an object")?;
        table_from_json_fields(fields.iter().map(|(key, value)| (key.as_str(), value))).map(Self)
    }
}

/// Other fields of a request body. Fields that repeat the path or a `GET` response are ignored;
/// unknown fields are rejected.
#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(try_from = "Map<String, Value>")]
pub(crate) struct Rest {}

impl TryFrom<Map<String, Value>> for Rest {
    type Error = String;

    fn try_from(fields: Map<String, Value>) -> Result<Self, String> {
        match fields.keys().find(|key| !is_ignored(key)) {
            Some(key) => Err(format!("unknown field `{key}`")),
            None => Ok(Self {}),
        }
    }
}

fn is_ignored(key: &str) -> bool {
    IDENTIFYING_FIELDS.contains(&key)
        || READ_ONLY_FIELDS.contains(&key)
        || key.ends_with("_details")
        || STATISTIC_PREFIXES
            .iter()
            .any(|prefix| key.starts_with(prefix))
}

/// The prefixes of the statistics in a `GET` response.
const STATISTIC_PREFIXES: [&str; 7] = [
    "growth_",
    "oldest_",
    "messages",
    "message_bytes",
    "message_stats",
    "recv_",
    "send_",
];

/// Fields of a `GET` response that cannot be set. Clients send them back unchanged.
const READ_ONLY_FIELDS: [&str; 24] = [
    "cluster_state",
    "created_by",
    "consumer_capacity",
    "consumer_utilisation",
    "consumers",
    "delivery_limit",
    "disk_reads",
    "disk_writes",
    "effective_policy_definition",
    "exclusive_consumer_tag",
    "head_message_timestamp",
    "internal",
    "internal_owner",
    "leader",
    "members",
    "memory",
    "on_hold",
    "online",
    "operator_policy",
    "policy",
    "precedence",
    "single_active_consumer_tag",
    "state",
    "usage",
];

/// Fields that only repeat what the request's path identifies.
const IDENTIFYING_FIELDS: [&str; 13] = [
    "user",
    "username",
    "component",
    "kind",
    "name",
    "vhost",
    "node",
    "queue",
    "exchange",
    "source",
    "destination",
    "destination_type",
    "properties_key",
];
