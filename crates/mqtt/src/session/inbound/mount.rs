//! Adds a listener's *mount point*, a topic prefix that its clients do not see, to the topics and
//! filters that a client sends. The result is called *mounted*.
//!
//! Invariant: permissions and the core see only mounted topics. The outbound half removes the mount
//! point again, and withholds whatever lies outside it.

use bytes::Bytes;

use crate::codec::{ReasonCode, TextPolicy, TopicFilter, TopicName, is_bridge_state};
use crate::session::config::MqttConfig;
use crate::session::fault::Fault;

/// Returns the topic name below the mount point.
#[cold]
pub(super) fn prefix_topic(config: &MqttConfig, topic: &[u8]) -> Result<Vec<u8>, Fault> {
    let mounted = [&config.mount_point, topic].concat();
    if TopicName::parse(&mounted, TextPolicy::Any, config.topic_levels_max).is_err() {
        let text = "the topic is too long, or has too many levels, for the listener's mount point";
        return Err(Fault::new(ReasonCode::TopicNameInvalid, text));
    }
    Ok(mounted)
}

/// Returns the filter below the mount point, which follows `$share/GROUP/`. `None` if the result is
/// not a valid filter.
pub(super) fn prefix_filter(config: &MqttConfig, filter: &TopicFilter<'_>) -> Option<Bytes> {
    let whole = filter.as_bytes();
    let levels = filter.levels();
    if config.mount_point.is_empty() {
        return Some(Bytes::copy_from_slice(whole));
    }
    let share_prefix = whole.strip_suffix(levels)?;
    let mounted = [share_prefix, &config.mount_point, levels].concat();
    TopicFilter::parse(&mounted, TextPolicy::Any, config.topic_levels_max).ok()?;
    Some(mounted.into())
}

/// Whether the client sent this mounted topic as the state topic of a bridge.
pub(super) fn is_bridge_state_topic(config: &MqttConfig, topic: &[u8]) -> bool {
    topic
        .strip_prefix(config.mount_point.as_ref())
        .is_some_and(is_bridge_state)
}
