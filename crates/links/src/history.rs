//! A link's recent changes of state. Invariant: it has at most [`CHANGES_MAX`] entries.

use std::collections::VecDeque;

use menzil_base::clock;

use crate::status::State;

const CHANGES_MAX: usize = 50;
const ERROR_BYTES_MAX: usize = 1000;

/// A state that a link entered, or an error that it had in that state.
#[derive(Clone, Debug)]
pub struct StateChange {
    pub state: State,
    pub error: Option<String>,
    /// The first and the latest occurrence, in milliseconds since 1970.
    pub first_ms: u64,
    pub last_ms: u64,
    pub count: u64,
}

/// The recent changes of one link, with the newest first.
#[derive(Default)]
pub(crate) struct History(VecDeque<StateChange>);

impl History {
    /// Records a state, or an error in that state. An error that repeats within one state is
    /// counted, so that retries do not fill the history. Unless the link has failed, all errors of
    /// one state share an entry, which shows the latest text.
    pub(crate) fn record(&mut self, state: State, error: Option<&str>) {
        let error = error.and_then(|text| text.get(..text.floor_char_boundary(ERROR_BYTES_MAX)));
        let now_ms = clock::system_ms();
        let mut current_state_changes =
            self.0.iter_mut().take_while(|change| change.state == state);
        let shares_entry = |recorded: Option<&str>| {
            let are_both_errors = recorded.is_some() && error.is_some();
            recorded == error || (are_both_errors && state != State::Failed)
        };
        if let Some(entry) =
            current_state_changes.find(|change| shares_entry(change.error.as_deref()))
        {
            entry.error = error.map(str::to_owned);
            entry.last_ms = now_ms;
            entry.count += 1;
            return;
        }
        self.0.truncate(CHANGES_MAX - 1);
        self.0.push_front(StateChange {
            state,
            error: error.map(str::to_owned),
            first_ms: now_ms,
            last_ms: now_ms,
            count: 1,
        });
    }

    pub(crate) fn changes(&self) -> Vec<StateChange> {
        self.0.iter().cloned().collect()
    }
}
