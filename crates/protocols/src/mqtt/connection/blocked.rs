//! How an MQTT publisher that is not being read resumes or ends.

use std::sync::atomic::Ordering;

use menzil_mqtt::codec::ReasonCode;
use menzil_node::slot::takes_last_places;

use super::Connection;
use crate::connection::{self, CloseCause};

impl Connection {
    /// Returns whether it changed anything.
    pub(super) fn update_blocked(&mut self) -> bool {
        let (state, service) = (&mut self.state, &self.service);
        let cause = state.check_alarms(|| {
            let open = service.open.load(Ordering::Relaxed);
            takes_last_places(open as u64, service.connections_max as u64)
        });
        let is_broken = state.link.broken.load(Ordering::Acquire);
        if is_broken {
            // Input that has already arrived is still read, and then the stream ends.
            let socket = state.link.socket().as_ref();
            let _ = rustix::net::shutdown(socket, rustix::net::Shutdown::Read);
        }
        match cause {
            Some(CloseCause::NearLimit) => self.disconnect(ReasonCode::ServerBusy),
            Some(CloseCause::PeerGone) => self.skim(),
            None if is_broken && state.is_outbox_full() => self.skim(),
            None if self.inbound.is_blocked() && state.has_room() => {
                self.inbound.unblock();
                self.decode_buffered();
            }
            None => return false,
        }
        true
    }

    /// Reads the rest of the input of a peer that is gone, so that its DISCONNECT is seen.
    fn skim(&mut self) {
        self.state.unblock();
        self.inbound.skim();
        self.decode_buffered();
    }

    /// Continues with buffered input, under the current permissions.
    fn decode_buffered(&mut self) {
        connection::catch_up(self);
        self.decode(&[]);
        self.count_assembling();
    }
}
