//! What an MQTT client has in flight when its connection continues on another leader (ADR 0037).

use menzil_model::wire::{Reader, Writer as _};

use crate::api::resume::{put_list, put_numbers, read_list, read_numbers};

// The encoded flags of a connection.
const REPEATS_REFUSED: u8 = 1;
const RESENT_ALL_PUBRELS: u8 = 2;

// The encoded state of a delivery.
const QOS_MASK: u8 = 0b011;
const RELEASED: u8 = 0b100;
const RELEASED_QOS2: u8 = RELEASED | 2;

/// The packet exchanges of a connection, as its client knows them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientInFlight {
    /// The client's Receive Maximum.
    pub receive_max: u16,
    /// Whether the client sends a refused publish again, as clients before MQTT 5.0 do.
    pub repeats_refused: bool,
    /// The deliveries that the client has not completed, oldest first.
    pub deliveries: Vec<ClientDelivery>,
    /// Whether the connection has repeated every PUBREL of the session's earlier connections. If
    /// so, a released message that is not in `deliveries` is complete.
    pub has_resent_all_pubrels: bool,
    /// The packet identifiers of the client's QoS 2 publishes between PUBREC and PUBCOMP.
    pub incoming_qos2_ids: Vec<u16>,
    /// The number of publishes that were executed.
    pub publishes: u64,
    /// The number of upcoming publishes that are resent: an earlier leader received them, but they
    /// had no durable effect there.
    pub resent_publishes: u64,
    /// The number of SUBSCRIBE and UNSUBSCRIBE packets that were answered.
    pub requests: u64,
    /// How many of the next SUBSCRIBE and UNSUBSCRIBE packets an earlier leader has executed, but
    /// not answered.
    pub repeated_requests: u64,
    /// The last [`crate::SessionOutput::RetainedMark`], or 0. The caller of
    /// [`ClientInFlight::encode`] stores it where release 0.3.0 ignores it.
    pub retained_mark: u64,
}

/// A QoS 1 or 2 delivery whose packet identifier the client holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientDelivery {
    /// The packet identifier.
    pub packet_id: u16,
    /// The QoS of the delivery, which is 1 or 2.
    pub qos: u8,
    /// Whether the client has received PUBREL.
    pub is_released: bool,
}

impl ClientInFlight {
    /// Appends the binary encoding of this state to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.put_u16(self.receive_max);
        let mut flags = 0;
        if self.repeats_refused {
            flags |= REPEATS_REFUSED;
        }
        if self.has_resent_all_pubrels {
            flags |= RESENT_ALL_PUBRELS;
        }
        out.put_u8(flags);

        let put = |delivery: &ClientDelivery, out: &mut Vec<u8>| {
            out.put_u16(delivery.packet_id);
            let released = if delivery.is_released { RELEASED } else { 0 };
            out.put_u8(delivery.qos | released);
        };
        put_list(&self.deliveries, put, out);
        put_list(&self.incoming_qos2_ids, |id, out| out.put_u16(*id), out);
        put_numbers([self.publishes, self.resent_publishes], out);
        put_numbers([self.requests, self.repeated_requests], out);
    }

    /// The inverse of [`ClientInFlight::encode`].
    pub fn decode(reader: &mut Reader<'_>) -> Option<Self> {
        let receive_max = reader.u16().ok()?;
        let flags = reader.u8().ok()?;
        let deliveries = read_list(reader, |reader| {
            let packet_id = reader.u16().ok()?;
            let bits = reader.u8().ok()?;
            // The valid states are QoS 1, QoS 2, and QoS 2 after PUBREL.
            matches!(bits, 1 | 2 | RELEASED_QOS2).then_some(ClientDelivery {
                packet_id,
                qos: bits & QOS_MASK,
                is_released: bits & RELEASED != 0,
            })
        })?;
        let incoming_qos2_ids = read_list(reader, |reader| reader.u16().ok())?;
        let [publishes, resent_publishes, requests, repeated_requests] = read_numbers(reader)?;
        Some(Self {
            receive_max,
            repeats_refused: flags & REPEATS_REFUSED != 0,
            deliveries,
            has_resent_all_pubrels: flags & RESENT_ALL_PUBRELS != 0,
            incoming_qos2_ids,
            publishes,
            resent_publishes,
            requests,
            repeated_requests,
            retained_mark: 0,
        })
    }
}
