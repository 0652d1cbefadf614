//! What the simulation needs of a protocol: its client, and its session on the leader.
//!
//! A relay holds a client's socket and resumes its session on the next leader. A client that
//! connects to the leader's own node gets a relay only when the leadership moves.

use menzil_core::resume::{ClientId, Relay};
use menzil_core::{Effect, Shard};
use menzil_model::ConnectionId;

use super::ledger::Ledger;
use crate::cluster::CheckResult;
use crate::cluster::driver::Driver;
use crate::cluster::world::Env;

/// The client's side of one connection.
pub(super) trait Application {
    /// Returns the whole frames or packets that the client writes next.
    fn act(&mut self, env: &mut Env) -> CheckResult<Vec<Vec<u8>>>;
    /// Handles output from the broker. `bytes` holds only whole messages.
    fn read(&mut self, bytes: &[u8], env: &mut Env) -> CheckResult;
    /// Records a leader's crash, once the client has read all the output that preceded it. Only the
    /// oracle may use this information.
    fn on_leader_crash(&mut self, ledger: &Ledger);
    /// Records that the client's own node has handed its leadership over.
    fn on_local_leader_move(&mut self) {}
    /// Whether the client has asked to close the connection.
    fn has_sent_close(&self) -> bool {
        false
    }
    fn is_closed(&self) -> bool;
    /// Checks that the client has no outstanding work.
    fn check_done(&self, ledger: &Ledger) -> CheckResult;
}

/// A connection's protocol session on its current leader. It also keeps the result of the
/// handshake, from which the session can be restored.
pub(super) trait Session {
    fn new_relay(&self) -> Box<dyn Relay>;
    /// Executes input as one batch. `client` is `None` if the connection has no relay. If the batch
    /// registers the client for resumption, the log index of that registration is returned.
    fn execute(
        &mut self,
        driver: &mut Driver,
        now_ms: u64,
        bytes: &[u8],
        client: Option<ClientId>,
        env: &mut Env,
    ) -> CheckResult<Option<u64>>;
    fn handle(&mut self, effect: Effect) -> CheckResult;
    /// Returns the output that may be sent, and the credit of its deliveries.
    fn transmit(&mut self, committed: u64) -> (Vec<u8>, u64);
    fn can_suspend(&self) -> bool;
    /// Saves the connection's state in `shard`, so that [`Self::suspend`] can create a relay from
    /// it.
    fn save_connection_state(&mut self, shard: &Shard);
    fn suspend(&mut self, now_ms: u64) -> Option<SuspendedConnection>;
    /// Replaces this session with the one that the next leader restores from `origin`.
    fn restore(&mut self, connection: ConnectionId, origin: ResumeSource<'_>);
    /// Creates the connection in the shard, if it was restored after a crash.
    fn rebuild(&mut self, driver: &mut Driver, now_ms: u64, client: ClientId) -> CheckResult;
}

pub(super) struct SuspendedConnection {
    pub(super) state: Vec<u8>,
    pub(super) input: Vec<u8>,
    /// The client's new relay. It is set only after [`Session::save_connection_state`].
    pub(super) relay: Option<Box<dyn Relay>>,
}

/// The encoded state from which a session is restored.
#[derive(Clone, Copy)]
pub(super) enum ResumeSource<'a> {
    /// [`SuspendedConnection::state`].
    Move(&'a [u8]),
    /// The result of [`Relay::resume`].
    Crash(&'a [u8]),
}
