//! The backend for the node's own users.

use std::sync::Arc;

use menzil_base::clock::Clock;
use menzil_base::login::{Attempt, LoginRefused};

use super::rehash::RehashQueue;
use super::{Backend, Credential, LoginFuture, LoginRequest};
use crate::auth::access::{Identity, authenticated_identity};
use crate::auth::users::Users;

#[derive(Clone)]
pub(super) struct InternalBackend {
    pub(super) users: Arc<Users>,
    pub(super) rehash_queue: Arc<RehashQueue>,
}

impl InternalBackend {
    async fn verify(&self, request: LoginRequest<'_>) -> Result<Identity, LoginRefused> {
        let LoginRequest {
            user,
            peer: from,
            protocol,
            ..
        } = request;
        // A login without a user name is a token, so skip the costly hash.
        if user.is_empty() {
            return Err(LoginRefused::Credentials);
        }
        let Credential::Password(password) = request.credential else {
            return authenticated_identity(&self.users, user, from, protocol);
        };
        // Take the fingerprint first, because the password may change during the check.
        let fingerprint = self.users.password_fingerprint(user);
        let attempt = Attempt {
            user,
            password: password.clone(),
            from,
            protocol,
        };
        self.users.verify(attempt).await?;
        let identity = authenticated_identity(&self.users, user, from, protocol)?;
        if identity.password_fingerprint != fingerprint {
            return Err(LoginRefused::Credentials);
        }
        self.rehash_queue
            .push_if_outdated(&self.users, &identity, password);
        Ok(identity)
    }
}

impl Backend for InternalBackend {
    fn identify<'a>(&'a self, _: &'a Clock, request: LoginRequest<'a>) -> LoginFuture<'a> {
        Box::pin(self.verify(request))
    }
}
