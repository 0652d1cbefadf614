//! Puts the queues and sessions of a user whose password is cleared on hold.
//!
//! Such a client has no valid credential, so its refusals renew nothing. A review cannot find it
//! either, because a user who logs in with a certificate also has no password.

use std::collections::BTreeSet;

use menzil_base::password::StoredPassword;
use menzil_model::Name;

use super::anonymous::offline_session;
use super::review::is_owned_by;
use crate::catalog::Catalog;
use crate::driver::Node;
use crate::driver::link::ConnectionHandle;
use crate::driver::shard_driver::ShardDriver;
use crate::users::Account;

/// Call it while the previous passwords still apply. It blocks until the holds are on disk.
pub(super) fn before_change(node: &Node, changed: &Catalog) {
    let users: BTreeSet<_> = changed
        .users
        .changes()
        .filter(|(_, user)| user.is_some_and(|user| user.password == StoredPassword::None))
        .map(|([name], _)| name)
        .filter(|name| has_password(node, name) == Some(true))
        .collect();
    if users.is_empty() {
        return;
    }
    let is_selected = |stored: &Name| is_owned_by(node, stored, &users);
    for shard in node.shards.all() {
        hold_queues(node, &shard, |name| users.contains(name));
        shard.change_sessions(node, is_selected, |client, batch, touched| {
            batch.hold_queue_by_id(client.session, touched);
        });
        // This fails only if the node no longer leads the virtual host.
        let _ = node.log.sync_blocking(&shard.marks);
    }
}

/// Call it when a connection has ended. Clearing a password disconnects nobody, so the client may
/// have ended its holds since.
pub fn after_disconnect(node: &Node, link: &ConnectionHandle, client_id: Option<&[u8]>) {
    let (Some(shard), Some(identity)) = (link.shard(), link.identity()) else {
        return;
    };
    let user = &identity.name;
    if identity.stamp.is_none()
        || has_password(node, user) != Some(false)
        || identity.stamp == node.users.stamp(user.as_bytes())
    {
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

/// `None` unless the API can change this user.
fn has_password(node: &Node, user: &Name) -> Option<bool> {
    node.users.look(|all| match all.account(user.as_bytes())? {
        Account::Guest => Some(true),
        Account::Catalog(user) => Some(user.password != StoredPassword::None),
        Account::Settings(_) | Account::PasswordFile(_) => None,
    })
}

fn hold_queues(node: &Node, shard: &ShardDriver, is_selected: impl Fn(&Name) -> bool) {
    for (queue, user) in shard.inspect(|shard| shard.queue_users(is_selected)) {
        if user.is_reader && !shard.inspect(|shard| shard.is_user_replaced(&queue, &user.name)) {
            shard.hold_queue(node, &queue);
        }
    }
}
