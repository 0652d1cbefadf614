//! Opens a virtual host for an MQTT client, and applies its permissions to its session.
//!
//! A listener's *scope* is its name if it has its own users, rules or mount point, and is otherwise
//! empty. A *backend* is an external authorization service, whose answers must be awaited. A
//! session that is *on hold* is kept from expiring while its client may not resume it.
//!
//! A session's *owner* is the user that it belongs to. *Topic rules* are the configured access
//! rules, and a client's *topic rights* are the rules that apply to it. A *review* applies the
//! current rights and permissions to a session: it *suspends* denied subscriptions and resumes
//! permitted ones.

use std::sync::Arc;

use bytes::Bytes;
use menzil_amqp::OpenError;
use menzil_core::{SessionClient, SessionOwner, Shard, plain_filter};
use menzil_model::{ConnectionId, Name};
use menzil_mqtt::codec::ReasonCode;
use menzil_mqtt::{Inbound, Login};
use menzil_node::auth::access::{Identity, PermissionCache, PermissionCheck, Right};
use menzil_node::auth::sessions::anonymous;
use menzil_node::auth::sessions::permissions::Permissions;
use menzil_node::auth::users::Account;
use menzil_node::connections::slot::{ConnectionSlot, is_led_elsewhere};
use menzil_node::driver::shard_driver::{Batch, FlushList};

use super::super::Authorization;
use super::super::login::LoginRefusal;
use super::Connection;
use crate::connection::{begin_review, end_review};

const CERTIFICATE_MAPPING: &[u8] = b"mqtt_default_vhosts";
const PORT_MAPPING: &[u8] = b"mqtt_port_to_vhost_mapping";

/// When a session's permissions are reviewed.
#[derive(Clone, Copy)]
enum ReviewTime {
    /// The client is about to resume the session, and may still be refused.
    BeforeResume,
    AfterConnect,
}

impl Connection {
    /// Returns the virtual host in a user name `VHOST:USER`, as in RabbitMQ, and removes that prefix.
    pub(super) fn take_virtual_host_prefix(&self, login: &mut Login) -> Option<Name> {
        // A login with a `step` uses enhanced authentication, which has no such prefix.
        if !self.service.is_vhost_fixed
            && login.step.is_none()
            && let Some(full_name) = &login.user
            && let Some((vhost, user)) = self.split_user_name(full_name)
        {
            login.user = Some(user);
            return Some(vhost);
        }
        None
    }

    /// Returns the virtual host that RabbitMQ's global parameters give the client's certificate or port.
    pub(super) fn mapped_virtual_host(&self) -> Option<Name> {
        let catalog = self.state.node.catalog.read();
        let look_up = |parameter: &[u8], key: &str| {
            let mapping = catalog.global_parameters.get([parameter])?;
            Name::new(mapping.get(key)?.as_str()?.as_bytes())
        };
        let connection = &self.state.connection;
        let by_certificate = || {
            let mut names = connection.certificate()?.user_names.iter();
            names.find_map(|name| {
                look_up(CERTIFICATE_MAPPING, str::from_utf8(name.as_bytes()).ok()?)
            })
        };
        let by_port = || {
            // Without the parameter, the system call for the port is not needed.
            catalog.global_parameters.get([PORT_MAPPING])?;
            look_up(
                PORT_MAPPING,
                &connection.local_address().ok()?.port().to_string(),
            )
        };
        by_certificate().or_else(by_port)
    }

    /// Whether permissions decide which virtual hosts the client may use. Otherwise only its listener does.
    pub(super) fn has_own_permissions(&self, identity: &Identity) -> bool {
        let is_mqtt_only = self.state.node.users.with_directory(|users| {
            users
                .account(identity.name.as_bytes())
                .map(Account::is_mqtt_only)
        });
        !identity.is_certificate_only && !is_mqtt_only.unwrap_or(identity.is_anonymous)
    }

    /// Splits `VHOST:USER`. Returns `None` if the virtual host does not exist, if the full name is
    /// itself a user, or if the user is restricted to MQTT.
    fn split_user_name(&self, full_name: &Bytes) -> Option<(Name, Bytes)> {
        let node = &self.state.node;
        let colon = full_name.iter().rposition(|byte| *byte == b':')?;
        let vhost = Name::new(full_name.get(..colon)?)?;
        let user = full_name.slice(colon + 1..);
        let exists = node.shards.get(vhost.as_bytes()).is_some() || is_led_elsewhere(node, &vhost);
        let may_choose_vhost = node.users.with_directory(|users| {
            users.account(full_name).is_none()
                && !users.account(&user).is_some_and(Account::is_mqtt_only)
        });
        if exists && may_choose_vhost {
            Some((vhost, user))
        } else {
            None
        }
    }

    /// Opens the virtual host for an authenticated client, if permissions and limits allow it.
    pub(super) async fn open_virtual_host(
        &mut self,
        identity: Identity,
        vhost: &Name,
    ) -> Result<(), LoginRefusal> {
        let identity = self.service.intern_identity(identity, vhost);
        let check = PermissionCheck {
            client_id: Some(self.inbound.client_id()),
            ..PermissionCheck::virtual_host(vhost.as_bytes())
        };
        self.state.slot = Some(
            ConnectionSlot::acquire(&self.state.node, &self.state.connection, &identity, check)
                .await?,
        );
        if self.uses_bridge_client_id() {
            return Err(LoginRefusal {
                reason: ReasonCode::ClientIdNotValid,
                explanation: "the client identifier is that of a bridge's local session: use another, or \
                         remove the bridge and run `menzil ctl delete_mqtt_session`",
            });
        }

        self.state.connection.set_identity(Arc::clone(&identity));
        self.authorize(identity);
        self.check_session().await?;
        // The backend is asked again about its earlier denials. The session's messages can wait
        // behind a denied message until the denial is confirmed, and a device that connects only
        // briefly would otherwise never get them.
        if self
            .access
            .permission_cache()
            .is_some_and(PermissionCache::begin_recheck)
        {
            // The new answers reflect every change so far, so no further review is needed.
            self.state.connection.take_permission_check();
            self.check_session().await?;
        }
        Ok(())
    }

    /// Fetches and applies the permissions for the will and for the session that the client
    /// resumes.
    async fn check_session(&mut self) -> Result<(), LoginRefusal> {
        if let Some(permissions) = &mut self.access.permissions
            && let Some(topic) = self.inbound.as_expanded().and_then(Inbound::will_topic)
        {
            // `None` means that the backend has not answered yet.
            while permissions.check_topic(Right::Write, topic).is_none() {
                permissions.cache.look_up().await?;
            }
        }
        // Refuse the connection instead of discarding the session, because the denial may be a
        // mistake.
        if self.resumes_deliveries()
            && let Some(permissions) = &mut self.access.permissions
            && !permissions.may_consume().await?
        {
            return Err(LoginRefusal {
                reason: ReasonCode::NotAuthorized,
                explanation: "resuming the session needs read permission on the queue \
                         mqtt-subscription-CLIENTIDqos1: grant it, or connect with a clean start",
            });
        }
        if self.inbound.wants_to_resume() {
            self.prepare_session().await?;
        }
        Ok(())
    }

    /// Whether the client's CONNECT would replace the session in which messages wait for a bridge.
    fn uses_bridge_client_id(&self) -> bool {
        let Some(driver) = self.state.connection.shard() else {
            return false;
        };
        let client = driver.inspect(|shard| {
            let session_id = shard.session_id(self.inbound.client_id())?;
            shard.session_client(session_id)
        });
        client.is_some_and(|client| client.owner == SessionOwner::bridge())
    }

    /// Whether a client with limited permissions resumes a session with messages or subscriptions.
    fn resumes_deliveries(&self) -> bool {
        if self.access.permissions.is_none() || !self.inbound.wants_to_resume() {
            return false;
        }
        let Some(driver) = self.state.connection.shard() else {
            return false;
        };
        driver.inspect(|shard| {
            self.owned_session(shard)
                .is_some_and(|session| Permissions::are_needed_to_resume(shard, &session.client_id))
        })
    }

    /// Returns the session with the client's identifier, unless another user owns it or it cannot
    /// continue on this listener.
    fn owned_session(&self, shard: &Shard) -> Option<SessionClient> {
        let client = shard.session_client(shard.session_id(self.inbound.client_id())?)?;
        let is_owned = anonymous::owns_session(&self.state.node, &self.access.identity, &client)
            && (client.listener == self.service.scope()
                || self.may_change_listener(shard, &client));
        is_owned.then_some(client)
    }

    /// Whether a session from another listener continues here, under this listener's rules. Its
    /// subscriptions must lie within the mount point.
    fn may_change_listener(&self, shard: &Shard, client: &SessionClient) -> bool {
        let mount_point = &self.service.config.mount_point;
        let subscriptions = shard.view_subscriptions(&client.client_id, usize::MAX);
        subscriptions
            .iter()
            .flatten()
            .all(|subscription| plain_filter(&subscription.filter).starts_with(mount_point))
    }

    /// Returns the owner of the client's session in its stored form. The fallback to an empty name
    /// is never used, because the login refuses names that are too long.
    pub(super) fn stored_owner(&self, identity: &Identity) -> Name {
        anonymous::encode_owner(&self.state.node, identity).unwrap_or_else(Name::empty)
    }

    /// Applies the client's permissions to the session that it resumes, before any delivery.
    async fn prepare_session(&mut self) -> Result<(), LoginRefusal> {
        // Each review of the resumed session may raise new questions for the backend. Repeat it
        // until all of them are answered.
        loop {
            self.review_session(ReviewTime::BeforeResume);
            match self.access.permission_cache() {
                Some(cache) if cache.needs_lookup() => cache.look_up().await?,
                Some(_) | None => return Ok(()),
            }
        }
    }

    /// Computes the client's authorization from the current topic rules and permissions.
    pub(super) fn authorize(&mut self, identity: Arc<Identity>) {
        let node = &self.state.node;
        let connection = &self.state.connection;
        let needs_backend = !identity.authority.is_local();
        let client_id = self.inbound.client_id();
        self.access.replace(
            self.service
                .authorize(identity, client_id, node, connection),
        );
        if self.access.permissions.is_some() && needs_backend {
            self.inbound.expand().enable_permission_precheck();
        }
    }

    /// Applies the permissions to the session of a client that is already connected. Subscriptions
    /// that await the backend's answer are unchanged.
    pub(super) fn review_subscriptions(&mut self) {
        begin_review(self.access.permission_cache());
        self.review_session(ReviewTime::AfterConnect);
        end_review(self.access.permission_cache(), &mut self.state);
    }

    /// Applies the permission changes that the connection had not seen when it ended. The node's
    /// review of offline sessions may have skipped this session, because it was still connected.
    pub(super) fn review_after_disconnect(&mut self) {
        let is_due = self.state.connection.take_permission_check()
            || self.service.reload_count() != self.seen_reload_count;
        let was_open = || self.state.connection.info.lock().is_some();
        if is_due && was_open() {
            self.authorize(Arc::clone(&self.access.identity));
            self.review_session(ReviewTime::AfterConnect);
        }
    }

    /// Applies the client's topic rules and permissions to its session in the shard.
    ///
    /// If the client is about to resume the session, an older connection may still be attached.
    /// That connection stays if this client is refused later, so the older connection must gain no
    /// rights here.
    fn review_session(&mut self, time: ReviewTime) {
        let is_resuming = matches!(time, ReviewTime::BeforeResume);
        let node = &self.state.node;
        let connection = &self.state.connection;
        let Some(shard) = connection.shard() else {
            return;
        };
        let mut batch = shard.batch(node);
        let client = self.owned_session(batch.shard());
        // After CONNECT, this connection may change the session only if it is attached to the
        // session, or if the session is offline and belongs to this listener's scope.
        let is_managed_here = |client: &SessionClient| match client.connection {
            Some(id) => id == connection.id,
            None => client.listener == self.service.scope(),
        };
        let owner = self.stored_owner(&self.access.identity);
        if let Some(client) = client
            && (is_resuming || is_managed_here(&client))
        {
            let id = client.session;
            let flush_list = &mut self.state.flush_list;
            let is_online = client.connection.is_some();
            let changes_listener = !is_online && client.listener != self.service.scope();
            // If this is set, denials take effect, but no suspended subscription is resumed.
            let only_suspends = is_resuming && is_online && node.topic_rules.lock().is_some();
            if is_resuming {
                batch.set_session_user(id, owner, flush_list);
            }
            if !is_resuming || changes_listener {
                batch.review_rules(id, self.access.topic_rights.clone(), flush_list);
            }

            let access = &mut self.access;
            update_session_hold(access, &client, connection.id, &mut batch, flush_list);
            access.review_session(id, only_suspends, &mut batch, flush_list);
            if only_suspends {
                // The full review follows once this connection has taken the session over.
                connection.request_permission_check();
            }
        }
        drop(batch);
        node.flush(&mut self.state.flush_list);
    }
}

/// Puts the session on hold if its client may not resume it, and ends the hold once the client may
/// resume it again.
fn update_session_hold(
    access: &mut Authorization,
    client: &SessionClient,
    connection_id: ConnectionId,
    batch: &mut Batch<'_>,
    flush_list: &mut FlushList,
) {
    if let Some(permissions) = &mut access.permissions
        && permissions.forbids_resuming(batch.shard(), &client.client_id)
    {
        // The shard stores a session as a queue.
        batch.hold_queue_by_id(client.session, flush_list);
        return;
    }
    let is_on_hold = batch.shard().is_session_on_hold(&client.client_id);
    let permissions = access.permissions.as_deref_mut();
    if !is_on_hold || permissions.is_none_or(Permissions::allows_resuming) {
        batch.end_session_hold(connection_id, flush_list);
    }
}

impl From<OpenError> for LoginRefusal {
    fn from(error: OpenError) -> Self {
        match error {
            OpenError::Down => menzil_base::login::LoginRefused::Unreachable.into(),
            OpenError::NotFound | OpenError::Refused => Self {
                reason: ReasonCode::NotAuthorized,
                explanation: "the user has no permissions in this virtual host: grant them with \
                         set_permissions or, for a token or an LDAP user, with scopes",
            },
            OpenError::VhostLimit(_) | OpenError::UserLimit(_) | OpenError::NodeLimit(_) => Self {
                reason: ReasonCode::QuotaExceeded,
                explanation: "the user or the virtual host has reached its max-connections limit",
            },
        }
    }
}
