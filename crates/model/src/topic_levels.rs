//! Patterns that give names to the levels of a topic or a routing key. For example, the pattern
//! `site/{site}/{device}` extracts `site = a` and `device = b` from the topic `site/a/b`.

use std::str::FromStr;

/// The maximum length of a pattern.
const PATTERN_BYTES_MAX: usize = 255;

/// The names that a level cannot have. Extracted levels appear beside these built-in keys in stored
/// documents, time series and metrics.
const RESERVED: [&str; 13] = [
    "avg",
    "collection",
    "count",
    "encoding",
    "field",
    "last",
    "max",
    "min",
    "payload",
    "time",
    "topic",
    "value",
    "vhost",
];

/// A pattern such as `site/{site}/{device}`. Without a `/`, its levels are separated by dots.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicLevels(Vec<Level>);

#[derive(Clone, Debug, PartialEq, Eq)]
enum Level {
    Literal(String),
    Any,
    Named(String),
}

impl TopicLevels {
    /// Returns the names of the pattern's named levels, in order.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.0.iter().filter_map(|level| match level {
            Level::Named(name) => Some(name.as_str()),
            Level::Literal(_) | Level::Any => None,
        })
    }

    /// Whether the pattern can extract a named level from some topic that matches the MQTT filter.
    pub fn can_extract_from(&self, filter: &str) -> bool {
        let mut has_name = false;
        for (filter_level, level) in filter.split('/').zip(&self.0) {
            match level {
                // `#` matches all remaining levels, and every pattern has at least one named level.
                _ if filter_level == "#" => return true,
                Level::Literal(literal) if filter_level != "+" && literal != filter_level => {
                    return false;
                }
                Level::Named(_) => has_name = true,
                Level::Literal(_) | Level::Any => {}
            }
        }
        has_name
    }

    /// Returns the name and value of each named level in a topic. The result is empty if the topic
    /// differs from the pattern in a literal level.
    pub fn extract<'a>(&'a self, topic: &'a str, separator: char) -> Vec<(&'a str, &'a str)> {
        let mut named = Vec::new();
        for (level, value) in self.0.iter().zip(topic.split(separator)) {
            match level {
                Level::Literal(literal) if literal != value => return Vec::new(),
                Level::Named(name) => named.push((name.as_str(), value)),
                Level::Literal(_) | Level::Any => {}
            }
        }
        named
    }
}

impl FromStr for TopicLevels {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let separator = if text.contains('/') { '/' } else { '.' };
        let levels = Self(
            text.split(separator)
                .map(Level::parse)
                .collect::<Result<_, _>>()?,
        );
        let names: Vec<_> = levels.names().collect();
        if names.is_empty() || text.len() > PATTERN_BYTES_MAX {
            return Err(
                "write up to 255 bytes that name levels, as in site/{site}/{device}".into(),
            );
        }
        for name in &names {
            let uses = names.iter().filter(|other| *other == name).count();
            if uses > 1 {
                return Err(format!("two levels are named {name}: rename one"));
            }
        }
        Ok(levels)
    }
}

impl Level {
    fn parse(text: &str) -> Result<Self, String> {
        let name = text
            .strip_prefix('{')
            .and_then(|rest| rest.strip_suffix('}'));
        match name {
            Some(name) if RESERVED.contains(&name) => Err(format!(
                "a level cannot be named {name}: use a name other than {}",
                RESERVED.join(", ")
            )),
            Some(name) if is_identifier(name) => Ok(Self::Named(name.to_owned())),
            _ if text.contains(['{', '}']) => Err(format!(
                "the level {text:?} is not valid: a name in braces must fill its level, begin with \
                 a letter, and have only ASCII letters, digits and `_`"
            )),
            _ if ["+", "*", "#"].contains(&text) => Ok(Self::Any),
            _ => Ok(Self::Literal(text.to_owned())),
        }
    }
}

fn is_identifier(name: &str) -> bool {
    let starts_with_letter = name.starts_with(|first: char| first.is_ascii_alphabetic());
    starts_with_letter
        && name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn levels_are_named_by_position() {
        let levels: TopicLevels = "site/{site}/+/{device}".parse().unwrap();
        let both = [("site", "s1"), ("device", "d")];
        assert_eq!(levels.extract("site/s1/x/d/more", '/'), both);
        assert_eq!(levels.extract("site.s1.x.d", '.'), both);
        assert_eq!(levels.extract("site/s1", '/'), [("site", "s1")]);
        assert_eq!(levels.extract("other/s1/x/d", '/'), []);
        for (filter, expected) in [("#", true), ("+/a", true), ("site", false), ("z/#", false)] {
            assert_eq!(levels.can_extract_from(filter), expected, "{filter}");
        }
        for text in [
            "a/b", "{a}/{a}", "a/x{b}", "{time}", "{_id}", "a/{}", "{a-b}",
        ] {
            assert!(text.parse::<TopicLevels>().is_err(), "{text}");
        }
    }
}
