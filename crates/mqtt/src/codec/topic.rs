//! Topic names and topic filters (§4.7, §4.8.2). Levels are separated by `/` and may be empty.

use super::text::{TEXT_BYTES_MAX, TextPolicy, check_text, check_text_slow, is_plain_ascii};
use super::violation::Rule;

/// The topic a message was published to: at least one character, no wildcard (MQTT-4.7.3-1,
/// MQTT-3.3.2-2), at most 65,535 bytes of UTF-8.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TopicName<'a>(&'a [u8]);

impl<'a> TopicName<'a> {
    /// The empty topic name of a PUBLISH that uses a topic alias (§3.3.2.3.4).
    pub const ALIASED: Self = Self(b"");

    /// Validates a topic name.
    ///
    /// # Errors
    /// The name is empty, exceeds 65,535 bytes, is not valid text, has a wildcard or has too many
    /// levels.
    #[inline]
    pub fn parse(bytes: &'a [u8], policy: TextPolicy, levels_max: u16) -> Result<Self, Rule> {
        // Printable ASCII without wildcards needs no further check of its characters.
        if !is_plain_ascii(bytes) {
            check_text_slow(bytes, policy)?;
            if bytes.iter().any(|byte| is_wildcard(*byte)) {
                return Err(Rule::TopicWildcard);
            }
        }
        if bytes.is_empty() {
            return Err(Rule::TopicEmpty);
        }
        if bytes.len() > TEXT_BYTES_MAX {
            return Err(Rule::TextTooLong);
        }
        if has_too_many_levels(bytes, levels_max) {
            return Err(Rule::TopicLevels);
        }
        Ok(Self(bytes))
    }

    /// Returns the topic name as UTF-8 bytes.
    #[inline]
    pub fn as_bytes(self) -> &'a [u8] {
        self.0
    }

    /// Whether the name is empty because a topic alias replaces it.
    #[inline]
    pub fn is_aliased(self) -> bool {
        self.0.is_empty()
    }
}

/// A topic filter. `$share/GROUP/FILTER` denotes a shared subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TopicFilter<'a> {
    whole: &'a [u8],
    /// The length of the `$share/GROUP/` prefix, or 0.
    prefix_bytes: usize,
}

/// The prefix of a shared subscription (§4.8.2).
const SHARED_PREFIX: &[u8] = b"$share/";

impl<'a> TopicFilter<'a> {
    /// Validates a topic filter.
    ///
    /// # Errors
    /// The filter is empty, exceeds 65,535 bytes, is not valid text or has too many levels; a
    /// wildcard does not fill its level, or `#` is not last (MQTT-4.7.1-1, MQTT-4.7.1-2); or a
    /// shared subscription has an empty group or filter, or a wildcard in its group (MQTT-4.8.2-1,
    /// MQTT-4.8.2-2).
    pub fn parse(whole: &'a [u8], policy: TextPolicy, levels_max: u16) -> Result<Self, Rule> {
        check_text(whole, policy)?;
        if whole.is_empty() {
            return Err(Rule::TopicEmpty);
        }
        if whole.len() > TEXT_BYTES_MAX {
            return Err(Rule::TextTooLong);
        }
        let filter = Self {
            whole,
            prefix_bytes: shared_prefix_bytes(whole)?,
        };
        if has_too_many_levels(filter.levels(), levels_max) {
            return Err(Rule::FilterLevels);
        }
        check_wildcards(filter.levels())?;
        Ok(filter)
    }

    /// Returns the whole filter as the client sent it, in UTF-8.
    #[inline]
    pub fn as_bytes(&self) -> &'a [u8] {
        self.whole
    }

    /// Returns `GROUP`, the share name of a shared subscription, or `None` if the filter is not
    /// shared.
    #[inline]
    pub fn group(&self) -> Option<&'a [u8]> {
        let separator_offset = self.prefix_bytes.checked_sub(1)?;
        self.whole.get(SHARED_PREFIX.len()..separator_offset)
    }

    /// Returns the filter without any `$share/GROUP/` prefix, for matching topic names.
    #[inline]
    pub fn levels(&self) -> &'a [u8] {
        self.whole.get(self.prefix_bytes..).unwrap_or_default()
    }

    /// Whether the filter contains `+` or `#`.
    pub fn has_wildcard(&self) -> bool {
        self.levels().iter().any(|byte| is_wildcard(*byte))
    }
}

/// Returns the length of the `$share/GROUP/` prefix, or 0 if the filter is not shared.
fn shared_prefix_bytes(whole: &[u8]) -> Result<usize, Rule> {
    let Some(rest) = whole.strip_prefix(SHARED_PREFIX) else {
        return Ok(0);
    };
    let group_bytes = rest
        .iter()
        .position(|byte| *byte == b'/')
        .ok_or(Rule::SharedWithoutFilter)?;
    let (group, filter) = rest.split_at_checked(group_bytes).unwrap_or_default();
    if group.is_empty() || group.iter().any(|byte| is_wildcard(*byte)) {
        return Err(Rule::SharedGroup);
    }
    // `filter` still starts with the `/` that ends the share name.
    if filter.len() <= 1 {
        return Err(Rule::SharedWithoutFilter);
    }
    Ok(SHARED_PREFIX.len() + group_bytes + 1)
}

fn check_wildcards(filter: &[u8]) -> Result<(), Rule> {
    let mut follows_multi_level_wildcard = false;
    for level in filter.split(|byte| *byte == b'/') {
        let is_partial_wildcard = level.len() > 1 && level.iter().any(|byte| is_wildcard(*byte));
        if follows_multi_level_wildcard || is_partial_wildcard {
            return Err(Rule::FilterWildcard);
        }
        follows_multi_level_wildcard = level == b"#";
    }
    Ok(())
}

#[inline]
fn is_wildcard(byte: u8) -> bool {
    matches!(byte, b'#' | b'+')
}

/// Whether the topic exceeds `levels_max`. Topics too short to do so are not scanned.
#[inline]
fn has_too_many_levels(bytes: &[u8], levels_max: u16) -> bool {
    let max = usize::from(levels_max);
    bytes.len() >= max && bytes.split(|byte| *byte == b'/').count() > max
}

/// Whether this is the state topic of a mosquitto bridge: `$SYS/broker/connection/ID/state`.
pub fn is_bridge_state(topic: &[u8]) -> bool {
    let rest = topic.strip_prefix(b"$SYS/broker/connection/");
    let id = rest.and_then(|rest| rest.strip_suffix(b"/state"));
    id.is_some_and(|id| !id.contains(&b'/'))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(bytes: &[u8], levels_max: u16) -> Option<Rule> {
        TopicName::parse(bytes, TextPolicy::Plain, levels_max).err()
    }

    fn filter(bytes: &[u8]) -> Result<TopicFilter<'_>, Rule> {
        TopicFilter::parse(bytes, TextPolicy::Plain, 4)
    }

    #[test]
    fn topic_name_must_be_non_empty_without_wildcards() {
        for good in ["a", "/", "//", "/a/", "a b", "$SYS/x", "é/ü", "𪛔"] {
            assert_eq!(name(good.as_bytes(), 9), None, "{good}");
        }
        assert_eq!(name(b"", 9), Some(Rule::TopicEmpty));
        for wild in ["+", "a/#", "a+b", "é/+", "#é"] {
            assert_eq!(
                name(wild.as_bytes(), 9),
                Some(Rule::TopicWildcard),
                "{wild}"
            );
        }
    }

    #[test]
    fn empty_levels_count_towards_the_limit() {
        assert_eq!(name(b"a/b/c", 3), None);
        assert_eq!(name(b"a/b/c", 2), Some(Rule::TopicLevels));
        assert_eq!(name(b"//", 3), None);
        assert_eq!(name(b"//", 2), Some(Rule::TopicLevels));
        assert_eq!(
            filter(b"$share/g/a/b/c/d").map(|parsed| parsed.levels()),
            Ok(&b"a/b/c/d"[..])
        );
        assert_eq!(filter(b"a/b/c/d/#"), Err(Rule::FilterLevels));
    }

    #[test]
    fn wildcard_must_fill_its_level_and_hash_must_be_last() {
        for good in [
            "#", "+", "+/+", "a/+/b", "a/#", "/+", "+/", "a//#", "$SYS/#", "é/#",
        ] {
            assert!(filter(good.as_bytes()).is_ok(), "{good}");
        }
        for bad in [
            "a#", "#/", "#/a", "a+", "+a/b", "##", "++", "a/b#", "é#", "#/é",
        ] {
            assert_eq!(filter(bad.as_bytes()), Err(Rule::FilterWildcard), "{bad}");
        }
        assert_eq!(filter(b""), Err(Rule::TopicEmpty));
    }

    #[test]
    fn a_shared_filter_has_a_group_and_a_filter() {
        let shared = filter(b"$share/g/a/+").unwrap();
        assert_eq!(shared.group(), Some(&b"g"[..]));
        assert_eq!(shared.levels(), b"a/+");
        assert_eq!(shared.as_bytes(), b"$share/g/a/+");
        assert!(shared.has_wildcard());
        assert_eq!(
            filter(b"$share/g//").map(|parsed| parsed.levels()),
            Ok(&b"/"[..])
        );
        for bare in [&b"$share"[..], b"$shared/g/a", b"a/$share/g/a"] {
            assert_eq!(filter(bare).map(|parsed| parsed.group()), Ok(None));
        }
        for bad in [&b"$share/g"[..], b"$share/g/", b"$share/"] {
            assert_eq!(filter(bad), Err(Rule::SharedWithoutFilter), "{bad:?}");
        }
        for bad in [&b"$share//a"[..], b"$share/+/a", b"$share/g#/a"] {
            assert_eq!(filter(bad), Err(Rule::SharedGroup), "{bad:?}");
        }
        assert_eq!(filter(b"$share/g/a#"), Err(Rule::FilterWildcard));
    }
}
