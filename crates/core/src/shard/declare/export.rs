//! Copies a virtual host's topology into an [`Outline`] for export, without locking the shard for
//! long. Exchanges and bindings come from snapshots, queues are copied in batches, and sorting
//! happens after the shard's lock is released.

use menzil_model::fact::{Binding, Destination, ExchangeDefinition, QueueDefinition};
use menzil_model::{Map, Name};

use crate::shard::checkpoint::binding_sort_key;
use crate::shard::{QUEUES_PER_SCAN, Shard};
use crate::topology::{BindingsSnapshot, ExchangesSnapshot};

/// A copy of a virtual host's exchanges, queues and bindings as they were declared.
#[derive(Debug)]
pub struct Outline {
    /// All exchanges, including the predeclared ones.
    pub exchanges: Vec<ExchangeDefinition>,
    /// The queues, except exclusive queues, those named `amq.…` and those of MQTT sessions.
    pub queues: Vec<QueueDefinition>,
    /// The snapshot of the exchanges, until [`Outline::copy_exchanges`] copies it to `exchanges`.
    uncopied: Option<ExchangesSnapshot>,
    bindings: BindingsSnapshot,
    /// The slot of the shard's queue table at which the next batch starts.
    next_slot: usize,
}

impl Outline {
    /// Fills in the exchanges after [`Shard::begin_outline`]. This does not need the shard.
    #[doc(hidden)]
    pub fn copy_exchanges(&mut self) {
        if let Some(snapshot) = self.uncopied.take() {
            self.exchanges.extend(snapshot.iter().cloned());
        }
    }

    /// Calls `visit` with the source name, the destination name and every binding between the
    /// exported objects, sorted by those names.
    pub fn each_binding(&self, visit: &mut dyn FnMut(&Name, &Name, &Binding)) {
        let sources: Map<_, _> = self
            .exchanges
            .iter()
            .map(|exchange| (exchange.id, exchange))
            .collect();
        let exchanges = self
            .exchanges
            .iter()
            .map(|exchange| (Destination::Exchange(exchange.id), &exchange.name));
        let queues = self
            .queues
            .iter()
            .map(|queue| (Destination::Queue(queue.id), &queue.name));
        let names: Map<_, _> = exchanges.chain(queues).collect();

        let mut bindings = Vec::new();
        // Every destination is accepted here, because the lookup in `names` omits those that are
        // not exported. `rank` preserves the order of creation where it affects routing.
        for (rank, binding) in self.bindings.bindings_between_objects(&sources, |_| true) {
            if let Some(source) = sources.get(&binding.source)
                && let Some(&destination) = names.get(&binding.destination)
            {
                bindings.push((&source.name, destination, (rank, binding)));
            }
        }
        bindings.sort_unstable_by_key(|(source, destination, ranked)| {
            (*source, *destination, binding_sort_key(ranked))
        });
        for (source, destination, (_, binding)) in bindings {
            visit(source, destination, binding);
        }
    }
}

impl Shard {
    /// Begins an export. Call [`Shard::outline_queues`] until it returns false.
    pub fn outline(&self) -> Outline {
        let mut outline = self.begin_outline();
        outline.copy_exchanges();
        outline
    }

    /// As [`Shard::outline`], but leaves the exchanges to [`Outline::copy_exchanges`].
    #[doc(hidden)]
    pub fn begin_outline(&self) -> Outline {
        Outline {
            exchanges: Vec::new(),
            uncopied: Some(self.topology.snapshot_exchanges()),
            queues: Vec::new(),
            bindings: self.topology.snapshot_bindings(),
            next_slot: 0,
        }
    }

    /// Adds the next batch of queues to the export. Returns false if none were left.
    pub fn outline_queues(&self, outline: &mut Outline) -> bool {
        let Some(queues) = self
            .queues
            .by_id
            .values_in_slots(outline.next_slot, QUEUES_PER_SCAN)
        else {
            return false;
        };

        // Internal queues, such as those of MQTT sessions, cannot be found by name in the topology.
        let exported = queues.map(|queue| &queue.definition).filter(|queue| {
            let name = queue.name.as_bytes();
            !queue.exclusive
                && !name.starts_with(b"amq.")
                && self.topology.queue(name) == Some(queue.id)
        });
        outline.queues.extend(exported.cloned());
        outline.next_slot += QUEUES_PER_SCAN;
        true
    }
}
