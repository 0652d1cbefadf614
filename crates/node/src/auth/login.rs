//! Authentication for all protocols: limits guessing, asks the backends and counts the result.
//!
//! Invariant: a password counts as a guess until it is verified, so concurrent or abandoned
//! attempts cannot exceed the limit.

use std::hash::BuildHasher as _;
use std::net::IpAddr;

use menzil_base::config::Protocol;
use menzil_base::login::{Attempt, LoginRefused};
use menzil_base::tls::Certificate;
use menzil_model::Name;

use crate::auth::access::{Identity, certificate_identity};
pub use crate::auth::backends::{
    AuthorizationServer, Grant, MqttLoginContext, TokenError, Tokens, UnknownLogin, disabled_logins,
};
use crate::auth::backends::{Credential, LoginRequest};
use crate::auth::users::address_group;
use crate::driver::Node;

/// Authenticates a client. Waits if many logins are pending; dropping the future cancels the wait.
pub async fn login(node: &Node, attempt: Attempt<'_>) -> Result<Identity, LoginRefused> {
    login_with_mqtt_context(node, attempt, None).await
}

/// Authenticates a client like [`login`]. `mqtt` holds the client identifier and the virtual
/// host of an MQTT client, which the HTTP backend passes on.
pub async fn login_with_mqtt_context(
    node: &Node,
    attempt: Attempt<'_>,
    mqtt: Option<MqttLoginContext<'_>>,
) -> Result<Identity, LoginRefused> {
    let pending = PendingLogin::begin(node, &attempt)?;
    let result = tokio::select! {
        biased;
        result = authenticate(node, attempt, mqtt) => result,
        () = node.stopped() => Err(LoginRefused::Busy),
    };
    pending.finish(result)
}

/// Where browsers log in with OAuth 2, if that is configured.
pub fn authorization_server(node: &Node) -> Option<&AuthorizationServer> {
    authorization_servers(node).first()
}

/// The authorization servers of all resource servers.
pub fn authorization_servers(node: &Node) -> &[AuthorizationServer] {
    &node.backends.authorization_servers
}

/// Trusts a key for the tokens of the first resource server, until the node stops.
pub fn add_signing_key(node: &Node, id: &str, text: &str) -> Result<(), &'static str> {
    node.backends.add_signing_key(id, text)
}

/// Replaces the backends and mechanisms that accept no login; see [`disabled_logins`].
pub fn disable_logins(node: &Node, names: Vec<String>) {
    node.backends.set_disabled(names);
}

/// Whether `auth_disabled` lists this backend or mechanism.
pub fn is_login_disabled(node: &Node, name: &str) -> bool {
    node.backends.is_disabled(name)
}

/// Authenticates through the chain of backends.
async fn authenticate(
    node: &Node,
    attempt: Attempt<'_>,
    mqtt: Option<MqttLoginContext<'_>>,
) -> Result<Identity, LoginRefused> {
    let request = LoginRequest {
        user: attempt.user,
        credential: Credential::Password(&attempt.password),
        peer: attempt.from,
        protocol: attempt.protocol,
        mqtt,
    };
    node.backends.authenticate(&node.clock, request).await
}

/// Logs in a user who is already authenticated, and therefore needs no password.
pub async fn login_preauthenticated(
    node: &Node,
    user: &[u8],
    from: IpAddr,
    protocol: Protocol,
) -> Result<Identity, LoginRefused> {
    let request = LoginRequest {
        user,
        credential: Credential::Preauthenticated,
        peer: from,
        protocol,
        mqtt: None,
    };
    let result = node.backends.authenticate(&node.clock, request).await;
    record_result(
        node,
        &Name::truncated_from(user),
        from,
        protocol,
        result.as_ref().err().copied(),
    );
    result
}

/// Logs in under the first name in a verified certificate that a backend knows. If there is none
/// and `accepts_any_user` is set, an MQTT client is accepted under the certificate's first name.
pub async fn login_with_certificate(
    node: &Node,
    certificate: &Certificate,
    from: IpAddr,
    protocol: Protocol,
    mqtt: Option<MqttLoginContext<'_>>,
    accepts_any_user: bool,
) -> Result<Identity, LoginRefused> {
    let first = certificate
        .user_names
        .first()
        .ok_or(LoginRefused::Unproved(
            "the client certificate has no name of at most 255 bytes in the field that \
         tls_login_from selects",
        ))?;
    let mut result = Err(LoginRefused::Credentials);
    for name in &certificate.user_names {
        let request = LoginRequest {
            user: name.as_bytes(),
            credential: Credential::Preauthenticated,
            peer: from,
            protocol,
            mqtt,
        };
        result = node.backends.authenticate(&node.clock, request).await;
        if !matches!(result, Err(LoginRefused::Credentials)) {
            break;
        }
    }

    // The owner of an MQTT session is stored as a marker byte and the name, so the name must leave
    // one byte free.
    let is_storable = first.as_bytes().len() < Name::BYTES_MAX;
    let is_unknown = matches!(result, Err(LoginRefused::Credentials));
    let needs_no_account = accepts_any_user && protocol.is_mqtt() && is_storable;
    if is_unknown && needs_no_account {
        let allowed = node.users.check_source_address(first.as_bytes(), from);
        result = allowed.map(|()| certificate_identity(&node.users, first));
    }
    let user = result.as_ref().map_or(first, |identity| &identity.name);
    record_result(node, user, from, protocol, result.as_ref().err().copied());
    result
}

/// A login in progress. Its password counts as a guess until it is verified, so that neither
/// concurrent nor abandoned attempts can exceed the limit.
pub struct PendingLogin<'a> {
    node: &'a Node,
    protocol: Protocol,
    user: Name,
    from: IpAddr,
    /// The key for counting guesses. `None` for tokens, which cannot be guessed and which would
    /// exhaust the limit when many of them expire together.
    guesser: Option<u64>,
    /// A hash of the password, by which a repeated guess is recognized.
    password: u64,
}

impl<'a> PendingLogin<'a> {
    /// Begins a login. Fails if the address has used up its guesses for that user.
    pub fn begin(node: &'a Node, attempt: &Attempt<'_>) -> Result<Self, LoginRefused> {
        let hasher = &node.logins.hasher;
        let is_limited = !attempt.user.is_empty()
            && !is_token(attempt.password.reveal())
            && node.settings.login_failures_max > 0;
        let pending = Self {
            node,
            protocol: attempt.protocol,
            user: Name::truncated_from(attempt.user),
            from: attempt.from,
            guesser: is_limited.then(|| {
                hasher.hash_one((address_group(attempt.from), normalize_user(attempt.user)))
            }),
            password: hasher.hash_one(attempt.password.reveal()),
        };

        let Some(guesser) = pending.guesser else {
            return Ok(pending);
        };
        let is_allowed = node.logins.record_guess(
            guesser,
            pending.password,
            node.clock.now_ms(),
            node.settings.login_failures_max,
        );
        if !is_allowed {
            return pending.finish(Err(LoginRefused::Guessing));
        }
        Ok(pending)
    }

    /// Records the result and returns it.
    pub fn finish<T>(self, result: Result<T, LoginRefused>) -> Result<T, LoginRefused> {
        if let Some(guesser) = self.guesser
            && result.is_ok()
        {
            self.node.logins.remove_guess(guesser, self.password);
        }
        let refusal = result.as_ref().err().copied();
        record_result(self.node, &self.user, self.from, self.protocol, refusal);
        result
    }
}

/// Counts a login and raises its event, unless the server could not check it.
fn record_result(
    node: &Node,
    user: &Name,
    from: IpAddr,
    protocol: Protocol,
    refusal: Option<LoginRefused>,
) {
    if matches!(
        refusal,
        Some(LoginRefused::Busy | LoginRefused::Unreachable)
    ) {
        return;
    }

    let has_succeeded = refusal.is_none();
    node.logins.record_attempt(protocol, has_succeeded);
    node.logins
        .record_source(from, user, protocol, has_succeeded);
    node.events
        .raise_login_event(user, from, protocol, has_succeeded);
}

/// Whether a secret is long and has only the token characters of RFC 6750 §2.1. Length alone is not
/// enough, because a guess can be padded: with the nonce in SCRAM, or with trailing zeros in
/// PBKDF2.
fn is_token(secret: &[u8]) -> bool {
    let is_token_byte = |byte: &u8| byte.is_ascii_alphanumeric() || b"-._~+/=".contains(byte);
    secret.len() >= TOKEN_BYTES_MIN && secret.iter().all(is_token_byte)
}

/// Normalizes a user name. LDAP treats `Alice` and ` alice` as one user, so they share a guess
/// limit.
fn normalize_user(user: &[u8]) -> Vec<u8> {
    user.iter()
        .filter(|byte| !byte.is_ascii_whitespace())
        .map(u8::to_ascii_lowercase)
        .collect()
}

const TOKEN_BYTES_MIN: usize = 128;
