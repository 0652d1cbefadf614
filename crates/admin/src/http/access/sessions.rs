//! Session tokens, so that a web page need not store a password. They do not survive a restart.

use std::collections::HashMap;

use base64ct::{Base64UrlUnpadded, Encoding as _};
use menzil_cluster::NodeId;
use menzil_node::auth::access::Identity;
use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};

/// The open sessions. They are keyed by the token's digest, so that the duration of a lookup
/// reveals nothing about a token.
#[derive(Default)]
pub(crate) struct Sessions(Mutex<HashMap<[u8; 32], Session>>);

struct Session {
    identity: Identity,
    expires_at_ms: u64,
}

impl Sessions {
    /// Opens a session and returns its token. At the per-user limit, the session that expires first
    /// is closed. Returns `None` at the total limit.
    pub(crate) fn open(
        &self,
        identity: Identity,
        issuer: Option<NodeId>,
        now_ms: u64,
        lifetime_ms: u64,
    ) -> Option<String> {
        let issuer = issuer.map_or_default(|node| format!(".{node}"));
        let token = format!("{TOKEN_PREFIX}{}{issuer}", random_token()?);
        let mut sessions = self.0.lock();
        sessions.retain(|_, session| session.expires_at_ms > now_ms);
        let user_sessions = sessions
            .iter()
            .filter(|(_, session)| session.identity.name == identity.name);
        if user_sessions.clone().count() >= PER_USER_MAX {
            let (&oldest, _) = user_sessions.min_by_key(|(_, session)| session.expires_at_ms)?;
            sessions.remove(&oldest);
        }
        if sessions.len() >= SESSIONS_MAX {
            return None;
        }
        let expires_at_ms = now_ms.saturating_add(lifetime_ms);
        sessions.insert(
            digest(&token),
            Session {
                identity,
                expires_at_ms,
            },
        );
        Some(token)
    }

    /// Returns the identity that was stored at login, unless the session has expired.
    pub(crate) fn find(&self, token: &str, now_ms: u64) -> Option<Identity> {
        let sessions = self.0.lock();
        let session = sessions.get(&digest(token))?;
        (session.expires_at_ms > now_ms).then(|| session.identity.clone())
    }

    pub(crate) fn close(&self, token: &str) {
        self.0.lock().remove(&digest(token));
    }
}

/// Returns the cluster node that holds the token's session.
pub(crate) fn issuing_node(token: &str) -> Option<NodeId> {
    let (_, node) = token.strip_prefix(TOKEN_PREFIX)?.split_once('.')?;
    node.parse().ok()
}

/// Returns 256 random bits as URL-safe text.
pub(crate) fn random_token() -> Option<String> {
    let mut secret = [0; 32];
    getrandom::fill(&mut secret).ok()?;
    Some(Base64UrlUnpadded::encode_string(&secret))
}

fn digest(token: &str) -> [u8; 32] {
    Sha256::digest(token).into()
}

/// Distinguishes session tokens from the access tokens of a backend.
pub(crate) const TOKEN_PREFIX: &str = "menzil_";
const PER_USER_MAX: usize = 100;
const SESSIONS_MAX: usize = 10_000;
