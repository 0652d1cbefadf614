//! The part of a client's record that says which retained messages its MQTT session may lack.

use std::collections::VecDeque;

use bytes::Bytes;
use menzil_model::QueueId;

use super::change::ResumeChange;
use super::record::insert_or_replace;

/// The most indexes in [`RetainedState::own_retained`].
const OWN_RETAINED_MAX: usize = 128;

// Upper bounds on the sizes in a checkpoint.
const START_BYTES: usize = 96;
const OWN_RETAINED_BYTES: usize = 64;

#[derive(Clone, Debug, Default)]
pub(crate) struct RetainedState {
    /// At most one start for each subscription, sorted by filter. In a durable session, the empty
    /// filter has the start of the record itself.
    starts: Vec<(Bytes, RetainedStart)>,
    /// The total length of the filters in `starts`.
    filter_bytes: usize,
    /// The journal indexes of the client's latest retained publishes that match its own No Local
    /// subscriptions, in ascending order.
    own_retained: VecDeque<u64>,
}

/// Which retained messages a subscription may lack while its client's retained mark is below
/// `index`. The default value never applies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RetainedStart {
    /// The journal index of the subscription, or of the promotion of the leader that resumed it.
    pub(crate) index: u64,
    /// The subscription needs only messages that were stored after this journal index.
    pub(crate) stored_after: u64,
}

impl RetainedStart {
    /// The start of a subscription that needs no message up to `index`.
    pub(crate) fn after(index: u64) -> Self {
        Self {
            index,
            stored_after: index,
        }
    }
}

impl RetainedState {
    fn position_of(&self, filter: &[u8]) -> Result<usize, usize> {
        self.starts
            .binary_search_by(|(other, _)| other.as_ref().cmp(filter))
    }

    pub(crate) fn start(&self, filter: &[u8]) -> RetainedStart {
        self.position_of(filter)
            .ok()
            .and_then(|position| self.starts.get(position))
            .map_or_else(RetainedStart::default, |(_, start)| *start)
    }

    pub(crate) fn set_start(&mut self, filter: Bytes, start: RetainedStart) {
        let position = self.position_of(&filter);
        if position.is_err() {
            self.filter_bytes += filter.len();
        }
        insert_or_replace(&mut self.starts, position, (filter, start));
    }

    pub(super) fn remove_start(&mut self, filter: &[u8]) {
        if let Ok(position) = self.position_of(filter) {
            self.starts.remove(position);
            self.filter_bytes -= filter.len();
        }
    }

    pub(super) fn add_own_retained(&mut self, index: u64) {
        if self.own_retained.len() == OWN_RETAINED_MAX {
            self.own_retained.pop_front();
        }
        self.own_retained.push_back(index);
    }

    pub(crate) fn is_own_retained(&self, index: u64) -> bool {
        self.own_retained.binary_search(&index).is_ok()
    }

    /// Whether [`RetainedState::is_own_retained`] is exact for all indexes above `index`.
    pub(crate) fn knows_own_retained_after(&self, index: u64) -> bool {
        self.own_retained.len() < OWN_RETAINED_MAX
            || self
                .own_retained
                .front()
                .is_some_and(|oldest| *oldest <= index)
    }

    pub(super) fn emit_changes(&self, session: QueueId, sink: &mut dyn FnMut(ResumeChange)) {
        for (filter, start) in &self.starts {
            sink(ResumeChange::RetainedStart(session, filter.clone(), *start));
        }
        for index in &self.own_retained {
            sink(ResumeChange::OwnRetained(session, *index));
        }
    }

    pub(super) fn checkpoint_bytes(&self) -> usize {
        START_BYTES * self.starts.len()
            + self.filter_bytes
            + OWN_RETAINED_BYTES * self.own_retained.len()
    }
}
