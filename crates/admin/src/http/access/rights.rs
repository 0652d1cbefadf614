//! `/api/rights`: what the authenticated user may do, so that a console can offer only that.

use menzil_base::login::LoginRefused;
use menzil_model::Name;
use menzil_node::auth::access::{Identity, PermissionCheck, Right, Subject};
use menzil_node::auth::users::Tag;

use crate::http::prelude::*;

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct Rights {
    configure: bool,
    write: bool,
    read: bool,
    /// Whether the user may set and delete policies in the virtual host.
    policies: bool,
}

/// Returns the user's own permissions on a queue or exchange, which need not exist.
///
/// Without a name, each field says whether the user has that permission on any name. An HTTP
/// authorization backend cannot answer that, so its users get true. Topic permissions count only
/// for the queue of an MQTT shared subscription.
#[cfg_attr(test, utoipa::path(get, path = "/api/rights/{vhost}", tag = "permissions", params(
    ("queue" = Option<String>, Query, description = "A queue name"),
    ("exchange" = Option<String>, Query, description = "An exchange name; the default exchange is `amq.default` or empty"),
), responses((status = 200, body = Rights))))]
pub(crate) async fn show(
    State(node): State<Arc<Node>>,
    caller: Caller,
    Path(vhost): Path<String>,
    query: Query,
) -> Reply {
    caller.check_vhost_visible(&node, &vhost)?;
    let identity = &caller.identity;
    let vhost = vhost.as_bytes();
    let target = Target::from_query(&query)?;
    let has_access = has_permission(&node, identity, vhost, Subject::VirtualHost).await?;
    ok(&Rights {
        configure: has_access
            && target
                .allows(&node, identity, vhost, Right::Configure)
                .await?,
        write: has_access && target.allows(&node, identity, vhost, Right::Write).await?,
        read: has_access && target.allows(&node, identity, vhost, Right::Read).await?,
        policies: caller.has_tag(Tag::Policymaker) && caller.can_access_vhost(vhost),
    })
}

/// The object whose permissions a request asks about.
#[derive(Clone, Copy)]
enum Target<'a> {
    AnyName,
    Queue(&'a [u8]),
    Exchange(&'a [u8]),
}

impl<'a> Target<'a> {
    fn from_query(query: &'a Query) -> Result<Self, ApiError> {
        let name = |key| match query.values(key).next() {
            Some(name) if name.len() > Name::BYTES_MAX => Err(ApiError::bad_request(format_args!(
                "{key}: a name must not exceed 255 bytes"
            ))),
            name => Ok(name.map(str::as_bytes)),
        };
        match (name("queue")?, name("exchange")?) {
            (None, None) => Ok(Self::AnyName),
            (Some(name), None) => Ok(Self::Queue(name)),
            (None, Some(name)) => Ok(Self::Exchange(name)),
            (Some(_), Some(_)) => Err(ApiError::bad_request(
                "specify either queue or exchange, not both",
            )),
        }
    }

    async fn allows(
        self,
        node: &Node,
        identity: &Identity,
        vhost: &[u8],
        right: Right,
    ) -> Result<bool, ApiError> {
        match self {
            Self::AnyName => Ok(identity.authority.allows_some_name(vhost, right)),
            Self::Queue(name) => {
                has_permission(node, identity, vhost, Subject::Queue(name, right)).await
            }
            Self::Exchange(name) => {
                has_permission(node, identity, vhost, Subject::exchange(name, right)).await
            }
        }
    }
}

/// Returns whether the user has a permission. Fails if its authorization backend is unreachable.
async fn has_permission(
    node: &Node,
    identity: &Identity,
    vhost: &[u8],
    subject: Subject<'_>,
) -> Result<bool, ApiError> {
    let check = PermissionCheck {
        subject,
        ..PermissionCheck::virtual_host(vhost)
    };
    Ok(identity
        .is_permitted(&node.users, check)
        .await
        .ok_or(LoginRefused::Unreachable)?)
}
