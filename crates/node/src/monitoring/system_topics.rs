//! The topic names of alerts and presence events.

use std::fmt::Write as _;

use menzil_base::config::Settings;
use menzil_core::matches;

pub(crate) const ALERTS: &str = "$SYS/alerts";
pub(crate) const BROKERS: &str = "$SYS/brokers";
/// The replacement for `$SYS` in an event topic that arrives through a bridge.
const REMOTE: &[u8] = b"$SYS/remote";
/// Longer names are truncated in a topic. The payload has the whole name.
const LEVEL_CHARS_MAX: usize = 512;

/// Appends one level to `root` for each name. Characters that would add a level or make the topic
/// invalid are percent-encoded.
pub(crate) fn build_topic(root: &str, names: &[&str]) -> String {
    let mut topic = root.to_owned();
    for name in names {
        topic.push('/');
        for character in name.chars().take(LEVEL_CHARS_MAX) {
            let is_printable = matches!(character, ' '..='~') || character.is_alphanumeric();
            if is_printable && !"/+#%".contains(character) {
                topic.push(character);
                continue;
            }
            for byte in character.encode_utf8(&mut [0; 4]).bytes() {
                let _ = write!(topic, "%{byte:02X}");
            }
        }
    }
    topic
}

/// Whether a topic name or filter lies within the topics of this broker's events.
pub fn is_event_topic(settings: &Settings, topic: &[u8]) -> bool {
    topic.starts_with(b"$SYS/")
        && (matches(b"$SYS/alerts/#", topic)
            || (settings.mqtt_presence && matches(b"$SYS/brokers/#", topic)))
}

/// Returns another topic for a bridge's message if it could be taken for an event of this broker.
pub(crate) fn rename_remote_event(settings: &Settings, topic: &[u8]) -> Option<Vec<u8>> {
    if !is_event_topic(settings, topic) {
        return None;
    }
    let mut renamed = [REMOTE, topic.strip_prefix(b"$SYS")?].concat();
    if renamed.len() > usize::from(u16::MAX) {
        renamed.truncate(REMOTE.len());
    }
    Some(renamed)
}
