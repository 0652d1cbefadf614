//! Helpers for handlers that change the catalog: users, virtual hosts, permissions and parameters.

use menzil_base::login::LoginRefused;
use menzil_node::auth::access::{Denial, Owner};
use menzil_node::metadata::changes::{self, CatalogDraft, ChangeError};

use super::change::not_found_with_reason;
use crate::http::prelude::*;

/// Changes the catalog on behalf of the caller. The handler must have checked the permissions.
pub(crate) async fn change_catalog<T: Send + 'static>(
    node: Arc<Node>,
    caller: Caller,
    work: impl FnOnce(&mut CatalogDraft<'_>) -> Result<T, ChangeError> + Send + 'static,
) -> Result<T, ApiError> {
    run_blocking(move || Ok(changes::change_catalog(&node, caller.actor(), work)?)).await
}

/// Runs a permission check for an object that will act on the caller's behalf, such as a shovel or
/// an ingest rule. Returns the user name to store as the object's creator, if there is one.
pub(crate) async fn authorize_creator(
    node: &Arc<Node>,
    caller: &Caller,
    check: impl FnOnce(&Node, &Owner) -> Result<(), Denial> + Send + 'static,
) -> Result<Option<String>, ApiError> {
    let owner = Owner::from_identity(&node.users, &caller.identity);
    let node = Arc::clone(node);
    let creator = owner.creator()?;
    run_blocking(move || Ok(check(&node, &owner)?)).await?;
    Ok(creator)
}

/// Converts the result of a removal into an error (404) if the object did not exist.
pub(crate) fn require_removed(existed: bool) -> Result<(), ChangeError> {
    if existed {
        Ok(())
    } else {
        Err(ChangeError::NotFound)
    }
}

/// Returns the error for a change to a virtual host that does not exist.
pub(crate) fn vhost_not_found() -> ApiError {
    not_found_with_reason("vhost_not_found")
}

impl From<ChangeError> for ApiError {
    fn from(error: ChangeError) -> Self {
        match error {
            ChangeError::Invalid(_) => Self::bad_request(error),
            ChangeError::UserNotFound(_) | ChangeError::NotFound => Self::not_found(),
            ChangeError::VirtualHostNotFound(_) => vhost_not_found(),
            ChangeError::Protected(_) | ChangeError::UserExists(_) => Self::new(
                StatusCode::PRECONDITION_FAILED,
                "precondition_failed",
                error,
            ),
            ChangeError::DiskFull | ChangeError::Stopping | ChangeError::Unavailable(_) => {
                Self::unavailable(error)
            }
        }
    }
}

impl From<Denial> for ApiError {
    fn from(denial: Denial) -> Self {
        match denial {
            Denial::Refused(reason) => Self::not_authorised(reason),
            Denial::Unreachable => LoginRefused::Unreachable.into(),
        }
    }
}
