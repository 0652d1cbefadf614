//! The last few unroutable messages of one exchange.

use std::collections::VecDeque;

use menzil_model::{ConnectionId, Name};

use super::unroutable::{UnroutableFate, UnroutableMessage};

/// The most unroutable messages that are kept as samples for one exchange.
const SAMPLES_MAX: usize = 10;
/// A sample is not replaced before this age, which limits the copying during a flood.
const SAMPLE_AGE_MS_MIN: u64 = 1000;
const BODY_BYTES_MAX: usize = 1024;
const PROPERTIES_BYTES_MAX: usize = 2048;

/// The beginning of an unroutable message.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct UnroutableSample {
    /// When the message was routed, in milliseconds since 1970.
    pub at: u64,
    /// The message's routing key.
    pub key: Name,
    /// Whether the message was dropped, returned or captured in a queue.
    pub fate: UnroutableFate,
    /// The message's encoded properties; `None` if they are larger than 2 KiB.
    pub properties: Option<Vec<u8>>,
    /// At most the first KiB of its body.
    pub body_head: Vec<u8>,
    /// The size of its whole body.
    pub body_bytes: u64,
    /// The publisher's connection and user; `None` for a delayed message that became due.
    pub publisher: Option<(ConnectionId, Name)>,
}

/// The samples of one exchange's unroutable messages, newest first.
#[derive(Debug, Default)]
pub(super) struct UnroutableSamples(VecDeque<UnroutableSample>);

impl UnroutableSamples {
    /// Adds a sample, unless it would replace one that is younger than [`SAMPLE_AGE_MS_MIN`].
    pub(super) fn add_rate_limited(
        &mut self,
        message: &UnroutableMessage<'_>,
        at: u64,
        publisher: impl FnOnce() -> Option<(ConnectionId, Name)>,
    ) {
        let oldest = self.0.get(SAMPLES_MAX - 1);
        if oldest.is_some_and(|oldest| at < oldest.at + SAMPLE_AGE_MS_MIN) {
            return;
        }
        self.0.truncate(SAMPLES_MAX - 1);
        let properties = message.properties;
        let body = message.body_head;
        self.0.push_front(UnroutableSample {
            at,
            key: Name::truncated_from(message.key),
            fate: message.fate,
            properties: (properties.len() <= PROPERTIES_BYTES_MAX).then(|| properties.to_vec()),
            body_head: body.get(..BODY_BYTES_MAX).unwrap_or(body).to_vec(),
            body_bytes: message.body_bytes,
            publisher: publisher(),
        });
    }

    pub(super) fn to_vec(&self) -> Vec<UnroutableSample> {
        self.0.iter().cloned().collect()
    }
}
