//! Puts the queues and sessions of a user whose password is cleared on hold.
//!
//! A *hold* keeps a queue or a session from expiring while its client is locked out. A refused
//! client normally restarts the expiry, but only if it has valid credentials. A later review of
//! permissions cannot detect a cleared password either, because a user who logs in with a
//! certificate also has none. A login from before the password was cleared is *outdated*.

use std::collections::BTreeSet;

use menzil_base::password::StoredPassword;
use menzil_model::{ConnectionId, Name};

use super::anonymous::offline_session;
use super::review::is_owned_by;
use crate::auth::access::Identity;
use crate::auth::users::Account;
use crate::driver::Node;
use crate::driver::connection::ConnectionHandle;
use crate::driver::shard_driver::ShardDriver;
use crate::metadata::catalog::Catalog;

/// Begins the holds for the users whose passwords a change clears. Call it while the previous
/// passwords still apply. It blocks until the holds are on disk.
pub(super) fn before_change(node: &Node, changed: &Catalog) {
    // The logins of users who get a password again are no longer outdated.
    let is_cleared = false;
    let restored = changed_users(node, changed, is_cleared);
    if !restored.is_empty() {
        for shard in node.shards.all() {
            shard
                .batch(node)
                .set_logins_outdated(|name| restored.contains(name), is_cleared);
        }
    }

    let is_cleared = true;
    let users = changed_users(node, changed, is_cleared);
    if users.is_empty() {
        return;
    }

    let is_selected = |stored: &Name| is_owned_by(node, stored, &users);
    for shard in node.shards.all() {
        shard
            .batch(node)
            .set_logins_outdated(|name| users.contains(name), is_cleared);
        hold_queues(node, &shard, |name| users.contains(name));
        shard.update_sessions(node, is_selected, |client, batch, touched| {
            batch.hold_queue_by_id(client.session, touched);
        });
        // This fails only if the node no longer leads the virtual host.
        let _ = node.log.sync_blocking(&shard.commit_progress);
    }
}

/// Returns the users who lose their password if `is_cleared`, and otherwise those who had none and
/// get one.
fn changed_users<'a>(node: &Node, changed: &'a Catalog, is_cleared: bool) -> BTreeSet<&'a Name> {
    // The first filter tests the new catalog, and `has_password` still sees the old one.
    changed
        .users
        .changes()
        .filter(|(_, user)| {
            user.is_some_and(|user| (user.password == StoredPassword::None) == is_cleared)
        })
        .map(|([name], _)| name)
        .filter(|name| has_password(node, name) == Some(is_cleared))
        .collect()
}

/// Whether the user's password was cleared after this login.
fn is_login_outdated(node: &Node, identity: &Identity) -> bool {
    identity.password_fingerprint.is_some()
        && has_password(node, &identity.name) == Some(false)
        && identity.password_fingerprint
            != node.users.password_fingerprint(identity.name.as_bytes())
}

/// Marks a login as outdated if its password was cleared. Call it for a connection from the
/// previous leader, before its consumers or session are restored.
pub fn before_resume(node: &Node, shard: &ShardDriver, id: ConnectionId, identity: &Identity) {
    if is_login_outdated(node, identity) {
        shard.batch(node).mark_login_outdated(id);
    }
}

/// Puts the queues or the session of an outdated login on hold. Call it when a connection has
/// ended. Clearing a password disconnects nobody, so a policy may have given its queues an expiry
/// since.
pub fn after_disconnect(node: &Node, connection: &ConnectionHandle, client_id: Option<&[u8]>) {
    let (Some(shard), Some(identity)) = (connection.shard(), connection.identity()) else {
        return;
    };
    let user = &identity.name;
    if !is_login_outdated(node, &identity) {
        return;
    }
    let Some(client_id) = client_id else {
        return hold_queues(node, shard, |name| name == user);
    };
    shard.with_batch(node, |batch, touched| {
        if let Some(id) = offline_session(node, batch.shard(), &identity, client_id) {
            batch.hold_queue_by_id(id, touched);
        }
    });
}

/// Whether the user has a password. Returns `None` unless the API can change this user.
fn has_password(node: &Node, user: &Name) -> Option<bool> {
    node.users
        .with_directory(|directory| match directory.account(user.as_bytes())? {
            Account::Guest => Some(true),
            Account::Catalog(user) => Some(user.password != StoredPassword::None),
            Account::Settings(_) | Account::PasswordFile(_) => None,
        })
}

/// Puts the queues that the selected users have read on hold, unless another user has replaced them
/// as the queue's reader.
fn hold_queues(node: &Node, shard: &ShardDriver, is_selected: impl Fn(&Name) -> bool) {
    for (queue, user) in shard.inspect(|shard| shard.queue_users(is_selected)) {
        if user.is_reader && !shard.inspect(|shard| shard.is_user_replaced(&queue, &user.name)) {
            shard.hold_queue(node, &queue);
        }
    }
}
