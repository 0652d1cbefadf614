//! Samples of unroutable messages, for callers who could have bound a queue to receive them.

use base64ct::{Base64, Encoding as _};
use menzil_core::{Right, Subject, UnroutableFate, UnroutableSample, strip_bcc};
use menzil_model::fact::{ExchangeDefinition, ExchangeKind};
use menzil_model::{Value as Field, text_of};
use menzil_node::auth::access::PermissionCheck;
use menzil_node::driver::connection_view::{ClientInfo, ConnectionView};
use menzil_node::monitoring::views;
use serde::Serialize;

use crate::http::messaging::properties;
use crate::http::prelude::*;
use crate::http::request::read_request::{ReadRequest, text};

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(super) struct UnroutableMessage {
    /// When the message was found to be unroutable, in milliseconds since 1970.
    at: u64,
    routing_key: String,
    /// `dropped`, `returned` or `captured`.
    outcome: &'static str,
    /// The message's properties, or null if they are larger than 2 KiB.
    #[cfg_attr(test, schema(value_type = Option<HashMap<String, Value>>))]
    properties: Option<Value>,
    /// At most the first KiB of the body.
    payload: String,
    /// `string` or `base64`.
    payload_encoding: &'static str,
    /// The size of the whole body.
    payload_bytes: u64,
    /// The publisher; null for a delayed message.
    user: Option<String>,
    /// The publisher's connection, while it is open and the caller may see it.
    connection: Option<String>,
    /// The name that the client gave to that connection.
    connection_name: Option<String>,
}

/// Returns the samples that the caller's topic permissions allow, or `None` without read permission
/// on the exchange.
pub(super) async fn readable_samples(
    request: &ReadRequest,
    definition: &ExchangeDefinition,
) -> Result<Option<Vec<UnroutableMessage>>, ApiError> {
    let shard = request.shard()?;
    let exchange = definition.name.as_bytes();
    let right = Right::Read;
    let identity = &request.caller.identity;
    let vhost_check = PermissionCheck::virtual_host(shard.name.as_bytes());
    let subject = Subject::exchange(exchange, right);
    if !request.caller.can_access_vhost(shard.name.as_bytes()) {
        return Ok(None);
    }
    let check = PermissionCheck {
        subject,
        ..vhost_check
    };
    if identity.is_permitted(&request.node.users, check).await != Some(true) {
        return Ok(None);
    }

    let mut samples = Vec::new();
    for sample in shard.inspect(|shard| shard.unroutable_samples(exchange)) {
        let key = sample.key.as_bytes();
        let subject = Subject::Topic {
            exchange,
            key,
            right,
        };
        let check = PermissionCheck {
            subject,
            ..vhost_check
        };
        if definition.routes_as() != ExchangeKind::Topic
            || identity.is_permitted(&request.node.users, check).await == Some(true)
        {
            samples.push(describe_sample(request, &sample));
        }
    }
    Ok(Some(samples))
}

fn describe_sample(request: &ReadRequest, sample: &UnroutableSample) -> UnroutableMessage {
    let body_prefix = sample.body_head.as_slice();
    let as_text = body_as_text(sample);
    let publisher = sample.publisher.as_ref();
    let connection = publisher
        .and_then(|(id, _)| views::connection(&request.node, *id))
        .filter(|connection| request.can_see_connection(connection));
    UnroutableMessage {
        at: sample.at,
        routing_key: text(&sample.key),
        outcome: match sample.fate {
            UnroutableFate::Dropped => "dropped",
            UnroutableFate::Returned => "returned",
            UnroutableFate::Captured => "captured",
        },
        properties: sample.properties.as_deref().map(|encoded| {
            // Consumers never see the `BCC` header, so a sample does not show it either.
            let fields = properties::json(strip_bcc(encoded).as_deref().unwrap_or(encoded));
            if fields.is_object() {
                fields
            } else {
                json!({})
            }
        }),
        payload: as_text.map_or_else(|| Base64::encode_string(body_prefix), str::to_owned),
        payload_encoding: if as_text.is_some() {
            "string"
        } else {
            "base64"
        },
        payload_bytes: sample.body_bytes,
        user: publisher.map(|(_, user)| text(user)),
        connection: connection.as_ref().map(ConnectionView::name),
        connection_name: connection.as_ref().and_then(provided_name),
    }
}

/// Returns the sampled part of the body, if it is UTF-8.
fn body_as_text(sample: &UnroutableSample) -> Option<&str> {
    let body_prefix = sample.body_head.as_slice();
    let is_truncated = sample.body_bytes > body_prefix.len() as u64;
    match std::str::from_utf8(body_prefix) {
        // The sample may be cut off inside a UTF-8 character. It is still text without that
        // character.
        Err(error) if is_truncated && error.error_len().is_none() => {
            body_prefix.utf8_chunks().next().map(|chunk| chunk.valid())
        }
        result => result.ok(),
    }
}

/// Returns the `connection_name` that the client sent in its properties.
fn provided_name(connection: &ConnectionView) -> Option<String> {
    if let ClientInfo::Properties(client) | ClientInfo::Container(_, client) =
        &connection.info.handshake.client
        && let Some(Field::LongString(name)) = client.find(b"connection_name")
    {
        return Some(text_of(name));
    }
    None
}
