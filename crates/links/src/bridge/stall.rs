//! Keeps a bridge's session from dropping messages while the other broker blocks the bridge.
//!
//! MQTT has no notification for that, so a *stall* is inferred from missing acknowledgements. It
//! outlasts a connection, because a broker that blocks a client does not answer its PINGREQ either.
//! A broker that is unreachable, or only slow, stops no publisher.

use std::time::Duration;

use menzil_base::log;
use menzil_node::driver::shard_driver::ShardDriver;

use super::Bridge;
use crate::status::Link;

/// The other broker has stalled if it acknowledges no outgoing message for this long.
pub(super) const STALL_TIME: Duration = Duration::from_secs(2);
pub(super) const STALL_REASON: &str = "the other broker is connected, but acknowledges no messages";

/// While this exists, the publishers of the bridge's session wait before it is full.
pub(super) struct Stall<'a> {
    shard: &'a ShardDriver,
    client_id: &'a [u8],
}

impl<'a> Stall<'a> {
    pub(super) fn begin(shard: &'a ShardDriver, bridge: &'a Bridge, link: &Link) -> Self {
        let client_id = bridge.local_client_id.as_bytes();
        shard.begin_bridge_stall(client_id, &link.key.name.to_string());
        let message = "a bridge waits: its publishers are blocked once its session is nearly full";
        link.log(log::warn, message, Some(("why", &STALL_REASON)));
        Self { shard, client_id }
    }

    /// Whether the session has room for the publishers that have waited.
    pub(super) fn may_end(&self) -> bool {
        !self
            .shard
            .inspect(|shard| shard.is_session_half_full(self.client_id))
    }
}

impl Drop for Stall<'_> {
    fn drop(&mut self) {
        self.shard.end_bridge_stall(self.client_id);
    }
}
