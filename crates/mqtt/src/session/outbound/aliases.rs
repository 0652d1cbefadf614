//! Topic aliases that the server sets (§3.3.2.3.4), with least-recently-used eviction.

/// The aliases of one connection.
#[derive(Debug)]
pub(super) struct Aliases {
    /// The lower of the client's and the server's alias limit; never 0.
    pub(super) max: u16,
    /// Each topic with its alias, ordered from the least to the most recently used.
    mappings: Vec<(Box<[u8]>, u16)>,
}

/// The result of looking up a topic's alias.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Alias {
    /// A new mapping: the packet must carry both the topic and the alias.
    New(u16),
    /// The client already knows the alias, so the topic can be omitted.
    Known(u16),
}

impl Aliases {
    pub(super) fn new(max: u16) -> Self {
        Self {
            max,
            mappings: Vec::new(),
        }
    }

    /// Finds or assigns an alias. Returns `None` if the topic is too short to benefit or too long.
    pub(super) fn get_or_assign(&mut self, topic: &[u8]) -> Option<Alias> {
        if topic.len() <= ALIAS_BYTES || topic.len() > TOPIC_BYTES_MAX {
            return None;
        }
        let found = self
            .mappings
            .iter()
            .position(|(mapped_topic, _)| **mapped_topic == *topic);
        if let Some(index) = found {
            let (mapped_topic, number) = self.mappings.remove(index);
            self.mappings.push((mapped_topic, number));
            return Some(Alias::Known(number));
        }
        let number = if self.mappings.len() < usize::from(self.max) {
            u16::try_from(self.mappings.len() + 1).ok()?
        } else {
            let (_, evicted) = self.mappings.remove(0);
            evicted
        };
        self.mappings.push((topic.into(), number));
        Some(Alias::New(number))
    }

    /// Removes the newest mapping, for `topic`, because its packet was not sent. Losing the alias's
    /// previous mapping is harmless.
    pub(super) fn remove_newest(&mut self, topic: &[u8]) {
        if let Some((mapped_topic, _)) = self.mappings.last_mut()
            && **mapped_topic == *topic
        {
            // The alias number stays allocated, and the empty name matches no topic.
            *mapped_topic = Box::default();
        }
    }
}

/// The encoded size of the Topic Alias property.
const ALIAS_BYTES: usize = 3;
/// Longer topics get no alias, which bounds memory use.
const TOPIC_BYTES_MAX: usize = 1024;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn least_recently_used_alias_is_evicted() {
        let mut aliases = Aliases::new(2);
        assert_eq!(aliases.get_or_assign(b"t/one"), Some(Alias::New(1)));
        assert_eq!(aliases.get_or_assign(b"t/two"), Some(Alias::New(2)));
        assert_eq!(aliases.get_or_assign(b"t/one"), Some(Alias::Known(1)));
        assert_eq!(aliases.get_or_assign(b"t/three"), Some(Alias::New(2)));
        assert_eq!(aliases.get_or_assign(b"t/two"), Some(Alias::New(1)));
        assert_eq!(aliases.get_or_assign(b"t/three"), Some(Alias::Known(2)));
        assert_eq!(aliases.get_or_assign(b"abc"), None);
    }

    #[test]
    fn unsent_alias_is_assigned_again() {
        let mut aliases = Aliases::new(1);
        assert_eq!(aliases.get_or_assign(b"t/one"), Some(Alias::New(1)));
        aliases.remove_newest(b"t/one");
        assert_eq!(aliases.get_or_assign(b"t/one"), Some(Alias::New(1)));
        assert_eq!(aliases.get_or_assign(b"t/one"), Some(Alias::Known(1)));
    }
}
