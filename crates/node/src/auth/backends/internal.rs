//! The backend for the node's own users.

use std::sync::Arc;

use menzil_base::clock::Clock;
use menzil_base::login::{Attempt, LoginRefused};

use super::rehash::Rehashes;
use super::{Backend, Claim, Proof, Verdict};
use crate::auth::access::{Identity, known};
use crate::auth::users::Users;

#[derive(Clone)]
pub(super) struct Internal {
    pub(super) users: Arc<Users>,
    pub(super) rehashes: Arc<Rehashes>,
}

impl Internal {
    async fn verify(&self, claim: Claim<'_>) -> Result<Identity, LoginRefused> {
        let Claim {
            user,
            from,
            protocol,
            ..
        } = claim;
        // A login without a user name is a token, so skip the costly hash.
        if user.is_empty() {
            return Err(LoginRefused::Credentials);
        }
        let Proof::Password(password) = claim.proof else {
            return known(&self.users, user, from, protocol);
        };
        // Take the fingerprint first, because the password may change during the check.
        let stamp = self.users.stamp(user);
        let attempt = Attempt {
            user,
            password: password.clone(),
            from,
            protocol,
        };
        self.users.verify(attempt).await?;
        let identity = known(&self.users, user, from, protocol)?;
        if identity.stamp != stamp {
            return Err(LoginRefused::Credentials);
        }
        self.rehashes.offer(&self.users, &identity, password);
        Ok(identity)
    }
}

impl Backend for Internal {
    fn identify<'a>(&'a self, _: &'a Clock, claim: Claim<'a>) -> Verdict<'a> {
        Box::pin(self.verify(claim))
    }
}
