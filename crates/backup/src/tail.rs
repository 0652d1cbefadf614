//! The newest log objects of a writer, if they cannot be restored.
//!
//! Invariant: such objects still count as evidence of writes, so only an operator can give them up.

use crate::archive::Archive;
use crate::error::Error;
use crate::format::State;
use crate::names::LogName;

pub(crate) enum Tail {
    Whole,
    /// The newest object is damaged or inaccessible, so its records are unknown.
    Damaged(Error),
    /// The newest object has this state, and belongs to a generation that has no base.
    WithoutBase(Box<State>),
}

impl Tail {
    /// Reads the last object of a generation that has no base.
    pub(crate) fn read_without_base(
        archive: &Archive,
        id: &str,
        last: &LogName,
    ) -> Result<Self, Error> {
        match archive.get_log(id, last, &mut Vec::new()) {
            Ok(entry) => Ok(Self::WithoutBase(Box::new(entry.state))),
            Err(error @ (Error::Damaged { .. } | Error::Unreadable(_))) => Ok(Self::Damaged(error)),
            Err(error) if error.is_object_inaccessible() => Ok(Self::Damaged(error)),
            Err(error) => Err(error),
        }
    }

    /// Adds the tail's writes to the history of the last state that can be restored.
    pub(crate) fn count_writes(&self, state: &mut State) {
        let Some(history) = &mut state.history else {
            return;
        };
        match self {
            Self::Whole => {}
            Self::Damaged(_) => history.assume_write(state.mark.last_batch + 1),
            Self::WithoutBase(later) => {
                if let Some(later) = &later.history
                    && later.writes.last_batch > history.writes.last_batch
                {
                    history.writes = later.writes;
                }
            }
        }
    }
}
