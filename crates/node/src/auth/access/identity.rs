//! An authenticated user: the result of a login, whichever backend accepted it.

use std::fmt;
use std::sync::Arc;

use menzil_base::clock::Clock;
use menzil_model::Name;

use super::backlog::{BacklogAuthority, guarded_filter};
use super::internal::FullAccess;
use super::{Authority, PermissionCheck};
use crate::auth::users::PasswordFingerprint;
use crate::auth::users::Tags;
use crate::auth::users::Users;

/// An authenticated user. Cheap to clone.
#[derive(Clone)]
pub struct Identity {
    pub name: Name,
    pub tags: Tags,
    /// When the credentials expire, by the node's clock.
    pub expires_at_ms: Option<u64>,
    pub authority: Arc<dyn Authority>,
    /// The fingerprint of an internal user's stored password at login. It is compared with the
    /// current one to detect a change of password.
    pub password_fingerprint: Option<PasswordFingerprint>,
    /// Whether the client gave no credentials. `name` is then the name for anonymous clients.
    pub is_anonymous: bool,
    /// The user name that an anonymous client gave, if that name selects its topic rules.
    pub unverified_name: Option<Name>,
    /// Whether this is an MQTT client whose certificate names no existing user.
    pub is_certificate_only: bool,
    /// The MQTT listener of the login, if that has access rules of its own; otherwise empty.
    pub listener_scope: Name,
    /// Whether the limits of the user with this name apply.
    pub has_user_limits: bool,
    /// Whether the client connected through the Unix socket in the data directory, and therefore
    /// counts as the owner of that directory.
    pub is_data_dir_owner: bool,
}

impl Identity {
    /// An identity whose permissions come from `authority`.
    pub(crate) fn new(name: Name, tags: Tags, authority: Arc<dyn Authority>) -> Self {
        Self {
            name,
            tags,
            expires_at_ms: None,
            authority,
            password_fingerprint: None,
            is_anonymous: false,
            unverified_name: None,
            is_certificate_only: false,
            listener_scope: Name::empty(),
            has_user_limits: true,
            is_data_dir_owner: false,
        }
    }

    /// The owner of the data directory, who has all permissions.
    pub fn data_dir_owner() -> Self {
        let tags = Tags::from_iter(["administrator", "impersonator"]);
        Self {
            is_data_dir_owner: true,
            ..Self::new(Name::from("menzil-ctl"), tags, Arc::new(FullAccess))
        }
    }

    /// Whether two logins on one node may share one identity: they are equal in every field, and
    /// have their permissions from the same account in the catalog.
    pub fn is_interchangeable_with(&self, other: &Self) -> bool {
        let Self {
            name,
            tags,
            expires_at_ms,
            authority,
            password_fingerprint,
            is_anonymous,
            unverified_name,
            is_certificate_only,
            listener_scope,
            has_user_limits,
            is_data_dir_owner,
        } = self;
        authority
            .account()
            .is_some_and(|account| other.authority.account() == Some(account))
            && *name == other.name
            && *tags == other.tags
            && *expires_at_ms == other.expires_at_ms
            && *password_fingerprint == other.password_fingerprint
            && *is_anonymous == other.is_anonymous
            && *unverified_name == other.unverified_name
            && *is_certificate_only == other.is_certificate_only
            && *listener_scope == other.listener_scope
            && *has_user_limits == other.has_user_limits
            && *is_data_dir_owner == other.is_data_dir_owner
    }

    /// Checks a permission, waiting for a backend if needed. `None` if the backend is unreachable.
    pub async fn is_permitted(&self, users: &Users, check: PermissionCheck<'_>) -> Option<bool> {
        let authority = BacklogAuthority::new(users, self);
        match authority.try_check(check) {
            Some(answer) => Some(answer),
            None => authority.look_up(check).await,
        }
    }

    /// Checks a permission without waiting. Denies it if a backend or the topic rules would have to
    /// be asked.
    pub fn try_check_permission(&self, check: PermissionCheck<'_>) -> bool {
        // Access to the queue of a shared subscription also depends on the topic rules.
        guarded_filter(check.subject).is_none() && self.authority.try_check(check) == Some(true)
    }

    /// Returns this identity with its current tags. `None` if it has expired, or if its user was
    /// deleted or has a new password.
    pub fn with_current_tags(&self, users: &Users, clock: &Clock) -> Option<Self> {
        let is_password_unchanged = self.password_fingerprint.is_none()
            || self.password_fingerprint == users.password_fingerprint(self.name.as_bytes());
        (is_password_unchanged && !self.has_expired(clock)).then(|| Self {
            tags: self.current_tags(),
            ..self.clone()
        })
    }

    /// The current tags. Those of an internal user can change after the login.
    pub fn current_tags(&self) -> Tags {
        self.authority.tags().unwrap_or_else(|| self.tags.clone())
    }

    pub fn has_expired(&self, clock: &Clock) -> bool {
        self.expires_at_ms
            .is_some_and(|at_ms| at_ms <= clock.now_ms())
    }
}

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Identity({:?})", self.name)
    }
}
