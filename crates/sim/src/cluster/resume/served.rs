//! The leader's end of a client connection, with the data in transit to and from the node that
//! holds the socket. Progress reports tell that node how much input the leader has executed.
//!
//! On a leader, a *driver* executes commands on the *shard*, which is the state of one virtual
//! host.

use std::collections::VecDeque;

use menzil_cluster::NodeId;
use menzil_core::Command;
use menzil_core::resume::{ClientId, Progress};
use menzil_model::ConnectionId;

use super::protocol::{ResumeSource, Session};
use crate::cluster::CheckResult;
use crate::cluster::driver::{Driver, Input};
use crate::cluster::world::Env;
use crate::prng::Prng;

pub(super) struct LeaderConnection {
    pub(super) node: NodeId,
    pub(super) term: u64,
    pub(super) connection: ConnectionId,
    pub(super) session: Box<dyn Session>,
    pub(super) input: Vec<u8>,
    pub(super) output: Vec<u8>,
    pub(super) progress: VecDeque<Progress>,
    /// The log index at which the client was registered for resumption. All output waits for its
    /// commit.
    pub(super) registration_index: Option<u64>,
    /// Whether the new leader must still create the connection in its shard after a crash.
    pub(super) must_rebuild: bool,
}

impl LeaderConnection {
    pub(super) fn new(
        node: NodeId,
        term: u64,
        connection: ConnectionId,
        session: Box<dyn Session>,
    ) -> Self {
        Self {
            node,
            term,
            connection,
            session,
            input: Vec::new(),
            output: Vec::new(),
            progress: VecDeque::new(),
            registration_index: None,
            must_rebuild: false,
        }
    }

    /// Continues on another leader. Whatever is on its way from the old one is lost.
    pub(super) fn switch_leader(
        &mut self,
        node: NodeId,
        term: u64,
        connection: ConnectionId,
        source: ResumeSource<'_>,
    ) {
        self.session.restore(connection, source);
        self.node = node;
        self.term = term;
        self.connection = connection;
        self.output.clear();
        self.progress.clear();
        self.registration_index = None;
        self.must_rebuild = matches!(source, ResumeSource::Crash(_));
    }

    /// Executes some input and sends the committed output. `client` is `None` for a client of the
    /// leader's own node.
    pub(super) fn run(
        &mut self,
        driver: &mut Driver,
        now_ms: u64,
        client: Option<ClientId>,
        env: &mut Env,
    ) -> CheckResult {
        self.take_effects(driver)?;
        if driver.planned_move.is_none() && !driver.leadership.is_log_closed() {
            if self.must_rebuild
                && let Some(client) = client
            {
                self.must_rebuild = false;
                self.session.rebuild(driver, now_ms, client)?;
                // A resumed connection gets no deliveries until it is given credit.
                give_credit(driver, self.connection, u64::MAX);
            } else if !self.input.is_empty() && driver.shard.parked_bytes(self.connection).is_none()
            {
                // As in the server, input is read only while no channel is blocked, which is when
                // `parked_bytes` returns `None`.
                let bytes = take_random_prefix(&mut self.input, &mut env.prng);
                let index = self.session.execute(driver, now_ms, &bytes, client, env)?;
                self.registration_index = self.registration_index.or(index);
            }
        }
        self.send_committed(driver)
    }

    pub(super) fn take_effects(&mut self, driver: &mut Driver) -> CheckResult {
        if let Some(outputs) = driver.outputs.get_mut(&self.connection) {
            for (_, effect) in outputs.drain(..) {
                self.session.handle(effect)?;
            }
        }
        Ok(())
    }

    /// Sends the output and the progress that are committed.
    pub(super) fn send_committed(&mut self, driver: &mut Driver) -> CheckResult {
        self.take_effects(driver)?;
        let committed = driver.leadership.committed();
        if self
            .registration_index
            .is_some_and(|index| committed < index)
        {
            return Ok(());
        }
        let (bytes, credit) = self.session.transmit(committed);
        self.output.extend(bytes);
        if credit > 0 {
            give_credit(driver, self.connection, credit);
        }
        while let Some(reports) = driver.progress_reports.get_mut(&self.connection)
            && let Some((_, progress)) = reports.pop_front_if(|(after, _)| *after <= committed)
        {
            self.progress.push_back(progress);
        }
        Ok(())
    }
}

/// Tells the shard that `bytes` of output were sent, so that it may deliver more.
pub(super) fn give_credit(driver: &mut Driver, connection: ConnectionId, bytes: u64) {
    driver
        .queued_commands
        .push(Input::Command(Command::Drained { connection, bytes }));
}

/// Removes and returns a random prefix of `stream`. Half of the calls take the whole stream.
pub(super) fn take_random_prefix(stream: &mut Vec<u8>, prng: &mut Prng) -> Vec<u8> {
    if prng.one_in(2) {
        return std::mem::take(stream);
    }
    stream.drain(..prng.index(stream.len() + 1)).collect()
}
