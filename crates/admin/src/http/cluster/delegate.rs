//! Passes an authenticated caller from one node of a cluster to another.
//!
//! A delegate is the serialized form of the caller. The sending node keeps the caller's identity
//! under a random key, so that the receiver can ask about its permissions.
//!
//! Every node has the permissions of the cluster's own users in its catalog, the replicated
//! metadata store. The permissions of the users of an external backend, such as LDAP, are known
//! only where the login happened, so other nodes ask that node. A session likewise stays on the
//! node that opened it, and the session's token names that node. Passwords never leave a node.

use std::collections::HashMap;
use std::pin::Pin;

use menzil_cluster::NodeId;
use menzil_model::Name;
use menzil_node::auth::access::{self, Authority, Identity, PermissionCheck, Right, Subject};
use menzil_node::cluster::state::Cluster;
use menzil_node::metadata::catalog::audit::SystemUser;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::http::access::sessions::{issuing_node, random_token};
use crate::http::prelude::*;

const SERVICE: &str = "http-identity";
/// Limits the concurrent calls about session tokens. An unauthenticated client can cause such a
/// call by presenting a token, and must not be able to open many connections between nodes.
static SESSION_CALLS: Semaphore = Semaphore::const_new(8);
const RIGHTS: [Right; 3] = [Right::Configure, Right::Write, Right::Read];

// The codes of the kinds of subject in requests between nodes.
const SUBJECT_VHOST: u8 = 0;
const SUBJECT_QUEUE: u8 = 1;
const SUBJECT_EXCHANGE: u8 = 2;
const SUBJECT_TOPIC: u8 = 3;

/// A [`Caller`] as it is sent to another node.
#[derive(Deserialize, Serialize)]
pub(crate) struct Delegate {
    name: Vec<u8>,
    tags: Vec<String>,
    /// The time until the login expires. It is a duration, because the nodes' clocks may differ.
    expires_in_ms: Option<u64>,
    /// Whether the user has an account in the broker's own user database.
    has_account: bool,
    /// Whether the caller uses the control socket, and so has every permission.
    is_owner: bool,
    /// For a user of an external backend, the key under which the sender answers permission checks,
    /// and the virtual hosts that the user may access.
    backend: Option<(String, Vec<Vec<u8>>)>,
    /// For a user of an external backend, the virtual hosts in which every permission check passes.
    #[serde(default)]
    unrestricted: Vec<Vec<u8>>,
    #[serde(default)]
    address: Option<std::net::SocketAddr>,
    #[serde(default)]
    system_user: Option<SystemUser>,
}

/// The identities of forwarded requests, by their keys.
#[derive(Default)]
pub(crate) struct ForwardedIdentities(Mutex<HashMap<String, Identity>>);

/// Keeps an identity in [`ForwardedIdentities`] until it is dropped.
pub(crate) struct ForwardedIdentityGuard {
    identities: Arc<ForwardedIdentities>,
    key: String,
}

impl Drop for ForwardedIdentityGuard {
    fn drop(&mut self) {
        self.identities.0.lock().remove(&self.key);
    }
}

impl Delegate {
    /// Prepares a caller for forwarding. The request must keep the guard until its response has
    /// ended.
    pub(crate) fn register(
        admin: &Admin,
        caller: &Caller,
    ) -> Option<(Self, ForwardedIdentityGuard)> {
        let key = random_token()?;
        let identities = Arc::clone(&admin.forwarded_identities);
        identities
            .0
            .lock()
            .insert(key.clone(), caller.identity.clone());
        Some((
            Self::from_caller(&admin.node, caller, &key),
            ForwardedIdentityGuard { identities, key },
        ))
    }

    fn from_caller(node: &Node, caller: &Caller, key: &str) -> Self {
        let identity = &caller.identity;
        // An authority answers permission checks. It reports tags only for a user of the broker's
        // own database, so an authority without tags belongs to an external backend.
        let is_external = !identity.is_data_dir_owner && identity.authority.tags().is_none();
        let select_vhosts = |is_wanted: &dyn Fn(&[u8]) -> bool| -> Vec<Vec<u8>> {
            if !is_external {
                return Vec::new();
            }
            node.vhost_names()
                .iter()
                .map(Name::as_bytes)
                .filter(|name| is_wanted(name))
                .map(Vec::from)
                .collect()
        };
        let accessible = select_vhosts(&|name| caller.can_access_vhost(name));
        Self {
            name: identity.name.as_bytes().to_vec(),
            tags: identity.tags.names().to_vec(),
            expires_in_ms: identity
                .expires_at_ms
                .map(|at| at.saturating_sub(node.clock.now_ms())),
            has_account: identity.password_fingerprint.is_some(),
            is_owner: identity.is_data_dir_owner,
            backend: is_external.then(|| (key.to_owned(), accessible)),
            unrestricted: select_vhosts(&|name| identity.authority.allows_everything(name)),
            address: caller.address,
            system_user: caller.system_user.as_deref().cloned(),
        }
    }

    /// Rebuilds the caller on the receiving node. Fails with 401 if its account does not exist
    /// here.
    pub(crate) fn resolve_caller(
        self,
        node: &Node,
        cluster: &Cluster,
        login_node: NodeId,
    ) -> Result<Caller, ApiError> {
        if self.is_owner {
            let mut caller = Caller::new(node, Identity::data_dir_owner(), Vec::new());
            caller.system_user = self.system_user.map(Arc::new);
            return Ok(caller);
        }
        // Start from the user's identity as it is known without a login.
        let mut identity = access::offline_identity(&node.users, &Name::truncated_from(&self.name));
        identity.tags = self.tags.into_iter().collect();
        identity.expires_at_ms = self
            .expires_in_ms
            .map(|ms| node.clock.now_ms().saturating_add(ms));
        if self.has_account {
            // The fingerprint identifies the account's current credentials, so that a change is
            // noticed.
            identity.password_fingerprint = Some(
                node.users
                    .password_fingerprint(&self.name)
                    .ok_or_else(ApiError::login_refused)?,
            );
        }
        let mut accessible_vhosts = Vec::new();
        if let Some((key, accessible)) = self.backend {
            let peers = Arc::clone(&cluster.peers);
            identity.authority = Arc::new(RemoteAuthority {
                peers,
                login_node,
                key,
                unrestricted: self.unrestricted,
            });
            accessible_vhosts.extend(accessible.iter().map(|name| Name::truncated_from(name)));
        }
        let mut caller = Caller::new(node, identity, accessible_vhosts);
        caller.address = self.address;
        Ok(caller)
    }
}

/// A request to the node on which a user logged in.
#[derive(Deserialize, Serialize)]
enum IdentityRequest {
    /// Looks up a session token. The answer is a [`Delegate`], or null.
    Session(String),
    LogOut(String),
    /// Checks a permission. The fields are the key of a forwarded identity or a session token, a
    /// virtual host, a client ID and the subject.
    May(String, Vec<u8>, Option<Vec<u8>>, EncodedSubject),
}

/// A [`Subject`] on the wire: its kind, name, routing key, and the index of its right in
/// [`RIGHTS`].
type EncodedSubject = (u8, Vec<u8>, Vec<u8>, usize);

/// Returns the caller of another node's session, or `None` if no other node issued the token.
pub(crate) async fn remote_session_caller(
    node: &Node,
    token: &str,
) -> Result<Option<Caller>, ApiError> {
    let Some((cluster, issuer)) = other_issuer(node, token) else {
        return Ok(None);
    };
    let answer = call_issuer(cluster, issuer, &IdentityRequest::Session(token.to_owned())).await?;
    let delegate: Delegate =
        serde_json::from_value(answer).map_err(|_| ApiError::login_refused())?;
    delegate.resolve_caller(node, cluster, issuer).map(Some)
}

/// Ends a session if another node has it.
pub(crate) async fn log_out(node: &Node, token: &str) -> Result<(), ApiError> {
    if let Some((cluster, issuer)) = other_issuer(node, token) {
        call_issuer(cluster, issuer, &IdentityRequest::LogOut(token.to_owned())).await?;
    }
    Ok(())
}

/// Returns the node that issued a session token, if that is another member of the cluster.
fn other_issuer<'a>(node: &'a Node, token: &str) -> Option<(&'a Cluster, NodeId)> {
    let cluster = node.cluster.as_ref()?;
    let issuer = issuing_node(token)?;
    let is_other_member =
        issuer != cluster.local_id() && node.catalog.read().member(issuer).is_some();
    is_other_member.then_some((cluster, issuer))
}

/// Sends a request to the node that issued a token. If that node is down, its sessions count as
/// ended, so that their clients log in again.
async fn call_issuer(
    cluster: &Cluster,
    issuer: NodeId,
    request: &IdentityRequest,
) -> Result<Value, ApiError> {
    if !cluster.view().live_nodes.contains(&issuer) {
        return Err(ApiError::login_refused());
    }
    let _permit = SESSION_CALLS.acquire().await;
    let answer = Box::pin(cluster.peers.call(issuer, SERVICE, request)).await;
    answer.map_err(|_| ApiError::unavailable("the node that opened this session does not answer"))
}

/// Registers the service that answers the [`IdentityRequest`]s of other nodes.
pub(crate) fn register_service(admin: &Admin, cluster: &Cluster) {
    let admin = admin.clone();
    cluster
        .peers
        .answer(SERVICE, move |_, request: IdentityRequest| {
            let admin = admin.clone();
            async move { handle_request(&admin, request).await }
        });
}

/// Answers another node's request. Returns `None` for a logout, and if the answer cannot be
/// determined.
async fn handle_request(admin: &Admin, request: IdentityRequest) -> Option<Value> {
    match request {
        IdentityRequest::Session(token) => {
            let caller = Caller::from_session(admin, &token).await.ok()?;
            Some(json!(Delegate::from_caller(&admin.node, &caller, &token)))
        }
        IdentityRequest::LogOut(token) => {
            admin.sessions.close(&token);
            None
        }
        IdentityRequest::May(key, vhost, client_id, (kind, name, routing_key, right)) => {
            let forwarded = admin.forwarded_identities.0.lock().get(&key).cloned();
            let identity =
                forwarded.or_else(|| admin.sessions.find(&key, admin.node.clock.now_ms()))?;
            let right = *RIGHTS.get(right)?;
            let subject = match kind {
                SUBJECT_VHOST => Subject::VirtualHost,
                SUBJECT_QUEUE => Subject::Queue(&name, right),
                SUBJECT_EXCHANGE => Subject::Exchange(&name, right),
                SUBJECT_TOPIC => Subject::Topic {
                    exchange: &name,
                    key: &routing_key,
                    right,
                },
                _ => return None,
            };
            let check = PermissionCheck {
                vhost: &vhost,
                subject,
                client_id: client_id.as_deref(),
            };
            identity
                .is_permitted(&admin.node.users, check)
                .await
                .map(Value::Bool)
        }
    }
}

/// Checks the permissions of a backend's user by asking the node on which the user logged in.
struct RemoteAuthority {
    peers: Arc<menzil_peers::Peers>,
    login_node: NodeId,
    key: String,
    unrestricted: Vec<Vec<u8>>,
}

impl Authority for RemoteAuthority {
    fn allows_everything(&self, vhost: &[u8]) -> bool {
        self.unrestricted.iter().any(|name| name == vhost)
    }

    fn try_check(&self, _: PermissionCheck<'_>) -> Option<bool> {
        // No answer is available without a call, so the caller must use `look_up`.
        None
    }

    fn look_up<'a>(
        &'a self,
        check: PermissionCheck<'a>,
    ) -> Pin<Box<dyn Future<Output = Option<bool>> + Send + 'a>> {
        let (kind, name, routing_key, right): (u8, &[u8], &[u8], _) = match check.subject {
            Subject::VirtualHost => (SUBJECT_VHOST, b"", b"", Right::Read),
            Subject::Queue(name, right) => (SUBJECT_QUEUE, name, b"", right),
            Subject::Exchange(name, right) => (SUBJECT_EXCHANGE, name, b"", right),
            Subject::Topic {
                exchange,
                key,
                right,
            } => (SUBJECT_TOPIC, exchange, key, right),
        };
        Box::pin(async move {
            let right = RIGHTS.iter().position(|known| *known == right)?;
            let subject = (kind, name.to_vec(), routing_key.to_vec(), right);
            let client_id = check.client_id.map(<[u8]>::to_vec);
            let request =
                IdentityRequest::May(self.key.clone(), check.vhost.to_vec(), client_id, subject);
            let answer: Value = self
                .peers
                .call(self.login_node, SERVICE, &request)
                .await
                .ok()?;
            answer.as_bool()
        })
    }
}
