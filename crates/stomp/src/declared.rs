//! The declarations that a connection has made for its `/queue/` destinations.
//!
//! Only the first frame for a queue needs the headers that describe it. The declaration is
//! remembered so that, if the queue is deleted, a later frame recreates it with the same settings.

use menzil_core::QueueDeclare;
use menzil_model::{Map, Name};

/// The limit for one connection, which is enough for about 10,000 queues.
const BYTES_MAX: usize = 2 << 20;
/// The memory that a declaration takes beside its name and arguments.
const OVERHEAD_BYTES: usize = 128;

#[derive(Debug, Default)]
pub(crate) struct DeclaredQueues {
    by_name: Map<Name, QueueDeclare>,
    bytes: usize,
}

impl DeclaredQueues {
    #[inline]
    pub(crate) fn get(&self, queue: &[u8]) -> Option<&QueueDeclare> {
        self.by_name.get(queue)
    }

    pub(crate) fn insert(&mut self, declare: QueueDeclare) {
        if self.bytes + memory_bytes(&declare) > BYTES_MAX {
            self.evict();
        }
        self.bytes += memory_bytes(&declare);
        if let Some(replaced) = self.by_name.insert(declare.queue.clone(), declare) {
            self.bytes -= memory_bytes(&replaced);
        }
    }

    /// Frees memory. Declarations with default settings are removed first, because a frame without
    /// headers recreates the same queue anyway. If the others use more than half of the limit, they
    /// are removed too, so that the next eviction does not follow at once.
    fn evict(&mut self) {
        self.by_name
            .retain(|_, declare| has_custom_settings(declare));
        self.bytes = self.by_name.values().map(memory_bytes).sum();
        if self.bytes > BYTES_MAX / 2 {
            *self = Self::default();
        }
    }
}

fn has_custom_settings(declare: &QueueDeclare) -> bool {
    !declare.durable || declare.exclusive || declare.auto_delete || !declare.arguments.is_empty()
}

fn memory_bytes(declare: &QueueDeclare) -> usize {
    OVERHEAD_BYTES + declare.queue.as_bytes().len() + declare.arguments.as_bytes().len()
}
