//! Topic aliases that the client sets (§3.3.2.3.4). They end with the connection.

use crate::codec::{Property, PropertyId, Publish, ReasonCode};
use crate::session::fault::Fault;

/// The client's mapping from topic alias to topic name.
#[derive(Debug, Default)]
pub(super) struct TopicAliases {
    /// The topic names, indexed by alias. An empty name marks an alias that is not set.
    topics: Vec<Box<[u8]>>,
}

impl TopicAliases {
    /// Returns the table size: the highest alias set plus one, or 0.
    pub(super) fn len(&self) -> usize {
        self.topics.len()
    }

    /// Returns the topic of a PUBLISH, setting or resolving its topic alias.
    ///
    /// # Errors
    /// The alias exceeds the server's maximum (MQTT-3.3.2-9), or has not been set.
    #[inline]
    pub(super) fn resolve<'a>(
        &'a mut self,
        publish: &Publish<'a>,
        max: u16,
    ) -> Result<&'a [u8], Fault> {
        let topic = publish.topic;
        let Some(Property::Short(_, alias)) = publish.properties.find(PropertyId::TopicAlias)
        else {
            return Ok(topic.as_bytes());
        };
        if topic.is_aliased() {
            return self.topic(alias, max);
        }
        self.set(alias, topic.as_bytes(), max)?;
        Ok(topic.as_bytes())
    }

    /// Returns each alias that is set, with its topic.
    pub(super) fn mappings(&self) -> Vec<(u16, Box<[u8]>)> {
        (0..=u16::MAX)
            .zip(self.topics.iter().cloned())
            .filter(|(_, topic)| !topic.is_empty())
            .collect()
    }

    /// Maps the alias to the topic.
    pub(super) fn set(&mut self, alias: u16, topic: &[u8], max: u16) -> Result<(), Fault> {
        check_alias_range(alias, max)?;
        let index = usize::from(alias);
        if self.topics.len() <= index {
            self.topics.resize_with(index + 1, Box::default);
        }
        if let Some(target) = self.topics.get_mut(index)
            && **target != *topic
        {
            *target = topic.into();
        }
        Ok(())
    }

    /// Resolves an alias. An unknown alias is a protocol error (§3.3.2.3.4).
    fn topic(&self, alias: u16, max: u16) -> Result<&[u8], Fault> {
        check_alias_range(alias, max)?;
        match self.topics.get(usize::from(alias)) {
            Some(topic) if !topic.is_empty() => Ok(topic),
            _ => Err(Fault::protocol("PUBLISH: unknown topic alias [§3.3.2.3.4]")),
        }
    }
}

fn check_alias_range(alias: u16, max: u16) -> Result<(), Fault> {
    if alias == 0 || alias > max {
        let text =
            format!("PUBLISH: topic alias {alias} exceeds the maximum of {max} [MQTT-3.3.2-9]");
        return Err(Fault::new(ReasonCode::TopicAliasInvalid, &text));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reason<T>(result: Result<T, Fault>) -> Option<ReasonCode> {
        result.err().map(|fault| fault.reason)
    }

    #[test]
    fn alias_resolves_to_its_latest_topic() {
        let mut aliases = TopicAliases::default();
        assert_eq!(reason(aliases.topic(1, 2)), Some(ReasonCode::ProtocolError));
        aliases.set(2, b"a", 2).unwrap();
        aliases.set(1, b"b", 2).unwrap();
        assert_eq!(aliases.topic(2, 2), Ok(&b"a"[..]));
        aliases.set(2, b"c", 2).unwrap();
        assert_eq!(aliases.topic(2, 2), Ok(&b"c"[..]));
        for wrong in [0, 3, u16::MAX] {
            let invalid = Some(ReasonCode::TopicAliasInvalid);
            assert_eq!(reason(aliases.set(wrong, b"a", 2)), invalid);
            assert_eq!(reason(aliases.topic(wrong, 2)), invalid);
        }
    }
}
