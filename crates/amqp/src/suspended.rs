//! The state of an open connection's session, from which another node restores it (ADR 0037).
//!
//! The state holds no password or token, and its encoding starts with a version number. After a
//! *move*, a planned change of leader, the whole state is available. After a crash, only the result
//! of the handshake is available, and the node that the client is connected to reports the
//! channels.

use std::sync::Arc;

use menzil_core::resume::{ClientState, put_list, put_numbers, read_list, read_name, read_numbers};
use menzil_model::wire::{Reader, Writer as _};
use menzil_model::{ChannelId, ConnectionId, Name, Table};

use crate::config::SessionConfig;
use crate::frame::FRAME_BYTES_MIN;
use crate::handshake::Capabilities;
use crate::inbound::{Inbound, Negotiated};
use crate::outbound::Outbound;
use crate::sasl::Mechanism;

/// The negotiated parameters and the channels of a connection.
#[derive(Clone, Debug)]
pub struct SuspendedSession {
    pub(crate) negotiated: Negotiated,
    user: Name,
    vhost: Name,
    pub(crate) is_blocked: bool,
    pub(crate) channels: Vec<SuspendedChannel>,
}

#[derive(Clone, Debug)]
pub(crate) struct SuspendedChannel {
    pub(crate) id: ChannelId,
    /// Whether the broker has closed the channel, and waits for the client's close-ok.
    pub(crate) is_closing: bool,
    pub(crate) confirms: SentConfirms,
}

/// The sequence numbers of the confirms that the client has been sent.
#[derive(Clone, Debug, Default)]
pub(crate) struct SentConfirms {
    /// All confirms up to this sequence number have been sent.
    pub(crate) contiguous_through: u64,
    /// The higher sequence numbers whose confirms have been sent out of order.
    pub(crate) out_of_order: Vec<u64>,
}

impl SuspendedSession {
    /// Captures only the result of the handshake, which is stored for resuming the connection after
    /// a crash. Returns `None` unless the connection is open.
    pub fn without_channels(inbound: &Inbound) -> Option<Self> {
        inbound.is_open().then(|| Self {
            negotiated: inbound.negotiated(),
            user: inbound.user().clone(),
            vhost: inbound.vhost().clone(),
            is_blocked: false,
            channels: Vec::new(),
        })
    }

    /// Captures the whole session for a move, together with the frames of its unexecuted input.
    /// Returns `None` unless [`Inbound::can_suspend`] is true and all output is encoded.
    pub fn capture(inbound: &Inbound, outbound: &Outbound) -> Option<(Self, Vec<u8>)> {
        let mut session = Self::without_channels(inbound)?;
        if !inbound.can_suspend() || !outbound.can_suspend() {
            return None;
        }
        session.is_blocked = outbound.is_blocked();
        let suspend = |(id, is_closing)| SuspendedChannel {
            id,
            is_closing,
            confirms: outbound.sent_confirms(id),
        };
        session.channels = inbound.channels_in_use().map(suspend).collect();
        Some((session, inbound.unexecuted_input()))
    }

    /// Adds the channels that the node with the client's socket has reported after a crash.
    pub fn add_channels(&mut self, state: &ClientState) {
        for channel in &state.channels {
            let Some(id) = ChannelId::new(channel.progress.channel) else {
                continue;
            };
            let confirms = SentConfirms {
                contiguous_through: channel.last_confirm.unwrap_or(0),
                out_of_order: Vec::new(),
            };
            self.channels.push(SuspendedChannel {
                id,
                is_closing: false,
                confirms,
            });
        }
    }

    /// Restores the inbound half. It assumes that the connection and its channels are registered
    /// with the shard, the state machine of the virtual host.
    pub fn restore_inbound(
        &self,
        config: Arc<SessionConfig>,
        connection: ConnectionId,
        now_ms: u64,
    ) -> Inbound {
        let mut inbound = Inbound::new(config, connection, now_ms);
        inbound.restore(self);
        inbound
    }

    /// Restores the outbound half.
    pub fn restore_outbound(&self, now_ms: u64) -> Outbound {
        let mut outbound = Outbound::new(now_ms);
        outbound.restore(self);
        outbound
    }

    /// The user.
    pub fn user(&self) -> &Name {
        &self.user
    }

    /// The virtual host.
    pub fn vhost(&self) -> &Name {
        &self.vhost
    }

    /// Whether the client announced the `consumer_cancel_notify` capability.
    pub fn cancel_notify(&self) -> bool {
        self.capabilities().cancel_notify
    }

    /// Whether the client's last notice was `connection.blocked`.
    pub fn is_blocked(&self) -> bool {
        self.is_blocked
    }

    /// The channels that are open in the shard.
    pub fn open_channels(&self) -> impl Iterator<Item = ChannelId> {
        self.channels
            .iter()
            .filter(|channel| !channel.is_closing)
            .map(|channel| channel.id)
    }

    pub(crate) fn capabilities(&self) -> Capabilities {
        Capabilities::from_client_properties(self.negotiated.client_properties.as_bytes())
    }

    pub(crate) fn channel(&self, number: u16) -> Option<&SuspendedChannel> {
        self.channels
            .iter()
            .find(|channel| channel.id.number() == number)
    }

    /// Returns the encoding.
    pub fn encode(&self) -> Vec<u8> {
        let negotiated = &self.negotiated;
        let mut out = vec![VERSION];
        out.put_short_string(negotiated.mechanism.name().as_bytes());
        out.put_u32(negotiated.frame_max);
        out.put_u16(negotiated.channel_max);
        out.put_u16(u16::try_from(negotiated.heartbeat_seconds).unwrap_or(u16::MAX));
        out.put_long_string(negotiated.client_properties.as_bytes());
        out.put_short_string(self.user.as_bytes());
        out.put_short_string(self.vhost.as_bytes());
        out.put_u8(self.is_blocked.into());
        put_list(&self.channels, SuspendedChannel::encode, &mut out);
        out
    }

    /// Decodes the output of [`SuspendedSession::encode`]. Returns `None` if the bytes are
    /// malformed or have another version.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let reader = &mut Reader::new(bytes.strip_prefix(&[VERSION])?);
        let name = reader.short_string().ok()?;
        let mut mechanisms = Mechanism::ALL.into_iter();
        Some(Self {
            negotiated: Negotiated {
                mechanism: mechanisms.find(|mechanism| mechanism.name().as_bytes() == name)?,
                frame_max: reader.u32().ok().filter(|max| *max >= FRAME_BYTES_MIN)?,
                channel_max: reader.u16().ok()?,
                heartbeat_seconds: reader.u16().ok()?.into(),
                client_properties: Table::copy_from(reader.long_string().ok()?).ok()?,
            },
            user: read_name(reader)?,
            vhost: read_name(reader)?,
            is_blocked: reader.u8().ok()? != 0,
            channels: read_list(reader, SuspendedChannel::decode)?,
        })
    }
}

impl SuspendedChannel {
    fn encode(&self, out: &mut Vec<u8>) {
        out.put_u16(self.id.number());
        put_numbers(
            [self.is_closing.into(), self.confirms.contiguous_through],
            out,
        );
        put_list(
            &self.confirms.out_of_order,
            |sequence, out| out.put_varint(*sequence),
            out,
        );
    }

    fn decode(reader: &mut Reader<'_>) -> Option<Self> {
        let id = ChannelId::new(reader.u16().ok()?)?;
        let [is_closing, contiguous_through] = read_numbers(reader)?;
        let out_of_order = read_list(reader, |reader| reader.varint().ok())?;
        Some(Self {
            id,
            is_closing: is_closing != 0,
            confirms: SentConfirms {
                contiguous_through,
                out_of_order,
            },
        })
    }
}

const VERSION: u8 = 1;
