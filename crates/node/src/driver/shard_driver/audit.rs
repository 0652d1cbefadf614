//! Shard operations for the audit trail.

use bytes::Bytes;

use super::{Batch, FlushList};

impl Batch<'_> {
    /// Stores an audit record in the shard until the catalog takes it. Returns false if there is no
    /// space for it, or the shard is no longer served.
    pub(crate) fn add_audit_record(&mut self, record: &Bytes, flush_list: &mut FlushList) -> bool {
        let is_served = !self.driver.is_deleted();
        let (shard, effects, log) = self.parts(flush_list);
        is_served && shard.add_audit_record(effects.now_ms, record, log)
    }

    /// Removes the audit records up to `number`, which the catalog has committed.
    pub(crate) fn remove_audit_records(&mut self, number: u64, flush_list: &mut FlushList) {
        let (shard, _, log) = self.parts(flush_list);
        shard.remove_audit_records(number, log);
    }
}
