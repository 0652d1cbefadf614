//! The one way in, for all protocols.

use std::net::IpAddr;
use std::sync::Arc;

use menzil_model::Name;

use super::Identity;
use super::internal::Everything;
use crate::backends::{Claim, Proof};
use crate::driver::Node;
use crate::{LoginRefused, Secret};

/// What a login comes by.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Door {
    Amqp,
    Mqtt,
    Http,
}

/// Somebody wants in.
#[derive(Clone, Debug)]
pub(crate) struct Attempt<'a> {
    pub(crate) user: &'a [u8],
    /// Or a token.
    pub(crate) password: Secret,
    pub(crate) from: IpAddr,
    pub(crate) door: Door,
}

/// Who it is. Waits for its turn where many come at once; dropping the future gives the turn up.
pub(crate) async fn login(node: &Node, attempt: Attempt<'_>) -> Result<Identity, LoginRefused> {
    authenticate(node, attempt).await
}

/// Asks the back-ends.
async fn authenticate(node: &Node, attempt: Attempt<'_>) -> Result<Identity, LoginRefused> {
    let claim = Claim {
        user: attempt.user,
        proof: Proof::Password(&attempt.password),
        from: attempt.from,
        door: attempt.door,
    };
    node.backends.identify(node, claim).await
}

/// As [`login`], of somebody who needs no password, such as for its certificate.
pub(crate) async fn login_proved(
    node: &Node,
    user: &[u8],
    from: IpAddr,
    door: Door,
) -> Result<Identity, LoginRefused> {
    let claim = Claim {
        user,
        proof: Proof::AlreadyGiven,
        from,
        door,
    };
    node.backends.identify(node, claim).await
}

/// One of the node's own users.
pub(crate) async fn by_password(
    node: &Node,
    attempt: Attempt<'_>,
) -> Result<Identity, LoginRefused> {
    let Attempt {
        user,
        password,
        from,
        door,
    } = attempt;
    // From before the check, during which the user may change.
    let stamp = node.users.stamp(user);
    node.users.login(user, password, from).await?;
    let identity = known(node, user, from, door)?;
    if identity.stamp != stamp {
        return Err(LoginRefused::Credentials);
    }
    Ok(identity)
}

/// One of the node's own users, who has proved it some other way.
pub(crate) fn known(
    node: &Node,
    user: &[u8],
    from: IpAddr,
    door: Door,
) -> Result<Identity, LoginRefused> {
    let users = &node.users;
    let stamp = users.stamp(user).ok_or(LoginRefused::Credentials)?;
    users.may_come(user, from)?;
    if door != Door::Mqtt && users.is_mqtt_only(user) {
        return Err(LoginRefused::MqttOnly);
    }
    Ok(Identity {
        stamp: Some(stamp),
        ..Identity::new(Name::cut(user), users.tags(user), Arc::new(Everything))
    })
}

/// An MQTT client without a user name, which counts as that user.
pub(crate) fn anonymous(_node: &Node, user: Name) -> Identity {
    Identity {
        is_anonymous: true,
        ..Identity::new(user, super::Tags::default(), Arc::new(Everything))
    }
}
