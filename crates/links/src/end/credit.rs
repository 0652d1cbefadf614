//! Limits the bytes that a queue of this node delivers to a link before they are acknowledged.
//!
//! The *credit* is what the shard may still deliver. It counts as held memory, because the shard
//! uses it whether or not the link reads. The last delivery can exceed it.

use std::collections::VecDeque;

use menzil_node::client::Client;
use menzil_node::driver::Node;

use crate::memory::{MemoryShare, Pool};

pub(super) struct DeliveryCredit {
    /// The tag and the size of each unacknowledged delivery, in order.
    unacked: VecDeque<(u64, u64)>,
    unacked_bytes: u64,
    /// The sum of the credit and of all unacknowledged deliveries, including unread ones.
    granted_bytes: i64,
    share: MemoryShare,
}

impl DeliveryCredit {
    /// Takes over the credit of a client that has had no delivery.
    pub(super) fn new(node: &Node, client: &mut Client) -> Self {
        client.withhold_credit();
        let mut credit = Self {
            unacked: VecDeque::new(),
            unacked_bytes: 0,
            granted_bytes: 0,
            share: MemoryShare::new(Pool::Menzil),
        };
        credit.renew(node, client);
        credit
    }

    pub(super) fn record_delivery(&mut self, tag: u64, bytes: u64) {
        self.unacked.push_back((tag, bytes));
        self.unacked_bytes += bytes;
    }

    pub(super) fn record_ack_up_to(&mut self, last_tag: u64) {
        while let Some((_, bytes)) = self.unacked.pop_front_if(|(tag, _)| *tag <= last_tag) {
            self.unacked_bytes -= bytes;
            self.granted_bytes -= bytes.cast_signed();
        }
    }

    /// Adapts the credit to the recorded deliveries and acknowledgements. It grows with what the
    /// link holds, so that idle links leave the pool to busy ones.
    pub(super) fn renew(&mut self, node: &Node, client: &Client) {
        let own_bytes = Pool::Menzil.own_bytes();
        self.share.set_bytes(self.unacked_bytes.max(own_bytes));
        let wanted = if self.share.has_capacity(node) {
            own_bytes.max(2 * self.unacked_bytes)
        } else {
            own_bytes.saturating_sub(self.unacked_bytes)
        };
        let credit = wanted.min(node.settings.delivery_credit_bytes.0);
        // Any credit lets the next message through, which is probably as large as the last.
        let expected = match self.unacked.back() {
            Some((_, last_bytes)) if credit > 0 => credit.max(*last_bytes),
            Some(_) | None => 0,
        };
        self.share.set_bytes(self.unacked_bytes + expected);

        let granted_bytes = (self.unacked_bytes + credit).cast_signed();
        client.change_credit(granted_bytes - self.granted_bytes);
        self.granted_bytes = granted_bytes;
    }
}
