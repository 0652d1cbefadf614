//! The messages between a planned change of leader and a connection's task (ADR 0037). The *export*
//! is a copy of the shard's state, and the *handoff* carries it and the connections' state to the
//! next leader. A *relay* then forwards a local client's bytes to that leader.
//!
//! ```text
//! task:  report_stopped ────────► report_quiesced ─► releases its output ─► suspend
//! node:  decides to move          exports the shard, commits its log        sends the handoff
//! ```
//! Invariant: a [`MoveRequest`] is made only once this node's leadership is certain to end. A task
//! may drop any of these values. Its connection is then left out, and is treated as after a crash.

use menzil_base::trunk::Trunk;
use menzil_core::ClientInFlight;
use menzil_core::resume::{ClientId, ClientState};
use tokio::sync::oneshot;

use super::move_state::MovedClient;

/// Asks an idle MQTT connection to give up its state and end its task before the pause. Dropping
/// the request declines it.
pub type DetachRequest = oneshot::Sender<DetachedClient>;

/// A client that waits at its entry node for a leader to restore its connection.
pub struct DetachedClient {
    pub moved: MovedClient,
    /// The trunk of its last tunnel, if that led to this leadership. An offer must use it, because
    /// the entry node waits for this leadership as long as that trunk works.
    pub trunk: Option<Trunk>,
}

/// Asks a connection to finish the requests that it has begun, and to stop executing input. The
/// move can still be cancelled.
pub struct StopRequest(pub(crate) oneshot::Sender<StoppedConnection>);

/// The node's end of [`StopRequest::report_stopped`]. Dropping it lets the connection continue.
pub(crate) type StoppedConnection = oneshot::Sender<MoveRequest>;

/// Asks a stopped connection to collect the rest of its input from its entry node.
pub struct MoveRequest(oneshot::Sender<QuiescedConnection>);

/// The node's end of [`MoveRequest::report_quiesced`].
pub(crate) struct QuiescedConnection {
    pub(crate) client: ClientId,
    pub(crate) export_sender: oneshot::Sender<ExportedConnection>,
}

/// The connection is in the shard's export, and all of its output is committed. The shard on this
/// node is empty.
pub struct ExportedConnection {
    /// The term of the leadership that ends.
    pub term: u64,
    /// The channels with which the relay starts, if the client is connected to this node.
    pub channels: Option<ClientState>,
    /// The unfinished packet exchanges of an MQTT client that is connected to this node.
    pub session: Option<ClientInFlight>,
    pub(crate) state_sender: oneshot::Sender<Vec<u8>>,
}

/// The fields of [`ExportedConnection`] that come from the shard.
#[derive(Default)]
pub(crate) struct InitialRelayState {
    pub(crate) channels: Option<ClientState>,
    pub(crate) session: Option<ClientInFlight>,
}

impl StopRequest {
    /// Waits for the other connections to stop. Returns `None` if this one must continue instead.
    pub async fn report_stopped(self) -> Option<MoveRequest> {
        let (sender, receiver) = oneshot::channel();
        self.0.send(sender).ok()?;
        receiver.await.ok()
    }
}

impl MoveRequest {
    pub(crate) fn new() -> (Self, oneshot::Receiver<QuiescedConnection>) {
        let (sender, receiver) = oneshot::channel();
        (Self(sender), receiver)
    }

    /// Completes when the node no longer waits for this connection.
    pub async fn wait_until_expired(&mut self) {
        self.0.closed().await;
    }

    /// Reports that the connection executes nothing more, and waits for the export. A client that
    /// is connected to this node gets a record under `client`. `None` if the connection is left
    /// out.
    pub async fn report_quiesced(self, client: ClientId) -> Option<ExportedConnection> {
        let (export_sender, receiver) = oneshot::channel();
        self.0
            .send(QuiescedConnection {
                client,
                export_sender,
            })
            .ok()?;
        receiver.await.ok()
    }
}

impl ExportedConnection {
    /// Stands in for the export when a tunnelled connection detaches before it.
    pub fn for_detachment(term: u64) -> Self {
        let (state_sender, _) = oneshot::channel();
        Self {
            term,
            channels: None,
            session: None,
            state_sender,
        }
    }

    /// Adds the connection's state to the handoff. The next leader's hook gets it unchanged.
    pub fn suspend(self, state: Vec<u8>) {
        // If this is too late, the next leader resumes the client from its record.
        let _ = self.state_sender.send(state);
    }
}
