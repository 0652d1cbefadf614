//! The stable name of an alert. A key that is cut at a colon names all alerts below it.
//!
//! ```text
//! vhost:VHOST:collection:COLLECTION:ALERT:TOPIC
//! vhost:VHOST:TYPE:OBJECT:KIND
//! node:NODE:KIND:OBJECT
//! cluster:KIND:OBJECT
//! ```

use base64ct::{Base64UrlUnpadded, Encoding as _};
use menzil_model::Name;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

/// The remaining characters need no quotes in a shell.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'/')
    .remove(b'@');
pub(super) const PARTS_MAX: usize = 6;
const OBJECT_TYPES: [&str; 6] = [
    "queue",
    "exchange",
    "collection",
    "mqtt_session",
    "mqtt_topic",
    "other",
];

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Key(String);

/// What an alert belongs to. This decides which node of a cluster reports it.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Scope {
    Vhost(String),
    Node(String),
    Cluster,
}

impl Key {
    pub(crate) fn new(parts: &[impl AsRef<str>]) -> Self {
        let encode = |part: &str| {
            if part.len() > Name::BYTES_MAX {
                return digest(part);
            }
            utf8_percent_encode(part, ESCAPED).to_string()
        };
        let parts: Vec<_> = parts.iter().map(|part| encode(part.as_ref())).collect();
        Self(parts.join(":"))
    }

    /// Parses a key that a user has given. Returns `None` if it can cover no alert.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let parts = Self(text.to_owned()).parts();
        let is_valid = match parts.as_slice() {
            [scope, _, object_type, ..] if scope == "vhost" => {
                OBJECT_TYPES.contains(&object_type.as_str())
            }
            [scope, _, ..] if scope == "vhost" || scope == "node" => true,
            [scope, ..] => scope == "cluster",
            [] => false,
        };
        (is_valid && parts.len() <= PARTS_MAX).then(|| Self::new(&parts))
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }

    pub(crate) fn parts(&self) -> Vec<String> {
        let decode = |part| percent_decode_str(part).decode_utf8_lossy().into_owned();
        self.0.split(':').map(decode).collect()
    }

    pub(crate) fn scope(&self) -> Scope {
        match self.parts().as_slice() {
            [scope, name, ..] if scope == "vhost" => Scope::Vhost(name.clone()),
            [scope, name, ..] if scope == "node" => Scope::Node(name.clone()),
            _ => Scope::Cluster,
        }
    }

    /// The keys that cover this one, including itself.
    pub(super) fn prefixes(&self) -> impl Iterator<Item = &str> {
        self.0
            .match_indices(':')
            .filter_map(|(end, _)| self.0.get(..end))
            .chain([self.as_str()])
    }

    /// The name of this key's entry in the catalog, where the key itself could be too long.
    pub(super) fn catalog_name(&self) -> Name {
        Name::truncated_from(digest(&self.0).as_bytes())
    }
}

pub(super) fn digest(text: &str) -> String {
    Base64UrlUnpadded::encode_string(&Sha256::digest(text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_covers_only_whole_parts() {
        let queue = Key::new(&["vhost", "/", "queue", "a"]);
        let alert = |name| Key::new(&["vhost", "/", "queue", name, "queue_full"]);
        let covers = |key: &Key| key.prefixes().any(|prefix| prefix == queue.as_str());
        assert!(covers(&alert("a")));
        assert!(!covers(&alert("ab")));
        assert!(!covers(&alert("a:b")));
    }

    #[test]
    fn a_printed_key_parses_to_itself() {
        for topic in ["a/b", "", "%41: ü", &"x".repeat(1000)] {
            let key = Key::new(&["vhost", "/", "collection", "c", "warm", topic]);
            assert_eq!(Key::parse(key.as_str()), Some(key));
        }
        for text in ["", "warm", "vhost", "vhost:/:queues:a"] {
            assert_eq!(Key::parse(text), None);
        }
    }
}
