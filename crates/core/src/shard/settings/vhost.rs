//! The limits and defaults of a virtual host. The server stores them and sets them after each
//! start.

use menzil_model::table::write_value;
use menzil_model::wire::Writer as _;
use menzil_model::{Name, Table, Value};

use crate::api::{QueueDeclare, Refusal};
use crate::shard::Shard;

const QUEUE_TYPE: &[u8] = b"x-queue-type";

/// Limits and defaults of a virtual host.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct VirtualHostOptions {
    /// The `max-queues` limit. MQTT sessions do not count, but shared subscriptions do.
    pub queues_max: Option<u64>,
    /// Whether the default queue type is `quorum`.
    pub prefers_quorum: bool,
    /// Whether the default queue type is `stream`.
    #[doc(hidden)]
    pub prefers_stream: bool,
}

impl VirtualHostOptions {
    /// Adds the default queue type to a declaration that names no type and is compatible with it.
    pub fn apply_default_type(self, declare: &mut QueueDeclare) {
        let is_compatible = declare.durable && !declare.exclusive && !declare.auto_delete;
        let kind: &[u8] = match (self.prefers_quorum, self.prefers_stream) {
            (true, _) => b"quorum",
            (false, true) => b"stream",
            (false, false) => return,
        };
        if !is_compatible || declare.arguments.find(QUEUE_TYPE).is_some() {
            return;
        }

        let mut content = declare.arguments.as_bytes().to_vec();
        content.put_short_string(QUEUE_TYPE);
        write_value(&mut content, Value::LongString(kind));
        if let Ok(arguments) = Table::copy_from(&content) {
            declare.arguments = arguments;
        }
    }

    /// Checks that `max-queues` allows another queue when `count` exist.
    pub(crate) fn check_queue_limit(self, count: usize, queue: &Name) -> Result<(), Refusal> {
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
    /// Returns the number of queues that count against `max-queues`.
    pub(crate) fn queue_count_for_limit(&self) -> usize {
        self.topology.queue_count() + self.sessions.shared_subscription_count()
    }

    /// Sets the limits and defaults for future declarations.
    pub fn set_virtual_host_options(&mut self, options: VirtualHostOptions) {
        self.options = options;
        self.start_counting_objects();
    }
}
