//! The keys of the stream protocol, which are the numbers that identify its commands.

pub(crate) const DECLARE_PUBLISHER: u16 = 0x01;
pub(crate) const PUBLISH: u16 = 0x02;
pub(crate) const PUBLISH_CONFIRM: u16 = 0x03;
pub(crate) const PUBLISH_ERROR: u16 = 0x04;
pub(crate) const QUERY_SEQUENCE: u16 = 0x05;
pub(crate) const DELETE_PUBLISHER: u16 = 0x06;
pub(crate) const SUBSCRIBE: u16 = 0x07;
pub(crate) const DELIVER: u16 = 0x08;
pub(crate) const CREDIT: u16 = 0x09;
pub(crate) const STORE_OFFSET: u16 = 0x0A;
pub(crate) const QUERY_OFFSET: u16 = 0x0B;
pub(crate) const UNSUBSCRIBE: u16 = 0x0C;
pub(crate) const CREATE: u16 = 0x0D;
pub(crate) const DELETE: u16 = 0x0E;
pub(crate) const METADATA: u16 = 0x0F;
pub(crate) const METADATA_UPDATE: u16 = 0x10;
pub(crate) const PEER_PROPERTIES: u16 = 0x11;
pub(crate) const SASL_HANDSHAKE: u16 = 0x12;
pub(crate) const SASL_AUTHENTICATE: u16 = 0x13;
pub(crate) const TUNE: u16 = 0x14;
pub(crate) const OPEN: u16 = 0x15;
pub(crate) const CLOSE: u16 = 0x16;
pub(crate) const HEARTBEAT: u16 = 0x17;
pub(crate) const ROUTE: u16 = 0x18;
pub(crate) const PARTITIONS: u16 = 0x19;
pub(crate) const CONSUMER_UPDATE: u16 = 0x1A;
pub(crate) const COMMAND_VERSIONS: u16 = 0x1B;
pub(crate) const STATS: u16 = 0x1C;
pub(crate) const CREATE_SUPER: u16 = 0x1D;
pub(crate) const DELETE_SUPER: u16 = 0x1E;
pub(crate) const RESOLVE_OFFSET: u16 = 0x1F;

/// Set in the key of a response.
pub(crate) const RESPONSE: u16 = 0x8000;

/// The lowest version of every command.
pub(crate) const VERSION_MIN: u16 = 1;

/// The highest version of a command.
pub(crate) fn version_max(key: u16) -> u16 {
    if matches!(key, PUBLISH | DELIVER) {
        2
    } else {
        1
    }
}
