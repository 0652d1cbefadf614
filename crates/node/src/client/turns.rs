//! Counts the messages that a client reads for an operator towards the readers' budget.

use std::sync::Arc;

use super::{Client, Failure, STOPPING};
use crate::inspection::reader::Reader;

impl Client {
    /// Makes transfers and replays take a turn of this reader for each read.
    pub fn set_reader(&mut self, reader: Option<Arc<Reader>>) {
        self.reader = reader;
    }

    /// See [`Reader::take_turn`].
    pub(super) async fn take_turn(&self) -> Result<(), Failure> {
        match &self.reader {
            Some(reader) => reader.take_turn().await.map_err(|_| STOPPING),
            None => Ok(()),
        }
    }

    /// See [`Reader::keep`].
    pub(super) fn keep(&self, bytes: u64) {
        if let Some(reader) = &self.reader {
            reader.keep(bytes);
        }
    }
}
