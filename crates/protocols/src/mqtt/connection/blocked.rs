//! A publisher that is not read: how it goes on, and how it ends meanwhile.

use std::sync::atomic::Ordering;

use menzil_mqtt::codec::ReasonCode;
use menzil_node::slot::{ConnectionSlot, takes_last_places};

use super::Connection;
use crate::blocked::Dismissal;

impl Connection {
    /// Before each wait. True where it did something, so that all is to be looked at anew.
    pub(super) fn heed_alarms(&mut self) -> bool {
        if self.inbound.is_skimming() {
            return false;
        }
        let (wire, service, seat) = (&mut self.wire, &self.service, self.seat.as_ref());
        let dismissal = wire.vigil.look((&wire.node, &wire.link), || {
            let open = service.open.load(Ordering::Relaxed);
            takes_last_places(open as u64, service.connections_max as u64)
                || seat.is_some_and(ConnectionSlot::is_crowded)
        });
        let is_broken = wire.link.broken.load(Ordering::Acquire);
        if is_broken {
            // What it sent before it went is still read, up to this end.
            let socket = wire.link.socket().as_ref();
            let _ = rustix::net::shutdown(socket, rustix::net::Shutdown::Read);
        }
        match dismissal {
            Some(Dismissal::Crowded) => {
                let (now_ms, reason) = (wire.node.clock.now_ms(), ReasonCode::ServerBusy);
                self.in_batch(|inbound, executor| inbound.close(now_ms, reason, executor));
            }
            Some(Dismissal::Gone) => self.skim(),
            None if is_broken && wire.is_outbox_full() => self.skim(),
            None if self.inbound.is_blocked() && wire.has_room() => {
                self.inbound.unblock();
                self.go_on();
            }
            None => return false,
        }
        true
    }

    fn skim(&mut self) {
        self.wire.vigil.end(self.wire.link.socket().as_ref());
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
