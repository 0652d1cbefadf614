//! Converts Redis channels and patterns to MQTT topics, and checks the limits on topics. Errors are
//! replies for the client.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use menzil_core::Glob;
use menzil_model::mqtt::channel_to_topic;
use menzil_mqtt::MqttConfig;
use menzil_mqtt::codec::TopicName;
use menzil_resp::{Kind, Subscription, escape_for_display};

/// Returns the topic of a channel, on which permissions are checked and messages are routed.
pub(super) fn channel_topic<'a>(
    config: &MqttConfig,
    channel: &'a [u8],
) -> Result<Cow<'a, [u8]>, String> {
    if channel.len() <= TOPIC_BYTES_MAX {
        let topic = channel_to_topic(channel);
        if is_valid_topic(config, &topic) {
            return Ok(topic);
        }
    }
    Err(format!(
        "ERR invalid channel '{}': as an MQTT topic it exceeds 65535 bytes, or the {} levels of \
         mqtt_topic_levels_max",
        escape_for_display(channel),
        config.topic_levels_max
    ))
}

pub(super) fn parse_subscription(
    config: &MqttConfig,
    kind: Kind,
    name: &[u8],
) -> Result<Subscription, String> {
    Ok(match kind {
        Kind::Channel => {
            Subscription::Channel(Bytes::copy_from_slice(&channel_topic(config, name)?))
        }
        Kind::Pattern => Subscription::Pattern(Arc::new(parse_pattern(config, name)?)),
    })
}

fn parse_pattern(config: &MqttConfig, text: &[u8]) -> Result<Glob, String> {
    let invalid = |reason: &str| {
        format!(
            "ERR invalid pattern '{}': {reason}",
            escape_for_display(text)
        )
    };
    let glob = if text.len() <= PATTERN_BYTES_MAX {
        Glob::new(text)
    } else {
        None
    };
    let Some(glob) = glob else {
        return Err(invalid(&format!(
            "a pattern has at most {PATTERN_BYTES_MAX} bytes, and at most {} after its first \
             wildcard",
            Glob::STEPS_MAX
        )));
    };
    if glob.has_wildcard() && !config.wildcard_available {
        return Err(invalid("wildcards are disabled by mqtt_wildcards"));
    }
    if !is_valid_topic(config, &channel_to_topic(glob.prefix())) {
        return Err(invalid("it has more levels than mqtt_topic_levels_max"));
    }
    Ok(glob)
}

fn is_valid_topic(config: &MqttConfig, name: &[u8]) -> bool {
    TopicName::parse(name, config.text, config.topic_levels_max).is_ok()
}

const TOPIC_BYTES_MAX: usize = 65_535;
const PATTERN_BYTES_MAX: usize = 1024;
