//! The one way in, for all protocols.

use std::net::IpAddr;

use menzil_model::Name;

use super::internal::Internal;
use super::{Identity, Tags, Trial, attempts, rehash};
use crate::backends::{Claim, Proof};
use crate::driver::Node;
use crate::{LoginRefused, Secret};

/// What a login comes by.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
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
    let trial = Trial::begin(node, &attempt)?;
    let mut stopping = node.stopping.subscribe();
    let verdict = tokio::select! {
        biased;
        verdict = authenticate(node, attempt) => verdict,
        _ = stopping.wait_for(|stopping| *stopping) => Err(LoginRefused::Busy),
    };
    trial.end(verdict)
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
    let verdict = node.backends.identify(node, claim).await;
    attempts::record(
        node,
        &Name::cut(user),
        (from, door),
        verdict.as_ref().err().copied(),
    );
    verdict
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
    } = attempt.clone();
    // From before the check, during which the user may change.
    let stamp = node.users.stamp(user);
    node.users.verify(attempt).await?;
    let identity = known(node, user, from, door)?;
    if identity.stamp != stamp {
        return Err(LoginRefused::Credentials);
    }
    if node.settings.password_rehash {
        rehash::offer(node, &identity, password);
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
    let name = Name::cut(user);
    let authority = Internal::of(users, &name, false);
    Ok(Identity {
        stamp: Some(stamp),
        ..Identity::new(name, users.tags(user), authority)
    })
}

/// An MQTT client without a user name, listed as `user`. It has that user's permissions and limits
/// only if `has_user`.
pub(crate) fn anonymous(node: &Node, user: Name, has_user: bool) -> Identity {
    // No user has the empty name.
    let account = if has_user {
        user.clone()
    } else {
        Name::empty()
    };
    let authority = Internal::of(&node.users, &account, true);
    Identity {
        is_anonymous: true,
        has_user_limits: has_user,
        ..Identity::new(user, Tags::default(), authority)
    }
}

/// One of the node's own users who is not there, to ask what it may do.
pub(crate) fn absent(node: &Node, user: &Name) -> Identity {
    let authority = Internal::of(&node.users, user, false);
    Identity::new(user.clone(), Tags::default(), authority)
}
