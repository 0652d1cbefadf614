//! Topic filters: matching, and the syntax of shared subscriptions.

/// Whether a filter matches a topic, level by level (MQTT 5.0 §4.7).
pub fn matches(filter: &[u8], topic: &[u8]) -> bool {
    // A leading wildcard does not match a topic that begins with `$` (MQTT-4.7.2-1).
    if topic.first() == Some(&b'$') && matches!(filter.first(), Some(b'+' | b'#')) {
        return false;
    }
    let mut levels = topic.split(|byte| *byte == b'/');
    for wanted in filter.split(|byte| *byte == b'/') {
        if wanted == b"#" {
            return true;
        }
        match levels.next() {
            Some(level) if wanted == b"+" || wanted == level => {}
            Some(_) | None => return false,
        }
    }
    levels.next().is_none()
}

/// The prefix of a shared subscription's filter.
pub(crate) const SHARE_PREFIX: &[u8] = b"$share/";

/// Splits a shared subscription into group and filter (MQTT 5.0 §4.8.2); `None` if not shared.
pub(crate) fn split_shared_filter(filter: &[u8]) -> Option<(&[u8], &[u8])> {
    let rest = filter.strip_prefix(SHARE_PREFIX)?;
    let at = rest.iter().position(|byte| *byte == b'/')?;
    let (group, filter) = rest.split_at_checked(at)?;
    Some((group, filter.get(1..)?))
}

/// Returns the filter without its `$share/GROUP/` prefix.
pub fn plain_filter(filter: &[u8]) -> &[u8] {
    split_shared_filter(filter).map_or(filter, |(_, filter)| filter)
}
