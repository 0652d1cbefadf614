//! The messages between clients and the node, independent of the transport.

use bytes::Bytes;
use menzil_core::{Reply, Request};

/// A message from a client to the broker.
#[derive(Clone, Debug)]
pub(crate) enum ClientMessage {
    /// `channel.open`
    OpenChannel(u16),
    /// `channel.close`
    CloseChannel(u16),
    /// Any other method, with its channel number.
    Request(u16, Request),
    /// `connection.close`
    CloseConnection,
}

/// A message from the broker to a client. Channel 0 is the connection.
#[derive(Clone, Debug)]
pub(crate) struct ServerMessage {
    pub(crate) channel: u16,
    pub(crate) method: ServerMethod,
}

/// The method in a [`ServerMessage`].
#[derive(Clone, Debug)]
pub(crate) enum ServerMethod {
    /// The answer to a request.
    Reply(Reply),
    /// A delivery, to a consumer or, without a tag, to a `basic.get`.
    Content {
        consumer_tag: Option<Vec<u8>>,
        delivery_tag: u64,
        redelivered: bool,
        body: Vec<Bytes>,
    },
    /// `basic.return` of an unroutable message.
    Returned { body: Vec<Bytes> },
    /// `basic.ack` or `basic.nack` of the broker.
    Confirm {
        sequence: u64,
        multiple: bool,
        accepted: bool,
    },
    /// The broker cancelled a consumer.
    Cancelled,
    /// The broker closed the channel, or with channel 0 the connection.
    Refused { why: String },
    /// The connection closed at the client's request.
    ConnectionClosed,
}
