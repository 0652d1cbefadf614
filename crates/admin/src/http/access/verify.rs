//! `/api/auth/verify`: checks a password for `authenticate_user` (a Menzil extension).

use std::net::Ipv4Addr;

use menzil_base::Secret;
use menzil_base::config::Protocol;
use menzil_base::login::Attempt;

use crate::http::prelude::*;

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct Verify {
    username: String,
    password: String,
}

/// Checks whether a user could log in from localhost with a password. Counts as a login attempt.
#[cfg_attr(test, utoipa::path(post, path = "/api/auth/verify", tag = "service", request_body = Verify))]
pub(crate) async fn verify(State(node): State<Arc<Node>>, Body(body): Body<Verify>) -> Reply {
    let attempt = Attempt {
        user: body.username.as_bytes(),
        password: Secret::new(body.password),
        from: Ipv4Addr::LOCALHOST.into(),
        // Like `rabbitmqctl authenticate_user`, this asks the backends of messaging clients.
        protocol: if node.settings.http_auth_backends.is_empty() {
            Protocol::Http
        } else {
            Protocol::Amqp
        },
    };
    match menzil_node::auth::login::login(&node, attempt).await {
        Ok(_) => ok(&json!({"authenticated": true})),
        Err(refused) if refused.is_temporary() => Err(refused.into()),
        Err(refused) => ok(&json!({"authenticated": false, "reason": refused.advice()})),
    }
}
