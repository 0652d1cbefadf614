//! Suspends the outbound half for a change of leader, and rebuilds it.
//!
//! The *inbound half* of a connection decodes the input, and the *outbound half* encodes the
//! output. The *driver* is the task that owns the socket and performs the actions that the protocol
//! code requests. A *withheld* delivery is one that was not sent, because it is too large for the
//! client or the client may not read it. The server acknowledges it in place of the client.

use menzil_core::{SessionOutput, SessionRequest};
use menzil_model::wire::Writer as _;

use super::delivery::acknowledgement_of_withheld;
use super::{Outbound, PendingDelivery, Phase};
use crate::codec::PropertyList;
use crate::session::action::{Accepted, Outgoing};
use crate::session::config::MqttConfig;
use crate::session::resume::{Parameters, RETAINED_MARK_HEADER, SuspendedState, WithheldDelivery};

impl Outbound {
    /// Rebuilds the outbound half of a client that has its CONNACK. The driver must set its topic
    /// permissions before the first delivery.
    #[doc(hidden)]
    pub fn restore(
        config: &MqttConfig,
        parameters: &Parameters,
        state: &SuspendedState,
        now_ms: u64,
    ) -> Self {
        let mut outbound = Self::new(now_ms);
        // This only applies the connection's settings. No second CONNACK is sent, because the phase
        // is set to `Open` below.
        outbound.send(Outgoing::Accepted(Box::new(Accepted {
            version: parameters.version,
            properties: PropertyList::default(),
            packet_bytes_max: parameters.peer_packet_bytes_max,
            topic_alias_max: parameters.topic_alias_out_max,
            refused_before_5: config.refused_before_5,
            explains: parameters.sends_reason_strings,
            optional_codes: config.optional_codes,
            mount_point: config.mount_point.clone(),
        })));
        outbound.phase = Phase::Open;
        outbound.requests = state
            .withheld
            .iter()
            .filter_map(|delivery| acknowledgement_of_withheld(delivery.packet_id, delivery.qos))
            .collect();
        outbound
    }

    /// As [`Outbound::send`], but an [`Outgoing::Refused`] waits for journal index `after`.
    #[doc(hidden)]
    pub fn send_after(&mut self, after: u64, outgoing: Outgoing) {
        if let Outgoing::Refused {
            packet_id,
            qos,
            reason,
        } = outgoing
        {
            self.send_publish_ack(after, packet_id, qos, reason);
        } else {
            self.send(outgoing);
        }
    }

    pub(super) fn enqueue_retained_mark(&mut self, after: u64, index: u64) {
        if !self.is_closed_or_failed() {
            self.deliveries
                .push_back((after, PendingDelivery::RetainedMark(index)));
            self.write_ready_deliveries();
        }
    }

    pub(super) fn write_retained_mark(&mut self, index: u64) {
        let start = self.outbox.end();
        self.outbox.write(|out| {
            out.put(&RETAINED_MARK_HEADER);
            out.put(&index.to_be_bytes());
        });
        self.outbox.mark(start, SessionOutput::MARK_CREDIT_BYTES);
    }

    pub(in crate::session) fn topic_alias_max(&self) -> u16 {
        self.aliases.as_ref().map_or(0, |aliases| aliases.max)
    }

    pub(in crate::session) fn sends_reason_strings(&self) -> bool {
        self.sends_reason_strings
    }

    /// Takes the withheld deliveries that are not acknowledged yet. Returns `None` if the
    /// connection is not open, or has output that is not encoded yet.
    pub(in crate::session) fn suspend(&mut self) -> Option<Vec<WithheldDelivery>> {
        let has_pending_output = !self.responses.is_empty() || !self.deliveries.is_empty();
        if !self.is_open() || has_pending_output {
            return None;
        }
        let mut withheld = Vec::new();
        for request in self.take_requests() {
            if let SessionRequest::Acknowledge { packet_id } = request {
                withheld.push(WithheldDelivery { packet_id, qos: 1 });
            } else if let SessionRequest::Received { packet_id, .. } = request {
                withheld.push(WithheldDelivery { packet_id, qos: 2 });
            }
        }
        Some(withheld)
    }
}
