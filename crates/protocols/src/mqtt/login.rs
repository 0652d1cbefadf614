//! MQTT authentication: passwords, certificates, SCRAM and anonymous clients.
//!
//! A listener may have password and rule files of its own. The *scope* of such a listener is its
//! name, and the scope of a listener that shares the server's configuration is empty. A user that
//! only the files of other listeners define is unknown on this listener.

use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;

use menzil_base::Secret;
use menzil_base::config::{Anonymous, Protocol};
use menzil_base::entropy::entropy;
use menzil_base::host::is_loopback;
use menzil_base::login::{Attempt, LoginRefused};
use menzil_base::tls::Certificate;
use menzil_model::Name;
use menzil_mqtt::codec::ReasonCode;
use menzil_mqtt::{AuthStep, Login, SCRAM_SHA_256, ScramExchange, ScramFirst};
use menzil_node::auth::access::{self, Identity};
use menzil_node::auth::login::{
    MqttLoginContext, PendingLogin, login_with_certificate, login_with_mqtt_context,
};
use menzil_node::auth::sessions::anonymous;
use menzil_node::auth::users::{PasswordFingerprint, Users};
use menzil_node::driver::Node;

use super::Service;
use super::service::UnknownUserPolicy;
use crate::connection::{Handler, await_login};

/// The state of a login, with the authentication data for the client.
pub(crate) enum LoginStep {
    /// The login is complete. With SCRAM, the data is the server's final message.
    Authenticated(Identity, Option<Vec<u8>>),
    /// The client must answer this challenge.
    Challenged(Box<Challenge>, Vec<u8>),
}

/// The state of a SCRAM exchange, against which the client's next AUTH packet is checked.
pub(crate) struct Challenge {
    exchange: ScramExchange,
    password_fingerprint: Option<PasswordFingerprint>,
}

/// A refused login: the reason code for the client and the explanation for the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LoginRefusal {
    pub(crate) reason: ReasonCode,
    pub(crate) explanation: &'static str,
}

/// Authenticates the client, whose address is `from`. Returns `None` if the connection has ended
/// meanwhile.
pub(crate) async fn authenticate(
    handler: &mut impl Handler,
    service: &Service,
    login: &Login,
    challenge: Option<Box<Challenge>>,
    from: IpAddr,
    context: Option<MqttLoginContext<'_>>,
) -> Option<Result<LoginStep, LoginRefusal>> {
    let state = handler.state();
    let node = Arc::clone(&state.node);
    let connection = Arc::clone(&state.connection);
    // If a reload changes the scope meanwhile, the review of the connection closes it.
    let scope = service.scope();
    let checked = pin!(check_credentials(
        &node,
        service,
        login,
        challenge,
        from,
        connection.certificate(),
        context
    ));
    let mut step = await_login(handler, login.is_renewal, checked).await?;
    if let Ok(LoginStep::Authenticated(identity, _)) = &mut step {
        identity.listener_scope = scope;
        if let Err(refused) = check_scope(&node, service, &login.client_id, identity) {
            return Some(Err(refused));
        }
    }
    Some(step)
}

/// Applies the listener's rules to a client of an earlier leader, whose login is verified.
pub(super) fn check_resumed(
    node: &Node,
    service: &Service,
    client_id: &[u8],
    identity: &Identity,
    from: IpAddr,
    vhost: &Name,
) -> Result<(), LoginRefusal> {
    service.check_anonymous_identity(identity, from)?;
    if !matches_login_settings(service, identity, vhost) {
        return Err(LoginRefusal {
            reason: ReasonCode::NotAuthorized,
            explanation: "the new leader's listener has other login settings",
        });
    }
    check_scope(node, service, client_id, identity)
}

/// Whether a login on this listener could have resulted in this identity and virtual host.
fn matches_login_settings(service: &Service, identity: &Identity, vhost: &Name) -> bool {
    let must_use_listener_vhost =
        service.is_vhost_fixed || identity.is_anonymous || identity.is_certificate_only;
    if must_use_listener_vhost && *vhost != service.vhost {
        return false;
    }
    if identity.is_anonymous && identity.name != service.anonymous_user {
        return false;
    }
    if identity.is_certificate_only && !accepts_any_certificate_name(service) {
        return false;
    }
    identity.listener_scope == service.scope()
}

fn accepts_any_certificate_name(service: &Service) -> bool {
    service.certificate_login && service.certificate_any_user
}

/// Checks that the listener's own user files admit the client, however it was authenticated.
fn check_scope(
    node: &Node,
    service: &Service,
    client_id: &[u8],
    identity: &Identity,
) -> Result<(), LoginRefusal> {
    let user = identity.name.as_bytes();
    let scope = service.scope();
    let scope = scope.as_bytes();
    let table = node.users.table();
    let is_internal_user = identity.password_fingerprint.is_some();
    let is_admitted_by_certificate =
        || accepts_any_certificate_name(service) && table.is_other_listener_user(user, scope);
    // A session stores its user and its listener's scope as one name of limited length.
    let refusal = if anonymous::encode_owner(node, identity).is_none() {
        Some("the user name and the listener's name may have 250 bytes together: shorten one")
    } else if is_internal_user && !is_admitted_by_certificate() {
        table.refusal_reason(user, scope, client_id)
    } else {
        None
    };
    match refusal {
        Some(reason) => Err(LoginRefused::Unproved(reason).into()),
        None => Ok(()),
    }
}

/// Authenticates the client by its certificate, by SCRAM or by its password, in that order.
async fn check_credentials(
    node: &Node,
    service: &Service,
    login: &Login,
    challenge: Option<Box<Challenge>>,
    from: IpAddr,
    certificate: Option<&Certificate>,
    context: Option<MqttLoginContext<'_>>,
) -> Result<LoginStep, LoginRefusal> {
    // Redis listeners use this login too. Their clients do not choose a client identifier, so it is
    // not checked.
    if let Some(certificate) = certificate
        && service.protocol != Protocol::Resp
        && !allows_client_id(certificate, &login.client_id)
    {
        return Err(LoginRefusal {
            reason: ReasonCode::ClientIdNotValid,
            explanation: "the client identifier differs from the certificate field that \
                     tls_client_id_from selects",
        });
    }

    let reloadable = service.reloadable_settings();
    if service.protocol != Protocol::Resp
        && !login.is_renewal
        && !login
            .replaced_client_id
            .as_ref()
            .unwrap_or(&login.client_id)
            .starts_with(reloadable.client_id_prefix.as_bytes())
    {
        return Err(LoginRefusal {
            reason: ReasonCode::NotAuthorized,
            explanation: "the client identifier does not begin with mqtt_client_id_prefix",
        });
    }

    let uses_password = node.settings.mqtt_password_first
        && login.user.as_ref().is_some_and(|user| !user.is_empty());
    if service.certificate_login
        && !uses_password
        && let Some(certificate) = certificate
    {
        if login.step.is_some() {
            return Err(LoginRefusal {
                reason: ReasonCode::BadAuthenticationMethod,
                explanation: "mqtt_certificate_login is set: a client with a certificate cannot use \
                         another authentication method",
            });
        }
        let protocol = service.login_protocol();
        let any_user = service.certificate_any_user;
        let identity =
            login_with_certificate(node, certificate, from, protocol, context, any_user).await?;
        return Ok(LoginStep::Authenticated(identity, None));
    }

    if let Some(step) = &login.step {
        return match challenge {
            None => begin_scram(&node.users, step),
            Some(challenge) => finish_scram(node, *challenge, step, from),
        };
    }
    check_password(node, service, login, from, context).await
}

/// Whether the certificate names this client identifier, or names none.
fn allows_client_id(certificate: &Certificate, client_id: &[u8]) -> bool {
    let allowed = &certificate.client_ids;
    allowed.is_empty() || allowed.iter().any(|id| id.as_bytes() == client_id)
}

/// Whether an external backend might accept the password as an OAuth 2 token.
fn may_be_token(node: &Node, password: &[u8]) -> bool {
    !password.is_empty()
        && node
            .settings
            .auth_backends
            .iter()
            .any(|backend| backend != "internal")
}

/// Checks the client's password, or admits the client as anonymous. Password checks queue when
/// many clients connect at once.
async fn check_password(
    node: &Node,
    service: &Service,
    login: &Login,
    from: IpAddr,
    context: Option<MqttLoginContext<'_>>,
) -> Result<LoginStep, LoginRefusal> {
    let password = match &login.password {
        Some(password) => password.as_bytes(),
        None => &[],
    };
    let user = match &login.user {
        // An empty user name counts as none, unless the password may be a token.
        Some(user) if !user.is_empty() || may_be_token(node, password) => user,
        // A password without a user name (MQTT 5.0) identifies nobody.
        Some(_) | None => {
            return Ok(LoginStep::Authenticated(
                admit_anonymous(node, service, from).await?,
                None,
            ));
        }
    };

    let table = node.users.table();
    let scope = service.scope();
    let scope = scope.as_bytes();
    let is_unknown_user = || {
        node.users.password_fingerprint(user).is_none() || table.is_other_listener_user(user, scope)
    };
    let unknown_user = service.reloadable_settings().unknown_user;
    // Depending on the settings, a user name that this listener does not know is admitted as an
    // anonymous client.
    if unknown_user != UnknownUserPolicy::Checked
        && is_unknown_user()
        && let Ok(mut identity) = admit_anonymous(node, service, from).await
    {
        if unknown_user == UnknownUserPolicy::Unverified && !user.is_empty() {
            identity = anonymous::with_unverified_name(node, identity, user).ok_or(LoginRefusal {
                reason: ReasonCode::BadCredentials,
                explanation: "an unverified user name and mqtt_anonymous_user may have 253 bytes \
                         together: shorten the user name",
            })?;
        }
        return Ok(LoginStep::Authenticated(identity, None));
    }

    let attempt = Attempt {
        user,
        password: Secret::new(password),
        from,
        protocol: service.login_protocol(),
    };
    let identity = if !scope.is_empty() && table.is_file_user(user) {
        Box::pin(login_by_listener_files(node, attempt, scope)).await?
    } else {
        login_with_mqtt_context(node, attempt, context).await?
    };
    Ok(LoginStep::Authenticated(identity, None))
}

/// Checks a password against the listener's own files, which the backends do not know.
async fn login_by_listener_files(
    node: &Node,
    attempt: Attempt<'_>,
    scope: &[u8],
) -> Result<Identity, LoginRefused> {
    let pending_login = PendingLogin::begin(node, &attempt)?;
    let Attempt {
        user,
        from,
        protocol,
        ..
    } = attempt;
    // The fingerprint is compared afterwards, because the password may change during the check.
    let password_fingerprint = node.users.password_fingerprint(user);
    let verified = tokio::select! {
        biased;
        verified = node.users.verify_in(attempt, scope) => verified,
        () = node.stopped() => Err(LoginRefused::Busy),
    };
    pending_login.finish(verified.and_then(|()| {
        let identity = access::authenticated_identity(&node.users, user, from, protocol)?;
        if identity.password_fingerprint != password_fingerprint {
            return Err(LoginRefused::Credentials);
        }
        Ok(identity)
    }))
}

/// Returns the user name that the client has claimed, for the log.
pub(crate) fn claimed_user<'a>(
    service: &Service,
    login: &'a Login,
    certificate: Option<&'a Certificate>,
) -> &'a [u8] {
    match certificate {
        Some(certificate) if service.certificate_login => certificate
            .user_names
            .first()
            .map_or(&[][..], Name::as_bytes),
        Some(_) | None => login.user.as_deref().unwrap_or_default(),
    }
}

/// Answers the client's first SCRAM message with a challenge (RFC 5802).
fn begin_scram(users: &Users, step: &AuthStep) -> Result<LoginStep, LoginRefusal> {
    if step.method != SCRAM_SHA_256 || !users.has_scram() {
        return Err(LoginRefusal {
            reason: ReasonCode::BadAuthenticationMethod,
            explanation: "the only supported authentication method is SCRAM-SHA-256, for users \
                     created with `menzil hash-password --scram`",
        });
    }
    let first = ScramFirst::read(&step.data).map_err(|_| LoginRefusal {
        reason: ReasonCode::BadCredentials,
        explanation: "malformed authentication data: expected n,,n=USER,r=NONCE",
    })?;
    let password_fingerprint = users.password_fingerprint(first.user());
    let credentials = users.scram(first.user()).ok_or(LoginRefused::Credentials)?;
    let (exchange, data) = first.answer(credentials, entropy());
    Ok(LoginStep::Challenged(
        Box::new(Challenge {
            exchange,
            password_fingerprint,
        }),
        data,
    ))
}

/// Verifies the client's proof in its final SCRAM message.
fn finish_scram(
    node: &Node,
    challenge: Challenge,
    step: &AuthStep,
    from: IpAddr,
) -> Result<LoginStep, LoginRefusal> {
    let Challenge {
        exchange,
        password_fingerprint,
    } = challenge;
    let user = exchange.user().to_vec();
    let attempt = Attempt {
        user: &user,
        password: Secret::new(step.data.as_ref()),
        from,
        protocol: Protocol::Mqtt,
    };
    let pending_login = PendingLogin::begin(node, &attempt)?;
    let data = exchange.finish(&step.data).ok();
    let verdict = data.ok_or(LoginRefused::Credentials).and_then(|data| {
        let identity = access::authenticated_identity(&node.users, &user, from, Protocol::Mqtt)?;
        // The user may have changed since the challenge.
        if identity.password_fingerprint != password_fingerprint {
            return Err(LoginRefused::Credentials);
        }
        Ok(LoginStep::Authenticated(identity, Some(data)))
    });
    Ok(pending_login.finish(verdict)?)
}

/// Admits an anonymous client if the listener allows it, and counts a successful login.
async fn admit_anonymous(
    node: &Node,
    service: &Service,
    from: IpAddr,
) -> Result<Identity, LoginRefusal> {
    check_anonymous(service, from)?;
    let password = &node.settings.mqtt_anonymous_password;
    let has_user = || {
        node.users
            .with_directory(|users| users.account(service.anonymous_user.as_bytes()).is_some())
    };
    if !password.is_empty() && (!is_loopback(from) || has_user()) {
        let attempt = Attempt {
            user: service.anonymous_user.as_bytes(),
            password: Secret::new(password.as_str()),
            from,
            protocol: service.login_protocol(),
        };
        match Box::pin(node.users.verify_in(attempt, &[])).await {
            Err(LoginRefused::Credentials) => {
                return Err(LoginRefusal {
                    reason: ReasonCode::NotAuthorized,
                    explanation: "the user of anonymous clients does not have mqtt_anonymous_password: \
                         configure a user name and password in the client",
                });
            }
            verified => verified?,
        }
    }
    node.logins.record_attempt(service.login_protocol(), true);
    Ok(anonymous::identity(node, service.anonymous_user.clone()))
}

impl Service {
    /// Checks that the current settings still admit a client, if it has logged in as anonymous.
    pub(crate) fn check_anonymous_identity(
        &self,
        identity: &Identity,
        from: IpAddr,
    ) -> Result<(), LoginRefusal> {
        if identity.is_anonymous {
            check_anonymous(self, from)?;
        }
        if identity.unverified_name.is_some()
            && self.reloadable_settings().unknown_user != UnknownUserPolicy::Unverified
        {
            return Err(LoginRefusal {
                reason: ReasonCode::NotAuthorized,
                explanation: "the listener no longer accepts unverified user names",
            });
        }
        Ok(())
    }
}

fn check_anonymous(service: &Service, from: IpAddr) -> Result<(), LoginRefusal> {
    match service.reloadable_settings().anonymous {
        Anonymous::Loopback if !is_loopback(from) => Err(LoginRefusal {
            reason: ReasonCode::NotAuthorized,
            explanation: "anonymous clients may connect over loopback only: configure a user name and \
                     password in the client, or set mqtt_anonymous = \"always\"",
        }),
        Anonymous::Never => Err(LoginRefusal {
            reason: ReasonCode::NotAuthorized,
            explanation: "mqtt_anonymous is \"never\": configure a user name and password in the client",
        }),
        Anonymous::Loopback | Anonymous::Always => Ok(()),
    }
}

impl From<LoginRefused> for LoginRefusal {
    fn from(refused: LoginRefused) -> Self {
        let reason = match refused {
            LoginRefused::Credentials | LoginRefused::Unproved(_) => ReasonCode::BadCredentials,
            LoginRefused::Unreachable => ReasonCode::ServerUnavailable,
            LoginRefused::NotLoopback | LoginRefused::MqttOnly => ReasonCode::NotAuthorized,
            LoginRefused::Guessing => ReasonCode::ConnectionRateExceeded,
            LoginRefused::Busy => ReasonCode::ServerBusy,
        };

        Self {
            reason,
            explanation: refused.advice(),
        }
    }
}
