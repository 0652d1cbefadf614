//! A publisher that is not read: how it goes on, and how it ends meanwhile.

use std::sync::atomic::Ordering;

use menzil_mqtt::codec::ReasonCode;
use menzil_node::slot::{ConnectionSlot, takes_last_places};

use super::Connection;
use crate::connection::blocked::CloseCause;

impl Connection {
    /// Before each wait. True where it did something, so that all is to be looked at anew.
    pub(super) fn heed_alarms(&mut self) -> bool {
        if self.inbound.is_skimming() {
            return false;
        }
        let (state, service, slot) = (&mut self.state, &self.service, self.slot.as_ref());
        let cause = state.blocked.look((&state.node, &state.link), || {
            let open = service.open.load(Ordering::Relaxed);
            takes_last_places(open as u64, service.connections_max as u64)
                || slot.is_some_and(ConnectionSlot::is_crowded)
        });
        let is_broken = state.link.broken.load(Ordering::Acquire);
        if is_broken {
            // What it sent before it went is still read, up to this end.
            let socket = state.link.socket().as_ref();
            let _ = rustix::net::shutdown(socket, rustix::net::Shutdown::Read);
        }
        match cause {
            Some(CloseCause::Crowded) => {
                let (now_ms, reason) = (state.node.clock.now_ms(), ReasonCode::ServerBusy);
                self.in_batch(|inbound, executor| inbound.close(now_ms, reason, executor));
            }
            Some(CloseCause::Gone) => self.skim(),
            None if is_broken && state.is_outbox_full() => self.skim(),
            None if self.inbound.is_blocked() && state.has_room() => {
                self.inbound.unblock();
                self.go_on();
            }
            None => return false,
        }
        true
    }

    fn skim(&mut self) {
        self.state.blocked.end(self.state.link.socket().as_ref());
        self.inbound.skim();
        self.go_on();
    }

    /// With the input that was kept, by the rights of now.
    fn go_on(&mut self) {
        self.hear_refusals();
        self.review();
        self.receive(&[]);
        self.count_kept();
    }
}
