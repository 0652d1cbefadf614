//! Applying changes of permissions and topic rules to sessions, connected or not.
//!
//! A subscription that its client may no longer read is *suspended*: it receives no new messages,
//! and its queued messages are not delivered. It resumes when the permission is restored. A
//! suspended member stays in its shared subscription, so the backlog remains for other members.
//! After an UNSUBSCRIBE, a subscription is *ended*. Its filter is kept while the session has queued
//! messages, so that the permission for those messages can still be checked.
//!
//! *Permissions* apply to topic filters. They may come from an authorization back-end that cannot
//! be queried while the client is offline, so their outcome is stored with the subscription. *Topic
//! rules* ([`TopicRights`], called `rights` in the code) apply to each topic name. They are kept
//! only in memory, and the node sets them again at every start.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use menzil_model::fact::{SessionChange, Subscription};
use menzil_model::{ConnectionId, Fact, Name, QueueId};

use super::{DepartureReason, NO_WAIT, Sessions, WillAction};
use crate::api::Context;
use crate::memory::SlotIndex;
use crate::mqtt::{
    EndReason, Options, SessionOutput, SessionOwner, SessionTarget, SharedSubscriptionGroup,
    SubscriptionSettings, TopicNotes, TopicRights, split_shared_filter,
};
use crate::shard::Shard;
use crate::shard::queues::{QueueRef, Queues};
use crate::{Effects, Log, Right};

/// The most permitted filters that a session keeps after their subscriptions have ended.
const ENDED_FILTERS_MAX: usize = 256;

/// The properties of a session that determine its client's permissions.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct SessionClient {
    /// The session.
    pub session: QueueId,
    /// The client identifier.
    pub client_id: Bytes,
    /// The user who owns the session.
    pub owner: SessionOwner,
    /// The listener whose own access rules apply to the session; empty for the common rules.
    #[doc(hidden)]
    pub listener: Name,
    /// The exchange that its permissions refer to.
    pub exchange: Name,
    /// The client's connection, or `None` while the client is offline.
    pub connection: Option<ConnectionId>,
}

/// Tells whether a client may read a topic filter or write a topic name; `None` if not yet known.
pub type Permitted<'a> = &'a mut dyn FnMut(Right, &[u8]) -> Option<bool>;

impl Shard {
    /// The session with that client identifier.
    pub fn session_id(&self, client_id: &[u8]) -> Option<QueueId> {
        self.sessions.clients.get(client_id).copied()
    }

    /// The session whose client has that connection.
    pub fn session_of_connection(&self, connection: ConnectionId) -> Option<QueueId> {
        self.clients
            .session_of(connection)
            .map(|session_ref| session_ref.id)
    }

    /// Returns the client identifier, owner and connection of a session.
    pub fn session_client(&self, id: QueueId) -> Option<SessionClient> {
        let queue = self.queues.by_id.get_or_copy(&id)?;
        let session = queue.role.session()?;
        Some(SessionClient {
            session: id,
            client_id: session.client_id.clone(),
            owner: SessionOwner::decode(&session.user),
            listener: SessionOwner::decode_listener(&session.user),
            exchange: Name::truncated_from(
                self.settings.sessions.exchange_name_for(&self.queues, id),
            ),
            connection: session.connection.map(|client| client.connection),
        })
    }

    /// Returns the sessions, connected or offline, whose owner matches the predicate.
    pub fn sessions_of(&self, matches_owner: impl Fn(&Name) -> bool) -> Vec<QueueId> {
        let resident = self.queues.by_id.iter_non_dormant().filter(|queue| {
            let session = queue.role.session();
            session.is_some_and(|session| matches_owner(&session.user))
        });
        // Dormant sessions are idle and stored in a compact form. The range covers the whole table.
        let dormant = self
            .queues
            .by_id
            .dormant_in_slots(0, usize::MAX)
            .filter(|session| matches_owner(&session.user));
        let ids = resident.map(|queue| queue.definition.id);
        ids.chain(dormant.map(|session| session.id)).collect()
    }

    /// Records another owner for a session.
    pub fn set_session_owner(
        &mut self,
        now: u64,
        (id, owner): (QueueId, &SessionOwner),
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) {
        self.set_session_user(now, id, owner.encode(), log, effects);
    }

    /// As [`Shard::set_session_owner`], for an owner that is already encoded.
    #[doc(hidden)]
    pub fn set_session_user(
        &mut self,
        now: u64,
        id: QueueId,
        user: Name,
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) {
        let Some(queue) = self.queues.by_id.get_mut(&id) else {
            return;
        };
        let Some(session) = queue.role.session().filter(|session| session.user != user) else {
            return;
        };
        let durable = queue.definition.durable;
        // For a session that exists, `Opened` only changes the owner.
        let change = SessionChange::Opened {
            client_id: session.client_id.clone(),
            user,
            durable,
        };
        // On a full disk the new owner is not written now; the next checkpoint records it.
        let is_written = durable && log.has_room(session.client_id.len() as u64);
        let fact = Fact::Session {
            session: id,
            change,
        };
        self.journal_and_apply(&mut Context { now, log, effects }, fact, is_written);
    }

    /// Rechecks a session's permissions: suspends or resumes subscriptions, drops a forbidden will.
    pub fn review_permissions(
        &mut self,
        now: u64,
        (id, permits): (QueueId, Permitted<'_>),
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) {
        let mut cx = Context { now, log, effects };
        let Some(session_ref) = self.queues.by_id.ref_of(id) else {
            return;
        };
        let subscriptions = match self.queues.session_mut(session_ref) {
            Some(session) => session.subscriptions.iter().cloned().collect(),
            None => Vec::new(),
        };
        for (filter, subscribed) in subscriptions {
            if let Some(is_permitted) = permits(Right::Read, &filter) {
                self.apply_subscription_permission(
                    &mut cx,
                    session_ref,
                    &filter,
                    subscribed,
                    is_permitted,
                );
            }
        }

        self.remove_will_unless_permitted(&mut cx, session_ref, |topic| {
            permits(Right::Write, topic) != Some(false)
        });
        self.process_pending_work(&mut cx);
    }

    /// Sets what happens when the next message of a session is no longer permitted. If `defers` is
    /// true, delivery stops at that message. Otherwise the message is discarded.
    #[doc(hidden)]
    pub fn set_discards_deferred(
        &mut self,
        now: u64,
        id: QueueId,
        defers: bool,
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) {
        let Some(session_ref) = self.queues.by_id.ref_of(id) else {
            return;
        };
        let Some(session) = self.queues.session_mut(session_ref) else {
            return;
        };
        let was_deferring = std::mem::replace(&mut session.defers_discards, defers);
        let may_have_forbidden_messages = session.revoked_below.0 > 0;
        if was_deferring && !defers && may_have_forbidden_messages {
            self.queues.schedule_queue(id);
            self.process_pending_work(&mut Context { now, log, effects });
        }
    }

    /// Whether the session has a subscription that is not suspended.
    #[doc(hidden)]
    pub fn has_permitted_filter(&self, id: QueueId) -> bool {
        self.queues
            .find_session(id)
            .is_some_and(|session| session.subscriptions.has_permitted_filter())
    }

    /// Sets a session's topic rules. With `None`, the session may read and write every topic.
    pub fn review_rules(
        &mut self,
        now: u64,
        (id, rights): (QueueId, Option<Arc<TopicRights>>),
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) {
        let mut cx = Context { now, log, effects };
        if let Some(session_ref) = self.queues.by_id.ref_of(id) {
            let may_resume_shared = true;
            self.set_session_topic_rules(&mut cx, session_ref, rights, may_resume_shared);
            self.process_pending_work(&mut cx);
        }
    }

    /// Rechecks the permissions of this connection's session; see [`Shard::review_permissions`].
    pub fn review_session(
        &mut self,
        now: u64,
        connection: ConnectionId,
        permits: &mut dyn FnMut(Right, &[u8]) -> bool,
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) {
        if let Some(QueueRef { id, .. }) = self.clients.session_of(connection) {
            let mut permits = |right, topic: &[u8]| Some(permits(right, topic));
            self.review_permissions(now, (id, &mut permits), log, effects);
        }
    }

    /// Like [`Shard::review_permissions`], but only for the shared subscriptions of the session
    /// with this client identifier, if `user` owns it.
    pub fn review_groups(
        &mut self,
        now: u64,
        (client_id, user): (&[u8], &Name),
        may_read: &mut dyn FnMut(&[u8]) -> bool,
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) {
        if let Some(id) = self.session_id(client_id)
            && self
                .queues
                .session_by_id(id)
                .is_some_and(|session| SessionOwner::is_same(&session.user, user))
        {
            let mut permits = |right, topic: &[u8]| {
                (right == Right::Read && split_shared_filter(topic).is_some())
                    .then(|| may_read(topic))
            };
            self.review_permissions(now, (id, &mut permits), log, effects);
        }
    }

    /// Removes the will of an offline session unless `may_write` accepts its client identifier,
    /// user, exchange and topic.
    pub fn review_absent(
        &mut self,
        now: u64,
        id: QueueId,
        may_write: impl FnOnce(&Bytes, &Name, &[u8], &[u8]) -> bool,
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) {
        if let Some(client) = self.session_client(id)
            && client.connection.is_none()
            && let Some(session_ref) = self.queues.by_id.ref_of(id)
        {
            let user = client.owner.name();
            let exchange = client.exchange.as_bytes();
            self.remove_will_unless_permitted(
                &mut Context { now, log, effects },
                session_ref,
                |topic| may_write(&client.client_id, user, exchange, topic),
            );
        }
    }

    /// Ends a session whose user is deleted, without its will. Its shared subscriptions keep their
    /// backlogs.
    pub fn revoke_session(
        &mut self,
        now: u64,
        id: QueueId,
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) {
        // Suspend the shared subscriptions first. A shared subscription keeps its backlog if its
        // last member leaves while suspended.
        let mut permits = |right, topic: &[u8]| {
            (right == Right::Read && split_shared_filter(topic).is_some()).then_some(false)
        };
        self.review_permissions(now, (id, &mut permits), log, effects);
        let mut cx = Context { now, log, effects };
        let Some(session) = self.queues.session_by_id(id) else {
            return;
        };
        if let Some(client) = session.connection {
            let output = SessionOutput::Ended(EndReason::UserDeleted);
            cx.send_to_mqtt_client(client.connection, NO_WAIT, output);
            self.disconnect_session(
                &mut cx,
                client.connection,
                DepartureReason::NotAuthorized,
                WillAction::Discard,
                None,
            );
        }
        self.end_session(&mut cx, id, WillAction::Discard);
        self.process_pending_work(&mut cx);
    }

    /// Sets a session's topic rules. A shared subscription that the old rules denied resumes only
    /// if `may_resume_shared` is true, because a connection that still has the old rules would
    /// withhold its messages.
    pub(super) fn set_session_topic_rules(
        &mut self,
        cx: &mut Context<'_>,
        session_ref: QueueRef,
        rights: Option<Arc<TopicRights>>,
        may_resume_shared: bool,
    ) {
        self.sessions.has_topic_rights |= rights.is_some();
        if !self.sessions.has_topic_rights {
            return;
        }
        let Some(session) = self.queues.session_mut(session_ref) else {
            return;
        };

        let previous = std::mem::replace(&mut session.rights, rights.clone());
        if previous != rights && session.subscriptions.len() > 0 {
            self.topology.invalidate_routes();
        }
        for filter in self.queues.shared_filters_of_session(session_ref.id) {
            let is_suspended = self
                .queues
                .session(session_ref)
                .is_some_and(|session| session.is_subscription_denied(&filter));
            let group = self.sessions.groups.get(&filter);
            let was_suspended = group.is_some_and(|group| group.is_suspended(session_ref.id));
            if is_suspended != was_suspended && (is_suspended || may_resume_shared) {
                self.sessions
                    .apply_shared_membership(&self.queues, session_ref, &filter);
                self.topology.invalidate_routes();
                self.handle_shared_member_change(cx, session_ref, &filter);
            }
        }
        if let Some(rights) = rights {
            self.remove_will_unless_permitted(cx, session_ref, |topic| rights.may_write(topic));
        }
    }

    fn apply_subscription_permission(
        &mut self,
        cx: &mut Context<'_>,
        session_ref: QueueRef,
        filter: &Bytes,
        subscription: SubscriptionSettings,
        is_permitted: bool,
    ) {
        let SubscriptionSettings { options, id } = subscription;
        let was_permitted = !options.is_suspended();
        let change = if options.is_ended() {
            let ended_options = self.ended_filter_options(session_ref, is_permitted);
            if ended_options == Some(options) {
                return;
            }
            end_subscription(filter.clone(), ended_options)
        } else if is_permitted != was_permitted {
            SessionChange::Subscribed(Subscription {
                filter: filter.clone(),
                options: options.with_suspended(!is_permitted).0,
                id,
            })
        } else {
            return;
        };

        let session = session_ref.id;
        let is_written = self.queues.is_session_durable(session_ref);
        self.journal_and_apply(cx, Fact::Session { session, change }, is_written);
        if split_shared_filter(filter).is_some() {
            self.handle_shared_member_change(cx, session_ref, filter);
        }
        if is_permitted {
            self.queues.schedule_queue(session);
        }
    }

    /// The facts that end these subscriptions, and drop the filters that are no longer needed.
    pub(super) fn facts_for_unsubscribe(
        &self,
        session_ref: QueueRef,
        filters: &BTreeSet<Bytes>,
    ) -> Vec<Fact> {
        let Some(session) = self.queues.session(session_ref) else {
            return Vec::new();
        };
        let subscriptions = &session.subscriptions;
        let mut changes = Vec::new();
        if !self.has_session_backlog(session_ref) {
            let ended = subscriptions.ended_filters();
            changes.extend(ended.map(|filter| end_subscription(filter.clone(), None)));
        }

        for (count, filter) in (subscriptions.ended_count()..).zip(filters) {
            let is_permitted = subscriptions
                .get(filter)
                .is_none_or(|subscription| !subscription.options.is_forbidden());
            let is_over_limit = is_permitted && count >= ENDED_FILTERS_MAX;
            let ended_options = if is_over_limit || split_shared_filter(filter).is_some() {
                None
            } else {
                self.ended_filter_options(session_ref, is_permitted)
            };
            changes.push(end_subscription(filter.clone(), ended_options));
        }

        let session = session_ref.id;
        changes
            .into_iter()
            .map(|change| Fact::Session { session, change })
            .collect()
    }

    /// Returns the options with which the filter of an ended subscription is kept, or `None` if the
    /// filter is removed. `ENDED_AND_FORBIDDEN` marks a forbidden filter, and `ENDED` a permitted
    /// one. A cluster can use `ENDED` only from feature level 3 on, because nodes with older
    /// releases do not know that value.
    fn ended_filter_options(&self, session_ref: QueueRef, is_permitted: bool) -> Option<Options> {
        if !self.has_session_backlog(session_ref) {
            None
        } else if !is_permitted {
            Some(Options::ENDED_AND_FORBIDDEN)
        } else if self.is_below_feature_level_3() {
            None
        } else {
            Some(Options::ENDED)
        }
    }

    fn has_session_backlog(&self, session_ref: QueueRef) -> bool {
        let queue = self.queues.by_id.get_by_ref(session_ref);
        queue.is_some_and(|queue| queue.index.len() > 0)
    }

    fn remove_will_unless_permitted(
        &mut self,
        cx: &mut Context<'_>,
        session_ref: QueueRef,
        may_write: impl FnOnce(&[u8]) -> bool,
    ) {
        if let Some(session) = self.queues.session_mut(session_ref)
            && let Some(will) = &session.state.will
            && !may_write(
                TopicNotes::read(will.message.notes())
                    .unwrap_or_default()
                    .topic,
            )
        {
            let mut state = session.state.clone();
            state.will = None;
            self.journal_session_state(cx, session_ref, state);
            self.queues.reset_queue_timer(session_ref.id);
        }
    }
}

impl Sessions {
    /// Removes from a route the sessions that may not read the topic, and the shared subscriptions
    /// without a permitted member.
    #[inline]
    pub(super) fn remove_forbidden_recipients(
        &self,
        queues: &Queues,
        topic: &[u8],
        sessions: &mut Vec<SessionTarget>,
        groups: &mut Vec<(QueueId, SlotIndex)>,
    ) {
        if self.has_topic_rights {
            sessions.retain(|target| {
                let rights = match queues.by_id.offline_dormant(target.slot, target.session) {
                    Some(session) => session.rights.as_deref(),
                    None => queues
                        .session(target.session_ref())
                        .and_then(|session| session.rights.as_deref()),
                };
                rights.is_none_or(|rights| rights.may_read(topic))
            });
        }
        if !groups.is_empty() {
            groups.retain(|(id, _)| {
                self.shared_subscription_of(queues, *id)
                    .is_some_and(SharedSubscriptionGroup::accepts_messages)
            });
        }
    }
}

/// Returns the change that ends a subscription. With `ended_options`, its filter stays with those
/// options.
fn end_subscription(filter: Bytes, ended_options: Option<Options>) -> SessionChange {
    match ended_options {
        Some(Options(options)) => SessionChange::Subscribed(Subscription {
            filter,
            options,
            id: 0,
        }),
        None => SessionChange::Unsubscribed { filter },
    }
}
