//! Shard operations for the audit trail.

use bytes::Bytes;

use super::{Batch, FlushList};

impl Batch<'_> {
    /// See [`menzil_core::Shard::add_audit_record`]. Also returns false if the shard is no longer
    /// served.
    pub(crate) fn add_audit_record(&mut self, record: &Bytes, touched: &mut FlushList) -> bool {
        let is_served = !self.driver.is_deleted();
        let (shard, effects, log) = self.parts(touched);
        is_served && shard.add_audit_record(effects.now_ms, record, log)
    }

    /// See [`menzil_core::Shard::remove_audit_records`].
    pub(crate) fn remove_audit_records(&mut self, number: u64, touched: &mut FlushList) {
        let (shard, _, log) = self.parts(touched);
        shard.remove_audit_records(number, log);
    }
}
