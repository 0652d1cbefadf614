//! A *ticket* describes a client's login and handshake, so that the next leader of its virtual host
//! can continue the connection (ADR 0037).
//!
//! ```text
//! ticket   version | client | connection time | is MQTT | handover | address | voucher | parameters
//! moved    version | ticket | protocol state | input | is closed | reason | [is idle]
//! ```
//! Bytes after the known fields are ignored, for later versions.
//!
//! Invariant: a ticket has no password or token, because the entry node keeps it for as long as the
//! connection lasts.
//!
//! The *entry node* is the node that holds the client's socket. A *move* is a planned change of
//! leader.

use std::net::IpAddr;

use menzil_core::resume::{ClientId, put_numbers, read_numbers};
use menzil_model::wire::{Reader, Writer as _};

use super::{Handover, read_text};

const VERSION: u8 = 1;

/// The size of the largest ticket that is issued. Only a token with thousands of scopes exceeds it.
pub(crate) const TICKET_BYTES_MAX: usize = 512 << 10;

/// A connection's origin, login and handshake.
pub(crate) struct Ticket {
    pub(crate) client: ClientId,
    /// When the client connected, in milliseconds since 1970.
    pub(crate) connected_at_ms: u64,
    pub(crate) is_mqtt: bool,
    /// The client's virtual host, listener, addresses and TLS details. The field `input` is empty.
    pub(crate) handover: Handover,
    /// The client's address for access checks.
    pub(crate) address: IpAddr,
    /// The record of the login, which another node can verify without the password. See
    /// [`menzil_node::auth::voucher`].
    pub(crate) voucher: Vec<u8>,
    /// The handshake's parameters, in the protocol's own format.
    pub(crate) parameters: Vec<u8>,
}

/// A connection as the old leader sends it to the next one during a move.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct MovedConnection {
    pub(crate) ticket: Vec<u8>,
    /// The session's state, in the protocol's own format.
    pub(crate) state: Vec<u8>,
    /// What the old leader has received through a tunnel, and not executed.
    pub(crate) input: Vec<u8>,
    /// The reason, if an operator has asked to close the connection during the move.
    pub(crate) close_reason: Option<String>,
    /// The next leader may restore the connection after it has begun to serve the others.
    pub(crate) is_idle: bool,
}

impl Ticket {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = vec![VERSION];
        put_numbers([self.client.node, self.client.number], &mut out);
        put_numbers([self.connected_at_ms, self.is_mqtt.into()], &mut out);
        out.put_long_string(&self.handover.encode());
        out.put_long_string(self.address.to_string().as_bytes());
        out.put_long_string(&self.voucher);
        out.put_long_string(&self.parameters);
        out
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let reader = &mut Reader::new(bytes.strip_prefix(&[VERSION])?);
        let [node, number, connected_at_ms, is_mqtt] = read_numbers(reader)?;
        Some(Self {
            client: ClientId { node, number },
            connected_at_ms,
            is_mqtt: is_mqtt != 0,
            handover: Handover::decode(node, reader.long_string().ok()?)?,
            address: read_text(reader)?.parse().ok()?,
            voucher: read_bytes(reader)?,
            parameters: read_bytes(reader)?,
        })
    }
}

impl MovedConnection {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = vec![VERSION];
        for part in [&self.ticket, &self.state, &self.input] {
            out.put_long_string(part);
        }
        out.put_u8(self.close_reason.is_some().into());
        out.put_long_string(self.close_reason.as_deref().unwrap_or_default().as_bytes());
        if self.is_idle {
            out.put_u8(1);
        }
        out
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let reader = &mut Reader::new(bytes.strip_prefix(&[VERSION])?);
        let ticket = read_bytes(reader)?;
        let state = read_bytes(reader)?;
        let input = read_bytes(reader)?;
        let is_closing = reader.u8().ok()? != 0;
        let reason = read_text(reader)?;
        Some(Self {
            ticket,
            state,
            input,
            close_reason: is_closing.then_some(reason),
            is_idle: reader.u8() == Ok(1),
        })
    }
}

fn read_bytes(reader: &mut Reader<'_>) -> Option<Vec<u8>> {
    Some(reader.long_string().ok()?.to_vec())
}

#[cfg(test)]
mod tests {
    use menzil_node::driver::connection::TunnelOrigin;

    use super::*;

    #[test]
    fn a_moved_connection_and_its_ticket_are_read_only_when_whole_and_of_this_version() {
        let ticket = Ticket {
            client: ClientId { node: 2, number: 9 },
            connected_at_ms: 1_700_000_000_000,
            is_mqtt: true,
            handover: Handover {
                vhost: "/".into(),
                listener: "mqtt".to_owned(),
                peer: "[::1]:40000".parse().unwrap(),
                entry_node: TunnelOrigin::new(2, "127.0.0.1:1883".parse().unwrap(), None),
                input: Vec::new(),
            },
            address: "0.0.0.0".parse().unwrap(),
            voucher: vec![1, 2],
            parameters: vec![3],
        };
        let moved = MovedConnection {
            ticket: ticket.encode(),
            state: vec![4],
            input: vec![5, 6],
            close_reason: Some(String::new()),
            is_idle: false,
        };
        let bytes = moved.encode();
        assert_eq!(MovedConnection::decode(&bytes).as_ref(), Some(&moved));
        let read = Ticket::decode(&moved.ticket).unwrap();
        assert_eq!(
            (read.encode(), read.handover.entry_node.node),
            (ticket.encode(), 2)
        );

        assert!((0..bytes.len()).all(|end| MovedConnection::decode(&bytes[..end]).is_none()));
        assert!((0..moved.ticket.len()).all(|end| Ticket::decode(&moved.ticket[..end]).is_none()));
        let later = |bytes: &[u8]| [&[VERSION + 1], &bytes[1..]].concat();
        assert!(MovedConnection::decode(&later(&bytes)).is_none());
        assert!(Ticket::decode(&later(&moved.ticket)).is_none());
    }
}
