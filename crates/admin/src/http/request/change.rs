//! Runs a request that modifies a virtual host through an in-process client, with the caller's
//! permissions.

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use menzil_amqp::Code;
use menzil_base::login::LoginRefused;
use menzil_core::{Request, Subject};
use menzil_model::{Escaped, text_of};
use menzil_node::auth::access::PermissionCheck;
use menzil_node::client::{Client, ClientError};
use menzil_node::driver::shard_driver::ShardDriver;
use menzil_node::metadata::changes::unknown_vhost_text;
use menzil_node::storage::commit_log::NotLeader;

use super::read_request::{or_not_found, path_vhost};
use crate::http::prelude::*;
use crate::http::{Admin, budget};

/// The caller of a request and the shard, or state, of the virtual host that its path names. The
/// extractor requires access to that virtual host, so routes that read messages use it too.
#[derive(Clone)]
pub(crate) struct VhostRequest {
    pub(crate) node: Arc<Node>,
    pub(crate) caller: Caller,
    pub(crate) shard: Arc<ShardDriver>,
}

impl FromRequestParts<Admin> for VhostRequest {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, admin: &Admin) -> Result<Self, ApiError> {
        let caller = Caller::from_request_parts(parts, admin).await?;
        let vhost = or_not_found(path_vhost(parts).await?)?;
        // If the virtual host does not exist, a `PUT` or `POST` gets a 404 with that reason. A read
        // or a deletion gets the generic 404 below.
        let is_read_or_deletion = parts.method.is_safe() || parts.method == "DELETE";
        if !is_read_or_deletion && admin.node.shards.get(vhost.as_bytes()).is_none() {
            return Err(not_found_with_reason("vhost_not_found"));
        }
        let shard = caller.accessible_shard(&admin.node, &vhost)?;
        Ok(Self {
            node: Arc::clone(&admin.node),
            caller,
            shard,
        })
    }
}

impl VhostRequest {
    /// Returns whether the caller has a permission in the virtual host.
    pub(crate) async fn has_permission(&self, subject: Subject<'_>) -> Result<bool, ApiError> {
        let check = PermissionCheck {
            subject,
            ..PermissionCheck::virtual_host(self.shard.name.as_bytes())
        };
        let is_allowed = self
            .caller
            .identity
            .is_permitted(&self.node.users, check)
            .await;
        Ok(is_allowed.ok_or(LoginRefused::Unreachable)?)
    }

    /// Executes one request and responds with 204.
    pub(crate) async fn execute_and_respond(self, request: Request) -> Reply {
        let work = |mut client: Client| async move { client.call(request).await };
        self.execute(work).await?;
        no_content()
    }

    /// Runs `work` with the caller's permissions, and returns once everything it did is on disk.
    /// It runs to its end even if the HTTP client disconnects.
    pub(crate) async fn execute<
        T: Send + 'static,
        F: Future<Output = Result<T, ClientError>> + Send,
    >(
        self,
        work: impl FnOnce(Client) -> F + Send + 'static,
    ) -> Result<T, ApiError> {
        // The request's account in the memory budget is task-local, so it is passed to the new
        // task.
        let memory_account = budget::current_reader().ok();
        let task = tokio::spawn(async move {
            let node = Arc::clone(&self.node);
            let commit_progress = self.shard.commit_progress.clone();
            let mut client = Client::open(self.node, self.shard, &self.caller.identity).await?;
            client.set_reader(memory_account.clone());
            // While this guard exists, the audit trail attributes the client's actions to the
            // caller.
            let _attribution = client.attribute_to(self.caller.actor());
            let result = work(client).await;
            // Other requests may load messages while this one waits for the commit.
            if let Some(memory_account) = memory_account {
                memory_account.release_permit();
            }
            node.log.sync(&commit_progress).await?;
            result
        });
        task.await
            .map_err(ApiError::internal)?
            .map_err(|failure| ApiError::from(failure).with_possible_effect())
    }
}

/// Returns a 404 with a reason, for a missing object that the request refers to.
pub(crate) fn not_found_with_reason(reason: &str) -> ApiError {
    // Released versions of `menzil ctl` depend on the wording "not_found", and on a reason of
    // several words, to distinguish this response from a generic 404.
    ApiError::new(StatusCode::NOT_FOUND, "not_found", reason)
}

/// Returns the virtual host, or fails with 404. The caller's access to it is not checked.
pub(crate) fn existing_shard(node: &Node, vhost: &str) -> Result<Arc<ShardDriver>, ApiError> {
    node.shards
        .get(vhost.as_bytes())
        .ok_or_else(|| not_found_with_reason(&unknown_vhost_text(vhost)))
}

/// Returns a 404 that names a missing queue, exchange or other object.
pub(crate) fn object_not_found(kind: &str, name: &[u8], vhost: &str) -> ApiError {
    let name = Escaped(name);
    let vhost = Escaped(vhost.as_bytes());
    not_found_with_reason(&format!(
        "there is no {kind} '{name}' in virtual host '{vhost}'"
    ))
}

impl From<NotLeader> for ApiError {
    fn from(reason: NotLeader) -> Self {
        Self::unavailable(reason)
    }
}

impl From<ClientError> for ApiError {
    fn from(failure: ClientError) -> Self {
        let violation = match failure {
            ClientError::Refused(violation) => violation,
            ClientError::Unavailable(reason) => return Self::unavailable(reason),
            ClientError::Blocked(reason) => return Self::unavailable(reason),
        };
        let reason = text_of(&violation.detail);
        if violation.code == Code::NotFound {
            not_found_with_reason(&reason)
        } else if violation.code == Code::AccessRefused {
            Self::not_authorised(reason)
        } else {
            Self::bad_request(reason)
        }
    }
}
