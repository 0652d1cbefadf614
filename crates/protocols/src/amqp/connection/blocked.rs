//! A publisher that an alarm blocks: what it is told, and how it ends meanwhile.

use menzil_amqp::{Action, Outgoing, Sink as _};
use menzil_model::Name;
use menzil_node::slot::ConnectionSlot;

use super::{Connection, End};
use crate::connection::blocked::CloseCause;

impl Connection {
    /// Before each wait. Returns the end of one that is not to wait any longer.
    pub(super) fn heed_alarms(&mut self) -> Option<End> {
        let (state, slot) = (&mut self.state, self.authorization.slot.as_ref());
        let is_crowded = || slot.is_some_and(ConnectionSlot::is_crowded);
        match state.blocked.look((&state.node, &state.link), is_crowded) {
            Some(CloseCause::Gone) => Some(End::PeerGone("gone while it was blocked".to_owned())),
            Some(CloseCause::Crowded) => {
                // Its place is wanted now, so `connection.close-ok` is not waited for.
                self.close(CROWDED_TEXT);
                Some(End::forced(CROWDED_TEXT))
            }
            None => {
                self.tell_of_alarms();
                None
            }
        }
    }

    /// `connection.blocked` and `connection.unblocked`, to publishers that asked for it.
    fn tell_of_alarms(&mut self) {
        let blocked = self.state.node.alarms.blocks(&self.state.link.flow);
        if blocked.is_some() == self.blocked_sent {
            return;
        }
        self.blocked_sent = blocked.is_some();
        let outgoing = match blocked {
            Some(why) => Outgoing::Blocked {
                reason: Name::from(why),
            },
            None => Outgoing::Unblocked,
        };
        // Ahead of what is held.
        self.in_batch(|_, executor| executor.action(Action::Send(outgoing)));
    }
}

const CROWDED_TEXT: &str =
    "an alarm blocks publishers, and the last connections are kept for consumers: try again later";
