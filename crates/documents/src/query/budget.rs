//! The time and memory that one query may use.

use std::time::Instant;

use super::syntax::invalid;
use crate::Error;

const HELD_MIB_MAX: usize = 32;

pub(super) struct Budget {
    deadline: Option<Instant>,
    /// The memory of all sorts and groups.
    held_bytes: usize,
}

impl Budget {
    pub(super) fn new(deadline: Option<Instant>) -> Self {
        Self {
            deadline,
            held_bytes: 0,
        }
    }

    pub(super) fn check_time(&self) -> Result<(), Error> {
        if self.deadline.is_some_and(|end| Instant::now() >= end) {
            return Err(invalid(
                "the query exceeded its time limit; narrow the filter or create an index",
            ));
        }
        Ok(())
    }

    pub(super) fn hold(&mut self, bytes: usize, stage: &str, fix: &str) -> Result<(), Error> {
        self.held_bytes += bytes;
        if self.held_bytes > HELD_MIB_MAX << 20 {
            return Err(invalid(format!(
                "{stage} needs more than {HELD_MIB_MAX} MiB of memory; {fix}"
            )));
        }
        Ok(())
    }

    pub(super) fn release(&mut self, bytes: usize) {
        self.held_bytes = self.held_bytes.saturating_sub(bytes);
    }
}
