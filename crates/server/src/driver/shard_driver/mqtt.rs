//! What an operator takes away of MQTT's state, with everybody else in between. Not for tasks.

use bytes::Bytes;
use menzil_core::SessionSummary;

use super::{Batch, ShardDriver, Touched};
use crate::driver::Node;

impl ShardDriver {
    /// Ends those sessions of these clients that are meant when their turn comes. Returns how many,
    /// once that is on disk.
    pub(crate) fn delete_sessions(
        &self,
        node: &Node,
        clients: impl IntoIterator<Item = Bytes>,
        is_meant: impl Fn(&SessionSummary) -> bool,
    ) -> usize {
        let mut count = 0;
        for client_id in clients {
            self.in_one_turn(node, |batch, touched| {
                let (shard, mut outlet, log) = batch.parts(touched);
                if shard
                    .view_session(&client_id)
                    .is_some_and(|one| is_meant(&one))
                {
                    shard.delete_session(outlet.now_ms, &client_id, log, &mut outlet);
                    count += 1;
                }
            });
        }
        node.wait_appended(self.id);
        count
    }

    /// Takes away the retained messages that a filter matches. Returns how many, once that is on
    /// disk; `None` where the server stops before the last.
    pub(crate) fn delete_retained(&self, node: &Node, filter: &[u8]) -> Option<usize> {
        let (mut count, mut behind) = (0, None::<Vec<u8>>);
        while !*node.stopping.borrow() {
            let slice = self.in_one_turn(node, |batch, touched| {
                let (shard, mut outlet, log) = batch.parts(touched);
                shard.delete_retained(outlet.now_ms, (filter, behind.as_deref()), log, &mut outlet)
            });
            // Each time, or millions of topics would pile up before the disk.
            node.wait_appended(self.id);
            count += slice.found.len();
            behind = slice.behind;
            if behind.is_none() {
                return Some(count);
            }
        }
        None
    }

    pub(super) fn in_one_turn<T>(
        &self,
        node: &Node,
        work: impl FnOnce(&mut Batch<'_>, &mut Touched) -> T,
    ) -> T {
        let mut touched = Touched::new();
        let done = work(&mut self.batch(node), &mut touched);
        node.flush(&mut touched);
        self.give_way();
        done
    }
}
