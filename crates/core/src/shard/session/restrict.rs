//! What a session gives up when its client's rights have become less.
//!
//! Under rules of topics its own subscriptions stay, for what the client may not read is withheld
//! on the way out: rights that were taken by mistake and given back leave nothing to mend.
//! Permissions speak of filters and not of messages, so under them it is the subscription that goes.

use bytes::Bytes;
use menzil_model::fact::SessionChange;
use menzil_model::{ConnectionId, Fact, Name, QueueId};

use super::super::Shard;
use crate::mqtt::{EndReason, SessionOutput, TopicNotes, TopicRights, shared_filter};
use crate::slots::Place;
use crate::turn::Turn;
use crate::{Effects, Log, Right};

impl Shard {
    /// The session leaves the groups that it may not be in, and loses a will that it may not have.
    pub(super) fn restrict_session(
        &mut self,
        turn: &mut Turn<'_>,
        at: (QueueId, Place),
        rights: &TopicRights,
    ) {
        self.give_up(turn, at, &mut |right, text| match right {
            Right::Read => shared_filter(text).is_none() || rights.refusal(text).is_none(),
            Right::Write | Right::Configure => rights.may_write(text),
        });
    }

    /// The session of that connection keeps the filters that it `may` read, and a will whose topic
    /// it `may` write.
    pub fn review_session(
        &mut self,
        now: u64,
        connection: ConnectionId,
        may: &mut dyn FnMut(Right, &[u8]) -> bool,
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) {
        let mut turn = Turn { now, log, effects };
        if let Some(at) = self.session_of(connection) {
            self.give_up(&mut turn, at, may);
            self.settle_down(&mut turn);
        }
    }

    /// Before that client of that user is let in, its session leaves the groups that it may not
    /// read: once it is there it would be lent what is for the others.
    pub fn review_groups(
        &mut self,
        now: u64,
        (client_id, user): (&[u8], &Name),
        may_read: &mut dyn FnMut(&[u8]) -> bool,
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) {
        let mut turn = Turn { now, log, effects };
        if let Some(id) = self.sessions.clients.get(client_id).copied()
            && let Some(place) = self.queues.place(&id)
            && self
                .session((id, place))
                .is_some_and(|session| session.user == *user)
        {
            self.give_up(&mut turn, (id, place), &mut |right, text| {
                right != Right::Read || shared_filter(text).is_none() || may_read(text)
            });
            self.settle_down(&mut turn);
        }
    }

    /// A session whose client is away keeps a will that it `may_write`, which is told its client
    /// identifier, its user, its exchange and the topic. Subscriptions are judged when it returns:
    /// rights that are gone for a moment are not to cost a fleet its messages, or a group its queue.
    pub fn review_absent(
        &mut self,
        now: u64,
        id: QueueId,
        may_write: impl FnOnce(&Bytes, &Name, &[u8], &[u8]) -> bool,
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) {
        let mut turn = Turn { now, log, effects };
        if let Some(place) = self.queues.place(&id)
            && let Some(session) = self.session((id, place))
            && session.link.is_none()
            && let Some(will) = &session.state.will
            && let notes = TopicNotes::read(will.message.notes()).unwrap_or_default()
            && !may_write(
                &session.client_id,
                &session.user,
                self.bridge_of(id),
                notes.topic,
            )
        {
            self.give_up(&mut turn, (id, place), &mut |right, _| right == Right::Read);
            self.reset_timer(id);
            self.settle_down(&mut turn);
        }
    }

    /// The sessions of those users, with a client or without.
    pub fn sessions_of(&self, is_meant: impl Fn(&Name) -> bool) -> Vec<QueueId> {
        let meant = self.queues.iter().filter(|(_, queue)| {
            let session = queue.session.as_deref();
            session.is_some_and(|session| is_meant(&session.user))
        });
        meant.map(|(id, _)| *id).collect()
    }

    /// Ends a session whose user is deleted, without its will.
    pub fn revoke_session(
        &mut self,
        now: u64,
        id: QueueId,
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) {
        let mut turn = Turn { now, log, effects };
        let Some(session) = self.session_by_id(id) else {
            return;
        };
        if let Some(link) = session.link {
            let output = SessionOutput::Ended(EndReason::UserDeleted);
            turn.send_session(link.connection, 0, output);
            self.leave_session(&mut turn, link.connection, (false, None));
        }
        self.end_session(&mut turn, id, false);
        self.settle_down(&mut turn);
    }

    fn give_up(
        &mut self,
        turn: &mut Turn<'_>,
        at: (QueueId, Place),
        may: &mut dyn FnMut(Right, &[u8]) -> bool,
    ) {
        let Some(session) = self.session(at) else {
            return;
        };
        let mut state = session.state.clone();
        let denied = session
            .subscriptions
            .filters()
            .filter(|filter| !may(Right::Read, filter));
        for filter in denied.cloned().collect::<Vec<_>>() {
            let change = SessionChange::Unsubscribed {
                filter: filter.clone(),
            };
            let (session, is_written) = (at.0, self.is_session_recorded(at));
            self.record(turn, Fact::Session { session, change }, is_written);
            self.leave_group(turn, at, &filter);
        }
        let denied = state.will.take_if(|will| {
            let notes = TopicNotes::read(will.message.notes()).unwrap_or_default();
            !may(Right::Write, notes.topic)
        });
        if denied.is_some() {
            self.set_state(turn, at, state);
        }
    }
}
