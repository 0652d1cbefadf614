//! A client's virtual host, and its permissions there.

use menzil_amqp::OpenError;
use menzil_model::Name;
use menzil_mqtt::Login;
use menzil_mqtt::codec::ReasonCode;

use super::super::login::Refused;
use super::super::permissions::Permissions;
use super::super::rights::Rights;
use super::Connection;
use crate::access::{Ask, Guard, Identity, Right, Seat};
use crate::users::Account;

impl Connection {
    /// The listener's; or as in RabbitMQ that of a user name `VHOST:USER`, which then loses it.
    pub(super) fn virtual_host_of(&self, login: &mut Login) -> Name {
        let node = &self.wire.node;
        let named = login
            .user
            .as_ref()
            .filter(|_| !self.service.is_confined && login.step.is_none())
            .and_then(|whole| {
                let colon = whole.iter().rposition(|byte| *byte == b':')?;
                let (shard, user) = (
                    node.shards.get(whole.get(..colon)?)?,
                    whole.slice(colon + 1..),
                );
                let may_choose = node.users.look(|all| {
                    all.account(whole).is_none()
                        && !all.account(&user).is_some_and(Account::is_mqtt_only)
                });
                may_choose.then_some((shard, user))
            });
        let Some((shard, user)) = named else {
            return self.service.shard.name.clone();
        };
        login.user = Some(user);
        shard.name.clone()
    }

    /// Lets a client that has proved who it is into the virtual host, if it may come.
    pub(super) async fn take_on(
        &mut self,
        identity: Identity,
        vhost: &Name,
    ) -> Result<(), Refused> {
        let vhost = if identity.is_anonymous {
            &self.service.shard.name
        } else {
            vhost
        };
        let ask = Ask {
            client_id: Some(self.inbound.client_id()),
            ..Ask::virtual_host(vhost.as_bytes())
        };
        self.seat = Some(Seat::take(&self.wire.node, &self.wire.link, &identity, ask).await?);
        self.wire.link.set_identity(identity.clone());
        self.set_rights(identity);
        if let Some((permissions, topic)) = self
            .rights
            .permissions
            .as_mut()
            .zip(self.inbound.will_topic())
        {
            while permissions.may(Right::Write, topic).is_none() {
                permissions.guard.look_up().await;
            }
        }
        // Refused and not begun anew, for the no may be a mistake or a back-end's failure.
        if self.resumes_deliveries()
            && let Some(permissions) = &mut self.rights.permissions
            && !permissions.may_consume().await
        {
            return Err(Refused {
                reason: ReasonCode::NotAuthorized,
                advice: "its session needs read on the queue mqtt-subscription-CLIENTIDqos1: \
                         give that, or connect with a clean start",
            });
        }
        self.review_groups().await;
        Ok(())
    }

    /// Whether a client whose permissions are limited comes back to messages or subscriptions.
    fn resumes_deliveries(&self) -> bool {
        let matters = self.rights.permissions.is_some() && self.inbound.wants_to_resume();
        let shard = self.wire.link.shard().filter(|_| matters);
        shard
            .and_then(|shard| shard.look(|shard| shard.view_session(self.inbound.client_id())))
            .filter(|session| session.user == *self.rights.user())
            .is_some_and(|session| session.subscriptions + session.ready + session.in_flight > 0)
    }

    /// Those of the session that it comes back to, with all the answers that this needs.
    async fn review_groups(&mut self) {
        let user = self.rights.user().clone();
        while let Some(permissions) = &mut self.rights.permissions
            && let Some(shard) = self.wire.link.shard()
        {
            shard.batch(&self.wire.node).review_groups(
                (&self.inbound.client_id()[..], &user),
                &mut |filter| permissions.may(Right::Read, filter) != Some(false),
                &mut self.wire.touched,
            );
            self.wire.node.flush(&mut self.wire.touched);
            if !permissions.guard.has_unknown() {
                break;
            }
            permissions.guard.look_up().await;
        }
    }

    /// Those that the rules and permissions give it now.
    pub(super) fn set_rights(&mut self, identity: Identity) {
        let (client_id, now_ms) = (
            self.inbound.client_id().clone(),
            self.wire.node.clock.now_ms(),
        );
        let shard = self.wire.link.shard();
        let guard = shard
            .and_then(|shard| Guard::of(&identity, &shard.name, Some(client_id.clone()), now_ms));
        if guard.is_some() && !identity.authority.is_at_hand() {
            self.inbound.ask_ahead();
        }
        self.rights = Rights::of(identity, &client_id, &self.service.terms());
        let translation = self.wire.node.settings.mqtt_translation.into();
        self.rights.permissions = guard
            .map(|guard| {
                Permissions::new(
                    guard,
                    self.service.exchange.clone(),
                    translation,
                    &client_id,
                )
            })
            .map(Box::new);
    }

    /// Waits for the back-end's answers, and goes on with what needed them.
    pub(super) async fn look_up(&mut self) {
        if let Some(guard) = self.rights.guard() {
            guard.look_up().await;
        }
        self.review_subscriptions();
        self.inbound.ask_ahead();
        self.receive(&[]);
    }

    /// And the will. What is not known yet stays until it is.
    pub(super) fn review_subscriptions(&mut self) {
        let Some((shard, permissions)) =
            self.wire.link.shard().zip(self.rights.permissions.as_mut())
        else {
            return;
        };
        shard.batch(&self.wire.node).review_session(
            self.wire.link.id,
            &mut |right, text| permissions.may(right, text) != Some(false),
            &mut self.wire.touched,
        );
        self.wire.node.flush(&mut self.wire.touched);
    }
}

impl From<OpenError> for Refused {
    fn from(error: OpenError) -> Self {
        match error {
            OpenError::NotFound | OpenError::Refused | OpenError::Down => Self {
                reason: ReasonCode::NotAuthorized,
                advice: "the user has no permissions in the virtual host: see set_permissions",
            },
            OpenError::VhostLimit(_) | OpenError::UserLimit(_) | OpenError::NodeLimit(_) => Self {
                reason: ReasonCode::QuotaExceeded,
                advice: "the user or the virtual host has reached its limit max-connections",
            },
        }
    }
}
