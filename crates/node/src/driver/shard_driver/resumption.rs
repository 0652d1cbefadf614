//! Shard operations for the records of resumable clients (ADR 0037).
//!
//! A client is *resumable* if its connection can continue on the next leader. Its *record* is the
//! state that the shard replicates for that, and its *ticket* describes its login.

use std::sync::Arc;

use menzil_core::resume::{ClientId, ResumedClient};
use menzil_core::{Command, SessionRequest};
use menzil_model::ConnectionId;

use super::{Batch, FlushList, ShardDriver};
use crate::driver::Node;
use crate::driver::connection::ConnectionHandle;

/// The number of clients that are abandoned each time the shard is locked.
const CLIENTS_PER_BATCH: usize = 16;

impl ShardDriver {
    /// Stops waiting for these clients to resume, and treats their connections as lost.
    pub fn abandon_clients(&self, node: &Node, clients: &[ClientId]) {
        for chunk in clients.chunks(CLIENTS_PER_BATCH) {
            self.with_batch(node, |batch, flush_list| {
                let (shard, mut effects, log) = batch.parts(flush_list);
                for client in chunk {
                    shard.abandon_client(effects.now_ms, *client, log, &mut effects);
                }
            });
        }
    }

    /// Closes, as if it was lost, a connection that came from the previous leader and cannot be
    /// continued.
    pub fn close_imported(&self, node: &Node, connection: ConnectionId) {
        self.with_batch(node, |batch, flush_list| {
            let has_ended = batch.end_detachment(connection).is_some();
            if has_ended {
                return;
            }
            batch.interrupt(connection);
            let command = if batch.shard().session_of_connection(connection).is_some() {
                let request = SessionRequest::Leave {
                    with_will: true,
                    expiry: None,
                };
                Command::Session {
                    connection,
                    request,
                }
            } else {
                Command::ConnectionClosed { connection }
            };
            batch.execute(command, flush_list);
        });
    }
}

impl Batch<'_> {
    /// Writes the record of a connection that this batch has opened, if it has a ticket.
    pub fn register_client(&mut self, connection: &ConnectionHandle) {
        let Some(resumption) = connection.resumption() else {
            return;
        };
        if !resumption.has_ticket() {
            return;
        }

        let mut flush_list = FlushList::new();
        let (shard, _effects, log) = self.parts(&mut flush_list);
        if shard
            .register_client(connection.id, resumption.client, log)
            .is_some()
        {
            resumption.set_registered();
        }
    }

    /// Adds an AMQP 0-9-1 connection that continues from the previous leader.
    pub fn resume_client(
        &mut self,
        connection: &Arc<ConnectionHandle>,
        resumed: ResumedClient<'_>,
        flush_list: &mut FlushList,
    ) -> Result<(), &'static str> {
        let resumption = connection
            .resumption()
            .ok_or("the connection has no record")?;
        self.add_connection(connection);
        let (shard, mut effects, log) = self.parts(flush_list);
        shard.resume_client(
            effects.now_ms,
            connection.id,
            resumption.client,
            resumed,
            log,
            &mut effects,
        )
    }

    /// Tells each connection whose record this batch has removed at which log index the removal is
    /// committed. Only two connections are checked: the one whose input the batch executes, and the
    /// one that the batch has removed from the shard.
    pub(super) fn track_removed_records(&self) {
        let executing = self.metrics.as_ref().map(|metrics| metrics.connection);
        let removed = self.removed_connection.as_deref();
        let progress = &self.driver.commit_progress;
        for connection in executing.into_iter().chain(removed) {
            let Some(resumption) = connection.resumption() else {
                continue;
            };
            let shard = &self.state.shard;
            let has_record = shard.resumable_client_id(connection.id).is_some();
            if !has_record && !progress.has_ended() {
                resumption.set_left(self.log.awaited_index.max(progress.appended()));
            }
        }
    }

    /// Gives each connection the progress that this batch has made.
    pub(super) fn queue_progress(&mut self) {
        for (id, index, progress) in self.state.shard.take_progress_reports() {
            if let Some(connection) = self.find_connection(id) {
                connection.queue_progress(index, progress);
            }
        }
    }
}
