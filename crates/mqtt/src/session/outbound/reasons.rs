//! Counts the reason codes other than success that are sent to a client.

use super::response::Response;
use crate::codec::{PacketType, ReasonCode, fixed_header};

/// Counts by packet type and reason code. Before 5.0, CONNACK is counted by its return code.
#[derive(Clone, Debug, Default)]
pub struct Reasons(Vec<((PacketType, u8), u64)>);

impl Reasons {
    /// Returns the non-zero counts.
    pub fn counts(&self) -> &[((PacketType, u8), u64)] {
        &self.0
    }

    /// Moves the counts from `other`, which keeps its allocation.
    pub fn absorb(&mut self, other: &mut Self) {
        for ((packet, code), count) in other.0.drain(..) {
            self.add(packet, code, count);
        }
    }

    fn add(&mut self, packet: PacketType, code: u8, count: u64) {
        let reason = (packet, code);
        match self.0.iter_mut().find(|(known, _)| *known == reason) {
            Some((_, sum)) => *sum += count,
            None => self.0.push((reason, count)),
        }
    }

    #[inline]
    pub(super) fn count_response(&mut self, response: &Response) {
        let not_found = ReasonCode::PacketIdNotFound.number();
        match response {
            Response::PublishAck {
                reason: ReasonCode::Success,
                ..
            }
            | Response::PubRel { is_known: true, .. }
            | Response::PubComp { is_known: true, .. }
            | Response::ConnAck { .. }
            | Response::Packet(_) => {}
            Response::PublishAck { qos: 2, reason, .. } => {
                self.count_codes(PacketType::PubRec, &[reason.number()]);
            }
            Response::PublishAck { reason, .. } => {
                self.count_codes(PacketType::PubAck, &[reason.number()]);
            }
            Response::PubRel { .. } => self.count_codes(PacketType::PubRel, &[not_found]),
            Response::PubComp { .. } => self.count_codes(PacketType::PubComp, &[not_found]),
            Response::SubAck { codes, .. } => self.count_codes(PacketType::SubAck, codes),
            Response::UnsubAck { codes, .. } => self.count_codes(PacketType::UnsubAck, codes),
        }
    }

    fn count_codes(&mut self, packet: PacketType, codes: &[u8]) {
        for code in codes {
            // The codes 0 to 2 mean success: in SUBACK, they are the granted QoS.
            if *code > ReasonCode::GrantedQos2.number() {
                self.add(packet, *code, 1);
            }
        }
    }

    /// Counts the code of an encoded CONNACK or DISCONNECT that closes the connection.
    pub(super) fn count_final(&mut self, packet: &[u8]) {
        let Ok(Some(header)) = fixed_header(packet) else {
            return;
        };
        let Some(kind) = PacketType::of(header.first) else {
            return;
        };
        let mut code_offset = header.header_bytes;
        if kind == PacketType::ConnAck {
            // The acknowledge flags precede the code.
            code_offset += 1;
        }
        if let Some(&code) = packet.get(code_offset)
            && code != ReasonCode::Success.number()
        {
            self.add(kind, code, 1);
        }
    }
}
