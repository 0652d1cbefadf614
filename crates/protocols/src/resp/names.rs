//! Converts channels and patterns to topics, within the limits of those. Errors are replies for the
//! client.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use menzil_core::Glob;
use menzil_model::mqtt::topic_of_channel;
use menzil_mqtt::MqttConfig;
use menzil_mqtt::codec::TopicName;
use menzil_resp::{Kind, Subscription, shown};

/// Returns the topic of a channel, on which permissions are checked and messages are routed.
pub(super) fn topic<'a>(config: &MqttConfig, channel: &'a [u8]) -> Result<Cow<'a, [u8]>, String> {
    let topic = u16::try_from(channel.len())
        .is_ok()
        .then(|| topic_of_channel(channel));
    topic.filter(|topic| is_topic(config, topic)).ok_or_else(|| {
        format!(
            "ERR invalid channel '{}': as an MQTT topic it exceeds 65535 bytes, or the {} levels of \
             mqtt_topic_levels_max",
            shown(channel),
            config.topic_levels_max
        )
    })
}

pub(super) fn subscription(
    config: &MqttConfig,
    kind: Kind,
    name: &[u8],
) -> Result<Subscription, String> {
    Ok(match kind {
        Kind::Channel => Subscription::Channel(Bytes::copy_from_slice(&topic(config, name)?)),
        Kind::Pattern => Subscription::Pattern(Arc::new(pattern(config, name)?)),
    })
}

fn pattern(config: &MqttConfig, text: &[u8]) -> Result<Glob, String> {
    let invalid = |why: &str| format!("ERR invalid pattern '{}': {why}", shown(text));
    let glob = (text.len() <= PATTERN_BYTES_MAX).then(|| Glob::new(text));
    let Some(glob) = glob.flatten() else {
        return Err(invalid(&format!(
            "a pattern has at most {PATTERN_BYTES_MAX} bytes, and at most {} after its first \
             wildcard",
            Glob::STEPS_MAX
        )));
    };
    if glob.has_wildcard() && !config.wildcard_available {
        return Err(invalid("wildcards are disabled by mqtt_wildcards"));
    }
    if !is_topic(config, &topic_of_channel(glob.prefix())) {
        return Err(invalid("it has more levels than mqtt_topic_levels_max"));
    }
    Ok(glob)
}

fn is_topic(config: &MqttConfig, name: &[u8]) -> bool {
    TopicName::parse(name, config.text, config.topic_levels_max).is_ok()
}

const PATTERN_BYTES_MAX: usize = 1024;
