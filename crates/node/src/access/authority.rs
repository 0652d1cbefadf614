//! A permission check, and the trait that answers it.
//!
//! Invariant: [`Authority::answer`] never waits, because it may be called with a shard locked.

use std::pin::Pin;

use menzil_core::{Right, Subject};

/// May the user do this?
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Ask<'a> {
    pub vhost: &'a [u8],
    pub subject: Subject<'a>,
    /// Of an MQTT client.
    pub client_id: Option<&'a [u8]>,
}

impl<'a> Ask<'a> {
    pub fn virtual_host(vhost: &'a [u8]) -> Self {
        Self {
            vhost,
            subject: Subject::VirtualHost,
            client_id: None,
        }
    }
}

/// An answer that has to come from elsewhere; `None` if the backend is unreachable.
pub(crate) type Lookup<'a> = Pin<Box<dyn Future<Output = Option<bool>> + Send + 'a>>;

/// Knows what one user may do. Connections remember its answers.
pub trait Authority: Send + Sync {
    /// The answer, if it is at hand. A shard may be held meanwhile.
    fn answer(&self, ask: Ask<'_>) -> Option<bool>;

    /// The answer where [`Authority::answer`] had none, in bounded time.
    fn look_up<'a>(&'a self, _ask: Ask<'a>) -> Lookup<'a> {
        Box::pin(std::future::ready(Some(false)))
    }

    /// The user's tags, where they can change after the login.
    fn tags(&self) -> Option<crate::users::Tags> {
        None
    }

    /// True where [`Authority::answer`] always has one.
    fn is_at_hand(&self) -> bool {
        false
    }

    /// True where every answer about that virtual host is yes, so that nobody need ask.
    fn allows_everything(&self, _vhost: &[u8]) -> bool {
        false
    }

    /// The same of every key of one exchange.
    fn allows_every_topic(&self, _vhost: &[u8], _exchange: &[u8]) -> bool {
        false
    }

    /// False if it is known that the user has this right on no queue or exchange of the virtual host.
    fn allows_some_name(&self, _vhost: &[u8], _right: Right) -> bool {
        true
    }
}
