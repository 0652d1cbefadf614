//! Helpers for handlers that change the catalog: users, virtual hosts, permissions and parameters.

use menzil_node::changes::{self, ChangeError, Draft};

use super::change::missing;
use super::prelude::*;

/// Changes the catalog in the caller's name; what it may change the handler has checked.
pub(super) async fn change<T: Send + 'static>(
    node: Arc<Node>,
    caller: Caller,
    work: impl FnOnce(&mut Draft<'_>) -> Result<T, ChangeError> + Send + 'static,
) -> Result<T, ApiError> {
    blocking(move || Ok(changes::change(&node, &caller.identity.name, work)?)).await
}

/// Of a removal: 404 unless it was there.
pub(super) fn removed(was_there: bool) -> Result<(), ChangeError> {
    was_there.then_some(()).ok_or(ChangeError::Absent)
}

/// Where something is to be put into a virtual host that is not there.
pub(super) fn vhost_not_found() -> ApiError {
    missing("vhost_not_found")
}

impl From<ChangeError> for ApiError {
    fn from(error: ChangeError) -> Self {
        match error {
            ChangeError::Invalid(_) => Self::bad_request(error),
            ChangeError::NoUser(_) | ChangeError::Absent => Self::not_found(),
            ChangeError::NoVirtualHost(_) => vhost_not_found(),
            ChangeError::Protected(_) | ChangeError::UserExists(_) => Self::new(
                StatusCode::PRECONDITION_FAILED,
                "precondition_failed",
                error,
            ),
            ChangeError::NoRoom | ChangeError::Stopping | ChangeError::Unavailable(_) => {
                Self::unavailable(error)
            }
        }
    }
}
