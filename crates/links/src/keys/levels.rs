//! The feature level of each key of a shovel, a federation upstream or an MQTT bridge.
//!
//! A link runs on the leader of its virtual host, and a release cannot run a link with a key that
//! it does not know. A definition is therefore refused a key that some member lacks.

use menzil_core::feature_level::{self, RELEASE_0_2, RELEASE_0_3, RELEASE_0_4, Unsupported};
use serde_json::Value;

use crate::uri::has_http_destination;

const KEY_LEVELS: &[(&str, u32)] = &[
    ("ack-mode", RELEASE_0_2),
    ("add-forward-headers", RELEASE_0_2),
    ("add-timestamp-header", RELEASE_0_2),
    ("bind-nowait", RELEASE_0_2),
    ("channel-use-mode", RELEASE_0_2),
    ("consumer-tag", RELEASE_0_2),
    ("delete-after", RELEASE_0_2),
    ("dest-add-forward-headers", RELEASE_0_2),
    ("dest-add-timestamp-header", RELEASE_0_2),
    ("dest-address", RELEASE_0_2),
    ("dest-exchange", RELEASE_0_2),
    ("dest-exchange-key", RELEASE_0_2),
    ("dest-predeclared", RELEASE_0_2),
    ("dest-protocol", RELEASE_0_2),
    ("dest-publish-properties", RELEASE_0_2),
    ("dest-queue", RELEASE_0_2),
    ("dest-queue-args", RELEASE_0_2),
    ("dest-uri", RELEASE_0_2),
    ("exchange", RELEASE_0_2),
    ("expires", RELEASE_0_2),
    ("max-hops", RELEASE_0_2),
    ("message-ttl", RELEASE_0_2),
    ("prefetch-count", RELEASE_0_2),
    ("publish-properties", RELEASE_0_2),
    ("queue", RELEASE_0_2),
    ("queue-type", RELEASE_0_2),
    ("rate-limit", RELEASE_0_2),
    ("reconnect-delay", RELEASE_0_2),
    ("resource-cleanup-mode", RELEASE_0_2),
    ("src-address", RELEASE_0_2),
    ("src-consumer-args", RELEASE_0_2),
    ("src-consumer-name", RELEASE_0_2),
    ("src-delete-after", RELEASE_0_2),
    ("src-delete-after-duration", RELEASE_0_2),
    ("src-exchange", RELEASE_0_2),
    ("src-exchange-key", RELEASE_0_2),
    ("src-predeclared", RELEASE_0_2),
    ("src-prefetch-count", RELEASE_0_2),
    ("src-protocol", RELEASE_0_2),
    ("src-queue", RELEASE_0_2),
    ("src-queue-args", RELEASE_0_2),
    ("src-uri", RELEASE_0_2),
    ("trust-user-id", RELEASE_0_2),
    ("uri", RELEASE_0_2),
    ("dest-application-properties", RELEASE_0_3),
    ("dest-drop-unroutable", RELEASE_0_3),
    ("dest-message-annotations", RELEASE_0_3),
    ("dest-properties", RELEASE_0_3),
    ("ha-policy", RELEASE_0_3),
    ("internal", RELEASE_0_3),
    ("internal_owner", RELEASE_0_3),
    ("dest-allow-transient", RELEASE_0_4),
    ("dest-cacertfile", RELEASE_0_4),
    ("dest-concurrency", RELEASE_0_4),
    ("dest-headers", RELEASE_0_4),
    ("dest-import", RELEASE_0_4),
    ("dest-signature-secret", RELEASE_0_4),
    ("dest-timeout", RELEASE_0_4),
    ("src-consumer-wait", RELEASE_0_4),
    ("src-disconnects-max", RELEASE_0_4),
    // The keys of MQTT bridges, which also have `rate-limit`.
    ("address", RELEASE_0_2),
    ("bridge-cafile", RELEASE_0_2),
    ("bridge-certfile", RELEASE_0_2),
    ("bridge-keyfile", RELEASE_0_2),
    ("bridge-outgoing-retain", RELEASE_0_2),
    ("bridge-protocol-version", RELEASE_0_2),
    ("bridge-tls-use-os-certs", RELEASE_0_2),
    ("cleansession", RELEASE_0_2),
    ("keepalive-interval", RELEASE_0_2),
    ("local-cleansession", RELEASE_0_2),
    ("local-clientid", RELEASE_0_2),
    ("notification-topic", RELEASE_0_2),
    ("notifications", RELEASE_0_2),
    ("notifications-local-only", RELEASE_0_2),
    ("remote-clientid", RELEASE_0_2),
    ("remote-password", RELEASE_0_2),
    ("remote-username", RELEASE_0_2),
    ("restart-timeout", RELEASE_0_2),
    ("topic", RELEASE_0_2),
    ("try-private", RELEASE_0_2),
    ("bridge-alpn", RELEASE_0_3),
    ("bridge-attempt-unsubscribe", RELEASE_0_3),
    ("bridge-bind-address", RELEASE_0_3),
    ("bridge-capath", RELEASE_0_3),
    ("bridge-fatal-sub-errors", RELEASE_0_3),
    ("bridge-insecure", RELEASE_0_3),
    ("bridge-key-password", RELEASE_0_3),
    ("bridge-max-packet-size", RELEASE_0_3),
    ("bridge-receive-maximum", RELEASE_0_3),
    ("bridge-session-expiry-interval", RELEASE_0_3),
    ("bridge-tls-version", RELEASE_0_3),
    ("round-robin", RELEASE_0_3),
    ("start-type", RELEASE_0_3),
];

/// Fails if a shovel, a bridge, an upstream or a member of an upstream set has a key that needs a higher
/// feature level than `cluster_level`.
pub fn check_key_levels(definition: &Value, cluster_level: u32) -> Result<(), Unsupported> {
    let members = definition.as_array().into_iter().flatten();
    let keys = members.chain([definition]).flat_map(given_keys);
    let http = has_http_destination(definition).then_some(("an HTTP dest-uri", RELEASE_0_4));
    feature_level::check(keys.filter_map(find).chain(http), cluster_level)
}

/// Fails if a key has no feature level, so that a new key does not work until it declares one.
pub(crate) fn check_declared(definition: &Value) -> Result<(), String> {
    match given_keys(definition).find(|key| find(key).is_none()) {
        Some(key) => Err(format!(
            "{key}: this release declares no feature level for it"
        )),
        None => Ok(()),
    }
}

fn given_keys(definition: &Value) -> impl Iterator<Item = &str> {
    let fields = definition.as_object().into_iter().flatten();
    fields
        .filter(|(_, value)| !value.is_null())
        .map(|(key, _)| key.as_str())
}

fn find(key: &str) -> Option<(&'static str, u32)> {
    KEY_LEVELS.iter().copied().find(|(name, _)| *name == key)
}
