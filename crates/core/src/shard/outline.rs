//! What an export has of a virtual host: copied some queues at a time, and put in order when the
//! shard is not held.

use menzil_model::fact::{Binding, Destination, ExchangeDefinition, QueueDefinition};
use menzil_model::{Map, Name};

use super::checkpoint::order_of;
use super::{QUEUES_LOOKED_AT, Shard};
use crate::topology::FrozenBindings;

/// Exchanges, queues and bindings as they were declared.
#[derive(Debug)]
pub struct Outline {
    /// The predeclared ones too.
    pub exchanges: Vec<ExchangeDefinition>,
    /// Without those of one connection, those named `amq.…` and those of MQTT sessions.
    pub queues: Vec<QueueDefinition>,
    bindings: FrozenBindings,
    next_place: usize,
}

impl Outline {
    /// Each binding between its objects, with the names of source and destination, in the order of
    /// those.
    pub fn each_binding(&self, each: &mut dyn FnMut(&Name, &Name, &Binding)) {
        let sources: Map<_, _> = self.exchanges.iter().map(|one| (one.id, one)).collect();
        let exchanges = self
            .exchanges
            .iter()
            .map(|one| (Destination::Exchange(one.id), &one.name));
        let queues = self
            .queues
            .iter()
            .map(|one| (Destination::Queue(one.id), &one.name));
        let names: Map<_, _> = exchanges.chain(queues).collect();
        let named = self
            .bindings
            .between(&sources, |_| true)
            .filter_map(|ranked| {
                let source = &sources.get(&ranked.1.source)?.name;
                Some((source, *names.get(&ranked.1.destination)?, ranked))
            });
        let mut all: Vec<_> = named.collect();
        all.sort_unstable_by_key(|(source, destination, ranked)| {
            (*source, *destination, order_of(ranked))
        });
        for (source, destination, (_, binding)) in all {
            each(source, destination, binding);
        }
    }
}

impl Shard {
    /// Begins one: call [`Shard::outline_queues`] as long as it asks for it.
    pub fn outline(&self) -> Outline {
        Outline {
            exchanges: self.topology.exchanges().cloned().collect(),
            queues: Vec::new(),
            bindings: self.topology.freeze_bindings(),
            next_place: 0,
        }
    }

    /// Adds some queues. False where there were no more.
    pub fn outline_queues(&self, outline: &mut Outline) -> bool {
        let Some(some) = self.queues.some(outline.next_place, QUEUES_LOOKED_AT) else {
            return false;
        };
        let shared = some.map(|queue| &queue.definition).filter(|queue| {
            let name = queue.name.as_bytes();
            !queue.exclusive
                && !name.starts_with(b"amq.")
                && self.topology.queue(name) == Some(queue.id)
        });
        outline.queues.extend(shared.cloned());
        outline.next_place += QUEUES_LOOKED_AT;
        true
    }
}
