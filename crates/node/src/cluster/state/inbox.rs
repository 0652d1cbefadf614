//! The engine's input queue, and the choice of the thread that steps the engine. A *step* passes
//! the queued input to the replication engine and handles its events. An *inline* step runs outside
//! the replication thread.
//!
//! A thread that has a little work for an idle engine steps it itself, which saves a thread switch.
//! All other work goes to the replication thread, which also runs the engine's timers (a *tick*).
//!
//! Invariant: one thread steps at a time, so messages and events keep their order. Only the
//! replication thread waits for its turn. Work that is announced during a step gets another step.

use std::sync::OnceLock;
use std::time::Instant;

use menzil_base::fatal::stop_node;
use menzil_peers::Input;
use parking_lot::{Condvar, Mutex};

/// The queue size in bytes above which large frames are dropped. Raft sends their content again.
const BYTES_MAX: usize = 256 << 20;
/// Frames up to this size, such as heartbeats, are queued even above [`BYTES_MAX`].
const SMALL_FRAME_BYTES_MAX: usize = 1024;
const INPUTS_MAX: usize = 1 << 20;
/// The most bytes that a step outside the replication thread handles. Above that, running the step
/// in parallel on the replication thread saves more time than the thread switch costs.
const INLINE_BYTES_MAX: u64 = 32 << 10;

/// Steps the engine on the calling thread, given the bytes that the caller has for it.
type InlineStep = Box<dyn Fn(u64) + Send + Sync>;

#[derive(Default)]
pub(crate) struct Inbox {
    state: Mutex<State>,
    state_changed: Condvar,
    inline_step: OnceLock<InlineStep>,
}

#[derive(Default)]
struct State {
    inputs: Vec<Input>,
    bytes: usize,
    /// Whether the replication thread has been asked to step. No inline step starts meanwhile.
    is_step_requested: bool,
    is_stepping: bool,
    is_closed: bool,
}

/// The right to step the engine, until it is dropped.
pub(crate) struct StepGuard<'a> {
    inbox: &'a Inbox,
    /// Whether the step runs outside the replication thread.
    is_inline: bool,
}

impl Inbox {
    /// Queues inputs. The caller then calls [`Inbox::step_or_wake`].
    pub(crate) fn push(&self, inputs: Vec<Input>) {
        let mut state = self.state.lock();
        for input in inputs {
            if let Input::Frame { bytes, .. } = &input {
                let exceeds_byte_limit =
                    state.bytes > BYTES_MAX && bytes.len() > SMALL_FRAME_BYTES_MAX;
                if exceeds_byte_limit || state.inputs.len() > INPUTS_MAX {
                    continue;
                }
                state.bytes += bytes.len();
            }
            state.inputs.push(input);
        }
    }

    pub(crate) fn set_inline_step(&self, step: impl Fn(u64) + Send + Sync + 'static) {
        // Setting the function cannot fail, because a node starts only once.
        drop(self.inline_step.set(Box::new(step)));
    }

    /// Steps the engine on this thread if the engine is idle and has little to do, and otherwise
    /// wakes the replication thread. `bytes` is the size of the caller's work, apart from queued
    /// inputs. The caller must hold no lock.
    pub(crate) fn step_or_wake(&self, bytes: u64) {
        match self.inline_step.get() {
            Some(step) => step(bytes),
            None => self.wake(),
        }
    }

    /// Wakes the replication thread for a step.
    pub(crate) fn wake(&self) {
        let mut state = self.state.lock();
        let is_asleep = !state.is_step_requested && !state.is_stepping;
        state.is_step_requested = true;
        drop(state);
        if is_asleep {
            self.state_changed.notify_one();
        }
    }

    pub(crate) fn close(&self) {
        self.state.lock().is_closed = true;
        self.wake();
    }

    /// Begins a step outside the replication thread, or else wakes that thread.
    pub(crate) fn try_begin_step(&self, bytes: u64) -> Option<StepGuard<'_>> {
        let mut state = self.state.lock();
        let is_idle = !(state.is_stepping || state.is_step_requested || state.is_closed);
        if is_idle && bytes.saturating_add(state.bytes as u64) <= INLINE_BYTES_MAX {
            state.is_stepping = true;
            return Some(StepGuard {
                inbox: self,
                is_inline: true,
            });
        }
        drop(state);
        self.wake();
        None
    }

    /// Waits for a wake-up or until `deadline`, and begins a step of the replication thread.
    /// Returns `None` once the inbox is closed, and then leaves `is_stepping` set so that no thread
    /// steps.
    pub(crate) fn begin_step(&self, deadline: Instant) -> Option<StepGuard<'_>> {
        let mut state = self.state.lock();
        self.state_changed
            .wait_while_until(&mut state, |state| !state.is_step_requested, deadline);
        // This keeps other threads from delaying a tick with further steps.
        state.is_step_requested = true;
        self.state_changed
            .wait_while(&mut state, |state| state.is_stepping);
        state.is_step_requested = false;
        state.is_stepping = true;
        if state.is_closed {
            return None;
        }
        Some(StepGuard {
            inbox: self,
            is_inline: false,
        })
    }
}

impl StepGuard<'_> {
    pub(crate) fn take_inputs(&self) -> Vec<Input> {
        let mut state = self.inbox.state.lock();
        if self.is_inline && state.bytes as u64 > INLINE_BYTES_MAX {
            // These inputs arrived after the step began. The thread that queued them asks for
            // another step.
            return Vec::new();
        }
        state.bytes = 0;
        std::mem::take(&mut state.inputs)
    }
}

impl Drop for StepGuard<'_> {
    fn drop(&mut self) {
        // A task's panic would otherwise be caught, and leave the engine half changed.
        if std::thread::panicking() {
            stop_node("replication failed: this is a bug, please report it");
        }
        let mut state = self.inbox.state.lock();
        debug_assert!(state.is_stepping, "two steps have overlapped");
        state.is_stepping = false;
        let is_step_requested = state.is_step_requested;
        drop(state);
        if is_step_requested {
            self.inbox.state_changed.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Beyond any test's duration, so that only a wake-up ends the wait.
    fn never() -> Instant {
        Instant::now() + Duration::from_hours(1)
    }

    fn frame(bytes: u64) -> Input {
        let bytes = vec![0; usize::try_from(bytes).unwrap()].into();
        Input::Frame { from: 1, bytes }
    }

    #[test]
    fn only_small_work_for_an_idle_engine_is_done_by_the_caller() {
        let inbox = Inbox::default();
        let inline = |bytes| inbox.try_begin_step(bytes).map(|step| step.take_inputs());
        let woken = || {
            let is_step_requested = inbox.state.lock().is_step_requested;
            is_step_requested.then(|| inbox.begin_step(never()).unwrap().take_inputs())
        };
        inbox.push(vec![frame(INLINE_BYTES_MAX)]);
        assert_eq!(inline(0), Some(vec![frame(INLINE_BYTES_MAX)]));
        assert_eq!(woken(), None);

        inbox.push(vec![frame(INLINE_BYTES_MAX)]);
        assert_eq!(inline(1), None);
        assert_eq!(inline(0), None, "the replication thread is next");
        assert_eq!(woken(), Some(vec![frame(INLINE_BYTES_MAX)]));

        let running = inbox.try_begin_step(0);
        inbox.push(vec![Input::Lost(1)]);
        let during = inline(0);
        assert!(running.map(drop).is_some());
        assert_eq!((during, woken()), (None, Some(vec![Input::Lost(1)])));

        let running = inbox.try_begin_step(0).unwrap();
        inbox.push(vec![frame(INLINE_BYTES_MAX + 1)]);
        let taken = running.take_inputs();
        drop(running);
        assert_eq!((taken, inline(0)), (Vec::new(), None));
        assert_eq!(woken(), Some(vec![frame(INLINE_BYTES_MAX + 1)]));

        inbox.close();
        assert!(inbox.begin_step(never()).is_none());
        assert_eq!(inline(0), None);
    }

    #[test]
    fn inputs_are_taken_once_and_in_order_whichever_thread_steps() {
        const EACH: u64 = 5000;
        let inbox = Inbox::default();
        let seen = Mutex::new(Vec::new());
        let step = |step: StepGuard<'_>| {
            let mut seen = seen.try_lock().expect("one step at a time");
            seen.extend(step.take_inputs());
            let is_complete = seen.len() as u64 == 2 * EACH;
            drop(seen);
            drop(step);
            if is_complete {
                inbox.close();
            }
        };
        std::thread::scope(|scope| {
            for first in [0, EACH] {
                let inbox = &inbox;
                let step = &step;
                scope.spawn(move || {
                    for id in first..first + EACH {
                        inbox.push(vec![Input::Lost(id)]);
                        if let Some(begun) = inbox.try_begin_step(0) {
                            step(begun);
                        }
                    }
                });
            }
            while let Some(begun) = inbox.begin_step(never()) {
                step(begun);
            }
        });
        let is_low = |input: &Input| matches!(input, Input::Lost(id) if *id < EACH);
        let (low, high): (Vec<_>, Vec<_>) = seen.into_inner().into_iter().partition(is_low);
        assert!((low.into_iter().chain(high)).eq((0..2 * EACH).map(Input::Lost)));
    }
}
