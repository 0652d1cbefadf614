//! Applies permissions and topic rules to stored sessions, after a change and at every start.
//!
//! A connection also reviews its own session, with the permissions of its login. These functions
//! block, so async tasks must not call them.
//!
//! A *review* checks stored state against the current permissions. A *hold* keeps a session or a
//! queue from expiring while its user is locked out. For that purpose, an expiring queue records
//! the users who have declared or read it. *Internal* users and permissions are those that the node
//! stores itself, as opposed to those of an external backend.
//!
//! A session's *owner* is the user or anonymous client that may resume it. The stored name of the
//! owner can carry a *mark*, which tells the kind of user. *Topic rights* are the result of
//! applying the topic rules to one client.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::driver::shard_driver::ShardDriver;
use menzil_core::{QueueUser, Right, SessionClient, SessionOwner, Shard, TopicRights};
use menzil_model::Name;

use super::permissions::Permissions;
use super::{TopicRules, anonymous};
use crate::auth::access::{self, Identity, PermissionCache, PermissionCheck, Subject};
use crate::auth::users::{Account, UserTable};
use crate::driver::Node;
use crate::driver::shard_driver::{Batch, FlushList};
use crate::metadata::catalog::Catalog;

/// Prepares for a change of the catalog, while the previous permissions still apply. If an affected
/// user has only declared a queue and already lacks the permission to read it, the user is removed
/// from the queue's list of users. The change takes no access from that user, so it must not cause
/// a hold.
pub(crate) fn before_change(node: &Node, new_catalog: &Catalog) {
    super::cleared_passwords::before_change(node, new_catalog);
    for (vhost, users) in affected_users(node, new_catalog) {
        let Some(shard) = node.shards.get(vhost.as_bytes()) else {
            continue;
        };
        for (queue, user) in shard.inspect(|shard| shard.queue_users(|name| users.contains(name))) {
            if !user.is_reader && !may_read(node, &shard, &queue, &user.name) {
                shard.remove_queue_user(node, &queue, &user.name);
            }
        }
    }
}

/// The users whose permissions a change affects, by virtual host.
fn affected_users<'a>(node: &Node, new_catalog: &'a Catalog) -> BTreeMap<Name, BTreeSet<&'a Name>> {
    let resources = new_catalog
        .permissions
        .changes()
        .map(|([user, vhost], _)| (user, vhost));
    let topics = new_catalog
        .topic_permissions
        .changes()
        .map(|([user, vhost, _], _)| (user, vhost));
    let mut by_vhost: BTreeMap<Name, BTreeSet<&Name>> = BTreeMap::new();
    for (user, vhost) in resources.chain(topics) {
        by_vhost.entry(vhost.clone()).or_default().insert(user);
    }

    // Creating or deleting the user of anonymous clients changes their permissions everywhere.
    for ([user], _) in new_catalog.users.changes() {
        if node.settings.is_mqtt_anonymous_user(user.as_bytes()) {
            for shard in node.shards.all() {
                by_vhost.entry(shard.name.clone()).or_default().insert(user);
            }
        }
    }
    by_vhost
}

/// Reviews the sessions and expiring queues that a change of the catalog affects, and returns once
/// that is on disk.
pub(crate) fn after_change(node: &Node, new_catalog: &Catalog) {
    let rules = node.topic_rules.lock().clone();
    for (vhost, users) in affected_users(node, new_catalog) {
        let Some(shard) = node.shards.get(vhost.as_bytes()) else {
            continue;
        };
        // A user of the settings gets access to a new virtual host through such a change.
        shard.apply_configured_users(node);
        let is_selected = |encoded_owner: &Name| {
            users.contains(SessionOwner::decode(encoded_owner).name())
                && !is_external_owner(node, encoded_owner)
        };
        let has_sessions = shard.update_sessions(node, is_selected, |client, batch, flush_list| {
            // A connected client whose permissions may be external reviews its own session.
            if client.connection.is_none() || has_internal_permissions(node, client) {
                if let Some(connection) = client.connection
                    && may_resume(node, &vhost, client, batch.shard())
                {
                    batch.end_session_hold(connection, flush_list);
                }
                let rights = session_topic_rights(rules.as_deref(), node, client);
                apply_permissions(node, &vhost, client, rights.as_ref(), batch, flush_list);
            }
        });
        let queue_users = shard.inspect(|shard| shard.queue_users(|name| users.contains(name)));
        let has_unreadable = hold_unreadable_queues(node, &shard, &queue_users);
        if has_unreadable || has_sessions {
            // If this fails, the next leader reviews all sessions.
            let _ = node.log.sync_blocking(&shard.commit_progress);
        }
    }
}

/// Puts those queues on hold that their users may not read. Returns whether there are any.
fn hold_unreadable_queues(
    node: &Node,
    shard: &ShardDriver,
    queue_users: &[(Name, QueueUser)],
) -> bool {
    let mut has_any = false;
    for (queue, user) in queue_users {
        if may_read(node, shard, queue, &user.name) {
            continue;
        }
        // A queue that another user has taken over needs no hold.
        if shard.inspect(|shard| shard.is_user_replaced(queue, &user.name)) {
            shard.remove_queue_user(node, queue, &user.name);
        } else {
            shard.hold_queue_if_used_by(node, queue, &user.name);
        }
        has_any = true;
    }
    has_any
}

fn may_read(node: &Node, shard: &ShardDriver, queue: &Name, user: &Name) -> bool {
    !node.users.is_mqtt_only(user.as_bytes())
        && access::offline_identity(&node.users, user).try_check_permission(PermissionCheck {
            subject: Subject::Queue(queue.as_bytes(), Right::Read),
            ..PermissionCheck::virtual_host(shard.name.as_bytes())
        })
}

/// Puts queues on hold whose users may no longer read them. This covers changes of the settings,
/// and holds that a crash or a change of leader has prevented.
fn review_queue_users(node: &Node, shard: &ShardDriver) {
    shard.apply_configured_users(node);
    let catalog = node.catalog.read();
    let mut queue_users = shard.inspect(|shard| shard.queue_users(|_| true));
    queue_users.retain(|(_, user)| is_internal_user(node, user));
    // A publisher that declares a queue may never have had the read permission.
    queue_users.retain(|(_, user)| {
        user.is_reader || catalog.permissions.get([&user.name, &shard.name]).is_none()
    });
    hold_unreadable_queues(node, shard, &queue_users);
}

/// Whether a queue's user is or was an internal user, so that the settings and the catalog
/// determine the permissions.
fn is_internal_user(node: &Node, user: &QueueUser) -> bool {
    let name = user.name.as_bytes();
    node.users.with_directory(|directory| {
        let account = directory.account(name);
        let is_disabled_guest = account.is_none() && directory.table.overrides_catalog(name);
        let is_removed = user.is_configured && account.is_none_or(Account::is_mqtt_only);
        let is_known = account.is_some_and(|account| !account.is_mqtt_only())
            || directory.catalog.deleted_users.get([name]).is_some();
        is_removed || ((is_known || is_disabled_guest) && any_backend_authorizes_internally(node))
    })
}

/// Whether a session's stored owner is one of these internal users.
pub(crate) fn is_owned_by(node: &Node, encoded_owner: &Name, users: &BTreeSet<&Name>) -> bool {
    let owner = SessionOwner::decode(encoded_owner);
    !owner.is_anonymous() && users.contains(owner.name()) && !is_external_owner(node, encoded_owner)
}

/// Whether a session's stored owner is an external backend's user, whom no change to an internal
/// user of the same name affects.
fn is_external_owner(node: &Node, encoded_owner: &Name) -> bool {
    SessionOwner::is_external(encoded_owner) && !all_backends_authorize_internally(node)
}

/// Reviews all offline sessions, and the definitions that `auth::owners` checks, at startup and
/// after a reload. It does not wait for the disk: the thread that reloads must notice SIGTERM, and
/// the next start would repeat the review.
pub fn after_reload(node: &Node, rules: Option<&TopicRules>) {
    for shard in node.shards.all() {
        review_offline(node, &shard, rules);
        review_queue_users(node, &shard);
        crate::auth::owners::review(node, &shard);
    }
}

/// Puts the sessions of the users that a reload has removed on hold. A later review could not do so
/// for a session that is not marked as belonging to a user from a file, because it would take the
/// missing user for an external one.
pub fn hold_sessions_of_removed(node: &Node, previous: &UserTable) {
    let current = node.users.table();
    let is_removed = |encoded_owner: &Name| {
        let owner = SessionOwner::decode(encoded_owner);
        let name = owner.name().as_bytes();
        previous.contains(name)
            && !current.contains(name)
            && !is_external_owner(node, encoded_owner)
    };
    for shard in node.shards.all() {
        shard.update_sessions(node, is_removed, |client, batch, flush_list| {
            if !has_internal_permissions(node, client) {
                batch.hold_queue_by_id(client.session, flush_list);
            }
        });
    }
}

/// Applies the changes made while this node did not lead the virtual host. Clients connect
/// afterwards, so their replies follow these changes in the log. The sessions of connections that
/// come from the previous leader are reviewed too. If this node refuses such a connection, its will
/// message is published without a further check.
pub(crate) fn after_promotion(node: &Node, shard: &ShardDriver) {
    end_sessions_of_deleted(node, shard, &node.catalog.read());
    let rules = node.topic_rules.lock().clone();
    shard.update_sessions(
        node,
        |_| true,
        |client, batch, flush_list| {
            review_session(
                node,
                &shard.name,
                client,
                rules.as_deref(),
                batch,
                flush_list,
            );
        },
    );
    review_queue_users(node, shard);
    crate::auth::owners::review(node, shard);
}

/// Ends the sessions of users whose deletion the shard has not applied yet. A cluster numbers these
/// deletions for that purpose. Returns whether any session ended.
pub(crate) fn end_sessions_of_deleted(node: &Node, shard: &ShardDriver, catalog: &Catalog) -> bool {
    let applied = shard.inspect(Shard::users_deleted_through);
    let new_deletions = || {
        catalog
            .deleted_users
            .iter()
            .filter(|(_, number)| **number > applied)
    };
    let Some(last) = new_deletions().map(|(_, number)| *number).max() else {
        return false;
    };
    let users: BTreeSet<_> = new_deletions().map(|([user], _)| user).collect();
    let has_any = shard.revoke_sessions(node, |encoded_owner| {
        is_owned_by(node, encoded_owner, &users)
    });
    shard.set_users_deleted_through(node, last);
    has_any
}

fn review_offline(node: &Node, shard: &ShardDriver, rules: Option<&TopicRules>) {
    shard.update_sessions(
        node,
        |_| true,
        |client, batch, flush_list| {
            if client.connection.is_none() {
                review_session(node, &shard.name, client, rules, batch, flush_list);
            }
        },
    );
}

/// Applies the rules and permissions to a session that no connection's task reviews.
pub(super) fn review_session(
    node: &Node,
    vhost: &Name,
    client: &SessionClient,
    rules: Option<&TopicRules>,
    batch: &mut Batch<'_>,
    flush_list: &mut FlushList,
) {
    if client.owner == SessionOwner::bridge() {
        return;
    }
    let rights = session_topic_rights(rules, node, client).map(Arc::new);
    batch.review_rules(client.session, rights.clone(), flush_list);
    if has_internal_permissions(node, client) {
        apply_permissions(node, vhost, client, rights.as_deref(), batch, flush_list);
        return;
    }
    if batch.shard().has_external_owner(client.session) {
        return;
    }
    if is_internal_user_locked_out(node, vhost, client, batch.shard()) {
        // The owner may be an external user with the same name, because earlier releases did not
        // mark those. The session is therefore only held, and nothing is suspended.
        batch.hold_queue_by_id(client.session, flush_list);
    } else {
        mark_if_file_user(node, client, batch, flush_list);
    }
}

/// Marks the session's owner if it is a user from a file, so that a later review can recognize the
/// user's removal from that file.
fn mark_if_file_user(
    node: &Node,
    client: &SessionClient,
    batch: &mut Batch<'_>,
    flush_list: &mut FlushList,
) {
    if let SessionOwner::Unmarked(name) = &client.owner
        && !anonymous::is_anonymous_name(node, name)
        && anonymous::needs_file_user_marker(node, name, &client.listener)
        && let Some(marked) =
            SessionOwner::User(name.clone()).encode_with_listener(client.listener.as_bytes())
    {
        batch.set_session_user(client.session, marked, flush_list);
    }
}

/// Whether the owner was removed from a file, or is an internal user who may not resume the
/// session.
fn is_internal_user_locked_out(
    node: &Node,
    vhost: &Name,
    client: &SessionClient,
    shard: &Shard,
) -> bool {
    let name = client.owner.name().as_bytes();
    if node
        .users
        .with_directory(|directory| directory.account(name).is_none())
    {
        return matches!(client.owner, SessionOwner::User(_))
            || node.users.table().overrides_catalog(name);
    }
    if any_backend_authorizes_internally(node) {
        !may_resume(node, vhost, client, shard)
    } else {
        is_refused_by_files(node, client)
    }
}

fn is_refused_by_files(node: &Node, client: &SessionClient) -> bool {
    let (SessionOwner::User(user) | SessionOwner::Unmarked(user)) = &client.owner else {
        return false;
    };
    // A session does not record whether its client had a certificate, so a password is assumed.
    let scope = client.listener.as_bytes();
    node.users
        .table()
        .refusal_reason(user.as_bytes(), scope, &client.client_id)
        .is_some()
}

/// Whether a dynamic security file forbids a subscription. Unlike other topic rules, it may allow
/// the messages and forbid only the filter, so such a subscription must be suspended.
pub fn forbids_filter(rights: Option<&TopicRights>, right: Right, topic_or_filter: &[u8]) -> bool {
    right == Right::Read
        && rights
            .and_then(|rights| rights.ordered.as_deref())
            .is_some_and(|rules| !rules.may_subscribe(topic_or_filter))
}

/// Whether the client's permissions can only come from the node's own users.
fn has_internal_permissions(node: &Node, client: &SessionClient) -> bool {
    matches!(
        client.owner,
        SessionOwner::Anonymous(_) | SessionOwner::Unverified { .. } | SessionOwner::Certificate(_)
    ) || all_backends_authorize_internally(node)
}

fn all_backends_authorize_internally(node: &Node) -> bool {
    node.settings
        .auth_backends
        .iter()
        .all(|entry| authorizes_internally(entry))
}

fn any_backend_authorizes_internally(node: &Node) -> bool {
    node.settings
        .auth_backends
        .iter()
        .any(|entry| authorizes_internally(entry))
}

/// Whether an entry of `auth_backends` takes its permissions from the node's own users.
fn authorizes_internally(entry: &str) -> bool {
    entry.rsplit('+').next() == Some("internal")
}

/// Returns the identity of a session's client if it can be known without the client's login.
pub(crate) fn internal_identity(node: &Node, client: &SessionClient) -> Option<Identity> {
    (client.owner != SessionOwner::bridge() && has_internal_permissions(node, client))
        .then(|| identity_of(node, client))
}

fn identity_of(node: &Node, client: &SessionClient) -> Identity {
    let name = client.owner.name();
    if client.owner.is_anonymous() {
        anonymous::identity(node, name.clone())
    } else if matches!(client.owner, SessionOwner::Certificate(_))
        && node.settings.has_certificate_any_user()
    {
        access::certificate_identity(&node.users, name)
    } else {
        access::offline_identity(&node.users, name)
    }
}

/// Returns the permissions of a session's client, or `None` if it may do everything.
fn permissions_of(node: &Node, vhost: &Name, client: &SessionClient) -> Option<Permissions> {
    let cache = PermissionCache::for_user(
        &node.users,
        &identity_of(node, client),
        vhost,
        Some(client.client_id.clone()),
        node.clock.now_ms(),
    )?;
    Some(Permissions::new(
        cache,
        client.exchange.clone(),
        node.settings.topic_translation(),
        &client.client_id,
    ))
}

fn may_resume(node: &Node, vhost: &Name, client: &SessionClient, shard: &Shard) -> bool {
    !is_refused_by_files(node, client)
        && identity_of(node, client)
            .try_check_permission(PermissionCheck::virtual_host(vhost.as_bytes()))
        && permissions_of(node, vhost, client)
            .is_none_or(|mut permissions| !permissions.forbids_resuming(shard, &client.client_id))
}

fn apply_permissions(
    node: &Node,
    vhost: &Name,
    client: &SessionClient,
    rights: Option<&TopicRights>,
    batch: &mut Batch<'_>,
    flush_list: &mut FlushList,
) {
    if !may_resume(node, vhost, client, batch.shard()) {
        batch.hold_queue_by_id(client.session, flush_list);
    }
    let mut permissions = permissions_of(node, vhost, client);
    batch.review_permissions(
        client.session,
        &mut |right, topic_or_filter| {
            if forbids_filter(rights, right, topic_or_filter) {
                return Some(false);
            }
            permissions.as_mut().map_or(Some(true), |permissions| {
                permissions.check_topic(right, topic_or_filter)
            })
        },
        flush_list,
    );
}

/// What the client of an offline session may do. If it is unknown whether that was a user or an
/// anonymous client, the session gets the combined rights of both until its client returns.
pub(crate) fn session_topic_rights(
    rules: Option<&TopicRules>,
    node: &Node,
    client: &SessionClient,
) -> Option<TopicRights> {
    let scope = client.listener.as_bytes();
    let owner = &client.owner;
    let mut rights = rules?.owner_rights(scope, &client.client_id, owner)?;

    let may_be_anonymous =
        matches!(owner, SessionOwner::Unmarked(name) if anonymous::is_anonymous_name(node, name));
    if may_be_anonymous {
        let anonymous = SessionOwner::Anonymous(owner.name().clone());
        let other = rules?.owner_rights(scope, &client.client_id, &anonymous)?;
        rights.read.extend(other.read);
        rights.write.extend(other.write);
        rights.denied.retain(|rule| other.denied.contains(rule));
    }
    Some(rights)
}
