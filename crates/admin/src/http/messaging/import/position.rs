//! The state that an import's client passes from one request to the next, so that it survives a
//! restart of the server.
//!
//! Its text is six numbers, separated by hyphens: four for the [`QueueVersion`], then `bytes`, and
//! then `has_transient`. `menzil migrate` compares the second number to detect a restart or a new
//! leader.

use menzil_node::inspection::moment::QueueVersion;

use crate::http::prelude::*;

#[derive(Clone, Copy)]
pub(super) struct ImportPosition {
    /// Identifies the destination, and the leader that holds its transient messages.
    pub(super) destination_state: QueueVersion,
    /// An upper bound of the bytes that the import has stored so far.
    pub(super) bytes: u64,
    /// Whether the import has stored a transient message, which a restart would remove.
    pub(super) has_transient: bool,
}

impl ImportPosition {
    pub(super) fn new(destination_state: QueueVersion) -> Self {
        Self {
            destination_state,
            bytes: 0,
            has_transient: false,
        }
    }

    pub(super) fn parse(text: &str) -> Result<Self, ApiError> {
        let numbers: Option<Vec<u64>> = text.split('-').map(|number| number.parse().ok()).collect();
        let Some(&[queue, driver, last_fact, time_ms, bytes, transient]) = numbers.as_deref()
        else {
            return Err(ApiError::bad_request(
                "import_position: pass the value from the previous response",
            ));
        };
        Ok(Self {
            destination_state: QueueVersion::from_numbers([queue, driver, last_fact, time_ms]),
            bytes,
            has_transient: transient != 0,
        })
    }
}

impl Serialize for ImportPosition {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let transient = u8::from(self.has_transient);
        serializer.collect_str(&format_args!(
            "{}-{}-{transient}",
            self.destination_state, self.bytes
        ))
    }
}
