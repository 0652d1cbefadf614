//! Converts AMQP message properties to and from JSON.

use bytes::Bytes;
use menzil_model::{Properties, Table, text_of};
use serde_json::Map;

use crate::definitions::table_to_json;
use crate::http::prelude::*;
use crate::http::request::fields::{Arguments, Count, Short};

/// The properties in a publish request. `[]` is accepted as an empty object.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Given {
    content_type: Option<Short>,
    content_encoding: Option<Short>,
    headers: Option<Arguments>,
    delivery_mode: Option<u8>,
    priority: Option<u8>,
    correlation_id: Option<Short>,
    reply_to: Option<Short>,
    expiration: Option<Short>,
    message_id: Option<Short>,
    timestamp: Option<Count>,
    r#type: Option<Short>,
    user_id: Option<Short>,
    app_id: Option<Short>,
    cluster_id: Option<Short>,
}

impl Given {
    /// Encodes the properties as in a content header.
    pub(crate) fn encode(&self) -> Bytes {
        let properties = Properties {
            content_type: self.content_type.as_ref().map(Short::as_bytes),
            content_encoding: self.content_encoding.as_ref().map(Short::as_bytes),
            headers: self.headers.as_ref().map(|headers| headers.0.as_bytes()),
            delivery_mode: self.delivery_mode,
            priority: self.priority,
            correlation_id: self.correlation_id.as_ref().map(Short::as_bytes),
            reply_to: self.reply_to.as_ref().map(Short::as_bytes),
            expiration: self.expiration.as_ref().map(Short::as_bytes),
            message_id: self.message_id.as_ref().map(Short::as_bytes),
            timestamp: self.timestamp.map(|seconds| seconds.0),
            kind: self.r#type.as_ref().map(Short::as_bytes),
            user_id: self.user_id.as_ref().map(Short::as_bytes),
            app_id: self.app_id.as_ref().map(Short::as_bytes),
            cluster_id: self.cluster_id.as_ref().map(Short::as_bytes),
        };
        let mut bytes = Vec::new();
        properties.write(&mut bytes);
        bytes.into()
    }
}

/// The schema of [`json()`].
#[cfg(test)]
pub(crate) fn schema() -> utoipa::openapi::OneOfBuilder {
    use utoipa::openapi::schema::{
        AdditionalProperties, ArrayBuilder, ObjectBuilder, OneOfBuilder,
    };

    let object =
        ObjectBuilder::new().additional_properties(Some(AdditionalProperties::FreeForm(true)));
    OneOfBuilder::new()
        .item(object)
        .item(ArrayBuilder::new().max_items(Some(0)))
        .description(Some(
            "The AMQP properties that are set, or `[]` if none is.",
        ))
}

/// Converts the properties that are set to a JSON object. As in RabbitMQ, the result is `[]` if
/// none is set.
pub(crate) fn json(encoded: &[u8]) -> Value {
    let properties = Properties::of_stored(encoded);
    let text = |bytes: &[u8]| Value::from(text_of(bytes));
    let headers = properties
        .headers
        .and_then(|bytes| Table::copy_from(bytes).ok());
    let fields = [
        ("content_type", properties.content_type.map(text)),
        ("content_encoding", properties.content_encoding.map(text)),
        ("headers", headers.as_ref().map(table_to_json)),
        ("delivery_mode", properties.delivery_mode.map(Value::from)),
        ("priority", properties.priority.map(Value::from)),
        ("correlation_id", properties.correlation_id.map(text)),
        ("reply_to", properties.reply_to.map(text)),
        ("expiration", properties.expiration.map(text)),
        ("message_id", properties.message_id.map(text)),
        ("timestamp", properties.timestamp.map(Value::from)),
        ("type", properties.kind.map(text)),
        ("user_id", properties.user_id.map(text)),
        ("app_id", properties.app_id.map(text)),
        ("cluster_id", properties.cluster_id.map(text)),
    ];
    let object: Map<_, _> = fields
        .into_iter()
        .filter_map(|(name, value)| Some((name.to_owned(), value?)))
        .collect();
    if object.is_empty() {
        json!([])
    } else {
        object.into()
    }
}
