//! An owner's access to MQTT topics.

use menzil_core::{Inclusion, Right, Subject, TopicRights};
use menzil_model::Escaped;

use super::{Denial, Owner};

/// Matches the names that do not begin with `mqtt.share/`. Such a name is shorter than that prefix,
/// or differs from it at some position. The cases are listed because [`Inclusion`] does not support
/// look-ahead.
const NON_SHARED_QUEUE_PATTERN: &[u8] =
    b"^(.{0,10}$|[^m]|.[^q]|.{2}[^t]|.{3}[^t]|.{4}[^.]|.{5}[^s]|.{6}[^h]|\
                              .{7}[^a]|.{8}[^r]|.{9}[^e]|.{10}[^/])";

impl Owner {
    /// Checks the topic rules and the permissions for a topic name or a topic filter.
    pub fn check_read_topic(&self, vhost: &[u8], topic: &[u8]) -> Result<(), Denial> {
        if self
            .topic_rights()
            .is_none_or(|rights| rights.may_read(topic))
            && self.may_bind_topic(vhost, topic)?
        {
            return Ok(());
        }
        Err(self.denial(format_args!(
            "may not read the topic filter '{}': narrow it, or extend the user's permissions, \
             topic permissions or topic rules",
            Escaped(topic)
        )))
    }

    /// Checks that the user may read every topic, if the pattern can match the queue of a shared
    /// subscription.
    pub fn check_reads_all_backlogs(&self, vhost: &[u8], pattern: &[u8]) -> Result<(), Denial> {
        // No topic rule covers every topic, because `#` leaves out those that begin with `$`.
        let reads_all_topics = self.topic_rights().is_none() && self.may_bind_topic(vhost, b"#")?;
        if reads_all_topics
            || matches!(
                Inclusion::check(pattern, NON_SHARED_QUEUE_PATTERN),
                Inclusion::Complete
            )
        {
            return Ok(());
        }
        Err(self.denial(
            "is restricted to some MQTT topics by permissions, topic permissions or topic rules, and \
             the pattern can match the queue of a shared subscription (mqtt.share/...): begin it \
             with ^ and another prefix, or ask an administrator",
        ))
    }

    /// Whether topic permissions or topic rules keep the user from reading some MQTT topic.
    pub fn has_topic_restrictions(&self, vhost: &[u8]) -> bool {
        let every_topic = Subject::Topic {
            exchange: self.users.topic_access.exchange.as_bytes(),
            key: b"#",
            right: Right::Read,
        };
        self.topic_rights().is_some() || self.check(vhost, every_topic).is_err()
    }

    fn may_bind_topic(&self, vhost: &[u8], topic: &[u8]) -> Result<bool, Denial> {
        let topics = &self.users.topic_access;
        match self.check_can_bind(
            vhost,
            topics.exchange.as_bytes(),
            &topics.permission_key(topic),
        ) {
            Err(Denial::Refused(_)) => Ok(false),
            Err(Denial::Unreachable) => Err(Denial::Unreachable),
            Ok(()) => Ok(true),
        }
    }

    fn topic_rights(&self) -> Option<&TopicRights> {
        self.topic_rights
            .get_or_init(|| self.authority.topic_rights())
            .as_ref()
    }
}
