//! The control messages of a tunnel, which accompany the client's bytes (ADR 0037).
//!
//! A *tunnel* carries a client's traffic between the *entry node*, which has its socket, and the
//! leader of its virtual host. To *resume* a client is to continue its connection on a new leader.
//!
//! ```text
//! opening        entry: Open            leader: Accepted | Refused, then Ticket, Progress…
//! planned move   old leader: Pause      entry: Paused      old leader: Moved
//!                new leader: Offer without progress, on a new substream
//! entry stops    entry: Closing, then the input that has arrived
//!                entry: Interrupt, and closes its end     leader: confirms, and closes its end
//! leader closes  leader: Flush          entry: the input that has arrived, then Flushed
//! crash          new leader: Offer with progress, on a new substream
//!                entry: Resume          new leader: Refused | Ticket, Progress…
//! ```
//!
//! The *feature level* is the version of the cluster protocol that all members support. Level 3
//! corresponds to release 0.4.

use menzil_core::resume::{ClientId, Progress, read_numbers};
use menzil_model::wire::{Reader, Writer as _};

/// The first byte of each message.
mod tag {
    pub(super) const OPEN: u8 = 1;
    pub(super) const ACCEPTED: u8 = 2;
    pub(super) const REFUSED: u8 = 3;
    pub(super) const TICKET: u8 = 4;
    pub(super) const PROGRESS: u8 = 5;
    pub(super) const PAUSE: u8 = 6;
    pub(super) const PAUSED: u8 = 7;
    pub(super) const MOVED: u8 = 8;
    pub(super) const OFFER: u8 = 9;
    pub(super) const RESUME: u8 = 10;
    pub(super) const INTERRUPT: u8 = 11;
    pub(super) const CLOSING: u8 = 12;
    pub(super) const FLUSH: u8 = 13;
    pub(super) const FLUSHED: u8 = 14;
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TunnelMessage {
    /// Opens the tunnel for a new client. The client has a `number` if its entry node can resume
    /// it. `handover` is the encoded state with which the leader takes the connection over.
    Open {
        number: Option<u64>,
        handover: Vec<u8>,
    },
    Accepted,
    /// Why the leader does not take the client.
    Refused(String),
    /// Allows a later leader to resume the connection after `term`. The ticket describes the login
    /// and handshake, without a secret. It is opaque to the entry node, and replaces any earlier
    /// one.
    Ticket {
        term: u64,
        ticket: Vec<u8>,
    },
    /// Reports how much of the client's input is executed and committed.
    Progress(Progress),
    /// The entry node is to send no more input to this leader.
    Pause,
    /// No more input follows.
    Paused,
    /// No more output follows, and the next leader has the rest of the connection's state.
    Moved,
    /// The leader of that term takes over a client. After a planned move there is no progress, and
    /// both byte streams continue where they stopped.
    Offer {
        client: ClientId,
        term: u64,
        progress: Option<Progress>,
    },
    /// Answers an offer after a crash, with the last ticket and the connection state that the entry
    /// node has tracked; see [`menzil_core::resume::Relay::resume`].
    Resume {
        ticket: Vec<u8>,
        state: Vec<u8>,
    },
    /// The input ends because the entry node closes the client, and not because the client has
    /// left. It needs feature level 3.
    Interrupt,
    /// The entry node has begun to close the client, so rate limits end. It needs feature level 3.
    Closing,
    /// The leader has begun to close the client, and asks for the input that has reached the entry
    /// node. It needs feature level 3.
    Flush,
    /// The answer to `Flush`. The requested input precedes this message.
    Flushed,
}

impl TunnelMessage {
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        match self {
            Self::Open { number, handover } => {
                out.put_u8(tag::OPEN);
                out.put_u8(number.is_some().into());
                out.put_varint(number.unwrap_or(0));
                out.put_long_string(handover);
            }
            Self::Accepted => out.put_u8(tag::ACCEPTED),
            Self::Refused(reason) => {
                out.put_u8(tag::REFUSED);
                out.put_long_string(reason.as_bytes());
            }
            Self::Ticket { term, ticket } => {
                out.put_u8(tag::TICKET);
                out.put_varint(*term);
                out.put_long_string(ticket);
            }
            Self::Progress(progress) => {
                out.put_u8(tag::PROGRESS);
                progress.encode(&mut out);
            }
            Self::Pause => out.put_u8(tag::PAUSE),
            Self::Paused => out.put_u8(tag::PAUSED),
            Self::Moved => out.put_u8(tag::MOVED),
            Self::Interrupt => out.put_u8(tag::INTERRUPT),
            Self::Closing => out.put_u8(tag::CLOSING),
            Self::Flush => out.put_u8(tag::FLUSH),
            Self::Flushed => out.put_u8(tag::FLUSHED),
            Self::Offer {
                client,
                term,
                progress,
            } => {
                out.put_u8(tag::OFFER);
                for number in [client.node, client.number, *term, progress.is_some().into()] {
                    out.put_varint(number);
                }
                if let Some(progress) = progress {
                    progress.encode(&mut out);
                }
            }
            Self::Resume { ticket, state } => {
                out.put_u8(tag::RESUME);
                out.put_long_string(ticket);
                out.put_long_string(state);
            }
        }
        out
    }

    /// Decodes a message, or returns `None` if it is malformed. Bytes after the known fields are
    /// ignored, so that later versions can add fields.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let reader = &mut Reader::new(bytes);
        let read_bytes = |reader: &mut Reader<'_>| Some(reader.long_string().ok()?.to_vec());
        Some(match reader.u8().ok()? {
            tag::OPEN => {
                let [has_number, number] = read_numbers(reader)?;
                Self::Open {
                    number: (has_number != 0).then_some(number),
                    handover: read_bytes(reader)?,
                }
            }
            tag::ACCEPTED => Self::Accepted,
            tag::REFUSED => Self::Refused(String::from_utf8(read_bytes(reader)?).ok()?),
            tag::TICKET => Self::Ticket {
                term: reader.varint().ok()?,
                ticket: read_bytes(reader)?,
            },
            tag::PROGRESS => Self::Progress(Progress::decode(reader)?),
            tag::PAUSE => Self::Pause,
            tag::PAUSED => Self::Paused,
            tag::MOVED => Self::Moved,
            tag::OFFER => {
                let [node, number, term, has_progress] = read_numbers(reader)?;
                Self::Offer {
                    client: ClientId { node, number },
                    term,
                    progress: match has_progress {
                        0 => None,
                        _ => Some(Progress::decode(reader)?),
                    },
                }
            }
            tag::RESUME => Self::Resume {
                ticket: read_bytes(reader)?,
                state: read_bytes(reader)?,
            },
            tag::INTERRUPT => Self::Interrupt,
            tag::CLOSING => Self::Closing,
            tag::FLUSH => Self::Flush,
            tag::FLUSHED => Self::Flushed,
            _ => return None,
        })
    }
}
