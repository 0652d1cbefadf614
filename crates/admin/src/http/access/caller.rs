//! Authenticates a request and checks the user's tags and virtual host access.
//!
//! A shard is the state of a virtual host on its leader. The catalog is the store of users,
//! permissions, virtual hosts and parameters. The data directory owner is a client of the control
//! socket in that directory, which needs no login and has every permission.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::http::{HeaderMap, header};
use base64ct::{Base64, Encoding as _};
use menzil_base::Secret;
use menzil_base::config::Protocol;
use menzil_base::login::{Attempt, LoginRefused};
use menzil_model::{Name, text_of};
use menzil_node::auth::access::{Identity, PermissionCheck};
use menzil_node::auth::users::Tag;
use menzil_node::cluster::state::UnavailableReason;
use menzil_node::driver::Node;
use menzil_node::driver::connection_view::ConnectionView;
use menzil_node::driver::shard_driver::ShardDriver;
use menzil_node::metadata::catalog::audit::{Actor, HTTP, LOCAL_SOCKET, SystemUser};

use super::sessions;
use crate::http::Admin;
use crate::http::Peer;
use crate::http::cluster::{delegate, dispatch};
use crate::http::response::error::ApiError;
use crate::http::transport::access_log::LoggedUser;
use crate::http::transport::browser;
use crate::http::transport::quota::{Quota, QuotaKey, RequestPermit};
use crate::http::transport::site::WildcardOrigin;

/// An authenticated user who has a tag that allows the API.
#[derive(Clone)]
pub(crate) struct Caller {
    pub(crate) identity: Identity,
    /// The virtual hosts to which an external backend has granted access.
    granted_vhosts: Vec<Name>,
    /// The limits on concurrent requests and memory, which all requests of this user share.
    pub(crate) quota: Arc<Quota>,
    /// The virtual hosts to cover, if this node supplies one part of a cluster-wide response.
    pub(crate) vhost_scope: Option<Arc<[Arc<ShardDriver>]>>,
    /// The client's address, also if another node has forwarded the request.
    pub(crate) address: Option<SocketAddr>,
    /// The operating system user of a client of the control socket.
    pub(crate) system_user: Option<Arc<SystemUser>>,
}

impl Caller {
    pub(crate) fn name(&self) -> String {
        text_of(self.identity.name.as_bytes())
    }

    /// Returns the caller as the audit trail records it.
    pub(crate) fn actor(&self) -> Actor {
        let is_local = self.identity.is_data_dir_owner;
        Actor {
            user: self.identity.name.clone(),
            protocol: Some(if is_local { LOCAL_SOCKET } else { HTTP }),
            address: self.address,
            system_user: self.system_user.as_deref().cloned(),
        }
    }

    pub(crate) fn has_tag(&self, tag: Tag) -> bool {
        self.identity.tags.has(tag)
    }

    pub(crate) fn require_administrator(&self) -> Result<(), ApiError> {
        require_allowed(self.has_tag(Tag::Administrator), "Not administrator user")
    }

    pub(crate) fn require_monitoring(&self) -> Result<(), ApiError> {
        require_allowed(self.has_tag(Tag::Monitoring), "Not monitor user")
    }

    pub(crate) fn require_policymaker(&self) -> Result<(), ApiError> {
        require_allowed(
            self.has_tag(Tag::Policymaker),
            "User not authorised to access object",
        )
    }

    /// Returns whether the caller opened the connection. An anonymous connection belongs to no
    /// user, even if it runs under a user's name.
    pub(crate) fn owns_connection(&self, connection: &ConnectionView) -> bool {
        self.identity.name == connection.info.user
            && connection
                .handle
                .identity()
                .is_some_and(|identity| !identity.is_anonymous)
    }

    /// Returns whether the virtual host is visible to the caller.
    pub(crate) fn can_see_vhost(&self, vhost: impl AsRef<[u8]>) -> bool {
        self.has_tag(Tag::Monitoring) || self.can_access_vhost(vhost)
    }

    /// Returns whether the caller has permissions in the virtual host, or is an administrator and
    /// could grant them.
    pub(crate) fn can_access_vhost(&self, vhost: impl AsRef<[u8]>) -> bool {
        let vhost = vhost.as_ref();
        self.has_tag(Tag::Administrator)
            || self
                .identity
                .try_check_permission(PermissionCheck::virtual_host(vhost))
            || self
                .granted_vhosts
                .iter()
                .any(|name| name.as_bytes() == vhost)
    }

    /// Returns a virtual host for a change. Fails unless the caller [may
    /// access](Caller::can_access_vhost) it.
    pub(crate) fn accessible_shard(
        &self,
        node: &Node,
        vhost: &str,
    ) -> Result<Arc<ShardDriver>, ApiError> {
        let shard = self.visible_shard(node, vhost)?;
        require_allowed(self.can_access_vhost(vhost), VHOST_DENIED)?;
        Ok(shard)
    }

    /// Returns a virtual host for reading. Fails unless the caller [sees](Caller::can_see_vhost)
    /// it.
    pub(crate) fn visible_shard(
        &self,
        node: &Node,
        vhost: &str,
    ) -> Result<Arc<ShardDriver>, ApiError> {
        let shard = node
            .shards
            .get(vhost.as_bytes())
            .ok_or_else(ApiError::not_found)?;
        require_allowed(self.can_see_vhost(vhost), VHOST_DENIED)?;
        Ok(shard)
    }

    /// Returns the visible virtual hosts that this node serves, ordered by name.
    pub(crate) fn visible_shards(&self, node: &Node) -> Vec<Arc<ShardDriver>> {
        let mut shards = match &self.vhost_scope {
            Some(scope) => scope.to_vec(),
            None => node.shards.all().collect(),
        };
        shards.retain(|shard| self.can_see_vhost(&shard.name));
        shards
    }

    /// As [`Caller::accessible_shard`], for a request that needs only the catalog.
    pub(crate) fn check_vhost_access(&self, node: &Node, vhost: &str) -> Result<(), ApiError> {
        self.check_vhost_visible(node, vhost)?;
        require_allowed(self.can_access_vhost(vhost), VHOST_DENIED)
    }

    /// As [`Caller::visible_shard`], for a request that needs only the catalog.
    pub(crate) fn check_vhost_visible(&self, node: &Node, vhost: &str) -> Result<(), ApiError> {
        if !node.has_vhost(vhost.as_bytes()) {
            return Err(ApiError::not_found());
        }
        require_allowed(self.can_see_vhost(vhost), VHOST_DENIED)
    }

    /// Returns the names of all visible virtual hosts, whichever nodes lead them.
    pub(crate) fn visible_vhosts(&self, node: &Node) -> Vec<Name> {
        let mut names = node.vhost_names();
        names.retain(|name| self.can_see_vhost(name));
        names
    }

    /// Authenticates a user. If `user` is empty, the password is an access token for a backend.
    pub(crate) async fn log_in(
        node: &Node,
        parts: &Parts,
        user: &[u8],
        password: Secret,
    ) -> Result<Self, ApiError> {
        require_allowed(
            user.is_empty() || !node.settings.is_feature_disabled("basic_auth"),
            "HTTP access denied: basic auth disabled",
        )?;
        wait_for_first_catalog(node).await?;

        let peer = match parts.extensions.get() {
            Some(Peer::Tcp(peer)) => peer.ip(),
            Some(Peer::ControlSocket) | None => IpAddr::V4(Ipv4Addr::LOCALHOST),
        };

        let attempt = Attempt {
            user,
            password,
            from: login_address(peer, parts),
            protocol: Protocol::Http,
        };
        let refused = match menzil_node::auth::login::login(node, attempt).await {
            Ok(identity) => return Self::from_identity(node, identity).await,
            Err(refused) => refused,
        };
        node.logins.log_refusal(
            node.clock.uptime_ms(),
            &[
                ("protocol", &"http"),
                ("peer", &peer.to_string()),
                ("user", &Name::truncated_from(user)),
                ("why", &refused.advice()),
            ],
        );
        Err(refused.into())
    }

    /// Creates the caller for an identity that may use the API. An external backend is asked about
    /// every virtual host now, so that later access checks need not wait.
    async fn from_identity(node: &Node, identity: Identity) -> Result<Self, ApiError> {
        // Released versions of `menzil ctl` depend on this exact wording.
        require_allowed(identity.tags.has(Tag::Management), "Not management user")?;
        let mut granted_vhosts = Vec::new();
        if !identity.tags.has(Tag::Administrator) {
            for vhost in node.vhost_names() {
                let check = PermissionCheck::virtual_host(vhost.as_bytes());
                if identity.try_check_permission(check) {
                    continue;
                }
                let is_granted_by_backend = identity
                    .is_permitted(&node.users, check)
                    .await
                    .ok_or(LoginRefused::Unreachable)?;
                if is_granted_by_backend {
                    granted_vhosts.push(vhost);
                }
            }
        }
        Ok(Self::new(node, identity, granted_vhosts))
    }

    pub(crate) fn new(node: &Node, identity: Identity, granted_vhosts: Vec<Name>) -> Self {
        let quota = Quota::get_or_create(
            node,
            if identity.is_data_dir_owner {
                QuotaKey::DataDirOwner
            } else {
                QuotaKey::User(identity.name.clone())
            },
        );
        Self {
            identity,
            granted_vhosts,
            quota,
            vhost_scope: None,
            address: None,
            system_user: None,
        }
    }

    /// Fails with 401 if the login is no longer valid, or if the user has lost a tag since the
    /// request was authenticated.
    pub(crate) fn revalidate(&self, node: &Node) -> Result<(), ApiError> {
        let current = self
            .identity
            .with_current_tags(&node.users, &node.clock)
            .ok_or_else(ApiError::login_refused)?;
        let mut original_tags = self.identity.tags.names().iter();
        require_allowed(
            original_tags.all(|tag| current.tags.names().contains(tag)),
            "A tag was removed from the user during the request",
        )
    }

    /// Returns the caller of a long request with its current rights. Fails with 401 once its login
    /// has ended.
    pub(crate) async fn with_current_rights(
        &self,
        parts: &Parts,
        admin: &Admin,
    ) -> Result<Self, ApiError> {
        let node = &admin.node;
        let token = credentials(&parts.headers, "bearer");
        // A session is looked up again, because it may have expired or been logged out.
        if token.is_some_and(|token| token.starts_with(sessions::TOKEN_PREFIX)) {
            return Self::authenticate(parts, admin).await;
        }
        let identity = self.identity.with_current_tags(&node.users, &node.clock);
        Self::from_identity(node, identity.ok_or_else(ApiError::login_refused)?).await
    }

    /// Returns the caller of a session that this node opened.
    pub(crate) async fn from_session(admin: &Admin, token: &str) -> Result<Self, ApiError> {
        let node = &admin.node;
        let identity = admin
            .sessions
            .find(token, node.clock.now_ms())
            .and_then(|identity| identity.with_current_tags(&node.users, &node.clock));
        Self::from_identity(node, identity.ok_or_else(ApiError::login_refused)?).await
    }

    /// Authenticates a request by its socket, its bearer token or its basic credentials.
    async fn authenticate(parts: &Parts, admin: &Admin) -> Result<Self, ApiError> {
        let node = &admin.node;
        if let Some(Peer::ControlSocket) = parts.extensions.get() {
            return Self::from_identity(node, Identity::data_dir_owner()).await;
        }
        if let Some(token) = credentials(&parts.headers, "bearer") {
            if !token.starts_with(sessions::TOKEN_PREFIX) {
                // Any other bearer token is an access token, which is passed with an empty user
                // name.
                return Self::log_in(node, parts, b"", Secret::new(token)).await;
            }
            return match delegate::remote_session_caller(node, token).await? {
                Some(caller) => Ok(caller),
                None => Self::from_session(admin, token).await,
            };
        }
        let encoded = credentials(&parts.headers, "basic").ok_or_else(ApiError::login_required)?;
        let decoded = Base64::decode_vec(encoded).map_err(|_| ApiError::login_refused())?;
        let mut halves = decoded.splitn(2, |byte| *byte == b':');
        let (Some(user), Some(password)) = (halves.next(), halves.next()) else {
            return Err(ApiError::login_refused());
        };
        Self::log_in(node, parts, user, Secret::new(password)).await
    }
}

impl FromRequestParts<Admin> for Caller {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, admin: &Admin) -> Result<Self, ApiError> {
        if let Some(caller) = parts.extensions.get::<Self>() {
            return Ok(caller.clone());
        }
        let mut caller = Self::authenticate(parts, admin).await?;
        if let Some(Peer::Tcp(address)) = parts.extensions.get() {
            caller.address = Some(*address);
        }
        caller.system_user = parts.extensions.get().cloned();
        if let Some(LoggedUser(user)) = parts.extensions.get() {
            user.get_or_init(|| caller.name());
        }
        if let Some(permit) = parts.extensions.get::<RequestPermit>() {
            // An authenticated connection is no longer closed to make room for new ones.
            permit.slot.mark_authenticated();
            permit.acquire(&caller.quota, &parts.method).await;
            // The login may have been revoked while the request waited for its permit.
            caller.revalidate(&admin.node)?;
        }
        // `read_body` and later extractors reuse the caller.
        parts.extensions.insert(caller.clone());
        Ok(caller)
    }
}

/// Returns the address against which a login is checked.
///
/// Some users may log in only from the loopback address. A request that merely passes through a
/// local browser or proxy must not qualify, so it gets a non-local address.
fn login_address(peer: IpAddr, parts: &Parts) -> IpAddr {
    let has_remote_origin = browser::is_proxied_or_foreign_host(&parts.headers)
        || parts.extensions.get::<WildcardOrigin>().is_some();
    if peer.to_canonical().is_loopback() && has_remote_origin {
        IpAddr::V4(Ipv4Addr::UNSPECIFIED)
    } else {
        peer
    }
}

/// Waits until this node has the cluster's catalog. Until then the node has the catalog from before
/// it joined, which could admit users that the cluster has deleted, such as `guest`.
async fn wait_for_first_catalog(node: &Node) -> Result<(), ApiError> {
    let Some(cluster) = &node.cluster else {
        return Ok(());
    };
    let has_joined = || {
        let is_listed = node.catalog.read().member(cluster.local_id()).is_some();
        is_listed.then_some(()).ok_or(UnavailableReason::CatchingUp)
    };
    Ok(cluster.wait_for(dispatch::TIMEOUT, has_joined).await?)
}

/// Returns the credentials in the `Authorization` header, if it uses the given scheme.
pub(crate) fn credentials<'h>(headers: &'h HeaderMap, scheme: &str) -> Option<&'h str> {
    let value = headers.get(header::AUTHORIZATION)?.to_str().ok()?;
    let (header_scheme, credentials) = value.split_once(' ')?;
    header_scheme
        .eq_ignore_ascii_case(scheme)
        .then(|| credentials.trim())
}

/// Fails with 401 and the reason unless `is_allowed` is true.
pub(crate) fn require_allowed(is_allowed: bool, reason: &str) -> Result<(), ApiError> {
    if is_allowed {
        Ok(())
    } else {
        Err(ApiError::not_authorised(reason))
    }
}

const VHOST_DENIED: &str = "User not authorised to access virtual host";
