//! What a client may publish and subscribe to.
//!
//! Both rules and permissions have to allow it; and what the server says of itself
//! nobody else may say.

use std::sync::Arc;

use menzil_core::TopicRights;
use menzil_model::Name;
use menzil_mqtt::Permission;
use menzil_mqtt::codec::ReasonCode;
use menzil_node::access::{Guard, Identity, Right};
use menzil_node::sessions::permissions::Permissions;

use super::service::Reloadable;

/// The rights of a client that was let in.
pub(super) struct Authorization {
    identity: Identity,
    /// `None` where there are no rules.
    topics: Option<Arc<TopicRights>>,
    /// `None` where its user may do everything.
    pub(super) permissions: Option<Box<Permissions>>,
}

impl Authorization {
    /// What stands in their place until then: nothing is asked before a login.
    pub(super) fn before_login() -> Self {
        Self {
            identity: Identity {
                name: Name::empty(),
                ..Identity::owner()
            },
            topics: None,
            permissions: None,
        }
    }

    /// Those of that client.
    pub(super) fn of(identity: Identity, client_id: &[u8], reloadable: &Reloadable) -> Self {
        let (user, is_anonymous) = (identity.name.as_bytes(), identity.is_anonymous);
        let rules = reloadable.rules.as_ref();
        let topics = rules.map(|rules| Arc::new(rules.rights_of(client_id, user, is_anonymous)));
        Self {
            identity,
            topics,
            permissions: None,
        }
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

    pub(super) fn guard(&mut self) -> Option<&mut Guard> {
        Some(&mut self.permissions.as_mut()?.guard)
    }

    /// See [`Permissions::may`].
    pub(super) fn is_permitted(&mut self, right: Right, text: &[u8]) -> Option<bool> {
        self.permissions
            .as_mut()
            .map_or(Some(true), |all| all.may(right, text))
    }

    /// Whether the topic is the client's to publish to.
    pub(super) fn may_publish(&mut self, topic: &[u8]) -> bool {
        !is_of_the_server(topic)
            && self.is_permitted(Right::Write, topic) == Some(true)
            && self
                .topics
                .as_ref()
                .is_none_or(|topics| topics.may_write(topic))
    }

    /// What the client would need to read that filter, or write that topic, which was denied.
    pub(super) fn lacking(&mut self, right: Right, text: &[u8]) -> String {
        let is_permitted = self.is_permitted(right, text) == Some(true);
        match self.permissions.as_mut().filter(|_| !is_permitted) {
            Some(permissions) => permissions.lacking(right),
            None => format!(
                "{} by the rules of mqtt_topics or mqtt_acl_file",
                right.name()
            ),
        }
    }

    /// Why [`Self::may_publish`] said no. It may hold text that the client chose.
    pub(super) fn why_not_publish(&mut self, topic: &[u8]) -> String {
        if is_of_the_server(topic) {
            return "only the server publishes to $SYS".to_owned();
        }
        match self.topics.as_ref().and_then(|all| all.denying(topic)) {
            Some(filter) => format!(
                "a rule of mqtt_topics or mqtt_acl_file denies {}",
                Name::cut(filter)
            ),
            None => format!("it needs {}", self.lacking(Right::Write, topic)),
        }
    }

    /// Whether the client may have that subscription.
    pub(super) fn may_subscribe(&mut self, filter: &[u8]) -> Permission {
        if self.is_permitted(Right::Read, filter) != Some(true) {
            return Permission::Denied(ReasonCode::NotAuthorized);
        }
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
        let mut authorization = Authorization::before_login();
        for topic in ["$SYS", "$SYS/", "$SYS/broker/uptime"] {
            assert!(!authorization.may_publish(topic.as_bytes()), "{topic}");
        }
        for topic in ["$SYSTEM", "$sys/x", "a/$SYS", "a"] {
            assert!(authorization.may_publish(topic.as_bytes()), "{topic}");
        }
    }
}
