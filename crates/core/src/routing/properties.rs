//! The properties of a message that affect its route or its queue entries.

use menzil_model::Properties;

use crate::api::Refusal;
use crate::arguments::parse_expiration;
use crate::mqtt::RETAIN_HEADER;

/// The properties that determine a message's queue entries.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EntryProperties {
    pub(super) persistent: bool,
    pub(super) ttl: Option<u64>,
    pub(super) priority: Option<u8>,
}

impl EntryProperties {
    /// Refuses an invalid `expiration`.
    #[inline]
    pub(crate) fn parse(properties: &Properties<'_>) -> Result<Self, Refusal> {
        Ok(Self {
            persistent: properties.is_persistent(),
            ttl: properties.expiration.map(parse_expiration).transpose()?,
            priority: properties.priority,
        })
    }
}

/// Whether a header can change a message's route whatever the types of the exchanges on it. A
/// message without such a header is called plain.
#[inline]
pub(crate) fn is_routing_header(name: &[u8]) -> bool {
    matches!(name, b"CC" | b"BCC" | b"x-delay" | RETAIN_HEADER)
}
