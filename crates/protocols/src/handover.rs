//! The start of a tunnel: what the entry node tells the leader about a client. The *entry node*
//! holds the client's socket, and the *tunnel* forwards its bytes to the leader of its virtual
//! host.
//!
//! ```text
//! entry → leader   frame: vhost | listener | client address | local address | input | TLS details
//! leader → entry   frame: empty, or why the leader does not take the client
//! ```
//! The client's bytes follow in both directions. The leader replays the input, so it authenticates
//! the client itself, and omits the replies that the entry node has sent.

mod ticket;

use std::net::SocketAddr;

use menzil_base::tls::{Certificate, TlsDetails};
use menzil_model::Name;
use menzil_model::wire::{Reader, Writer as _};
use menzil_node::driver::connection::TunnelOrigin;

pub(crate) use ticket::{MovedConnection, TICKET_BYTES_MAX, Ticket};

/// The name of the service between nodes.
pub(crate) const SERVICE: &str = "client";

/// The size limit for the fields of a handover other than its input, and for the leader's answer.
pub(crate) const DETAILS_BYTES_MAX: usize = 256 << 10;

/// The bytes that a client may send after its login without waiting for the reply.
const PIPELINED_BYTES_MAX: usize = 256 << 10;

/// A client that an entry node passes to the leader.
pub(crate) struct Handover {
    pub(crate) vhost: Name,
    pub(crate) listener: String,
    pub(crate) peer: SocketAddr,
    /// The entry node, with the local address and the TLS details of the client's socket.
    pub(crate) entry_node: TunnelOrigin,
    /// Everything that the client has sent after its PROXY header and TLS handshake.
    pub(crate) input: Vec<u8>,
}

/// Returns how many bytes of input a handover may have. That is the largest MQTT CONNECT packet,
/// plus what a client may send before it gets the reply.
pub(crate) fn input_bytes_max(settings: &menzil_base::config::Settings) -> usize {
    settings.mqtt_connect_bytes_max.as_u32() as usize + PIPELINED_BYTES_MAX
}

impl Handover {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        out.put_short_string(self.vhost.as_bytes());
        let peer = self.peer.to_string();
        let local_address = self.entry_node.local_address.to_string();
        put_texts([&self.listener, &peer, &local_address], &mut out);
        out.put_long_string(&self.input);
        out.put_u8(self.entry_node.tls.is_some().into());
        if let Some(tls) = &self.entry_node.tls {
            put_tls(tls, &mut out);
        }
        out
    }

    /// Decodes a handover from `node`. Bytes after the known fields are ignored, for later
    /// versions.
    pub(crate) fn decode(node: u64, bytes: &[u8]) -> Option<Self> {
        let reader = &mut Reader::new(bytes);
        let vhost = read_name(reader)?;
        let listener = read_text(reader)?;
        let peer = read_text(reader)?.parse().ok()?;
        let local_address = read_text(reader)?.parse().ok()?;
        let input = reader.long_string().ok()?.to_vec();
        let tls = match reader.u8().ok()? {
            0 => None,
            _ => Some(read_tls(reader)?),
        };
        let entry_node = TunnelOrigin::new(node, local_address, tls);
        Some(Self {
            vhost,
            listener,
            peer,
            entry_node,
            input,
        })
    }
}

fn put_tls(tls: &TlsDetails, out: &mut Vec<u8>) {
    put_texts([&tls.key_exchange, &tls.cipher, &tls.hash], out);
    out.put_short_string(tls.protocol.as_bytes());
    out.put_u8(tls.peer_certificate.is_some().into());
    if let Some(certificate) = &tls.peer_certificate {
        put_texts([&certificate.subject, &certificate.issuer], out);
        out.put_u64(certificate.not_before);
        out.put_u64(certificate.not_after);
        out.put_varint(certificate.user_names.len() as u64);
        for name in &certificate.user_names {
            out.put_short_string(name.as_bytes());
        }
        out.put_varint(certificate.client_ids.len() as u64);
        for id in &certificate.client_ids {
            put_texts([id], out);
        }
    }
}

fn read_tls(reader: &mut Reader<'_>) -> Option<TlsDetails> {
    Some(TlsDetails {
        key_exchange: read_text(reader)?,
        cipher: read_text(reader)?,
        hash: read_text(reader)?,
        protocol: match reader.short_string().ok()? {
            b"tlsv1.2" => "tlsv1.2",
            _ => "tlsv1.3",
        },
        peer_certificate: match reader.u8().ok()? {
            0 => None,
            _ => Some(read_certificate(reader)?),
        },
    })
}

fn read_certificate(reader: &mut Reader<'_>) -> Option<Certificate> {
    Some(Certificate {
        subject: read_text(reader)?,
        issuer: read_text(reader)?,
        not_before: reader.u64().ok()?,
        not_after: reader.u64().ok()?,
        user_names: (0..reader.varint().ok()?)
            .map(|_| read_name(reader))
            .collect::<Option<_>>()?,
        // A node of release 0.2.0 does not send the client IDs, so a missing count means 0.
        client_ids: (0..reader.varint().unwrap_or(0))
            .map(|_| read_text(reader))
            .collect::<Option<_>>()?,
    })
}

fn put_texts<const N: usize>(texts: [&String; N], out: &mut Vec<u8>) {
    for text in texts {
        out.put_long_string(text.as_bytes());
    }
}

fn read_text(reader: &mut Reader<'_>) -> Option<String> {
    String::from_utf8(reader.long_string().ok()?.to_vec()).ok()
}

fn read_name(reader: &mut Reader<'_>) -> Option<Name> {
    Name::new(reader.short_string().ok()?)
}
