//! A connection's permissions in its virtual host, and their review after a change.
//!
//! Connections with an MQTT session use [`crate::mqtt::Authorization`] instead.

use menzil_base::log;
use menzil_node::auth::access::PermissionCache;
use menzil_node::auth::users::Tag;
use menzil_node::connections::slot::close_reason;

use super::ConnectionState;

/// What a connection may do in its virtual host.
#[derive(Default)]
pub(crate) struct Permissions {
    /// `None` if the user may do everything.
    pub(crate) guard: Option<Box<PermissionCache>>,
    /// When the credentials expire.
    pub(crate) expires_at_ms: Option<u64>,
    pub(crate) is_impersonator: bool,
}

/// The user or the virtual host is gone, or the credentials have expired.
pub(crate) struct Revocation {
    /// The reason in RabbitMQ's words.
    pub(crate) text: String,
    pub(crate) has_expired: bool,
}

impl Permissions {
    /// Loads the permissions that a new login would get, once a virtual host is open. The caller
    /// then calls [`Self::apply`], or closes the connection after an error.
    pub(crate) fn reload<R>(&mut self, state: &ConnectionState<R>) -> Result<(), Revocation> {
        let node = &state.node;
        let link = &state.link;
        let Some((identity, shard)) = link.identity().zip(link.shard()) else {
            return Ok(());
        };
        let replaced = self.guard.take();
        self.guard = PermissionCache::of(
            &node.users,
            &identity,
            &shard.name,
            None,
            node.clock.now_ms(),
        );
        if let Some((guard, replaced)) = self.guard.as_mut().zip(replaced) {
            guard.continue_review_of(&replaced);
        }
        let has_expired = identity.has_expired(&node.clock);
        if let Some(text) = close_reason(node, link, &identity) {
            self.expires_at_ms = None;
            state.revoke(has_expired);
            return Err(Revocation { text, has_expired });
        }
        self.expires_at_ms = identity.expires_at_ms;
        self.is_impersonator = identity.tags_now().has(Tag::Impersonator);
        Ok(())
    }

    /// Cancels the consumers, links and stream publishers that have lost their permission. Those
    /// that await the backend's answer stay.
    pub(crate) fn apply<R>(&mut self, state: &mut ConnectionState<R>) {
        self.begin_review(state);
        end_review(self.guard.as_deref_mut(), state);
    }

    /// The first part of [`Self::apply`]. The caller must call [`end_review`].
    pub(crate) fn begin_review<R>(&mut self, state: &mut ConnectionState<R>) {
        begin_review(self.guard.as_deref_mut());
        let Some(shard) = state.link.shard() else {
            return;
        };
        let guard = &mut self.guard;
        shard.batch(&state.node).review_connection(
            (state.link.id, self.is_impersonator),
            &mut |subject| guard.as_mut().and_then(|guard| guard.may(subject)) != Some(false),
            &mut state.touched,
        );
        state.node.flush(&mut state.touched);
    }
}

/// The checks up to [`end_review`] do not make the connection's input wait for the backend.
pub(crate) fn begin_review(guard: Option<&mut PermissionCache>) {
    if let Some(guard) = guard {
        guard.begin_review();
    }
}

/// Pauses deliveries while the review is overdue. Returns whether they are paused.
pub(crate) fn end_review<R>(
    guard: Option<&mut PermissionCache>,
    state: &mut ConnectionState<R>,
) -> bool {
    let is_paused = guard.is_some_and(PermissionCache::end_review);
    let ConnectionState {
        node,
        link,
        touched,
        ..
    } = state;
    if let Some(shard) = link.shard() {
        shard
            .batch(node)
            .pause_deliveries(link.id, is_paused, touched);
    }
    node.flush(touched);
    if is_paused && node.refusal_log_limiter.take(node.clock.uptime_ms()) {
        let text = "deliveries are paused until the authentication backend answers";
        log::warn(text, &link.fields(&[]));
    }
    is_paused
}
