//! Logins over AMQP: which mechanisms a client is offered, and who it is by the one that it chose.

use std::sync::Arc;

use menzil_amqp::{Mechanism, SessionConfig};
use menzil_base::Secret;
use menzil_base::config::{Protocol, Settings};
use menzil_base::login::{Attempt, LoginRefused};
use menzil_node::access::{Ask, Identity};
use menzil_node::driver::Node;
use menzil_node::driver::link::Link;

/// What `connection.start-ok` or `connection.update-secret` said.
#[derive(Debug)]
pub(crate) struct Response {
    pub(crate) mechanism: Mechanism,
    pub(crate) user: Vec<u8>,
    pub(crate) password: Secret,
}

impl Response {
    /// Who it is meant to be; empty where a certificate does not say.
    pub(crate) fn user(&self, node: &Node, link: &Link) -> Vec<u8> {
        let anonymous = &node.settings.amqp_anonymous_user;
        match self.mechanism {
            Mechanism::Plain | Mechanism::AmqPlain => self.user.clone(),
            Mechanism::Anonymous if anonymous.is_empty() => GUEST.into(),
            Mechanism::Anonymous => anonymous.as_bytes().to_vec(),
            Mechanism::External => certified(node, link).unwrap_or_default(),
        }
    }

    /// Who it is.
    pub(crate) async fn check(self, node: &Node, link: &Link) -> Result<Identity, LoginRefused> {
        // Only a token can be renewed. As in RabbitMQ, `connection.update-secret` succeeds for any
        // other login and changes nothing.
        if let Some(identity) = link.identity().filter(|now| now.expires_at_ms.is_none()) {
            return Ok(identity);
        }
        let (user, from, protocol) = (&self.user(node, link), link.peer.ip(), Protocol::Amqp);
        let password = match self.mechanism {
            Mechanism::Plain | Mechanism::AmqPlain => self.password,
            // So it opens nothing that is not open to everybody who knows RabbitMQ.
            Mechanism::Anonymous if node.settings.amqp_anonymous_user.is_empty() => {
                Secret::new(GUEST)
            }
            Mechanism::Anonymous => {
                return menzil_node::login::login_proved(node, user, from, protocol).await;
            }
            Mechanism::External => {
                return menzil_node::login::login_proved(
                    node,
                    &certified(node, link)?,
                    from,
                    protocol,
                )
                .await;
            }
        };
        let identity = menzil_node::login::login(
            node,
            Attempt {
                user,
                password,
                from,
                protocol,
            },
        )
        .await?;
        if link
            .identity()
            .is_some_and(|before| before.name != identity.name)
        {
            return Err(LoginRefused::Unproved("the new secret is another user's"));
        }
        if let Some(shard) = link.shard()
            && !identity
                .may(Ask::virtual_host(shard.name.as_bytes()))
                .await
                .ok_or(LoginRefused::Unreachable)?
        {
            return Err(LoginRefused::Unproved(
                "the new secret is not for this virtual host",
            ));
        }
        Ok(identity)
    }
}

/// Those of `amqp_mechanisms` that such a client can use.
pub(crate) fn offered(settings: &Settings, has_certificate: bool) -> Vec<Mechanism> {
    let names = settings.amqp_mechanisms.iter();
    names
        .filter_map(|name| Mechanism::ALL.into_iter().find(|one| one.name() == name))
        .filter(|one| has_certificate || *one != Mechanism::External)
        .collect()
}

/// The listener's, with what is offered on that connection.
pub(super) fn session_config(
    node: &Node,
    common: &Arc<SessionConfig>,
    link: &Link,
) -> Arc<SessionConfig> {
    let mut config = Arc::clone(common);
    if link.certificate().is_some() {
        Arc::make_mut(&mut config).mechanisms = offered(&node.settings, true);
    }
    config
}

fn certified(node: &Node, link: &Link) -> Result<Vec<u8>, LoginRefused> {
    let certificate = link.certificate().ok_or(LoginRefused::Credentials)?;
    Ok(certificate.user(&node.settings)?.as_bytes().to_vec())
}

const GUEST: &str = "guest";
