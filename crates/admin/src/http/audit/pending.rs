//! The audit record of a request that is in progress.
//!
//! ```text
//! begin: outcome=unknown ─┬─► finish: the results replace it
//!                         └─► fail: outcome=failed, or withdrawn if the request was refused
//! ```
//! Without `begin`, `finish` writes the record once.

use menzil_base::log;
use menzil_node::audit::collector;
use menzil_node::driver::shard_driver::ShardDriver;
use menzil_node::feature_level;
use menzil_node::metadata::catalog::audit::{Record, Revision, Stage};

use crate::http::prelude::*;
use crate::http::routes::effect::AuditMode;

pub(crate) struct PendingRecord {
    node: Arc<Node>,
    shard: Option<Arc<ShardDriver>>,
    record: Record,
    /// Says whether writes of the record wait for a commit, and whether the outcome is added.
    pub(super) audit_mode: AuditMode,
    /// Whether the virtual host is missing or the caller has no access to it. The request is then
    /// certain to be refused, so no record is written in advance.
    lacks_vhost_access: bool,
    /// Whether a commit of the record has failed. Later writes are then appended without waiting.
    has_commit_failed: bool,
}

impl PendingRecord {
    /// Prepares a record without writing it. Returns `None` if the audit trail is off.
    pub(crate) fn new(
        node: &Arc<Node>,
        caller: &Caller,
        action: &str,
        vhost: Option<&str>,
        object: &[u8],
    ) -> Option<Self> {
        if !node.is_auditing() {
            return None;
        }
        Some(Self {
            node: Arc::clone(node),
            shard: vhost.and_then(|vhost| node.shards.get(vhost.as_bytes())),
            record: caller
                .actor()
                .new_record(action, vhost.map(str::as_bytes), object)?,
            audit_mode: AuditMode::Committed,
            lacks_vhost_access: vhost
                .is_some_and(|vhost| caller.check_vhost_access(node, vhost).is_err()),
            has_commit_failed: false,
        })
    }

    /// Adds a detail, unless it is null.
    pub(crate) fn add_detail(&mut self, name: &str, value: impl Into<Value>) {
        let value: Value = value.into();
        if !value.is_null() {
            self.record.add_detail(name, value);
        }
    }

    /// Writes the record ahead of the action. This is skipped until every node runs release 0.4 or
    /// later, because earlier releases cannot update a record with its outcome.
    pub(crate) async fn begin(&mut self) {
        if self.lacks_vhost_access || !self.node.has_feature_level(feature_level::RELEASE_0_4) {
            return;
        }
        self.record.revision = Some(Revision::first());
        let mut first_revision = self.record.clone();
        if self.audit_mode != AuditMode::Final {
            first_revision.add_detail("outcome", "unknown");
        }
        self.write(first_revision).await;
    }

    /// Records that the action succeeded.
    pub(crate) async fn finish(mut self) {
        // A `Final` record that `begin` has written is complete, because its action stops the
        // server.
        let is_complete = self.audit_mode == AuditMode::Final && self.has_begun();
        if !is_complete {
            self.write_stage(Stage::Finished).await;
        }
        if self.has_commit_failed {
            log::warn(
                "an audit record is not committed yet, and is lost if this node stops first",
                &[("record", &json!(self.record))],
            );
        }
    }

    /// Records that the request failed. If the request cannot have had an effect, its record is
    /// withdrawn instead.
    pub(crate) async fn fail(mut self, status: StatusCode, may_have_acted: bool) {
        if may_have_acted || status.is_server_error() {
            self.add_detail("outcome", "failed");
            self.add_detail("status", status.as_u16());
            self.write_stage(Stage::Finished).await;
        } else if self.has_begun() {
            self.record.details.clear();
            self.write_stage(Stage::Withdrawn).await;
        }
    }

    /// Whether [`PendingRecord::begin`] has written the record.
    fn has_begun(&self) -> bool {
        self.record.revision.is_some()
    }

    async fn write_stage(&mut self, stage: Stage) {
        if let Some(revision) = &mut self.record.revision {
            revision.stage = stage;
        }
        let record = self.record.clone();
        self.write(record).await;
    }

    async fn write(&mut self, record: Record) {
        let shard = self.shard.as_deref();
        if self.has_commit_failed || self.audit_mode == AuditMode::Appended {
            collector::append(&self.node, shard, &record);
        } else {
            self.has_commit_failed = !collector::commit(&self.node, shard, record).await;
        }
    }
}
