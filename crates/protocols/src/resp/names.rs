//! Validation of channels and patterns as topic names. Errors are replies for the client.

use std::sync::Arc;

use bytes::Bytes;
use menzil_core::Glob;
use menzil_mqtt::MqttConfig;
use menzil_mqtt::codec::TopicName;
use menzil_resp::{Kind, Subscription, shown};

pub(super) fn check_channel(config: &MqttConfig, channel: &[u8]) -> Result<(), String> {
    if is_topic(config, channel) {
        return Ok(());
    }
    Err(format!(
        "ERR invalid channel '{}': a channel is an MQTT topic name, which is 1 to 65535 bytes of \
         UTF-8 in at most {} levels, without +, # or control characters",
        shown(channel),
        config.topic_levels_max
    ))
}

pub(super) fn subscription(
    config: &MqttConfig,
    kind: Kind,
    name: &[u8],
) -> Result<Subscription, String> {
    let subscription = match kind {
        Kind::Channel => {
            check_channel(config, name)?;
            Subscription::Channel(Bytes::copy_from_slice(name))
        }
        Kind::Pattern => Subscription::Pattern(Arc::new(pattern(config, name)?)),
    };
    if subscription.filter().starts_with(b"$share/") {
        return Err("ERR $share/ is reserved for shared subscriptions of MQTT clients".to_owned());
    }
    Ok(subscription)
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
    let rest: &[u8] = if glob.has_wildcard() { b"x" } else { b"" };
    if !is_topic(config, &[glob.prefix(), rest].concat()) {
        return Err(invalid(
            "it matches no MQTT topic name; the wildcards are *, ? and [...], not + and #",
        ));
    }
    Ok(glob)
}

fn is_topic(config: &MqttConfig, name: &[u8]) -> bool {
    TopicName::parse(name, config.text, config.topic_levels_max).is_ok()
}

const PATTERN_BYTES_MAX: usize = 1024;
