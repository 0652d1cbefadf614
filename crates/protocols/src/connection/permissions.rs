//! A connection's permissions in its virtual host, and their review after a change. A *review*
//! checks the connection's existing consumers and publishers against the new permissions. It may
//! need answers from an authorization backend, such as an LDAP server.
//!
//! Connections with an MQTT session use [`crate::mqtt::Authorization`] instead.

use menzil_base::log;
use menzil_node::auth::access::PermissionCache;
use menzil_node::auth::users::Tag;
use menzil_node::connections::slot::{AccessLoss, close_reason};

use super::ConnectionState;

/// What a connection may do in its virtual host.
#[derive(Default)]
pub(crate) struct Permissions {
    /// The cached permission checks, or `None` if the user may do everything.
    pub(crate) cache: Option<Box<PermissionCache>>,
    /// When the credentials expire.
    pub(crate) expires_at_ms: Option<u64>,
    /// Whether the user may publish messages with another user's ID.
    pub(crate) is_impersonator: bool,
}

/// Why a connection has lost its access: the user or the virtual host is gone, or the credentials
/// have expired.
pub(crate) struct Revocation {
    /// The reason in RabbitMQ's words.
    pub(crate) text: String,
    pub(crate) has_expired: bool,
    /// Whether the cause is that this node no longer leads the virtual host.
    pub(crate) has_lost_leader: bool,
}

impl Permissions {
    /// Loads the permissions that a new login would get, once a virtual host is open. The caller
    /// then calls [`Self::apply`], or closes the connection after an error.
    pub(crate) fn reload<R>(&mut self, state: &ConnectionState<R>) -> Result<(), Revocation> {
        let node = &state.node;
        let connection = &state.connection;
        let (Some(identity), Some(shard)) = (connection.identity(), connection.shard()) else {
            return Ok(());
        };
        let previous_cache = self.cache.take();
        self.cache = PermissionCache::for_user(
            &node.users,
            &identity,
            &shard.name,
            // Only MQTT connections have a client ID.
            None,
            node.clock.now_ms(),
        );
        if let Some(cache) = &mut self.cache
            && let Some(previous_cache) = previous_cache
        {
            cache.inherit_review_deadline(&previous_cache);
        }

        let has_expired = identity.has_expired(&node.clock);
        if let Some(reason) = close_reason(node, connection, &identity) {
            self.expires_at_ms = None;
            state.revoke(has_expired);
            return Err(Revocation {
                text: reason.to_string(),
                has_expired,
                has_lost_leader: matches!(reason, AccessLoss::LostLeader(_)),
            });
        }
        self.expires_at_ms = identity.expires_at_ms;
        self.is_impersonator = identity.current_tags().has(Tag::Impersonator);
        Ok(())
    }

    /// Cancels the consumers, links and stream publishers that have lost their permission. Those
    /// that await the backend's answer stay.
    pub(crate) fn apply<R>(&mut self, state: &mut ConnectionState<R>) {
        self.begin_review(state);
        end_review(self.cache.as_deref_mut(), state);
    }

    /// Performs [`Self::apply`] without ending the review, so that a protocol can add its own
    /// checks. The caller must then call [`end_review`].
    pub(crate) fn begin_review<R>(&mut self, state: &mut ConnectionState<R>) {
        begin_review(self.cache.as_deref_mut());
        let Some(shard) = state.connection.shard() else {
            return;
        };
        // A permission that the backend has not decided yet counts as granted.
        shard.batch(&state.node).review_connection(
            state.connection.id,
            self.is_impersonator,
            &mut |subject| match &mut self.cache {
                Some(cache) => cache.check(subject) != Some(false),
                None => true,
            },
            &mut state.flush_list,
        );
        state.node.flush(&mut state.flush_list);
    }
}

/// Starts a review. The checks up to [`end_review`] do not make input wait for the backend.
pub(crate) fn begin_review(cache: Option<&mut PermissionCache>) {
    if let Some(cache) = cache {
        cache.begin_review();
    }
}

/// Ends a review, and pauses deliveries if its answers are overdue. Returns whether they are
/// paused.
pub(crate) fn end_review<R>(
    cache: Option<&mut PermissionCache>,
    state: &mut ConnectionState<R>,
) -> bool {
    let is_paused = cache.is_some_and(PermissionCache::end_review);
    let ConnectionState {
        node,
        connection,
        flush_list,
        ..
    } = state;
    if let Some(shard) = connection.shard() {
        shard
            .batch(node)
            .pause_deliveries(connection.id, is_paused, flush_list);
    }
    node.flush(flush_list);
    if is_paused && node.refusal_log_limiter.try_acquire(node.clock.uptime_ms()) {
        let text = "deliveries are paused until the authentication backend answers";
        log::warn(text, &connection.log_fields(&[]));
    }
    is_paused
}
