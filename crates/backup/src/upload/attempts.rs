//! Decides whether the upload of the log is repeated after the store's own retries have ended.
//!
//! A running server never gives up, because an operator can correct even a refusal. A stopping
//! server repeats only temporary errors, until the shutdown's time limit ends the process.

use menzil_objects::Backoff;

use super::Uploader;
use crate::error::Error;

pub(super) struct Attempts<'a> {
    uploader: &'a Uploader<'a>,
    backoff: Backoff,
    /// Whether the server was already stopping when the current attempt began.
    was_stopping: bool,
}

impl<'a> Attempts<'a> {
    pub(super) fn new(uploader: &'a Uploader<'a>) -> Self {
        Self {
            uploader,
            backoff: Backoff::default(),
            was_stopping: uploader.is_stopping(),
        }
    }

    /// Waits before the next attempt, or returns `error` if there is to be none. The beginning of a
    /// shutdown ends the wait.
    pub(super) fn wait_after(&mut self, error: Error) -> Result<(), Error> {
        if self.was_stopping && !error.is_temporary() {
            return Err(error);
        }
        let has_stop_begun = || self.uploader.is_stopping() && !self.was_stopping;
        self.backoff.wait(error.retry_after(), has_stop_begun);
        self.was_stopping = self.uploader.is_stopping();
        Ok(())
    }
}
