//! What an MQTT client may publish and subscribe to.
//!
//! Both the topic rules and the user's permissions must allow an operation. Only the server
//! publishes to `$SYS`, except for the state topics of bridges.

use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use menzil_core::TopicRights;
use menzil_model::Name;
use menzil_mqtt::Permission;
use menzil_mqtt::codec::{ReasonCode, is_bridge_state};
use menzil_node::access::{Identity, PermissionCache, PermissionCheck, Right};
use menzil_node::driver::Node;
use menzil_node::driver::link::ConnectionHandle;
use menzil_node::sessions::permissions::Permissions;
use menzil_node::sessions::review::forbids_filter;
use menzil_node::slot::close_reason;

use super::Service;

/// An authenticated client's identity, topic rules and permissions.
pub(crate) struct Authorization {
    pub(crate) identity: Arc<Identity>,
    /// `None` if there are no topic rules.
    pub(crate) topics: Option<Arc<TopicRights>>,
    /// `None` where its user may do everything.
    pub(crate) permissions: Option<Box<Permissions>>,
}

impl Authorization {
    /// A placeholder: no permission is checked before the login.
    pub(crate) fn before_login() -> Self {
        Self {
            identity: Arc::new(Identity {
                name: Name::empty(),
                ..Identity::owner()
            }),
            topics: None,
            permissions: None,
        }
    }

    /// Applies the current topic rules and permissions to a client.
    pub(crate) fn of(
        identity: Arc<Identity>,
        client_id: &Bytes,
        service: &Service,
        (node, link): (&Node, &ConnectionHandle),
    ) -> Self {
        let (user, is_anonymous) = match &identity.unverified_name {
            Some(name) => (name.as_bytes(), false),
            None => (identity.name.as_bytes(), identity.is_anonymous),
        };
        let rules = service.reloadable().rules.clone();
        let scope = service.scope.as_bytes();
        let topics = rules.and_then(|rules| rules.rights_of(scope, client_id, user, is_anonymous));
        let now_ms = node.clock.now_ms();
        let guard = link.shard().and_then(|shard| {
            PermissionCache::of(&identity, &shard.name, Some(client_id.clone()), now_ms)
        });
        let translation = node.settings.topic_translation();
        let new = |guard| Permissions::new(guard, service.exchange.clone(), translation, client_id);
        Self {
            identity,
            topics: topics.map(Arc::new),
            permissions: guard.map(new).map(Box::new),
        }
    }

    /// Why the login from that address is no longer valid, if it is not.
    pub(crate) fn revocation(
        &self,
        node: &Node,
        link: &ConnectionHandle,
        from: IpAddr,
    ) -> Option<String> {
        let identity = &self.identity;
        let user = identity.name.as_bytes();
        if let Some(stamp) = identity.stamp
            && let Err(refused) = node.users.still_holds(user, stamp, from)
        {
            return Some(refused.advice().to_owned());
        }
        close_reason(node, link, identity).or_else(|| {
            let ask = PermissionCheck::virtual_host(link.shard()?.name.as_bytes());
            let is_denied = identity.authority.answer(ask) == Some(false);
            is_denied.then(|| "the user's permissions were cleared".to_owned())
        })
    }

    pub(crate) fn user(&self) -> &Name {
        &self.identity.name
    }

    pub(crate) fn guard(&mut self) -> Option<&mut PermissionCache> {
        Some(&mut self.permissions.as_mut()?.guard)
    }

    /// See [`Permissions::may`] and [`forbids_filter`].
    pub(crate) fn is_permitted(&mut self, right: Right, text: &[u8]) -> Option<bool> {
        if forbids_filter(self.topics.as_deref(), right, text) {
            return Some(false);
        }
        self.permissions
            .as_mut()
            .map_or(Some(true), |all| all.may(right, text))
    }

    /// Whether the client may publish to the topic.
    pub(crate) fn may_publish(&mut self, topic: &[u8]) -> bool {
        !is_reserved(topic)
            && (self.permissions.as_mut())
                .is_none_or(|all| all.may(Right::Write, topic) == Some(true))
            && self
                .topics
                .as_ref()
                .is_none_or(|topics| topics.may_write(topic))
    }

    /// The permission that the client lacks for a denied filter or topic.
    pub(crate) fn lacking(&mut self, right: Right, text: &[u8]) -> String {
        let is_permitted =
            (self.permissions.as_mut()).is_none_or(|all| all.may(right, text) == Some(true));
        let is_dynamic = self
            .topics
            .as_ref()
            .is_some_and(|all| all.ordered.is_some());
        match self.permissions.as_mut().filter(|_| !is_permitted) {
            Some(permissions) => permissions.lacking(right),
            None if is_dynamic => format!("{} access in the dynamic security file", right.name()),
            None => format!("{} access in mqtt_topics or mqtt_acl_file", right.name()),
        }
    }

    /// Why [`Self::may_publish`] returned false. May contain client-supplied text.
    pub(crate) fn why_not_publish(&mut self, topic: &[u8]) -> String {
        if is_reserved(topic) {
            return "only the server publishes to $SYS".to_owned();
        }
        match self.topics.as_ref().and_then(|all| all.denying(topic)) {
            Some(filter) => format!(
                "a rule in mqtt_topics or mqtt_acl_file denies {}",
                Name::cut(filter)
            ),
            None => format!("the client needs {}", self.lacking(Right::Write, topic)),
        }
    }

    /// Whether the client may have that subscription.
    pub(crate) fn may_subscribe(&mut self, filter: &[u8]) -> Permission {
        if self.is_permitted(Right::Read, filter) != Some(true) {
            return Permission::Denied(ReasonCode::NotAuthorized);
        }
        let refusal = self.topics.as_ref().and_then(|all| all.refusal(filter));
        refusal.map_or(Permission::Granted, |code| {
            Permission::Denied(ReasonCode::new(code).unwrap_or(ReasonCode::NotAuthorized))
        })
    }
}

/// `$SYS` and what is below it (MQTT 5.0 §4.7.2), except for the state topics of bridges.
fn is_reserved(topic: &[u8]) -> bool {
    let rest = topic.strip_prefix(b"$SYS");
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(b"/")) && !is_bridge_state(topic)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_cannot_publish_to_sys_topics() {
        let mut access = Authorization::before_login();
        for topic in ["$SYS", "$SYS/", "$SYS/broker/uptime"] {
            assert!(!access.may_publish(topic.as_bytes()), "{topic}");
        }
        for topic in ["$SYSTEM", "$sys/x", "a/$SYS", "a"] {
            assert!(access.may_publish(topic.as_bytes()), "{topic}");
        }
    }
}
