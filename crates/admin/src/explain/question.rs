//! The input of an explanation: a message's exchange, routing keys, headers and properties.
//!
//! An *explanation* shows how the message would be routed. A *shard* is the state of one virtual
//! host. A *collection* stores messages as queryable documents.

use menzil_core::explain::{Explanation, TopologyReader, explain_incrementally};
use menzil_core::{RoutingKeys, Shard};
use menzil_model::{Name, Properties, Table};
use serde::{Deserialize, Serialize};
use serde_json::Value as Json;

use super::route::{Route, reached_streams};
use crate::definitions::table_from_json_fields;

/// A message to explain, or several that differ only in their routing keys.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Question {
    /// The virtual host.
    pub vhost: String,
    /// The exchange that it is published to.
    pub exchange: String,
    /// Its routing key.
    pub key: String,
    /// One routing key per line, instead of `key`. A line may start with an exchange name and a
    /// tab. Empty lines and comments (`#` alone, or `#` and a space) are ignored.
    pub keys: Option<String>,
    /// Headers, as pairs of name and value.
    #[serde(default)]
    #[cfg_attr(test, schema(value_type = Vec<Vec<Object>>))]
    pub headers: Vec<(String, Json)>,
    /// Additional routing keys, as in the `CC` header.
    #[serde(default)]
    pub cc: Vec<String>,
    /// The `message_id` property.
    pub message_id: Option<String>,
    /// The `correlation_id` property.
    pub correlation_id: Option<String>,
    /// The `timestamp` property, in seconds since 1970.
    pub timestamp: Option<u64>,
}

impl Question {
    /// Validates the routing key, the headers and the properties.
    pub fn check(&self) -> Result<(), String> {
        let message = self.message()?;
        RoutingKeys::new(parse_name(&self.key)?.as_bytes(), &message.properties())
            .map(drop)
            .map_err(|_| "--header: CC and BCC must be lists; use --cc".to_owned())
    }

    pub(super) fn message(&self) -> Result<Message, String> {
        for (name, property) in [
            ("message_id", &self.message_id),
            ("correlation_id", &self.correlation_id),
        ] {
            if property
                .as_ref()
                .is_some_and(|text| text.len() > Name::BYTES_MAX)
            {
                return Err(format!("--property {name}: longer than 255 bytes"));
            }
        }
        let mut fields: Vec<(&str, &Json)> = Vec::new();
        fields.extend(
            self.headers
                .iter()
                .map(|(name, value)| (name.as_str(), value)),
        );
        let cc = Json::from(self.cc.clone());
        if !self.cc.is_empty() {
            fields.push(("CC", &cc));
        }
        let headers = table_from_json_fields(fields.iter().copied())
            .map_err(|error| format!("--header: {error}"))?;
        Ok(Message {
            headers: (!fields.is_empty()).then_some(headers),
            message_id: self.message_id.clone(),
            correlation_id: self.correlation_id.clone(),
            timestamp: self.timestamp,
        })
    }
}

/// The headers and properties that can affect routing.
#[derive(Debug)]
pub(super) struct Message {
    headers: Option<Table>,
    message_id: Option<String>,
    correlation_id: Option<String>,
    timestamp: Option<u64>,
}

impl Message {
    fn properties(&self) -> Properties<'_> {
        Properties {
            headers: self.headers.as_ref().map(Table::as_bytes),
            message_id: self.message_id.as_deref().map(str::as_bytes),
            correlation_id: self.correlation_id.as_deref().map(str::as_bytes),
            timestamp: self.timestamp,
            ..Properties::default()
        }
    }

    /// Traces the message through the exchanges and bindings, without publishing it.
    pub(super) fn explain(
        &self,
        topology: &impl TopologyReader,
        exchange: &str,
        key: &str,
    ) -> Result<Explanation, String> {
        let exchange = parse_name(exchange)?;
        let key = parse_name(key)?;
        let properties = self.properties();
        let keys = RoutingKeys::new(key.as_bytes(), &properties)
            .map_err(|_| "--header: CC and BCC must be lists; use --cc".to_owned())?;
        Ok(explain_incrementally(
            topology,
            &exchange,
            &keys,
            &properties,
        ))
    }

    /// Returns the collections that would store the message. Invalid names and headers are
    /// reported by [`Message::explain`].
    pub(super) fn collections(&self, shard: &Shard, exchange: &str, key: &str) -> Vec<String> {
        let exchange = Name::truncated_from(exchange.as_bytes());
        let properties = self.properties();
        RoutingKeys::new(key.as_bytes(), &properties)
            .map_or_default(|keys| shard.matching_collections(&exchange, &keys, &properties))
    }

    pub(super) fn route(&self, shard: &Shard, exchange: &str, key: &str) -> Result<Route, String> {
        let explanation = self.explain(shard.topology(), exchange, key)?;
        let mut route = Route::new(explanation, self.collections(shard, exchange, key));
        route.streams = reached_streams(shard, &route.explanation.queues);
        Ok(route)
    }
}

fn parse_name(text: &str) -> Result<Name, String> {
    Name::new(text.as_bytes()).ok_or_else(|| format!("{text:.40}…: longer than 255 bytes"))
}
