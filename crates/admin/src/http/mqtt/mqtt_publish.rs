//! `/api/mqtt/publish`: publishes one message as the caller's MQTT client would.
//!
//! The message is published from a temporary MQTT session, with the caller's permissions.

use base64ct::{Base64, Encoding as _};
use bytes::Bytes;
use menzil_base::config::Settings;
use menzil_core::{TopicPublish, Verdict};
use menzil_mqtt::codec::{Place, Property, PropertyList, TopicName};

use super::mqtt_client::{MqttClient, STRING_BYTES_MAX, UserProperty, new_client_id, text_policy};
use crate::http::messaging::payload::{MESSAGES_BYTES_MAX, PayloadEncoding};
use crate::http::prelude::*;
use crate::http::request::body;
use crate::http::request::change::VhostRequest;

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct NewMqttMessage {
    topic: String,
    payload: String,
    /// Default: `string`.
    payload_encoding: Option<PayloadEncoding>,
    /// 0, 1 or 2. Default: 1, or `mqtt_qos_max` if that is 0.
    qos: Option<u8>,
    /// Whether the message is retained. A retained message with an empty payload deletes the
    /// topic's retained message. Default: false.
    retain: Option<bool>,
    user_properties: Option<Vec<UserProperty>>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct MqttPublishResult {
    /// False if a PUBACK would report no matching subscribers. Null for QoS 0.
    routed: Option<bool>,
}

/// A message that the settings allow.
struct ValidMessage {
    topic: String,
    qos: u8,
    retain: bool,
    properties: PropertyList,
    payload: Vec<Bytes>,
}

/// Publishes an MQTT message, with the permissions and topic rules of the caller's MQTT client.
///
/// The response is sent once all that the message changed on disk is committed.
#[cfg_attr(test, utoipa::path(post, path = "/api/mqtt/publish/{vhost}", tag = "mqtt", request_body = NewMqttMessage, responses(
    (status = 200, body = MqttPublishResult),
    (status = 503, description = "An alarm blocks publishers, or the node is drained"),
)))]
pub(crate) async fn publish(request: VhostRequest, http_request: axum::extract::Request) -> Reply {
    let bytes = read_body(&request.node, http_request, MESSAGES_BYTES_MAX).await?;
    let node = Arc::clone(&request.node);
    let message = run_blocking(move || validate(&node.settings, body::parse(&bytes)?)).await?;
    let mut client = MqttClient::authorize(&request, &new_client_id()?).await?;
    client.check_publish(&message.topic).await?;
    let publish = TopicPublish {
        // QoS 0 has no packet identifier. Otherwise any nonzero one will do for a single message.
        packet_id: match message.qos {
            0 => 0,
            _ => 1,
        },
        qos: message.qos,
        retain: message.retain,
        topic: message.topic.as_bytes(),
        properties: message.properties.as_properties().as_bytes(),
        expiry: None,
        payload: match message.payload.as_slice() {
            [] => menzil_core::Body::Whole(&[]),
            [whole] => menzil_core::Body::Whole(whole),
            parts => menzil_core::Body::Parts(parts),
        },
    };
    // The verdict is what a PUBACK would report. It is `None` for QoS 0.
    let verdict = client
        .open_session()
        .await?
        .publish_and_commit(&publish)
        .await?;
    if verdict == Some(Verdict::Full) {
        return Err(ApiError::bad_request(
            "the message was refused: a queue, a session, the retained messages or the disk \
             is at its limit; see `menzil doctor`",
        ));
    }
    let routed = verdict.map(|verdict| verdict == Verdict::Accepted);
    ok(&MqttPublishResult { routed })
}

fn validate(settings: &Settings, message: NewMqttMessage) -> Result<ValidMessage, ApiError> {
    let topic = message.topic;
    check_topic(settings, &topic)?;

    let qos_max = settings.mqtt_qos_max;
    let qos = message.qos.unwrap_or_else(|| qos_max.min(1));
    if qos > qos_max {
        return Err(ApiError::bad_request(format_args!(
            "qos: must be at most {qos_max} (mqtt_qos_max)"
        )));
    }
    let retain = message.retain.unwrap_or_default();
    if retain && !settings.mqtt_retain {
        return Err(ApiError::bad_request(
            "retain: disabled by the setting mqtt_retain",
        ));
    }

    let payload = match message.payload_encoding.unwrap_or(PayloadEncoding::String) {
        PayloadEncoding::String => message.payload.into_bytes(),
        PayloadEncoding::Base64 => Base64::decode_vec(&message.payload)
            .map_err(|_| ApiError::bad_request("payload: invalid base64"))?,
    };
    let properties =
        encode_user_properties(settings, &message.user_properties.unwrap_or_default())?;
    let packet_bytes = topic.len() + properties.as_properties().as_bytes().len() + payload.len();
    if payload.len() as u64 > settings.message_bytes_max.0
        || packet_bytes as u64 > settings.mqtt_packet_bytes_max.0
    {
        return Err(ApiError::bad_request(
            "payload: larger than message_bytes_max or mqtt_packet_bytes_max",
        ));
    }
    let parts = payload.chunks(settings.chunk_bytes());
    Ok(ValidMessage {
        topic,
        qos,
        retain,
        properties,
        payload: parts.map(Bytes::copy_from_slice).collect(),
    })
}

fn check_topic(settings: &Settings, topic: &str) -> Result<(), ApiError> {
    let levels_max = settings.mqtt_topic_levels_max;
    if topic.len() > STRING_BYTES_MAX
        || TopicName::parse(topic.as_bytes(), text_policy(settings), levels_max).is_err()
    {
        return Err(ApiError::bad_request(format_args!(
            "topic: expected a name such as sensors/1/temperature, without +, # or control \
             characters, of at most {levels_max} levels and {STRING_BYTES_MAX} bytes"
        )));
    }

    Ok(())
}

fn encode_user_properties(
    settings: &Settings,
    user_properties: &[UserProperty],
) -> Result<PropertyList, ApiError> {
    let mut list = PropertyList::default();
    for UserProperty { name, value } in user_properties {
        let name = name.as_bytes();
        let value = value.as_bytes();
        list.push(Property::User { name, value });
    }
    let is_short =
        |property: &UserProperty| property.name.len().max(property.value.len()) <= STRING_BYTES_MAX;
    let is_valid = list
        .check(Place::PublishFromServer, text_policy(settings))
        .is_ok_and(|encoded| encoded.as_bytes().len() <= PROPERTIES_BYTES_MAX);
    if is_valid && user_properties.iter().all(is_short) {
        return Ok(list);
    }
    Err(ApiError::bad_request(format_args!(
        "user_properties: expected texts without control characters, of at most \
         {STRING_BYTES_MAX} bytes each and 1 MiB together"
    )))
}

/// The maximum size of a message's properties, which is the same as on an MQTT connection.
const PROPERTIES_BYTES_MAX: usize = 1 << 20;
