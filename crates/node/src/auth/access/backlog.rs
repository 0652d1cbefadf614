//! The permissions on the queue of an MQTT shared subscription.
//!
//! Invariant: reading or deleting `mqtt.share/GROUP/FILTER` requires permission to read the filter.
//! Connections, the HTTP API and objects that act for a user, such as shovels, all check access
//! through [`BacklogAuthority`].
//!
//! That queue is the subscription's *backlog*. Without the additional checks, a user could read
//! forbidden topics by consuming from it.

use std::sync::Arc;

use menzil_core::{TopicRights, plain_filter, shared_filter_of_name};
use menzil_model::Name;

use super::authority::Lookup;
use super::{Authority, Identity, PermissionCheck, Right, Subject};
use crate::auth::topic_rules::TopicAccess;
use crate::auth::users::Users;

/// Adds the checks of a shared subscription's filter to a user's authority.
pub(super) struct BacklogAuthority {
    inner: Arc<dyn Authority>,
    topics: Arc<TopicAccess>,
    /// `None` for the owner of the data directory, to whom no topic rules apply.
    user: Option<Name>,
}

impl BacklogAuthority {
    pub(super) fn new(users: &Users, identity: &Identity) -> Self {
        Self {
            inner: Arc::clone(&identity.authority),
            topics: Arc::clone(&users.topic_access),
            user: (!identity.is_data_dir_owner).then(|| identity.name.clone()),
        }
    }

    /// Returns the user's rights under the MQTT topic rules, or `None` if no rules apply.
    pub(super) fn topic_rights(&self) -> Option<TopicRights> {
        self.topics.user_rights(self.user.as_ref()?.as_bytes())
    }

    /// Converts the filter to the binding key against which topic permissions are checked. Returns
    /// `None` if the topic rules refuse the subscription.
    fn permitted_binding_key(&self, subject: Subject<'_>, filter: &[u8]) -> Option<Vec<u8>> {
        // A long filter is truncated in the queue's name, and `#` then stands for the missing part.
        // If only that `#` is left, the real filter may name a `$` topic, which the permission for
        // `#` does not cover.
        let name_ends_with_wildcard = matches!(subject, Subject::Queue([.., b'#'], _));
        let is_filter_unknown = plain_filter(filter) == b"#" && !name_ends_with_wildcard;
        if self
            .topic_rights()
            .is_some_and(|rights| is_filter_unknown || rights.refusal(filter).is_some())
        {
            return None;
        }
        Some(self.topics.permission_key(plain_filter(filter)))
    }

    /// Returns the check of the queue itself, and the exchange and topic checks that a binding with
    /// `key` would need.
    fn required_checks<'a>(
        &'a self,
        check: PermissionCheck<'a>,
        key: &'a [u8],
    ) -> [PermissionCheck<'a>; 3] {
        let exchange = self.topics.exchange.as_bytes();

        let topic = Subject::Topic {
            exchange,
            key,
            right: Right::Read,
        };
        [
            check.subject,
            Subject::exchange(exchange, Right::Read),
            topic,
        ]
        .map(|subject| PermissionCheck { subject, ..check })
    }

    async fn check_or_look_up(&self, check: PermissionCheck<'_>) -> Option<bool> {
        match self.inner.try_check(check) {
            Some(answer) => Some(answer),
            None => self.inner.look_up(check).await,
        }
    }
}

impl Authority for BacklogAuthority {
    fn try_check(&self, check: PermissionCheck<'_>) -> Option<bool> {
        let Some(filter) = guarded_filter(check.subject) else {
            return self.inner.try_check(check);
        };
        let Some(key) = self.permitted_binding_key(check.subject, &filter) else {
            return Some(false);
        };
        for required in self.required_checks(check, &key) {
            if !self.inner.try_check(required)? {
                return Some(false);
            }
        }
        Some(true)
    }

    fn look_up<'a>(&'a self, check: PermissionCheck<'a>) -> Lookup<'a> {
        let Some(filter) = guarded_filter(check.subject) else {
            return self.inner.look_up(check);
        };
        Box::pin(async move {
            let Some(key) = self.permitted_binding_key(check.subject, &filter) else {
                return Some(false);
            };
            for required in self.required_checks(check, &key) {
                if !self.check_or_look_up(required).await? {
                    return Some(false);
                }
            }
            Some(true)
        })
    }

    fn allows_everything(&self, vhost: &[u8]) -> bool {
        let has_rules = self.user.is_some() && self.topics.has_rules();
        !has_rules && self.inner.allows_everything(vhost)
    }

    fn allows_every_topic(&self, vhost: &[u8], exchange: &[u8]) -> bool {
        self.inner.allows_everything(vhost) || self.inner.allows_every_topic(vhost, exchange)
    }
}

/// Returns the filter of the shared subscription whose messages this access would reveal or
/// destroy. Returns `None` for any other access, which needs no additional checks.
pub(super) fn guarded_filter(subject: Subject<'_>) -> Option<Vec<u8>> {
    let Subject::Queue(name, Right::Read | Right::Configure) = subject else {
        return None;
    };
    shared_filter_of_name(name)
}
