//! The input queue of the replication thread.

use std::time::Instant;

use menzil_peers::Input;
use parking_lot::{Condvar, Mutex};

/// Bytes of frames above which further large ones are dropped; their sender repeats them.
const BYTES_MAX: usize = 256 << 20;
const SMALL_BYTES: usize = 1024;
const INPUTS_MAX: usize = 1 << 20;

#[derive(Default)]
pub(crate) struct Inbox {
    state: Mutex<State>,
    arrived: Condvar,
}

#[derive(Default)]
struct State {
    inputs: Vec<Input>,
    bytes: usize,
    is_woken: bool,
    is_closed: bool,
}

impl Inbox {
    pub(crate) fn push(&self, input: Input) {
        let mut state = self.state.lock();
        if let Input::Frame { bytes, .. } = &input {
            if state.bytes > BYTES_MAX && bytes.len() > SMALL_BYTES
                || state.inputs.len() > INPUTS_MAX
            {
                return;
            }
            state.bytes += bytes.len();
        }
        state.inputs.push(input);
        drop(state);
        self.wake();
    }

    /// Wakes the replication thread to run the engine.
    pub(crate) fn wake(&self) {
        if !std::mem::replace(&mut self.state.lock().is_woken, true) {
            self.arrived.notify_one();
        }
    }

    pub(crate) fn close(&self) {
        self.state.lock().is_closed = true;
        self.wake();
    }

    /// Waits for input or a wake-up, at most until `until`. `None` once the inbox is closed.
    pub(crate) fn take(&self, until: Instant) -> Option<Vec<Input>> {
        let mut state = self.state.lock();
        (self.arrived).wait_while_until(&mut state, |state| !state.is_woken, until);
        (state.is_woken, state.bytes) = (false, 0);
        (!state.is_closed).then(|| std::mem::take(&mut state.inputs))
    }
}
