//! An in-process client of an MQTT session, for bridges and the HTTP API. It applies a user's topic
//! rules to deliveries; the caller checks the permission to publish or subscribe.
//!
//! Invariant: no output is returned before the journal has committed what it reveals.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use menzil_core::{
    Command, PublishBlock, SessionOpen, SessionOutput, SessionOwner, SessionRequest, TopicPublish,
    TopicRights, Verdict,
};
use menzil_model::{ConnectionId, Name};
use tokio::sync::mpsc;

use super::{ClientError, DELETED, MAINTENANCE, RETRY_AFTER, STOPPING, next_connection_id};
use crate::driver::Node;
use crate::driver::shard_driver::ShardDriver;
use crate::monitoring::system_topics::rename_remote_event;
use crate::resources::alarms::IgnoredAlarm;
use crate::resources::monitor::make_room_for_connection;
use crate::storage::commit_log::CommitQuota;

/// The session expiry interval with which MQTT keeps a session forever.
const NEVER_EXPIRES: u32 = u32::MAX;

/// An in-process connection to an MQTT session. Dropping it disconnects without a will.
pub struct Session {
    node: Arc<Node>,
    shard: Arc<ShardDriver>,
    connection: ConnectionId,
    /// Each output, with the index that must be committed first.
    outputs: mpsc::UnboundedReceiver<(u64, SessionOutput)>,
    /// The output that waits for its commit.
    pending_output: Option<(u64, SessionOutput)>,
    /// This publisher's state in the commit log's fair scheduling of publishers.
    commit_quota: CommitQuota,
}

impl Session {
    /// Opens or resumes the session of a bridge. The session never expires unless `is_clean` is
    /// set.
    ///
    /// A stored session is resumed whichever user it belongs to, because an import from mosquitto
    /// cannot recognise every session of a bridge. A bridge forwards only its configured topics, so
    /// this is safe.
    pub fn open(
        node: Arc<Node>,
        shard: Arc<ShardDriver>,
        client_id: Bytes,
        is_clean: bool,
        receive_max: u16,
    ) -> Self {
        shard.with_batch(&node, |batch, flush_list| {
            let stored = batch
                .shard()
                .session_id(&client_id)
                .and_then(|id| batch.shard().session_client(id));
            if let Some(client) = stored
                && !is_clean
                && client.connection.is_none()
            {
                batch.set_session_owner(client.session, &SessionOwner::bridge(), flush_list);
            }
        });
        let open = SessionOpen {
            repeats_refused: true,
            client_id,
            user: SessionOwner::bridge().encode(),
            clean_start: is_clean,
            expiry: if is_clean { 0 } else { NEVER_EXPIRES },
            receive_max,
            will: None,
            exchange: None,
            rights: None,
        };
        Self::connect(node, shard, open)
    }

    /// Opens a user's session, which ends with this client. `owner` is an encoded [`SessionOwner`].
    pub fn open_temporary(
        node: Arc<Node>,
        shard: Arc<ShardDriver>,
        client_id: Bytes,
        owner: Name,
        rights: Option<Arc<TopicRights>>,
    ) -> Self {
        let open = SessionOpen {
            repeats_refused: false,
            client_id,
            user: owner,
            clean_start: true,
            expiry: 0,
            receive_max: 1,
            will: None,
            exchange: None,
            rights,
        };
        Self::connect(node, shard, open)
    }

    fn connect(node: Arc<Node>, shard: Arc<ShardDriver>, open: SessionOpen) -> Self {
        node.subscriber_memory
            .in_process_sessions
            .fetch_add(1, Relaxed);
        make_room_for_connection(&node);
        let connection = next_connection_id();
        let (sender, outputs) = mpsc::unbounded_channel();
        shard.bridges.lock().insert(connection, sender);
        let session = Self {
            node,
            shard,
            connection,
            outputs,
            pending_output: None,
            commit_quota: CommitQuota::default(),
        };
        session.send([SessionRequest::Open(Box::new(open))]);
        session
    }

    /// Publishes from a session without subscriptions, and waits for the commit. Returns the
    /// shard's verdict on the message, or `None` for QoS 0, which is not acknowledged.
    pub async fn publish_and_commit(
        &mut self,
        publish: &TopicPublish<'_>,
    ) -> Result<Option<Verdict>, ClientError> {
        while (self.node.is_journal_behind() || self.shard.is_detached_backlog_full())
            && self.node.blocked_reason().is_none()
        {
            let is_running = self.node.sleep(RETRY_AFTER).await;
            if !is_running {
                break;
            }
        }
        if self.node.refuses_in_process_clients() {
            return Err(ClientError::Unavailable(MAINTENANCE));
        }

        // As for a connection, alarms do not block the clearing of a retained message.
        if let Some(reason) = self.node.blocked_reason()
            && !self.shard.inspect(|shard| shard.clears_retained(publish))
        {
            return Err(ClientError::Unavailable(reason));
        }
        if let Some(block) = self.find_block(publish) {
            return Err(ClientError::Blocked(block.reason));
        }
        self.publish(publish);
        let mut result = None;
        if publish.qos > 0 {
            let SessionOutput::Published { verdict, .. } = self.next_output().await? else {
                return Err(ClientError::Unavailable("the MQTT session was ended"));
            };
            result = Some(verdict);
        }
        self.node.log.sync(&self.shard.commit_progress).await?;
        Ok(result)
    }

    pub fn send(&self, requests: impl IntoIterator<Item = SessionRequest>) {
        let connection = self.connection;
        self.shard.with_batch(&self.node, |batch, flush_list| {
            for request in requests {
                batch.execute(
                    Command::Session {
                        connection,
                        request,
                    },
                    flush_list,
                );
            }
        });
    }

    /// Returns the reason if a bridge's publish would reach a blocked backlog.
    pub fn find_block(&self, publish: &TopicPublish<'_>) -> Option<PublishBlock> {
        if !self.shard.has_blocks() {
            return None;
        }
        let mut batch = self.shard.batch(&self.node);
        let block = batch.find_publish_block(self.connection, publish.into())?;
        batch.set_bridge_block(self.connection, &block);
        Some(block)
    }

    /// Publishes a message. One that has the topic of an alert or a presence event is renamed.
    pub fn publish(&self, publish: &TopicPublish<'_>) {
        let renamed = rename_remote_event(&self.node.settings, publish.topic);
        let publish = &TopicPublish {
            topic: renamed.as_deref().unwrap_or(publish.topic),
            ..*publish
        };
        self.shard.with_batch(&self.node, |batch, flush_list| {
            batch.publish_topic(self.connection, publish, flush_list);
            batch.charge_flow_control(&self.commit_quota, self.connection);
        });
    }

    /// Whether [`Session::wait_until_publish_allowed`] must precede the next publish.
    pub fn must_wait_to_publish(&self) -> bool {
        self.commit_quota.must_wait()
    }

    /// Completes when the session may publish again. It is cancel safe.
    pub async fn wait_until_publish_allowed(&self) {
        self.node
            .log
            .wait_for_quota(&self.shard.commit_progress, &self.commit_quota)
            .await;
    }

    /// Counts a message that is dropped because it is too large for the other broker.
    pub fn report_oversized(&self) {
        self.shard.report_oversized(&self.node, self.connection, 1);
    }

    /// The reason why publishing is blocked, if it is.
    pub fn blocked_reason(&self, ignored: IgnoredAlarm) -> Option<&'static str> {
        if self.node.refuses_in_process_clients() {
            return Some(MAINTENANCE);
        }
        if let Some(reason) = self.node.alarms.reason_except(ignored) {
            return Some(reason);
        }
        if self.shard.is_detached_backlog_full() {
            return Some("idle clients are being restored after a change of leader");
        }
        self.node
            .is_journal_behind()
            .then_some("the disk is behind")
    }

    /// The next output. Cancelling the future loses nothing.
    pub async fn next_output(&mut self) -> Result<SessionOutput, ClientError> {
        if self.pending_output.is_none() {
            self.pending_output = self
                .node
                .until_stopped(self.outputs.recv())
                .await
                .ok_or(STOPPING)?;
        }
        let Some((commit_index, _)) = self.pending_output else {
            return Err(super::ended_shard_error(&self.node, &self.shard));
        };
        self.node
            .log
            .wait_for_commit(&self.shard.commit_progress, commit_index)
            .await?;
        self.try_next_output().ok_or(DELETED)
    }

    /// The next output, if it is committed.
    pub fn try_next_output(&mut self) -> Option<SessionOutput> {
        if self.pending_output.is_none() {
            self.pending_output = self.outputs.try_recv().ok();
        }
        let committed = self.shard.commit_progress.committed();
        let (commit_index, output) = self
            .pending_output
            .take_if(|(commit_index, _)| *commit_index <= committed)?;
        // A `Copy` is a delivered message. Return the flow-control credit that it used.
        if let SessionOutput::Copy(copy) = &output {
            let connection = self.connection;
            let bytes = copy.borrowed(connection, commit_index).credit_bytes();
            self.shard.with_batch(&self.node, |batch, flush_list| {
                batch.execute(Command::Drained { connection, bytes }, flush_list);
            });
        }
        Some(output)
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.send([SessionRequest::Leave {
            with_will: false,
            expiry: None,
        }]);
        self.shard.bridges.lock().remove(&self.connection);
        self.node
            .subscriber_memory
            .in_process_sessions
            .fetch_sub(1, Relaxed);
    }
}
