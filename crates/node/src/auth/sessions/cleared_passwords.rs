//! Puts the queues and sessions of a user whose password is cleared on hold.
//!
//! A *hold* keeps a queue or a session from expiring while its client is locked out. A login
//! is *outdated* if it was made before the user's password was cleared.
//!
//! The hold must begin when the password is cleared, because the lockout cannot be detected later:
//! - A refused connection restarts a queue's expiry only if the client has valid credentials.
//! - A missing password does not prove a lockout, because the user may log in with a certificate.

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
pub(super) fn before_change(node: &Node, new_catalog: &Catalog) {
    revalidate_logins(node, &users_gaining_password(node, new_catalog));

    let users = users_losing_password(node, new_catalog);
    if users.is_empty() {
        return;
    }

    let is_outdated = true;
    let is_selected = |encoded_owner: &Name| is_owned_by(node, encoded_owner, &users);
    for shard in node.shards.all() {
        shard
            .batch(node)
            .set_logins_outdated(|name| users.contains(name), is_outdated);
        hold_queues(node, &shard, |name| users.contains(name));
        shard.update_sessions(node, is_selected, |client, batch, flush_list| {
            batch.hold_queue_by_id(client.session, flush_list);
        });
        // This fails only if the node no longer leads the virtual host.
        let _ = node.log.sync_blocking(&shard.commit_progress);
    }
}

/// Marks the logins of these users as no longer outdated.
fn revalidate_logins(node: &Node, users: &BTreeSet<&Name>) {
    if users.is_empty() {
        return;
    }
    let is_outdated = false;
    for shard in node.shards.all() {
        shard
            .batch(node)
            .set_logins_outdated(|name| users.contains(name), is_outdated);
    }
}

fn users_losing_password<'a>(node: &Node, new_catalog: &'a Catalog) -> BTreeSet<&'a Name> {
    let mut users = BTreeSet::new();
    for ([name], user) in new_catalog.users.changes() {
        let will_lack_password = user.is_some_and(|user| user.password == StoredPassword::None);
        if will_lack_password && has_password(node, name) == Some(true) {
            users.insert(name);
        }
    }
    users
}

fn users_gaining_password<'a>(node: &Node, new_catalog: &'a Catalog) -> BTreeSet<&'a Name> {
    let mut users = BTreeSet::new();
    for ([name], user) in new_catalog.users.changes() {
        let will_have_password = user.is_some_and(|user| user.password != StoredPassword::None);
        if will_have_password && has_password(node, name) == Some(false) {
            users.insert(name);
        }
    }
    users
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
/// ended. The connection stayed open after the password was cleared. A policy may have given its
/// queues an expiry in that time, and those queues have no hold yet.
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
    shard.with_batch(node, |batch, flush_list| {
        if let Some(id) = offline_session(node, batch.shard(), &identity, client_id) {
            batch.hold_queue_by_id(id, flush_list);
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
