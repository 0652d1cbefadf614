//! The interface between the connection loop and a protocol, and the ways in which a connection
//! ends.
//!
//! The *shard* is the state of the connection's virtual host. In a cluster it runs on one node, the
//! *leader*. If the client is connected to another node, that *entry node* forwards its bytes
//! through a *tunnel*. A tunnel is *resumable* if a *relay* on the entry node keeps enough state to
//! continue on the next leader. A *move* is a planned change of leader.

use bytes::Bytes;
use menzil_base::log;
use menzil_base::websocket::WebSocket;
use menzil_core::resume::Relay;
use menzil_node::auth::access::PermissionCache;
use menzil_node::cluster::moves::ExportedConnection;
use menzil_node::driver::connection::ShardClosure;

use super::{ConnectionState, FrameTracker, Negotiation, SuspendedConnection};

/// The protocol's part of a connection. Any method may end it by setting
/// [`ConnectionState::end_reason`].
pub(crate) trait Handler: Send + Sync + Sized + 'static {
    /// Why the protocol session closed the connection.
    type CloseReason: Send;

    /// Whether input is still processed after writing to the socket has failed.
    const READS_AFTER_WRITE_ERROR: bool;

    /// Whether a tunnel can continue on another leader. It then needs [`Handler::new_relay`].
    const IS_RESUMABLE: bool = false;

    fn state(&mut self) -> &mut ConnectionState<Self::CloseReason>;

    /// The permission cache; `None` if the user may do everything.
    fn permission_cache(&mut self) -> Option<&mut PermissionCache>;

    /// Whether to read from the socket.
    fn wants_input(&self) -> bool;

    /// Whether input that was read has yet to be executed. An incomplete frame does not count.
    fn has_waiting_input(&self) -> bool;

    /// Tells the protocol that reading has stopped or resumed. Keep-alive timeouts must not run
    /// while reading is stopped.
    fn set_paused(&mut self, now_ms: u64, is_paused: bool);

    fn receive(&mut self, bytes: &mut [u8]);

    /// Continues with work that had to wait. Returns whether it did any.
    fn resume(&mut self) -> bool;

    /// Whether the session waits for [`Handler::authenticate`]. It gets no input meanwhile.
    fn wants_authentication(&self) -> bool;

    /// Decides on a login or on access to a virtual host.
    fn authenticate(&mut self) -> impl Future<Output = ()> + Send;

    /// Restarts the handshake's timeout, because a delay by the server must not count against it.
    fn restart_handshake_timer(&mut self, now_ms: u64);

    /// Applies changes to the user or its permissions, if there are any.
    fn review_permissions(&mut self);

    /// When the credentials expire. The loop then has the permissions reviewed.
    fn expires_at_ms(&self) -> Option<u64>;

    /// Applies the answers that the backend has given so far.
    fn on_permission_results(&mut self);

    /// Acts on [`ConnectionState::check_alarms`]. Returns whether the loop must start its round
    /// again.
    fn handle_alarms(&mut self) -> bool;

    /// Handles the shard's notice that it has closed a channel, the session or the connection.
    fn on_refusal(&mut self, _closure: ShardClosure) {}

    /// Closes the connection if its output encoder was given something that it cannot send.
    fn check_outbound(&mut self) {}

    /// When [`Handler::on_timer`] is due, in the node's milliseconds.
    fn deadline_ms(&self) -> Option<u64>;

    /// Handles the timeouts that are due. This may be called before the deadline.
    fn on_timer(&mut self, now_ms: u64);

    /// Turns off rate limits when an orderly close begins, so that the input that has already
    /// arrived is executed in time.
    fn disable_rate_limits(&mut self) {}

    /// Starts the protocol's closing handshake. Its frame must follow the pending confirms.
    fn close(&mut self, cause: ServerClose<'_>);

    /// Whether the broker has sent its close, and keeps the socket open for the client's answer.
    fn awaits_close_reply(&self) -> bool {
        false
    }

    /// Releases what the connection holds in its shard. May be called more than once.
    fn leave_shard(&mut self);

    /// Queues the transport's final output, after the last output of the protocol session.
    fn before_linger(&mut self) {}

    /// In a tunnel, this is called for each byte of the head of a frame from the leader. Once
    /// [`FrameTracker::head`] is complete, it returns how many bytes of the frame follow.
    fn read_frame_head(&self, tracker: &mut FrameTracker) -> Option<usize>;

    /// Observes the client's input in a tunnel that cannot resume. The first call has no bytes.
    fn on_forwarded(&mut self, _bytes: &[u8]) {}

    /// The bytes that close a client whose connection is tunnelled to another node. `is_open` says
    /// whether that node has answered the last frame of the handshake.
    fn closing_bytes(&self, is_open: bool, text: &str) -> Vec<u8>;

    /// As [`Self::closing_bytes`], when a tunnel that cannot resume has lost its leader.
    fn failover_bytes(&self, is_open: bool, text: &str) -> Vec<u8> {
        self.closing_bytes(is_open, text)
    }

    /// Creates the relay for a client that is tunnelled to another node. Returns `None` if the
    /// protocol cannot be resumed.
    fn new_relay(&self) -> Option<Box<dyn Relay>> {
        None
    }

    /// Returns the MQTT client identifier, which is empty in other protocols.
    fn mqtt_client_id(&self) -> Bytes {
        Bytes::new()
    }

    /// Gives up the transport's decoder, because a resumable tunnel carries the plain protocol.
    /// [`Handler::closing_bytes`] then returns plain bytes too.
    fn take_websocket(&mut self) -> Option<Box<WebSocket>> {
        None
    }

    /// What the handshake has established. `None` unless the connection is open, is not closing,
    /// and can continue on another leader.
    fn negotiation(&mut self) -> Option<Negotiation> {
        None
    }

    /// Whether all decoded input is executed or can be handed over, so that a move can begin.
    fn can_suspend(&self) -> bool {
        false
    }

    /// Stops the session for a move, once the shard's state is copied for the next leader and all
    /// of the session's output is encoded. After that, [`Handler::leave_shard`] executes no
    /// command. Returns `None`, and changes nothing, if the session cannot be suspended.
    fn suspend(&mut self, _exported: &ExportedConnection) -> Option<SuspendedConnection> {
        None
    }

    fn log_end(&self, end: &ConnectionEnd<Self::CloseReason>);

    /// Ends the connection once pending output is sent, and logs the reason at that level.
    fn end(&mut self, level: Logger, reason: &str) {
        self.state().end_reason = Some(ConnectionEnd::ClosedWithReason(level, reason.to_owned()));
    }
}

/// How a connection ends.
#[derive(Debug)]
pub(crate) enum ConnectionEnd<R> {
    /// The protocol session closed it. Pending output is still sent.
    Closed(R),
    /// Like `Closed`, but with the log level and the text of the reason.
    ClosedWithReason(Logger, String),
    /// The transport (WebSocket) closed it. Pending output is still sent.
    Transport(String),
    /// The peer is gone or is dropped. It gets no closing frame, and no time to read.
    Aborted(String),
}

/// The log function of a level, such as [`log::info`].
pub(crate) type Logger = fn(&str, &[log::Field<'_>]);

/// Why the server closes a healthy connection.
#[derive(Clone, Copy)]
pub(crate) enum ServerClose<'a> {
    Shutdown,
    Maintenance,
    /// An operator has closed the connection with this reason.
    Operator(&'a str),
    /// The connection cannot follow its virtual host to the next leader, and should reconnect.
    Transfer(&'a str),
    /// The authorization backend is unavailable, so the client should reconnect.
    BackendUnavailable(&'a str),
}

impl<'a> ServerClose<'a> {
    /// The reason in RabbitMQ's words.
    pub(crate) fn text(self) -> &'a str {
        match self {
            Self::Shutdown => "broker forced connection closure with reason 'shutdown'",
            Self::Maintenance => menzil_node::connections::maintenance::CLOSE_TEXT,
            Self::Operator(reason) | Self::Transfer(reason) | Self::BackendUnavailable(reason) => {
                reason
            }
        }
    }
}
