//! The identity of MQTT clients without a user name, and the ownership of MQTT sessions.
//!
//! Invariant: anonymous clients and users have separate sessions. Anonymous clients have a user's
//! permissions and limits only if `mqtt_anonymous_user` names that user.
//!
//! Each session stores the name of its *owner*, the user or anonymous client that may resume it. A
//! *mark* on that name says which kind of client it is, such as an anonymous client or a user. A
//! *scope* is the name of a listener with its own access rules.

use menzil_base::config::ANONYMOUS;
use menzil_core::{SessionClient, SessionOwner, Shard};
use menzil_model::{Name, QueueId};

use crate::auth::access::{self, Identity};
use crate::driver::Node;
use crate::feature_level;

/// The identity of anonymous clients that are listed under that name.
pub fn identity(node: &Node, name: Name) -> Identity {
    let has_user = node.settings.is_mqtt_anonymous_user(name.as_bytes());
    access::anonymous_identity(&node.users, name, has_user)
}

/// Adds the unverified user name that an anonymous client gave. `None` if a session record has no
/// room for both names.
pub fn with_unverified_name(node: &Node, mut identity: Identity, given: &[u8]) -> Option<Identity> {
    identity.unverified_name = Some(Name::truncated_from(given));
    // Encode and decode the owner to find out whether the name would be truncated.
    let decoded = SessionOwner::decode(&session_owner(node, &identity).encode());
    (decoded.unverified_name()?.as_bytes() == given).then_some(identity)
}

/// Whether anonymous clients are or were listed under that name.
pub fn is_anonymous_name(node: &Node, name: &Name) -> bool {
    let name = name.as_bytes();
    name == ANONYMOUS.as_bytes() || node.settings.is_mqtt_anonymous_user(name)
}

/// The owner of the sessions that this client opens.
pub fn session_owner(node: &Node, identity: &Identity) -> SessionOwner {
    let name = identity.name.clone();
    if let Some(given) = identity.unverified_name.clone() {
        SessionOwner::Unverified {
            listed: name,
            given,
        }
    } else if identity.is_anonymous {
        SessionOwner::Anonymous(name)
    } else if identity.is_certificate_only {
        SessionOwner::Certificate(name)
    } else if is_anonymous_name(node, &name)
        || needs_file_user_marker(node, &name, &identity.listener_scope)
    {
        SessionOwner::User(name)
    } else {
        SessionOwner::Unmarked(name)
    }
}

/// Whether the session belongs to this client. Two listeners may have different users of one name.
pub fn owns_session(node: &Node, identity: &Identity, client: &SessionClient) -> bool {
    let owner = &client.owner;
    let scopes = [
        client.listener.as_bytes(),
        identity.listener_scope.as_bytes(),
    ];
    if !owner.admits(&session_owner(node, identity)) {
        return has_lost_password_file(node, identity, client)
            || has_got_password(node, identity, client);
    }
    let user = owner.name().as_bytes();
    owner.is_anonymous() || !node.users.table().has_name_conflict(user, scopes)
}

/// Whether a user of a password file resumes an anonymous client's offline session. As in mosquitto,
/// devices keep their messages when passwords are introduced.
fn has_got_password(node: &Node, identity: &Identity, client: &SessionClient) -> bool {
    matches!(client.owner, SessionOwner::Anonymous(_))
        && client.connection.is_none()
        && client.listener == identity.listener_scope
        && node.settings.mqtt_anonymous_user.is_empty()
        && !identity.is_anonymous
        && node.users.table().is_file_user(identity.name.as_bytes())
}

/// Whether the client gives the name of the session's user, on a server that no longer has a password
/// file. As in mosquitto, it then has all rights of that name.
fn has_lost_password_file(node: &Node, identity: &Identity, client: &SessionClient) -> bool {
    matches!(&client.owner, SessionOwner::User(name) if identity.unverified_name.as_ref() == Some(name))
        && client.listener == identity.listener_scope
        && node.settings.mqtt_anonymous_user.is_empty()
        && !node.users.table().has_file_users()
}

/// The session with that client identifier, if it is offline and belongs to this client.
pub fn offline_session(
    node: &Node,
    shard: &Shard,
    identity: &Identity,
    client_id: &[u8],
) -> Option<QueueId> {
    let client = shard.session_client(shard.session_id(client_id)?)?;
    (client.connection.is_none() && owns_session(node, identity, &client)).then_some(client.session)
}

/// Whether this user's sessions are marked as belonging to a user from a file. After the user is
/// removed from the file, only the mark distinguishes it from a user of an external backend. The
/// mark needs feature level 3, because earlier releases cannot continue a marked connection.
pub(super) fn needs_file_user_marker(node: &Node, name: &Name, scope: &Name) -> bool {
    /// One byte each for the user's mark, the listener's mark and the length of the listener's
    /// name.
    const MARK_BYTES: usize = 3;
    node.users.table().contains(name.as_bytes())
        && name.as_bytes().len() + scope.as_bytes().len() + MARK_BYTES <= Name::BYTES_MAX
        && node.has_feature_level(feature_level::RELEASE_0_4)
}

/// Encodes the owner of this client's sessions. Returns `None` if a session record has no room for
/// the name and the scope.
pub fn encode_owner(node: &Node, identity: &Identity) -> Option<Name> {
    let encoded_owner =
        session_owner(node, identity).encode_with_listener(identity.listener_scope.as_bytes())?;
    let is_internal = identity.password_fingerprint.is_some()
        || identity.authority.account().is_some()
        || identity.is_data_dir_owner;
    // Only users of external backends are marked, and only once every node can read the mark.
    if is_internal || !node.has_feature_level(feature_level::RELEASE_0_4) {
        return Some(encoded_owner);
    }
    Some(SessionOwner::mark_external(encoded_owner))
}

/// Upgrades the owners of stored anonymous sessions. Version 0.1.0 stored the sessions of anonymous
/// clients under a plain user name. If no user has that name, the sessions are marked as anonymous
/// before such a user can be created. If the user exists, a session goes to the user or to an
/// anonymous client, whichever resumes it first.
pub(crate) fn upgrade_session_owners(node: &Node) {
    let is_unmarked = |encoded_owner: &Name| {
        is_anonymous_name(node, encoded_owner)
            && node
                .users
                .with_directory(|directory| directory.account(encoded_owner.as_bytes()).is_none())
    };
    for shard in node.shards.all() {
        shard.update_sessions(node, is_unmarked, |client, batch, flush_list| {
            let owner = SessionOwner::Anonymous(client.owner.name().clone());
            batch.set_session_owner(client.session, &owner, flush_list);
        });
    }
}
