//! The time and memory that one query may use.

use std::cell::{Cell, OnceCell};
use std::time::Instant;

use super::syntax::invalid;
use crate::Error;
use crate::control::{Control, Memory};

/// The most memory that a query's sorts and groups may hold.
const HELD_MIB_MAX: u64 = 32;
/// The most memory that `$unwind` stages may hold. It fits the parsed form of the largest document.
const UNWOUND_MIB_MAX: u64 = 64;

/// The deadline is checked after this many steps. A step is at most one pass over a document.
const STEPS_PER_CHECK: u32 = 32;

pub(super) struct Budget {
    pub(super) clock: Clock,
    /// The memory of all sorts and groups.
    pub(super) held: Allowance,
    /// The documents that `$unwind` stages are copying.
    pub(super) unwound: Allowance,
}

/// Ends a query at its deadline or when it is stopped, even within one document.
pub(super) struct Clock {
    deadline: Option<Instant>,
    control: Control,
    steps: Cell<u32>,
    /// The first error, kept for callers that can return only a `bool`.
    failure: OnceCell<Error>,
}

/// Memory with a limit for each query.
pub(super) struct Allowance {
    memory: Memory,
    mib_max: u64,
}

impl Budget {
    pub(super) fn new(deadline: Option<Instant>) -> Self {
        let allowance = |mib_max| Allowance {
            memory: Memory::new(),
            mib_max,
        };
        Self {
            clock: Clock::new(deadline),
            held: allowance(HELD_MIB_MAX),
            unwound: allowance(UNWOUND_MIB_MAX),
        }
    }
}

impl Clock {
    pub(super) fn new(deadline: Option<Instant>) -> Self {
        Self {
            deadline,
            control: Control::current(),
            steps: Cell::new(0),
            failure: OnceCell::new(),
        }
    }

    pub(super) fn check(&self) -> Result<(), Error> {
        self.result()?;
        self.control.check()?;
        if self.deadline.is_some_and(|end| Instant::now() >= end) {
            return Err(invalid(
                "the query exceeded its time limit; narrow the filter or create an index",
            ));
        }
        Ok(())
    }

    /// Counts one step of work within a document, and returns whether the query may continue. If
    /// not, [`Clock::result`] returns the error.
    pub(super) fn step(&self) -> bool {
        self.steps.set(self.steps.get().wrapping_add(1));
        if self.steps.get().is_multiple_of(STEPS_PER_CHECK) {
            return self.passes(self.check());
        }
        self.failure.get().is_none()
    }

    /// Whether `result` is a success. The first error is kept for [`Clock::result`].
    pub(super) fn passes(&self, result: Result<(), Error>) -> bool {
        let Err(error) = result else {
            return true;
        };
        let _ = self.failure.set(error);
        false
    }

    pub(super) fn result(&self) -> Result<(), Error> {
        match self.failure.get() {
            Some(error) => Err(error.clone()),
            None => Ok(()),
        }
    }
}

impl Allowance {
    /// Reserves memory for a stage. `fix` is the advice in the error if the limit is exceeded.
    pub(super) fn hold(&mut self, bytes: usize, stage: &str, fix: &str) -> Result<(), Error> {
        if self.memory.bytes() + bytes as u64 > self.mib_max << 20 {
            return Err(invalid(format!(
                "{stage} needs more than {} MiB of memory; {fix}",
                self.mib_max
            )));
        }
        self.memory.grow(bytes)
    }

    pub(super) fn release(&mut self, bytes: usize) {
        self.memory.shrink(bytes);
    }
}
