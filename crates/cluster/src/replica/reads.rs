//! Requests the Raft entries that are no longer in memory, and sends them to the followers that
//! need them. The *host*, which is the server that drives the engine, does the disk I/O.

use menzil_journal::Disk;

use super::{Replica, ReplicaContext};
use crate::engine::{Event, Warning};
use crate::error::ReplicaError;
use crate::group::NodeId;
use crate::log_read::{LogData, LogRead};

impl<D: Disk> Replica<D> {
    pub(super) fn is_reading(&self) -> bool {
        self.raw_node.store().reads.borrow().is_running
    }

    /// Drops the data of the previous read, and asks the host to read the entries that are wanted.
    pub(super) fn request_reads(&mut self, context: &mut ReplicaContext<D>) {
        let group = self.group;
        let shard = self.shard();
        let reads = self.raw_node.mut_store().reads.get_mut();
        reads.loaded.clear();
        if !reads.requested.is_empty() {
            reads.is_running = true;
            let ranges = std::mem::take(&mut reads.requested);
            context.events.push(Event::Read(LogRead {
                group,
                shard,
                ranges,
            }));
        }
    }

    /// Sends the entries that were read to the followers that wait for them. A follower gets a
    /// snapshot instead of unreadable entries. Fails if this node needs such entries itself.
    pub(crate) fn finish_read(
        &mut self,
        mut data: LogData,
        context: &mut ReplicaContext<D>,
    ) -> Result<(), ReplicaError> {
        let reads = self.raw_node.mut_store().reads.get_mut();
        reads.is_running = false;
        reads.loaded = data.entries;

        // A failure does not matter if its entry was trimmed or superseded during the read.
        let entries = self.log_entries();
        data.failures.retain(|failure| {
            entries
                .get(failure.index)
                .is_some_and(|entry| entry.trailer_record == failure.record)
        });
        let failure_at = |index: u64| data.failures.iter().find(|failure| failure.index == index);
        if let Some(failure) = failure_at(self.applied.point.index + 1)
            && self.state.is_some()
        {
            return Err(ReplicaError::UnreadableLog(failure.error.clone()));
        }
        if !self.is_raft_leader() {
            return Ok(());
        }

        let followers: Vec<_> = self
            .followers()
            .map(|(id, progress)| (id, progress.next_idx))
            .collect();
        for (node, next_index) in followers {
            let Some(failure) = failure_at(next_index) else {
                self.send_entries(node);
                continue;
            };
            if self.is_snapshot_due(node) {
                context.events.push(Event::Warning {
                    group: self.group,
                    node,
                    what: Warning::Unreadable(failure.error.clone()),
                });
            }
            self.raw_node
                .store()
                .snapshot_requests
                .borrow_mut()
                .push(node);
        }
        Ok(())
    }

    /// Sends until the follower's window is full, or the next entry has to be read.
    fn send_entries(&mut self, to: NodeId) {
        // Raft does not report whether it sent anything, so stop when the next index stays the
        // same.
        let mut previous_index = None;
        while let Some(next_index) = self.progress_of(to).map(|progress| progress.next_idx)
            && next_index <= self.last_index()
            && previous_index != Some(next_index)
        {
            previous_index = Some(next_index);
            self.raw_node.raft.send_append(to);
        }
    }
}
