//! What a client may publish and subscribe to.
//!
//! Without rules that is everything; but what the server says of itself nobody else may say.

use std::sync::Arc;

use menzil_core::TopicRights;
use menzil_model::Name;
use menzil_mqtt::Permission;
use menzil_mqtt::codec::ReasonCode;

use super::service::Terms;
use crate::access::Identity;

/// The rights of a client that was let in.
#[derive(Debug)]
pub(super) struct Rights {
    identity: Identity,
    /// `None` where there are no rules.
    topics: Option<Arc<TopicRights>>,
}

impl Rights {
    /// What stands in their place until then: nothing is asked before a login.
    pub(super) fn before_login() -> Self {
        Self {
            identity: Identity {
                name: Name::empty(),
                ..Identity::owner()
            },
            topics: None,
        }
    }

    /// Those of that client.
    pub(super) fn of(identity: Identity, client_id: &[u8], terms: &Terms) -> Self {
        let (user, is_anonymous) = (identity.name.as_bytes(), identity.is_anonymous);
        let rules = terms.rules.as_ref();
        let topics = rules.map(|rules| Arc::new(rules.rights_of(client_id, user, is_anonymous)));
        Self { identity, topics }
    }

    /// Whose they are.
    pub(super) fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Its user.
    pub(super) fn user(&self) -> &Name {
        &self.identity.name
    }

    /// For those who send to the client.
    pub(super) fn topics(&self) -> Option<Arc<TopicRights>> {
        self.topics.clone()
    }

    /// Whether the topic is the client's to publish to.
    pub(super) fn may_publish(&self, topic: &[u8]) -> bool {
        !is_of_the_server(topic)
            && self
                .topics
                .as_ref()
                .is_none_or(|topics| topics.may_write(topic))
    }

    /// Whether the client may have that subscription.
    pub(super) fn may_subscribe(&self, filter: &[u8]) -> Permission {
        match self
            .topics
            .as_ref()
            .and_then(|topics| topics.refusal(filter))
        {
            None => Permission::Granted,
            Some(code) => {
                Permission::Denied(ReasonCode::new(code).unwrap_or(ReasonCode::NotAuthorized))
            }
        }
    }
}

/// `$SYS` and what is below it (MQTT 5.0 §4.7.2).
fn is_of_the_server(topic: &[u8]) -> bool {
    let rest = topic.strip_prefix(b"$SYS");
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(b"/"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_the_server_says_of_itself_nobody_else_says() {
        let rights = Rights::before_login();
        for topic in ["$SYS", "$SYS/", "$SYS/broker/uptime"] {
            assert!(!rights.may_publish(topic.as_bytes()), "{topic}");
        }
        for topic in ["$SYSTEM", "$sys/x", "a/$SYS", "a"] {
            assert!(rights.may_publish(topic.as_bytes()), "{topic}");
        }
    }
}
