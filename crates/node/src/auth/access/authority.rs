//! A permission check, and the trait that answers it.
//!
//! Invariant: [`Authority::try_check`] never waits, because it may be called with a shard locked.

use std::pin::Pin;

use menzil_core::{Right, Subject};

/// A permission check: whether the user may access a subject in a virtual host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct PermissionCheck<'a> {
    pub vhost: &'a [u8],
    pub subject: Subject<'a>,
    /// The client identifier, for an MQTT client.
    pub client_id: Option<&'a [u8]>,
}

impl<'a> PermissionCheck<'a> {
    pub fn virtual_host(vhost: &'a [u8]) -> Self {
        Self {
            vhost,
            subject: Subject::VirtualHost,
            client_id: None,
        }
    }
}

/// A pending answer from a remote backend; `None` if the backend is unreachable.
pub(crate) type Lookup<'a> = Pin<Box<dyn Future<Output = Option<bool>> + Send + 'a>>;

/// The authorities that another node can rebuild. The numbers are sent between nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AuthorityKind {
    /// A user's permissions in the catalog.
    Account = 1,
    /// The scopes of a token or of LDAP groups, as of the login.
    Scopes = 2,
    /// The HTTP backend.
    Http = 3,
}

impl AuthorityKind {
    pub(crate) fn from_number(number: u8) -> Option<Self> {
        let kinds = [Self::Account, Self::Scopes, Self::Http];
        kinds.into_iter().find(|kind| *kind as u8 == number)
    }
}

/// The source of one user's permissions. Connections cache its answers.
pub trait Authority: Send + Sync {
    /// Returns the answer if it is available without waiting. The caller may hold a shard's lock.
    fn try_check(&self, check: PermissionCheck<'_>) -> Option<bool>;

    /// Fetches an answer that [`Authority::try_check`] does not have, in bounded time.
    fn look_up<'a>(&'a self, _check: PermissionCheck<'a>) -> Lookup<'a> {
        Box::pin(std::future::ready(Some(false)))
    }

    /// The user's current tags, if they can change after the login.
    fn tags(&self) -> Option<crate::auth::users::Tags> {
        None
    }

    /// Returns the user whose permissions apply, and whether the client is anonymous. Returns
    /// `None` unless the answers depend only on the node's catalog.
    fn account(&self) -> Option<(&menzil_model::Name, bool)> {
        None
    }

    /// Appends the state from which another node can rebuild this authority, and returns its kind.
    /// The state includes no password or token. Returns `None` if it cannot be rebuilt.
    fn encode(&self, _out: &mut Vec<u8>) -> Option<AuthorityKind> {
        None
    }

    /// Whether [`Authority::try_check`] always returns an answer.
    fn is_local(&self) -> bool {
        false
    }

    /// Whether every check in the virtual host passes, so that checks can be skipped.
    fn allows_everything(&self, _vhost: &[u8]) -> bool {
        false
    }

    /// Whether every topic check on the exchange passes, whatever the key.
    fn allows_every_topic(&self, _vhost: &[u8], _exchange: &[u8]) -> bool {
        false
    }

    /// Whether the user may have this right on some queue or exchange of the virtual host. It
    /// returns false only if the user is known to have it on none.
    fn allows_some_name(&self, _vhost: &[u8], _right: Right) -> bool {
        true
    }
}
