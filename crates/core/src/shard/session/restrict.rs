//! What a session gives up when its client's rights have become less.
//!
//! Its own subscriptions stay, for what the client may not read is withheld on the way out: rights
//! that were taken by mistake and given back leave nothing to mend.

use menzil_model::fact::SessionChange;
use menzil_model::{Fact, QueueId};

use super::super::Shard;
use crate::mqtt::{TopicNotes, TopicRights};
use crate::slots::Place;
use crate::turn::Turn;

impl Shard {
    /// The session leaves the groups that it may not be in, and loses a will that it may not have.
    pub(super) fn restrict_session(
        &mut self,
        turn: &mut Turn<'_>,
        at: (QueueId, Place),
        rights: &TopicRights,
    ) {
        let Some(session) = self.session(at) else {
            return;
        };
        let (mut shared, mut state) = (session.shared_filters(), session.state.clone());
        shared.retain(|filter| rights.refusal(filter).is_some());
        for filter in shared {
            let change = SessionChange::Unsubscribed {
                filter: filter.clone(),
            };
            let (session, is_written) = (at.0, self.is_session_recorded(at));
            self.record(turn, Fact::Session { session, change }, is_written);
            self.leave_group(turn, at, &filter);
        }
        let denied = state.will.take_if(|will| {
            let notes = TopicNotes::read(will.message.notes()).unwrap_or_default();
            !rights.may_write(notes.topic)
        });
        if denied.is_some() {
            self.set_state(turn, at, state);
        }
    }
}
