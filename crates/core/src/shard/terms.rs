//! What an operator has set for a virtual host. The driver keeps it, and says it after each start.

use menzil_model::table::write_value;
use menzil_model::wire::Writer as _;
use menzil_model::{Name, Table, Value};

use super::Shard;
use crate::api::{QueueDeclare, Refusal};

/// Limits and defaults of a virtual host.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct VirtualHostTerms {
    /// The limit `max-queues`. MQTT sessions do not count, their groups do.
    pub queues_max: Option<u64>,
    /// Its default queue type is `quorum`.
    pub prefers_quorum: bool,
}

impl VirtualHostTerms {
    /// Gives the default type to a queue that names none and can have it.
    pub fn give_type(self, declare: &mut QueueDeclare) {
        let can_be = declare.durable && !declare.exclusive && !declare.auto_delete;
        if !self.prefers_quorum || !can_be || declare.arguments.find(QUEUE_TYPE).is_some() {
            return;
        }
        let mut content = declare.arguments.as_bytes().to_vec();
        content.put_short_string(QUEUE_TYPE);
        write_value(&mut content, Value::LongString(b"quorum"));
        if let Ok(arguments) = Table::copy_from(&content) {
            declare.arguments = arguments;
        }
    }

    /// Whether that queue may come where there are so many.
    pub(super) fn check_queue_room(self, count: usize, queue: &Name) -> Result<(), Refusal> {
        match self.queues_max {
            Some(limit) if count as u64 >= limit => Err(Refusal::QueueLimit {
                queue: queue.clone(),
                limit,
            }),
            _ => Ok(()),
        }
    }
}

impl Shard {
    /// Those that count against `max-queues`.
    pub(super) fn counted_queues(&self) -> usize {
        self.topology.queue_count() + self.group_count()
    }

    /// For what is declared from now on.
    pub fn set_terms(&mut self, terms: VirtualHostTerms) {
        self.terms = terms;
    }
}

const QUEUE_TYPE: &[u8] = b"x-queue-type";
