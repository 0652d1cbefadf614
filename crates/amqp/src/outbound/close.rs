//! Sends the final frame of a connection: `connection.close` after an error, or
//! `connection.close-ok` in reply to the client.
//!
//! The broker's `connection.close` follows the confirms of all channels, unless the connection's
//! task stops waiting for their commit. As in RabbitMQ, `connection.close-ok` waits for no confirm.

use super::{CloseState, Outbound, encode};
use crate::methods::{ConnectionCloseOk, Method};
use crate::violation::Violation;

impl Outbound {
    /// Sends a pending `connection.close` now, without the output that still waits for a commit.
    #[doc(hidden)]
    pub fn discard_waiting(&mut self) {
        let violation = if let CloseState::AwaitingCommit(_, violation) = &self.close_state {
            violation.as_ref()
        } else {
            self.buffers
                .values()
                .find_map(|buffer| buffer.connection_error())
        };
        if let Some(violation) = violation.cloned() {
            self.send_final_frame(Some(&violation));
        }
    }

    /// Starts to close the connection with an error. If the connection is registered with the core,
    /// the error waits for `on_core_closed`, so that the connection's exclusive queues are deleted
    /// first.
    pub(super) fn close_with_error(&mut self, violation: Violation, is_registered: bool) {
        match &self.close_state {
            CloseState::Open | CloseState::Exception(_) if is_registered => {
                self.close_state = CloseState::Exception(violation);
            }
            // An earlier error is already waiting, and the client gets that one.
            CloseState::AwaitingCommit(_, Some(_)) if is_registered => {}
            CloseState::Open | CloseState::Exception(_) | CloseState::AwaitingCommit(..) => {
                self.send_final_frame(Some(&violation));
            }
            CloseState::Sent => {}
        }
    }

    /// Handles the core's notice that it has closed the connection. The final frame then waits for
    /// journal index `commit_index` to be committed.
    pub(super) fn on_core_closed(&mut self, commit_index: u64) {
        let violation = match std::mem::replace(&mut self.close_state, CloseState::Sent) {
            CloseState::Open => None,
            CloseState::Exception(violation) => Some(violation),
            CloseState::AwaitingCommit(_, violation) => violation,
            CloseState::Sent => return,
        };
        self.close_state = CloseState::AwaitingCommit(commit_index, violation);
        self.close_if_due();
    }

    /// Sends the final frame if its index is committed and, for an error, no output is pending.
    #[inline]
    pub(super) fn close_if_due(&mut self) {
        if let CloseState::AwaitingCommit(commit_index, violation) = &self.close_state
            && *commit_index <= self.committed
        {
            let violation = violation.clone();
            self.flush();
            let is_close_ok = violation.is_none();
            if is_close_ok || self.pending_channels.is_empty() {
                self.send_final_frame(violation.as_ref());
            }
        }
    }

    /// Sends the confirms that are ready and the final frame, and drops all other output.
    #[cold]
    fn send_final_frame(&mut self, violation: Option<&Violation>) {
        self.flush();
        if let Some(violation) = violation {
            self.outbox
                .write(|out| violation.write_connection_close(out));
        } else {
            let close_ok = Method::ConnectionCloseOk(ConnectionCloseOk {});
            encode::write_method(&mut self.outbox, 0, &close_ok);
        }

        self.close_state = CloseState::Sent;
        self.pending_channels.clear();
        for mut buffer in std::mem::take(&mut self.buffers).drain() {
            for item in buffer.drain() {
                self.drop_item(&item);
            }
        }
    }
}
