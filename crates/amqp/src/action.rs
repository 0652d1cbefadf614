//! Actions that the inbound half asks the driver to perform.
//!
//! The *inbound half*, [`crate::Inbound`], parses a client's bytes and performs no I/O. The
//! *driver* is the caller that owns the socket, and that executes commands in the *core*, the state
//! machine of exchanges and queues. The core has one *shard* for each virtual host, and returns its
//! results as *effects*. The *session* is this crate's protocol state for one connection.

use bytes::Bytes;

use menzil_core::{ChannelKey, Command, PublishRef, Request};
use menzil_model::{ChannelId, DeliveryTag, Name};

use crate::sasl::{Mechanism, Secret};
use crate::violation::Violation;

/// Receives the actions of the inbound half as the input is parsed.
pub trait Sink {
    /// Handles one action.
    fn action(&mut self, action: Action);

    /// Like [`Request::Publish`], but borrows a message that is complete in the input buffer.
    fn publish(&mut self, channel: ChannelKey, publish: &PublishRef<'_>) {
        let request = Request::Publish(publish.to_owned());
        self.action(Action::Command(Command::Request { channel, request }));
    }

    /// Whether this publish must stay in the input until [`crate::Inbound::unblock`]. Its body may
    /// not have arrived yet. Called only after [`crate::Inbound::set_checks_routes`]. A sink that
    /// only collects actions cannot know the route, so by default the publish waits.
    #[doc(hidden)]
    fn must_wait(
        &mut self,
        _channel: ChannelKey,
        _publish: &PublishRef<'_>,
        _body_bytes: u64,
    ) -> bool {
        true
    }

    /// The same for the remaining body frames of a large message.
    #[doc(hidden)]
    fn must_rest_wait(&mut self, _channel: ChannelKey, _publish: &PublishRef<'_>) -> bool {
        false
    }

    /// Whether the rest of a message that began before an alarm must wait for disk space.
    #[doc(hidden)]
    fn must_wait_for_space(&mut self) -> bool {
        false
    }

    /// Whether a `tx.commit` must wait. It is always called, because a commit can take much space at once.
    #[doc(hidden)]
    fn must_commit_wait(&mut self, _channel: ChannelKey) -> bool {
        false
    }

    /// Equivalent to one [`Request::Ack`] for each delivery tag, in order.
    fn acknowledge(&mut self, channel: ChannelKey, delivery_tags: &[DeliveryTag]) {
        for delivery_tag in delivery_tags {
            let request = Request::Ack {
                delivery_tag: *delivery_tag,
                multiple: false,
            };
            self.action(Action::Command(Command::Request { channel, request }));
        }
    }

    /// Whether the sink currently benefits from the cache prefetch hints of [`Sink::foresee`]. If
    /// it does not, the parser skips the work of reading ahead.
    fn has_foresight(&self) -> bool {
        false
    }

    /// Announces the exchanges and routing keys of the next publishes in the input buffer. This is
    /// only a hint, which lets the sink prefetch routing data into the CPU cache.
    fn foresee(&mut self, _keys: &[(&[u8], &[u8])]) {}
}

impl Sink for Vec<Action> {
    fn action(&mut self, action: Action) {
        self.push(action);
    }
}

/// An action for the driver. Actions run in order: the effects of a command reach
/// [`crate::Outbound`] before anything that a later action sends.
#[derive(Clone, Debug)]
pub enum Action {
    /// Execute the command in the virtual host's shard.
    Command(Command),
    /// Pass the value to [`crate::Outbound::send`].
    Send(Outgoing),
    /// Check the credentials, then call [`crate::Inbound::authenticated`]. Input processing pauses
    /// until then.
    Authenticate {
        /// The SASL mechanism that the client chose.
        mechanism: Mechanism,
        /// The user name.
        user: Vec<u8>,
        /// The password.
        password: Secret,
    },
    /// Check whether the user may access the virtual host, then call [`crate::Inbound::opened`].
    /// Input processing pauses until then.
    Open {
        /// The virtual host.
        vhost: Name,
    },
    /// Send the remaining output, then close the socket.
    Close {
        /// The reason to log.
        reason: CloseReason,
    },
}

/// Output that originates in the protocol session instead of the core.
#[derive(Clone, Debug)]
pub enum Outgoing {
    /// The supported protocol header, sent in reply to an unsupported one.
    ProtocolHeader,
    /// An encoded frame on channel 0.
    Frame(Bytes),
    /// A frame that is sent in order with the channel's other output.
    ChannelFrame {
        /// The channel.
        channel: ChannelId,
        /// The encoded frame.
        frame: Bytes,
    },
    /// `channel.close-ok` for a channel that both sides closed at the same time. It is sent after
    /// the channel's pending output.
    ChannelCloseOk {
        /// The channel.
        channel: ChannelId,
    },
    /// The session closes a channel with an error. The core's reply to the `ChannelClosed` command
    /// that follows is not sent to the client.
    ChannelException {
        /// The channel.
        channel: ChannelId,
        /// The error to report.
        violation: Violation,
    },
    /// The session closes the connection with an error. If the core has registered the connection,
    /// `connection.close` is sent only after the core has answered the `ConnectionClosed` command
    /// that follows, so that exclusive queues are already deleted.
    ConnectionException {
        /// The error to report.
        violation: Violation,
        /// Whether the core has registered the connection.
        is_open: bool,
    },
    /// The parameters negotiated in the handshake.
    Tuned {
        /// The maximum frame size.
        frame_bytes_max: u32,
        /// The heartbeat interval; 0 disables heartbeats.
        heartbeat_seconds: u16,
        /// Whether the client announced the `connection.blocked` capability.
        blocked_notify: bool,
    },
    /// Send `connection.open-ok`.
    Opened {
        /// The virtual host.
        vhost: Name,
    },
    /// Send `connection.blocked` if the client supports it.
    Blocked {
        /// The reason, such as `low on memory`.
        reason: Name,
    },
    /// Send `connection.unblocked` if the client supports it.
    Unblocked,
}

/// The reason for closing a socket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CloseReason {
    /// The client sent an unsupported protocol header.
    ProtocolHeader([u8; 8]),
    /// The handshake took too long.
    HandshakeTimeout,
    /// The handshake failed with this error.
    Refused(Violation),
    /// Nothing was received for two heartbeat intervals.
    HeartbeatTimeout,
    /// The client closed the connection and did not close the socket.
    Closed,
    /// The connection was closed with an error, and the client sent close-ok or timed out.
    Violated(Violation),
    /// The core refused a request with a connection exception.
    CoreRefused,
    /// The broker closed the connection before the handshake was complete.
    Forced,
    /// The client sent more data than can be buffered while the driver was checking its credentials
    /// or its access to the virtual host.
    Ahead,
}

/// The reason that authentication failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AuthError {
    /// The user name or password is wrong.
    Refused,
    /// The user may connect only from the local host.
    NotLocal,
}

/// The reason that a virtual host cannot be opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenError {
    /// The virtual host does not exist.
    NotFound,
    /// The user has no permissions in the virtual host.
    Refused,
    /// The virtual host is temporarily unavailable.
    Down,
    /// The virtual host has reached this connection limit.
    VhostLimit(u64),
    /// The user has reached this connection limit.
    UserLimit(u64),
    /// The node has reached this connection limit.
    NodeLimit(u64),
}
