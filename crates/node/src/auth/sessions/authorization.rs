//! What an MQTT client may publish and subscribe to.
//!
//! Both the topic rules and the user's permissions must allow an operation. Only the server
//! publishes to `$SYS`, except for the state topics of bridges.
//!
//! *Topic rules* come from `mqtt_topics` and from Mosquitto's ACL and dynamic security files. A
//! client's *topic rights* are the result of applying those rules to that client. *Permissions* are
//! RabbitMQ's configure, write, read and topic permissions.

use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use menzil_base::login::LoginRefused;
use menzil_core::TopicRights;
use menzil_model::{Name, QueueId};
use menzil_mqtt::Permission;
use menzil_mqtt::codec::{ReasonCode, is_bridge_state};

use super::TopicRules;
use super::permissions::Permissions;
use super::review::forbids_filter;
use crate::auth::access::{Identity, PermissionCache, PermissionCheck, Right};
use crate::connections::slot::close_reason;
use crate::driver::Node;
use crate::driver::connection::ConnectionHandle;
use crate::driver::shard_driver::{Batch, FlushList};

/// What the authorization of a client depends on, besides its identity.
pub struct AccessContext<'a> {
    /// `None` if there are no topic rules.
    pub rules: Option<&'a TopicRules>,
    /// The listener's name if it has rules of its own; otherwise empty.
    pub listener_scope: &'a [u8],
    /// The exchange that permissions are checked against.
    pub exchange: Name,
    /// `None` until the client has opened a virtual host.
    pub vhost: Option<&'a Name>,
}

/// An authenticated client's identity, topic rights and permissions.
pub struct Authorization {
    pub identity: Arc<Identity>,
    /// `None` if there are no topic rules.
    pub topic_rights: Option<Arc<TopicRights>>,
    /// The user's permissions. It is `None` if the user has full access.
    pub permissions: Option<Box<Permissions>>,
}

impl Authorization {
    /// Returns a placeholder for a client that has not logged in. It allows everything, which is
    /// safe because no permission is checked before the login.
    pub fn before_login() -> Self {
        Self {
            identity: Arc::new(Identity {
                name: Name::empty(),
                ..Identity::data_dir_owner()
            }),
            topic_rights: None,
            permissions: None,
        }
    }

    /// Applies the current topic rules and permissions to a client.
    pub fn for_client(
        identity: Arc<Identity>,
        client_id: &Bytes,
        context: AccessContext<'_>,
        node: &Node,
    ) -> Self {
        let (user, is_anonymous) = match &identity.unverified_name {
            Some(name) => (name.as_bytes(), false),
            None => (identity.name.as_bytes(), identity.is_anonymous),
        };

        let AccessContext {
            rules,
            listener_scope,
            exchange,
            vhost,
        } = context;
        let topic_rights = rules
            .and_then(|rules| rules.client_rights(listener_scope, client_id, user, is_anonymous));
        let now_ms = node.clock.now_ms();
        let cache = vhost.and_then(|vhost| {
            PermissionCache::for_user(
                &node.users,
                &identity,
                vhost,
                Some(client_id.clone()),
                now_ms,
            )
        });
        let translation = node.settings.topic_translation();
        let permissions =
            cache.map(|cache| Box::new(Permissions::new(cache, exchange, translation, client_id)));
        Self {
            identity,
            topic_rights: topic_rights.map(Arc::new),
            permissions,
        }
    }

    /// Returns the reason why the client's login is no longer valid, or `None` if it is valid.
    pub fn revocation_reason(
        &self,
        node: &Node,
        connection: &ConnectionHandle,
        from: IpAddr,
    ) -> Option<String> {
        let identity = &self.identity;
        let user = identity.name.as_bytes();
        if let Some(fingerprint_at_login) = identity.password_fingerprint
            && let Err(refused) = node.users.still_holds(user, fingerprint_at_login, from)
        {
            return Some(refused.advice().to_owned());
        }
        if let Some(reason) = close_reason(node, connection, identity) {
            return Some(reason.to_string());
        }
        let check = PermissionCheck::virtual_host(connection.shard()?.name.as_bytes());
        let is_denied = identity.authority.try_check(check) == Some(false);
        is_denied.then(|| "the user's permissions were cleared".to_owned())
    }

    pub fn user(&self) -> &Name {
        &self.identity.name
    }

    pub fn permission_cache(&mut self) -> Option<&mut PermissionCache> {
        Some(&mut self.permissions.as_mut()?.cache)
    }

    /// Whether the client may write to a topic or read a filter. Returns `None` until the backend
    /// has been asked. See [`Permissions::check_topic`] and [`forbids_filter`].
    pub fn is_permitted(&mut self, right: Right, topic_or_filter: &[u8]) -> Option<bool> {
        if forbids_filter(self.topic_rights.as_deref(), right, topic_or_filter) {
            return Some(false);
        }
        self.permissions.as_mut().map_or(Some(true), |permissions| {
            permissions.check_topic(right, topic_or_filter)
        })
    }

    /// Applies the known permissions to a session's subscriptions and will message. Queued messages
    /// that the client may no longer read are kept until a remote backend has answered for every
    /// filter and has confirmed its denials.
    ///
    /// If `only_suspends` is true, denials take effect, but no suspended subscription is resumed.
    pub fn review_session(
        &mut self,
        session: QueueId,
        only_suspends: bool,
        batch: &mut Batch<'_>,
        flush_list: &mut FlushList,
    ) {
        let is_remote = self.permissions.is_some() && !self.identity.authority.is_local();
        let mut denied = Vec::new();
        let mut has_all_answers = true;
        let mut check_permission = |right: Right, topic_or_filter: &[u8]| {
            let answer = match self.is_permitted(right, topic_or_filter) {
                // An unknown answer leaves the subscription as it is.
                Some(true) if only_suspends => None,
                answer => answer,
            };
            if is_remote && right == Right::Read {
                has_all_answers &= answer.is_some();
                if answer == Some(false) {
                    denied.push(Bytes::copy_from_slice(topic_or_filter));
                }
            }
            answer
        };
        // Keep forbidden messages during the review. This is switched off again below, once the
        // denials are confirmed.
        batch.defer_discards(session, true, flush_list);
        batch.review_permissions(session, &mut check_permission, flush_list);
        let has_permitted_filter = batch.shard().has_permitted_filter(session);
        if !has_all_answers {
            return;
        }

        let may_discard = match self.permission_cache() {
            Some(cache) => cache.confirm_denials(denied, has_permitted_filter),
            None => true,
        };
        if may_discard {
            batch.defer_discards(session, false, flush_list);
        }
    }

    /// Replaces the authorization of a connection. See
    /// [`PermissionCache::inherit_review_deadline`].
    pub fn replace(&mut self, mut new: Self) {
        if let Some(cache) = new.permission_cache()
            && let Some(replaced) = self.permission_cache()
        {
            cache.inherit_review_deadline(replaced);
        }
        *self = new;
    }

    /// Asks the backend whatever [`Self::is_permitted`] needs for an answer.
    pub async fn look_up(
        &mut self,
        right: Right,
        topic_or_filter: &[u8],
    ) -> Result<(), LoginRefused> {
        // One operation can need several permissions, so several lookups may be needed.
        while self.is_permitted(right, topic_or_filter).is_none()
            && let Some(cache) = self.permission_cache()
        {
            cache.look_up().await?;
        }
        Ok(())
    }

    /// Whether the client may publish to the topic.
    pub fn may_publish(&mut self, topic: &[u8]) -> bool {
        !is_reserved(topic)
            && self.permissions.as_mut().is_none_or(|permissions| {
                permissions.check_topic(Right::Write, topic) == Some(true)
            })
            && self
                .topic_rights
                .as_ref()
                .is_none_or(|topic_rights| topic_rights.may_write(topic))
    }

    /// The permission that the client lacks for a denied filter or topic.
    pub fn missing_permission(&mut self, right: Right, topic_or_filter: &[u8]) -> String {
        if let Some(permissions) = &mut self.permissions
            && permissions.check_topic(right, topic_or_filter) != Some(true)
        {
            return permissions.missing_permission(right);
        }
        // Only the dynamic security file produces ordered rules.
        let uses_dynamic_security = self
            .topic_rights
            .as_ref()
            .is_some_and(|topic_rights| topic_rights.ordered.is_some());
        if uses_dynamic_security {
            format!("{} access in the dynamic security file", right.name())
        } else {
            format!("{} access in mqtt_topics or mqtt_acl_file", right.name())
        }
    }

    /// Why [`Self::may_publish`] returned false. May contain client-supplied text.
    pub fn publish_denial_reason(&mut self, topic: &[u8]) -> String {
        if is_reserved(topic) {
            return "only the server publishes to $SYS".to_owned();
        }
        match self
            .topic_rights
            .as_ref()
            .and_then(|topic_rights| topic_rights.denying(topic))
        {
            Some(filter) => format!(
                "a rule in mqtt_topics or mqtt_acl_file denies {}",
                Name::truncated_from(filter)
            ),
            None => format!(
                "the client needs {}",
                self.missing_permission(Right::Write, topic)
            ),
        }
    }

    /// Whether the client may have that subscription.
    pub fn may_subscribe(&mut self, filter: &[u8]) -> Permission {
        if self.is_permitted(Right::Read, filter) != Some(true) {
            return Permission::Denied(ReasonCode::NotAuthorized);
        }
        if let Some(cache) = self.permission_cache() {
            // The messages of the new subscription wait until earlier denials are confirmed.
            cache.expedite_recheck();
        }
        let refusal = self
            .topic_rights
            .as_ref()
            .and_then(|topic_rights| topic_rights.refusal(filter));
        refusal.map_or(Permission::Granted, |code| {
            Permission::Denied(ReasonCode::new(code).unwrap_or(ReasonCode::NotAuthorized))
        })
    }
}

/// Whether only the server may publish to the topic. That applies to `$SYS` and the topics below it
/// (MQTT 5.0 §4.7.2), except for the state topics of bridges.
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
