//! `/api/mqtt/subscriptions`: subscriptions to MQTT topics that an HTTP client polls (ADR 0042).
//!
//! Invariant: every poll is checked against the caller's current login and permissions. No request
//! stays open, so a subscription never delays a transfer of the leadership.

mod message;
mod retained;
mod subscription;

use menzil_base::config::Settings;
use menzil_core::viewer::{ViewedMessages, ViewerOptions};
use menzil_mqtt::codec::TopicFilter;

use super::mqtt_client::{MqttClient, STRING_BYTES_MAX, new_client_id, text_policy};
use super::mqtt_retained::{TRUNCATE_MAX, checked_truncate};
use crate::http::prelude::*;
use crate::http::request::change::VhostRequest;
use message::MessageList;
#[cfg(test)]
use message::MqttMessage;
use subscription::Subscription;

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct NewMqttSubscription {
    /// From 1 to 16 topic filters. Shared subscriptions are refused.
    filters: Vec<String>,
    /// Whether the matching retained messages are delivered too. Default: true.
    retained: Option<bool>,
    /// Keeps up to this many bytes of each payload. Default and maximum: 1 MiB.
    truncate: Option<u64>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct MqttSubscriptionId {
    /// The ID of the subscription. Permission checks use it as the MQTT client identifier.
    id: String,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct MqttMessages {
    /// The messages since the previous request, the oldest first.
    #[cfg_attr(test, schema(value_type = Vec<MqttMessage>))]
    messages: MessageList,
    /// The messages that did not fit in the buffer, since the subscription was created.
    dropped: u64,
}

/// Subscribes to topics, with the permissions and topic rules of the caller's MQTT client.
///
/// The subscription gets copies, and never counts as a subscriber or a route of a message.
/// It buffers 4 MiB, and then drops its oldest messages. It ends 15 seconds after
/// the last request for its messages, and when the virtual host's leader changes.
#[cfg_attr(test, utoipa::path(post, path = "/api/mqtt/subscriptions/{vhost}", tag = "mqtt", request_body = NewMqttSubscription,
    responses((status = 200, body = MqttSubscriptionId))))]
pub(crate) async fn create(request: VhostRequest, Body(body): Body<NewMqttSubscription>) -> Reply {
    check_filters(&request.node.settings, &body.filters)?;
    let truncate = checked_truncate(body.truncate)?.unwrap_or(TRUNCATE_MAX);
    let id = new_client_id()?;
    let mut client = MqttClient::authorize(&request, &id).await?;
    client.check_subscribe(&body.filters).await?;
    let options = ViewerOptions {
        filters: body.filters,
        rights: client.topic_restrictions(),
        payload_bytes_max: usize::try_from(truncate).unwrap_or(usize::MAX),
        wants_retained: body.retained.unwrap_or(true),
    };
    run_blocking(move || {
        Subscription::start(&request, &id, options)?;
        ok(&MqttSubscriptionId { id })
    })
    .await
}

/// Takes the messages that a subscription has received. It does not wait for any.
///
/// If the caller may no longer subscribe to one of the filters, the subscription ends.
#[cfg_attr(test, utoipa::path(post, path = "/api/mqtt/subscriptions/{vhost}/{id}/get", tag = "mqtt", responses(
    (status = 200, body = MqttMessages),
    (status = 404, description = "The subscription has ended"),
)))]
pub(crate) async fn get(request: VhostRequest, Path((_, id)): Path<(String, String)>) -> Reply {
    let subscription = Subscription::find(&request, &id)?;
    let authorize = async {
        let mut client = MqttClient::authorize(&request, &id).await?;
        client
            .check_subscribe(&subscription.options.filters)
            .await?;
        Ok::<_, ApiError>(client.topic_restrictions())
    };
    let rights = authorize.await.inspect_err(|_| Subscription::end(&id))?;
    run_blocking(move || {
        let ViewedMessages { messages, dropped } = subscription.poll(&request.node, rights)?;
        let messages = MessageList {
            messages,
            payload_bytes_max: subscription.options.payload_bytes_max,
        };
        ok(&MqttMessages { messages, dropped })
    })
    .await
}

/// Ends a subscription.
#[cfg_attr(
    test,
    utoipa::path(delete, path = "/api/mqtt/subscriptions/{vhost}/{id}", tag = "mqtt")
)]
pub(crate) async fn delete(request: VhostRequest, Path((_, id)): Path<(String, String)>) -> Reply {
    // The lookup ensures that the subscription belongs to the caller.
    Subscription::find(&request, &id)?;
    Subscription::end(&id);
    no_content()
}

fn check_filters(settings: &Settings, filters: &[String]) -> Result<(), ApiError> {
    if !(1..=FILTERS_MAX).contains(&filters.len()) {
        return Err(ApiError::bad_request(format_args!(
            "filters: give 1 to {FILTERS_MAX} topic filters"
        )));
    }
    let policy = text_policy(settings);
    let levels_max = settings.mqtt_topic_levels_max;
    for text in filters {
        let reason = match TopicFilter::parse(text.as_bytes(), policy, levels_max) {
            Ok(filter) if filter.group().is_some() => {
                "a shared subscription would take messages from its members; remove $share/GROUP/"
            }
            Ok(filter) if filter.has_wildcard() && !settings.mqtt_wildcards => {
                "wildcards are disabled by the setting mqtt_wildcards"
            }
            Ok(_) if text.len() <= STRING_BYTES_MAX => continue,
            Ok(_) | Err(_) => "expected a topic filter such as a/+/#",
        };
        return Err(ApiError::bad_request(format_args!("filters: {reason}")));
    }
    Ok(())
}

const FILTERS_MAX: usize = 16;
