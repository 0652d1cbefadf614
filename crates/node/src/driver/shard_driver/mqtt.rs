//! Changes to a shard's MQTT state. An operation on many sessions or retained messages unlocks the
//! shard between its steps. Such an operation blocks, so async tasks must not call it.
//!
//! A session's *owner* identifies the user whose permissions apply to it, and is stored as an
//! encoded name. A client's *progress* says how much of its input was executed, so that another
//! leader can continue from there.

use std::cell::Cell;
use std::sync::Arc;

use crate::resources::subscriber_memory::Credit;
use crate::storage::commit_log::NotLeader;
use bytes::Bytes;
use menzil_base::log;
use menzil_core::mqtt_import::{Refusal, Step};
use menzil_core::{
    Discard, DiscardReason, DiscardSource, Glob, Permitted, ResumedSessionClient, SessionClient,
    SessionOwner, SessionSummary, Shard, TopicPublish, TopicRights,
};
use menzil_model::{ConnectionId, Name, QueueId};

use super::{Batch, FlushList, ShardDriver};
use crate::driver::Node;
use crate::driver::connection::ConnectionHandle;
use crate::monitoring::meters::histogram::BYTES;

/// The number of sessions changed each time the shard is locked.
const SESSIONS_PER_BATCH: usize = 16;

impl ShardDriver {
    /// Deletes the sessions whose encoded owner satisfies `is_selected`. Returns whether there were
    /// any.
    pub(crate) fn revoke_sessions(&self, node: &Node, is_selected: impl Fn(&Name) -> bool) -> bool {
        let revoked_count = Cell::new(0_u64);
        let has_any = self.update_sessions(node, is_selected, |client, batch, flush_list| {
            let (shard, mut effects, log) = batch.parts(flush_list);
            shard.revoke_session(effects.now_ms, client.session, log, &mut effects);
            revoked_count.set(revoked_count.get() + 1);
        });
        if has_any {
            log::info(
                "the MQTT sessions of a deleted user were deleted with their messages",
                &[
                    ("virtual_host", &self.name),
                    ("sessions", &revoked_count.get()),
                ],
            );
        }
        has_any
    }

    /// Records that this shard has ended the sessions of deleted users up to deletion `number`. A
    /// cluster numbers its deletions of users, so that each shard applies each deletion once.
    pub(crate) fn set_users_deleted_through(&self, node: &Node, number: u64) {
        self.with_batch(node, |batch, flush_list| {
            let (shard, mut effects, log) = batch.parts(flush_list);
            shard.set_users_deleted_through(effects.now_ms, number, log, &mut effects);
        });
    }

    /// Calls `change` for each session whose encoded owner satisfies `is_selected`. Returns whether
    /// there were any.
    pub(crate) fn update_sessions(
        &self,
        node: &Node,
        is_selected: impl Fn(&Name) -> bool,
        change: impl Fn(&SessionClient, &mut Batch<'_>, &mut FlushList),
    ) -> bool {
        let sessions = self.inspect(|shard| shard.sessions_of(is_selected));
        for chunk in sessions.chunks(SESSIONS_PER_BATCH) {
            self.with_batch(node, |batch, flush_list| {
                for id in chunk {
                    if let Some(client) = batch.shard().session_client(*id) {
                        change(&client, batch, flush_list);
                    }
                }
            });
        }
        !sessions.is_empty()
    }

    /// Reduces the memory of the sessions that have no messages.
    pub(crate) fn compact_idle_sessions(&self, node: &Node) {
        if self.inspect(|shard| shard.session_count() == 0) {
            return;
        }
        let mut next = Some(0);
        while let Some(from) = next {
            next = self.with_batch(node, |batch, _| {
                batch.state.shard.compact_idle_sessions(from)
            });
        }
    }

    /// Limits the bytes that may wait in the send buffer of each connection.
    pub(crate) fn set_credit(&self, node: &Node, credit: Credit) {
        self.with_batch(node, |batch, flush_list| {
            let (shard, mut effects, log) = batch.parts(flush_list);
            shard.set_session_credit(effects.now_ms, credit.session_bytes, log, &mut effects);
            shard.set_consumer_credit(effects.now_ms, credit.consumer_bytes, log, &mut effects);
        });
    }

    /// Reports messages that were too large for the client of that connection.
    #[cold]
    pub(crate) fn report_oversized(&self, node: &Node, connection: ConnectionId, count: u64) {
        let client =
            self.inspect(|shard| shard.session_client(shard.session_of_connection(connection)?));
        let source = client.map(|client| DiscardSource::Session(client.client_id));
        let discard = Discard {
            source: source.unwrap_or(DiscardSource::Others),
            reason: DiscardReason::PacketSize,
            count,
        };
        node.discards.add(&self.name, [discard]);
    }

    /// Deletes the sessions of `clients`, checking each with `is_selected` just before its
    /// deletion. Returns the number of deleted sessions once the deletions are on disk.
    pub fn delete_sessions(
        &self,
        node: &Node,
        clients: impl IntoIterator<Item = Bytes>,
        is_selected: impl Fn(&Shard, &SessionSummary) -> bool,
    ) -> Result<usize, NotLeader> {
        let mut count = 0;
        for client_id in clients {
            self.with_batch(node, |batch, flush_list| {
                let (shard, mut effects, log) = batch.parts(flush_list);
                if shard
                    .view_session(&client_id)
                    .is_some_and(|session| is_selected(shard, &session))
                {
                    shard.delete_session(effects.now_ms, &client_id, log, &mut effects);
                    count += 1;
                }
            });
        }
        node.log.sync_blocking(&self.commit_progress)?;
        Ok(count)
    }

    /// Deletes the retained messages that match a filter, in steps. It stops before a step that
    /// would exceed `count_max`. Once the deletion is on disk, it returns their number and whether
    /// that was all of them. It returns `None` if the server stops first.
    pub fn delete_retained(
        &self,
        node: &Node,
        filter: &[u8],
        count_max: usize,
    ) -> Result<Option<(usize, bool)>, NotLeader> {
        let mut count = 0;
        let mut cursor = None::<Vec<u8>>;
        while !*node.stopping.borrow() {
            let step = self.with_batch(node, |batch, flush_list| {
                let (shard, mut effects, log) = batch.parts(flush_list);
                let after = cursor.as_deref();
                let is_within_limit = count_max == usize::MAX
                    || count + shard.view_retained(filter, after).found.len() <= count_max;
                is_within_limit.then(|| {
                    shard.delete_retained(effects.now_ms, (filter, after), log, &mut effects)
                })
            });
            let Some(step) = step else {
                return Ok(Some((count, false)));
            };
            // Sync after each step, or millions of deletions could queue up for the disk.
            node.log.sync_blocking(&self.commit_progress)?;
            count += step.found.len();
            // `behind` is the topic after which the next step begins, or `None` at the end.
            cursor = step.behind;
            if cursor.is_none() {
                return Ok(Some((count, true)));
            }
        }
        Ok(None)
    }
}

impl Batch<'_> {
    /// Rechecks a session's permissions. This suspends or resumes its subscriptions, and drops a
    /// forbidden will.
    pub fn review_permissions(
        &mut self,
        id: QueueId,
        permitted: Permitted<'_>,
        flush_list: &mut FlushList,
    ) {
        let (shard, mut effects, log) = self.parts(flush_list);
        shard.review_permissions(effects.now_ms, (id, permitted), log, &mut effects);
    }

    /// Sets the rights that the MQTT topic rules give a session. With `None`, the session may read
    /// and write every topic.
    pub fn review_rules(
        &mut self,
        id: QueueId,
        rights: Option<Arc<TopicRights>>,
        flush_list: &mut FlushList,
    ) {
        let (shard, mut effects, log) = self.parts(flush_list);
        shard.review_rules(effects.now_ms, (id, rights), log, &mut effects);
    }

    /// Records a new owner for a session.
    pub fn set_session_owner(
        &mut self,
        id: QueueId,
        owner: &SessionOwner,
        flush_list: &mut FlushList,
    ) {
        let (shard, mut effects, log) = self.parts(flush_list);
        shard.set_session_owner(effects.now_ms, (id, owner), log, &mut effects);
    }

    /// Records a new owner, which is already encoded as a name, for a session.
    pub fn set_session_user(&mut self, id: QueueId, user: Name, flush_list: &mut FlushList) {
        let (shard, mut effects, log) = self.parts(flush_list);
        shard.set_session_user(effects.now_ms, id, user, log, &mut effects);
    }

    /// Carries out one step of an import of MQTT state. Returns the session, if the step created
    /// one.
    pub(crate) fn import_mqtt(
        &mut self,
        step: Step<'_>,
        flush_list: &mut FlushList,
    ) -> Result<Option<QueueId>, Refusal> {
        let (shard, mut effects, log) = self.parts(flush_list);
        shard.import_mqtt(effects.now_ms, step, log, &mut effects)
    }

    /// Limits a connection's wildcard subscriptions to the topics that match one of the patterns.
    pub fn set_session_patterns(&mut self, connection: ConnectionId, patterns: Arc<[Arc<Glob>]>) {
        self.state.shard.set_session_patterns(connection, patterns);
    }

    /// Publishes for a Redis client, and records the number of subscribers for the reply.
    pub fn publish_and_count_subscribers(
        &mut self,
        connection: &Arc<ConnectionHandle>,
        publish: &TopicPublish<'_>,
        flush_list: &mut FlushList,
    ) {
        // Dropping the dispatcher stops the node if the shard panics.
        let (shard, effects, _) = self.parts(flush_list);
        let subscribers = shard.count_subscribers(connection.id, publish);
        drop(effects);
        if let Some(outbound) = self
            .outbound(connection, flush_list)
            .and_then(|outbound| outbound.resp())
        {
            outbound.subscribers = subscribers as u64;
        }
        self.publish_topic(connection.id, publish, flush_list);
    }

    /// Publishes for a client that can continue on another leader, and records its progress.
    pub fn publish_topic_with_progress(
        &mut self,
        connection: ConnectionId,
        publish: &TopicPublish<'_>,
        flush_list: &mut FlushList,
    ) {
        let needs_commit = publish.qos > 0 || publish.retain;
        // The commit of the reply index shows that this node still leads. Index 0 needs no commit.
        let after = if needs_commit {
            self.barrier.reply_index(0)
        } else {
            0
        };
        let (shard, mut effects, log) = self.parts(flush_list);
        shard.publish_topic_with_progress(
            effects.now_ms,
            connection,
            after,
            publish,
            log,
            &mut effects,
        );
        drop(effects);
        let sizes = &mut self.state.meters.mqtt_sizes;
        sizes.observe(&BYTES, publish.payload_bytes(), 1);
    }

    /// Counts a PUBLISH that was discarded with the reason code `code` in the client's progress.
    /// Returns the index whose commit the answer must wait for.
    pub fn count_discarded_publish(&mut self, connection: ConnectionId, code: u8) -> u64 {
        self.state.shard.count_discarded_publish(connection, code);
        self.barrier.reply_index(0)
    }

    /// Adds an MQTT connection that continues from the previous leader.
    pub fn resume_session_client(
        &mut self,
        connection: &Arc<ConnectionHandle>,
        resumed: ResumedSessionClient<'_>,
        flush_list: &mut FlushList,
    ) -> Result<(), &'static str> {
        let resumption = connection
            .resumption()
            .ok_or("the connection has no record")?;
        self.add_connection(connection);
        let (shard, mut effects, log) = self.parts(flush_list);
        shard.resume_session_client(
            effects.now_ms,
            connection.id,
            resumption.client,
            resumed,
            log,
            &mut effects,
        )
    }

    /// Reports the shard's queued QoS 0 bytes to the node, and updates the shard's limit for them.
    pub(super) fn update_qos0_limit(&mut self) {
        let memory = &self.node.subscriber_memory;
        let shard = &mut self.state.shard;
        let bytes_max = memory.limit_for(&self.driver.subscriber_share, shard.qos0_bytes());
        shard.set_qos0_bytes_max(bytes_max);
    }
}
