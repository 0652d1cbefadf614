//! Session tokens, so that a web page need not store a password. They do not survive a restart.

use std::collections::HashMap;

use base64ct::{Base64UrlUnpadded, Encoding as _};
use menzil_cluster::NodeId;
use menzil_node::auth::access::Identity;
use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};

/// By the digest of the token, so that the time of a look-up tells nothing of one.
#[derive(Default)]
pub(crate) struct Sessions(Mutex<HashMap<[u8; 32], Session>>);

struct Session {
    identity: Identity,
    ends_ms: u64,
}

impl Sessions {
    /// A new token. Of a user who has many the oldest ends; `None` where all together have too many.
    pub(crate) fn open(
        &self,
        identity: Identity,
        issuer: Option<NodeId>,
        now_ms: u64,
        lasts_ms: u64,
    ) -> Option<String> {
        let issuer = issuer.map(|node| format!(".{node}")).unwrap_or_default();
        let token = format!("{PREFIX}{}{issuer}", random_text()?);
        let mut open = self.0.lock();
        open.retain(|_, session| session.ends_ms > now_ms);
        let own = open
            .iter()
            .filter(|(_, one)| one.identity.name == identity.name);
        if own.clone().count() >= PER_USER_MAX {
            let oldest = *own.min_by_key(|(_, one)| one.ends_ms)?.0;
            open.remove(&oldest);
        }
        if open.len() >= SESSIONS_MAX {
            return None;
        }
        let ends_ms = now_ms.saturating_add(lasts_ms);
        open.insert(digest(&token), Session { identity, ends_ms });
        Some(token)
    }

    /// Who logged in, as of then.
    pub(crate) fn find(&self, token: &str, now_ms: u64) -> Option<Identity> {
        let open = self.0.lock();
        let session = open.get(&digest(token))?;
        (session.ends_ms > now_ms).then(|| session.identity.clone())
    }

    pub(crate) fn close(&self, token: &str) {
        self.0.lock().remove(&digest(token));
    }
}

/// The node of a cluster that has a token's session.
pub(crate) fn issuer(token: &str) -> Option<NodeId> {
    token.strip_prefix(PREFIX)?.split_once('.')?.1.parse().ok()
}

/// 256 random bits, safe in a URL.
pub(crate) fn random_text() -> Option<String> {
    let mut secret = [0; 32];
    getrandom::fill(&mut secret).ok()?;
    Some(Base64UrlUnpadded::encode_string(&secret))
}

fn digest(token: &str) -> [u8; 32] {
    Sha256::digest(token).into()
}

/// Tells these tokens from those of a back-end.
pub(crate) const PREFIX: &str = "menzil_";
const PER_USER_MAX: usize = 100;
const SESSIONS_MAX: usize = 10_000;
