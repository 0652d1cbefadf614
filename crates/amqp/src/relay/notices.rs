//! The heartbeats and `connection.blocked` notices that the relay sends on behalf of the leader.
//!
//! The *relay* forwards a client's connection to the *leader*, the node that runs its virtual host.

use super::Disposition;
use super::content::write_method;
use crate::frame::HEARTBEAT_FRAME;
use crate::methods::{ConnectionBlocked, ConnectionUnblocked, Method};

/// The heartbeat timer and the blocked state of a client. Invariant: the client's last notice is
/// `connection.blocked` while the leader or the relay blocks it, and no notice repeats the one
/// before.
#[derive(Debug)]
pub(super) struct ClientNotifier {
    pub(super) heartbeat_ms: u64,
    pub(super) last_sent_ms: u64,
    /// Whether the client supports `connection.blocked`.
    pub(super) blocked_notify: bool,
    pub(super) is_leader_blocking: bool,
    is_relay_blocking: bool,
}

impl ClientNotifier {
    pub(super) fn new(now_ms: u64) -> Self {
        Self {
            heartbeat_ms: 0,
            last_sent_ms: now_ms,
            blocked_notify: false,
            is_leader_blocking: false,
            is_relay_blocking: false,
        }
    }

    /// Returns the time of the relay's next heartbeat. Without a leader, the relay sends a
    /// heartbeat after half an interval of silence, as a leader would. With a leader, it waits
    /// three quarters of an interval, so it sends one only if the leader is late. This keeps the
    /// client connected until a frozen leader is detected.
    pub(super) fn heartbeat_at_ms(&self, is_waiting_for_leader: bool) -> Option<u64> {
        let quarters = if is_waiting_for_leader { 2 } else { 3 };
        (self.heartbeat_ms > 0).then_some(self.last_sent_ms + self.heartbeat_ms / 4 * quarters)
    }

    pub(super) fn write_heartbeat(&mut self, now_ms: u64, out: &mut Vec<u8>) {
        out.extend_from_slice(&HEARTBEAT_FRAME);
        self.last_sent_ms = now_ms;
    }

    /// Records that the leader blocks or unblocks the client. Its notice is forwarded only if it
    /// changes whether the client is blocked.
    pub(super) fn set_leader_blocking(&mut self, is_blocking: bool) -> Disposition {
        let was_blocked = self.is_blocked();
        self.is_leader_blocking = is_blocking;
        if self.is_blocked() == was_blocked {
            Disposition::Discard
        } else {
            Disposition::Forward
        }
    }

    pub(super) fn can_block(&self) -> bool {
        self.blocked_notify && !self.is_relay_blocking
    }

    /// Blocks the client while the relay waits for a leader. No notice is sent if the leader has
    /// already blocked it.
    pub(super) fn block(&mut self, now_ms: u64, out: &mut Vec<u8>) {
        if !self.is_blocked() {
            let reason = b"waiting for a leader of the virtual host";
            let blocked = Method::ConnectionBlocked(ConnectionBlocked { reason });
            write_method(0, &blocked, out);
            self.last_sent_ms = now_ms;
        }
        self.is_relay_blocking = true;
    }

    /// Ends the relay's own block, and notifies the client unless the leader still blocks it.
    pub(super) fn unblock(&mut self, out: &mut Vec<u8>) {
        let was_blocking = self.is_relay_blocking;
        self.is_relay_blocking = false;
        if was_blocking && !self.is_leader_blocking {
            write_method(0, &Method::ConnectionUnblocked(ConnectionUnblocked {}), out);
        }
    }

    /// Unblocks the client after a crash, because the next leader assumes that the client is not
    /// blocked.
    pub(super) fn reset_for_new_leader(&mut self, out: &mut Vec<u8>) {
        if self.is_leader_blocking {
            // Take over the leader's block, so that `unblock` sends the notice.
            self.is_leader_blocking = false;
            self.is_relay_blocking = true;
        }
        self.unblock(out);
    }

    fn is_blocked(&self) -> bool {
        self.is_leader_blocking || self.is_relay_blocking
    }
}
