//! An authenticated user: the result of a login, whichever backend accepted it.

use std::fmt;
use std::sync::Arc;

use menzil_base::clock::Clock;
use menzil_model::Name;

use super::internal::Everything;
use super::{Ask, Authority};
use crate::users::Stamp;
use crate::users::Tags;
use crate::users::Users;

/// Somebody who has proved who they are. Cheap to clone.
#[derive(Clone)]
pub struct Identity {
    pub name: Name,
    pub tags: Tags,
    /// When the proof holds no more, by the node's clock.
    pub expires_at_ms: Option<u64>,
    pub authority: Arc<dyn Authority>,
    /// Of a user of this node: stands for the password that it had at the login.
    pub stamp: Option<Stamp>,
    /// Nothing was proved: the name is the one that such clients count as.
    pub is_anonymous: bool,
    /// The user name that an anonymous client gave, if topic rules apply by it.
    pub unverified_name: Option<Name>,
    /// An MQTT client whose certificate has a name that is not a user.
    pub is_certificate_only: bool,
    /// Whether the limits of the user with this name apply.
    pub has_user_limits: bool,
    /// It came over the data folder's socket.
    pub is_owner: bool,
}

impl Identity {
    /// One whom somebody else vouches for.
    pub(crate) fn new(name: Name, tags: Tags, authority: Arc<dyn Authority>) -> Self {
        Self {
            name,
            tags,
            expires_at_ms: None,
            authority,
            stamp: None,
            is_anonymous: false,
            unverified_name: None,
            is_certificate_only: false,
            has_user_limits: true,
            is_owner: false,
        }
    }

    /// The owner of the data folder, who may do everything.
    pub fn owner() -> Self {
        let tags = Tags::from_iter(["administrator", "impersonator"]);
        Self {
            is_owner: true,
            ..Self::new(Name::from("menzil-ctl"), tags, Arc::new(Everything))
        }
    }

    /// May wait for a backend; `None` if that is unreachable.
    pub async fn may(&self, ask: Ask<'_>) -> Option<bool> {
        match self.authority.answer(ask) {
            Some(answer) => Some(answer),
            None => self.authority.look_up(ask).await,
        }
    }

    /// No, where a back-end would have to be waited for.
    pub fn may_now(&self, ask: Ask<'_>) -> bool {
        self.authority.answer(ask).unwrap_or(false)
    }

    /// The same with its tags of now; `None` where it has expired, or its user is gone or has
    /// another password.
    pub fn renewed(&self, users: &Users, clock: &Clock) -> Option<Self> {
        let is_same = self.stamp.is_none() || self.stamp == users.stamp(self.name.as_bytes());
        (is_same && !self.has_expired(clock)).then(|| Self {
            tags: self.tags_now(),
            ..self.clone()
        })
    }

    /// Those of the node's own users can change after the login.
    pub fn tags_now(&self) -> Tags {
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
