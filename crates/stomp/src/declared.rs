//! The declarations that a connection has made for its `/queue/` destinations.
//!
//! Only the first frame for a queue needs to carry its headers. If the queue is deleted, a later
//! frame must not replace it with one of another type.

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
            self.make_room();
        }
        self.bytes += memory_bytes(&declare);
        if let Some(replaced) = self.by_name.insert(declare.queue.clone(), declare) {
            self.bytes -= memory_bytes(&replaced);
        }
    }

    /// Forgets the declarations that need no headers, and the others only if that frees too little.
    fn make_room(&mut self) {
        self.by_name.retain(|_, declare| needs_headers(declare));
        self.bytes = self.by_name.values().map(memory_bytes).sum();
        if self.bytes > BYTES_MAX / 2 {
            *self = Self::default();
        }
    }
}

fn needs_headers(declare: &QueueDeclare) -> bool {
    !declare.durable || declare.exclusive || declare.auto_delete || !declare.arguments.is_empty()
}

fn memory_bytes(declare: &QueueDeclare) -> usize {
    OVERHEAD_BYTES + declare.queue.as_bytes().len() + declare.arguments.as_bytes().len()
}
