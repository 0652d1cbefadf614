//! The time and memory that one query may use.

use std::cell::{Cell, OnceCell};
use std::time::Instant;

use super::syntax::invalid_query;
use crate::Error;
use crate::control::{MemoryReservation, QueryControl};

/// The most memory that a query's sorts and groups may hold.
const STAGE_MIB_MAX: u64 = 32;
/// The most memory that `$unwind` stages may hold. It fits the parsed form of the largest document.
const UNWIND_MIB_MAX: u64 = 64;

/// The deadline is checked after this many steps. A step is at most one pass over a document.
const STEPS_PER_CHECK: u32 = 32;

pub(super) struct Budget {
    pub(super) deadline: QueryDeadline,
    /// The memory of all sorts and groups.
    pub(super) stage_memory: MemoryQuota,
    /// The documents that `$unwind` stages are copying.
    pub(super) unwind_memory: MemoryQuota,
}

/// Ends a query at its deadline or when it is stopped, even within one document.
pub(super) struct QueryDeadline {
    deadline: Option<Instant>,
    control: QueryControl,
    steps: Cell<u32>,
    /// The first error, kept for callers that can return only a `bool`.
    first_error: OnceCell<Error>,
}

/// Memory with a limit for each query.
pub(super) struct MemoryQuota {
    memory: MemoryReservation,
    mib_max: u64,
}

impl Budget {
    pub(super) fn new(deadline: Option<Instant>) -> Self {
        let quota = |mib_max| MemoryQuota {
            memory: MemoryReservation::new(),
            mib_max,
        };
        Self {
            deadline: QueryDeadline::new(deadline),
            stage_memory: quota(STAGE_MIB_MAX),
            unwind_memory: quota(UNWIND_MIB_MAX),
        }
    }
}

impl QueryDeadline {
    pub(super) fn new(deadline: Option<Instant>) -> Self {
        Self {
            deadline,
            control: QueryControl::current(),
            steps: Cell::new(0),
            first_error: OnceCell::new(),
        }
    }

    pub(super) fn check(&self) -> Result<(), Error> {
        self.recorded_result()?;
        self.control.check_not_stopped()?;
        if self.deadline.is_some_and(|end| Instant::now() >= end) {
            return Err(invalid_query(
                "the query exceeded its time limit; narrow the filter or create an index",
            ));
        }
        Ok(())
    }

    /// Counts one step of work within a document, and returns whether the query may continue. If
    /// not, [`QueryDeadline::recorded_result`] returns the error.
    pub(super) fn try_step(&self) -> bool {
        self.steps.set(self.steps.get().wrapping_add(1));
        if self.steps.get().is_multiple_of(STEPS_PER_CHECK) {
            return self.record_result(self.check());
        }
        self.first_error.get().is_none()
    }

    /// Returns whether `result` is a success. The first error is kept for
    /// [`QueryDeadline::recorded_result`].
    pub(super) fn record_result(&self, result: Result<(), Error>) -> bool {
        let Err(error) = result else {
            return true;
        };
        let _ = self.first_error.set(error);
        false
    }

    pub(super) fn recorded_result(&self) -> Result<(), Error> {
        match self.first_error.get() {
            Some(error) => Err(error.clone()),
            None => Ok(()),
        }
    }
}

impl MemoryQuota {
    /// Reserves memory for a stage. If the limit is exceeded, the error ends with `advice`.
    pub(super) fn reserve(&mut self, bytes: usize, stage: &str, advice: &str) -> Result<(), Error> {
        if self.memory.bytes() + bytes as u64 > self.mib_max << 20 {
            return Err(invalid_query(format!(
                "{stage} needs more than {} MiB of memory; {advice}",
                self.mib_max
            )));
        }
        self.memory.grow(bytes)
    }

    pub(super) fn release(&mut self, bytes: usize) {
        self.memory.shrink(bytes);
    }
}
