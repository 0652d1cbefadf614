//! Lets incoming links pass `max-bytes` while an outgoing link has stalled (ADR 0022).
//!
//! Two brokers that forward to each other can each fill their quota with outgoing messages. Neither
//! would then accept anything. One must go first, and what it takes makes room on the other.
//!
//! Invariant: the *debt* is the growth of the virtual host that incoming links have caused in this way.
//! They pass only while it is below the limit that the quota gives.

use menzil_model::ConnectionId;

use super::passage::PublishBlock;
use crate::api::ChannelKey;
use crate::shard::Shard;

#[derive(Debug, Default)]
pub(super) struct LinkCredit {
    /// Whether the last scan found a work queue whose link acknowledges nothing.
    is_open: bool,
    /// The debt at the last scan.
    pub(super) debt_bytes: u64,
    /// What links have been allowed to publish since then.
    passed_bytes: u64,
    /// The size of the virtual host at the last scan.
    used_bytes: u64,
}

impl LinkCredit {
    /// Returns whether a link may add `bytes`, and counts them if so.
    fn try_use(&mut self, bytes: u64, debt_bytes_max: u64) -> bool {
        let is_allowed = self.is_open && self.debt_bytes + self.passed_bytes < debt_bytes_max;
        if is_allowed {
            self.passed_bytes += bytes;
        }
        is_allowed
    }

    /// Takes the result of a scan. Messages that have left again are no debt, and neither is what
    /// other publishers have added.
    pub(super) fn review(&mut self, used_bytes: u64, has_stalled_link: bool) {
        let growth_bytes = used_bytes.saturating_sub(self.used_bytes);
        let freed_bytes = self.used_bytes.saturating_sub(used_bytes);
        *self = Self {
            is_open: has_stalled_link,
            debt_bytes: (self.debt_bytes + self.passed_bytes.min(growth_bytes))
                .saturating_sub(freed_bytes),
            passed_bytes: 0,
            used_bytes,
        };
    }
}

impl Shard {
    /// Returns whether a message of `bytes` may pass its block, because a shovel or a federation link
    /// publishes it while another one cannot empty its queue.
    #[doc(hidden)]
    pub fn try_use_link_credit(
        &mut self,
        connection: ConnectionId,
        block: &PublishBlock,
        bytes: u64,
    ) -> bool {
        if !block.is_quota || block.protects_session || !self.is_link(connection) {
            return false;
        }
        let Some((quota, _)) = &mut self.monitoring.blocks.quota else {
            return false;
        };
        let debt_bytes_max = quota.link_debt_bytes_max();
        quota
            .link_credit
            .try_use(bytes * block.copy_count, debt_bytes_max)
    }

    fn is_link(&self, connection: ConnectionId) -> bool {
        let Some(state) = self.clients.connections.get(&connection) else {
            return false;
        };
        state.channels.iter().any(|&channel| {
            let key = ChannelKey {
                connection,
                channel,
            };
            self.clients
                .channels
                .get(&key)
                .is_some_and(|channel| channel.publish_ids.is_some())
        })
    }
}
