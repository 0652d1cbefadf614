//! Counts the messages that a client reads for an operator towards the readers' budget.
//!
//! The budget limits the memory of all such reads. Each read needs a permit.

use std::sync::Arc;

use super::{Client, ClientError, STOPPING};
use crate::inspection::reader::Reader;

impl Client {
    /// Makes transfers and replays acquire a permit from this reader for each read.
    pub fn set_reader(&mut self, reader: Option<Arc<Reader>>) {
        self.reader = reader;
    }

    /// Waits until the budget allows another read. See [`Reader::acquire_permit`].
    pub(super) async fn acquire_read_permit(&self) -> Result<(), ClientError> {
        match &self.reader {
            Some(reader) => reader.acquire_permit().await.map_err(|_| STOPPING),
            None => Ok(()),
        }
    }

    /// Reports how many bytes of the last read stay in memory. See [`Reader::finish_read`].
    pub(super) fn finish_read(&self, bytes: u64) {
        if let Some(reader) = &self.reader {
            reader.finish_read(bytes);
        }
    }
}
