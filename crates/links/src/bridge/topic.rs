//! The `topic` lines of an MQTT bridge, which select the messages to forward and rename their
//! topics. The syntax is Mosquitto's: `PATTERN [out|in|both [QOS [LOCAL-PREFIX REMOTE-PREFIX]]]`.

use menzil_mqtt::codec::{Qos, TextPolicy, TopicFilter};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Direction {
    /// From this broker to the remote one.
    Out,
    /// From the remote broker to this one.
    In,
}

/// One direction of a line.
#[derive(Clone, PartialEq)]
pub(super) struct Route {
    pub(super) direction: Direction,
    /// Whether the line's direction is `both`, so that it also has a route in the other direction.
    pub(super) is_two_way: bool,
    pub(super) qos: Qos,
    /// The topic filter, including the source's prefix.
    pub(super) filter: String,
    /// The length of `$share/GROUP/` in the filter.
    share_bytes: usize,
    /// The length of the source's prefix in the filter.
    source_prefix_bytes: usize,
    /// The destination's prefix, which replaces that of the source.
    destination_prefix: String,
}

impl Route {
    /// Parses a line into one route, or into two for the direction `both`.
    pub(super) fn parse(line: &str) -> Result<Vec<Self>, String> {
        let invalid = |reason: &str| {
            format!(
                "{line:?}: {reason}; write PATTERN [out|in|both [QOS [LOCAL-PREFIX REMOTE-PREFIX]]]"
            )
        };
        let mut words = split_words(line).into_iter();
        let pattern = words.next().unwrap_or_default();
        let single_direction = match words.next().map(str::to_ascii_lowercase).as_deref() {
            None | Some("out") => Some(Direction::Out),
            Some("in") => Some(Direction::In),
            Some("both") => None,
            Some(_) => return Err(invalid("the direction is unknown")),
        };
        let qos = words
            .next()
            .unwrap_or("0")
            .parse()
            .ok()
            .and_then(Qos::new)
            .ok_or_else(|| invalid("the QoS must be 0, 1 or 2"))?;
        let local_prefix = words.next().unwrap_or_default();
        let remote_prefix = words.next().unwrap_or_default();

        let route = |direction, prefix: &str, destination_prefix: &str| {
            let filter = format!("{prefix}{pattern}");
            let parsed = TopicFilter::parse(filter.as_bytes(), TextPolicy::default(), u16::MAX);
            let parsed = match parsed {
                Ok(parsed) if !prefix.contains(['+', '#']) => parsed,
                _ => return Err(invalid(&format!("{filter:?} is not a topic filter"))),
            };
            Ok(Self {
                direction,
                is_two_way: single_direction.is_none(),
                qos,
                share_bytes: filter.len() - parsed.levels().len(),
                filter,
                source_prefix_bytes: prefix.len(),
                destination_prefix: destination_prefix.to_owned(),
            })
        };

        // Both directions are built first, so that both prefixes are validated.
        let mut routes = vec![
            route(Direction::Out, local_prefix, remote_prefix)?,
            route(Direction::In, remote_prefix, local_prefix)?,
        ];
        routes
            .retain(|route| single_direction.is_none_or(|direction| direction == route.direction));
        Ok(routes)
    }

    /// The filter with the destination's prefix.
    pub(super) fn destination_filter(&self) -> String {
        let pattern = self
            .filter
            .get(self.source_prefix_bytes..)
            .unwrap_or_default();
        format!("{}{pattern}", self.destination_prefix)
    }

    fn matches(&self, topic: &[u8]) -> bool {
        let filter = self.filter.as_bytes().get(self.share_bytes..);
        menzil_core::matches(filter.unwrap_or_default(), topic)
    }

    /// Whether the route changes topics. Mosquitto applies no prefixes to a shared subscription.
    fn is_remapping(&self) -> bool {
        self.share_bytes == 0
            && (self.source_prefix_bytes > 0 || !self.destination_prefix.is_empty())
    }
}

/// Returns the topic under which a message is forwarded, or `None` if no route matches. The first
/// matching route that has a prefix renames the topic.
pub(super) fn map_topic<'a>(
    routes: impl Iterator<Item = &'a Route>,
    topic: &[u8],
) -> Option<Vec<u8>> {
    let mut matching = routes.filter(|route| route.matches(topic)).peekable();
    matching.peek()?;
    let Some(route) = matching.find(|route| route.is_remapping()) else {
        return Some(topic.to_vec());
    };
    // `a/#` also matches `a`, which is shorter than the prefix `a/`.
    let rest = topic.get(route.source_prefix_bytes..).unwrap_or(topic);
    Some([route.destination_prefix.as_bytes(), rest].concat())
}

/// Splits a line into words, each of which may be in double quotes. From the third word on, a `#`
/// begins a comment. Earlier, it is a wildcard of the pattern.
fn split_words(line: &str) -> Vec<&str> {
    let mut words = Vec::new();
    let mut rest = line.trim_start();
    while !rest.is_empty() {
        let is_comment = words.len() >= 2 && rest.starts_with('#');
        if is_comment {
            break;
        }
        let quoted = rest.strip_prefix('"').and_then(|rest| rest.split_once('"'));
        let (word, after) = quoted
            .or_else(|| rest.split_once(char::is_whitespace))
            .unwrap_or((rest, ""));
        words.push(word);
        rest = after.trim_start();
    }
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn topics_are_mapped_as_in_mosquitto() {
        for (lines, local, remote) in [
            ("# both", "a/b", "a/b"),
            ("+/t both 1 site/ hub/east/", "site/1/t", "hub/east/1/t"),
            (r#"# both 2 "" east/ # a comment"#, "a", "east/a"),
            (r#""" both 0 here there"#, "here", "there"),
            (r#""with space/#" both"#, "with space/a", "with space/a"),
            ("# both\n# both 1 a/ b/", "a/1", "b/1"),
            ("$share/group/a/# both", "a/1", "a/1"),
        ] {
            let routes = lines.lines().flat_map(|line| Route::parse(line).unwrap());
            let (out, into): (Vec<_>, Vec<_>) =
                routes.partition(|route| route.direction == Direction::Out);
            let mapped = [(out, local), (into, remote)]
                .map(|(routes, topic)| map_topic(routes.iter(), topic.as_bytes()).unwrap());
            assert_eq!(mapped, [remote.as_bytes(), local.as_bytes()], "{lines}");
        }
        for line in ["", "a/#/b", "a sideways", "a in 3", "a in 1 x/+/ y/"] {
            assert!(Route::parse(line).is_err(), "{line}");
        }
    }
}
