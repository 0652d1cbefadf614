//! Collects the names of queues, exchanges and virtual hosts, to describe journal records.
//!
//! The content of a record, a *fact*, usually refers to objects only by ID, so the names come from
//! the intact records that declared them. IDs are unique within a *shard*, the state of one virtual
//! host. A damaged record has at least one wrong byte, so its description is worded as a guess.

use std::collections::{BTreeMap, BTreeSet};

use menzil_cluster::is_replica_record;
use menzil_journal::{Disk, Dumped, Report, damaged_payload};
use menzil_model::fact::{Content, Destination};
use menzil_model::wire::Reader;
use menzil_model::{Class, Escaped, ExchangeId, Fact, Name, Position, QueueId, ShardId};

use super::fact_line::describe;

/// A description of each damaged record that is partly readable.
pub(crate) type LostRecordDescriptions = BTreeMap<Position, String>;

/// The names of all declared objects, including those that were deleted later.
#[derive(Debug, Default)]
pub(crate) struct ObjectNames {
    queues: BTreeMap<(ShardId, QueueId), Name>,
    exchanges: BTreeMap<(ShardId, ExchangeId), Name>,
    /// The names of each shard's virtual hosts. A shard can be reused after its virtual host is
    /// deleted, so it may have had several.
    virtual_hosts: BTreeMap<ShardId, BTreeSet<Name>>,
    /// Whether the dump contains replication records, and so belongs to a cluster member. A member
    /// stores all facts in the class `Message`, so declarations cannot be found by their class.
    pub(crate) is_cluster_member: bool,
}

impl ObjectNames {
    /// Records the names that an intact fact declares.
    pub(crate) fn record_fact(&mut self, shard: ShardId, fact: &Fact) {
        match fact {
            Fact::QueueDeclared(queue) => {
                self.queues.insert((shard, queue.id), queue.name.clone());
            }
            Fact::ExchangeDeclared(exchange) => {
                let name = exchange.name.clone();
                self.exchanges.insert((shard, exchange.id), name);
            }
            Fact::Group(facts) => facts.iter().for_each(|fact| self.record_fact(shard, fact)),
            Fact::VirtualHostCreated { name } => {
                self.virtual_hosts
                    .entry(shard)
                    .or_default()
                    .insert(name.clone());
            }
            Fact::ExchangeDeleted { .. }
            | Fact::QueueDeleted { .. }
            | Fact::Bound(_)
            | Fact::Unbound(_)
            | Fact::PolicySet(_)
            | Fact::PolicyCleared { .. }
            | Fact::VirtualHostDeleted
            | Fact::Catalogued { .. }
            | Fact::Chunk(_)
            | Fact::Published(_)
            | Fact::Settled { .. }
            | Fact::Delivering { .. }
            | Fact::Returned { .. }
            | Fact::Dying { .. }
            | Fact::Annotated { .. }
            | Fact::Numbering { .. }
            | Fact::QueueState { .. }
            | Fact::Copied { .. }
            | Fact::Page { .. }
            | Fact::Session { .. }
            | Fact::Retained { .. }
            | Fact::Stream { .. }
            | Fact::Identity(_)
            | Fact::Forwarded { .. }
            | Fact::Seen { .. } => {}
        }
    }

    /// Records the names in one item of a dump. Returns descriptions of the objects that it
    /// deletes.
    pub(crate) fn record_dump_item(&mut self, dumped: &Dumped<'_>) -> Vec<String> {
        let decode = |bytes| Fact::decode(bytes, Content::Skip).ok();
        if let Dumped::Checkpoint { shard, payload, .. } = *dumped {
            let mut reader = Reader::new(payload);
            while let Ok(item) = reader.long_string() {
                self.is_cluster_member |= is_replica_record(item);
                if let Some(fact) = decode(item) {
                    self.record_fact(shard, &fact);
                }
            }
        } else if let Dumped::Record { payload, .. } = *dumped
            && is_replica_record(payload)
        {
            self.is_cluster_member = true;
        } else if let Dumped::Record {
            position,
            class,
            payload,
            ..
        } = *dumped
            && (class == Class::Topology || self.is_cluster_member)
            && let Some(fact) = decode(payload)
        {
            self.record_fact(position.shard, &fact);
            let parts = fact.parts().iter();
            return parts
                .filter_map(|part| self.describe_deletion(position.shard, part))
                .collect();
        }
        Vec::new()
    }

    /// Returns a suffix such as ` (queue 3 was "orders")` if the fact deletes a known object.
    fn describe_deletion(&self, shard: ShardId, fact: &Fact) -> Option<String> {
        let text = if let Fact::QueueDeleted { id } = fact {
            self.describe_queue(shard, *id, "was")?
        } else if let Fact::ExchangeDeleted { id } = fact {
            let name = self.exchanges.get(&(shard, *id))?;
            format!("exchange {id} was {}", quoted(name.as_bytes()))
        } else {
            return None;
        };
        Some(format!(" ({text})"))
    }

    /// Names a queue or a collection's backlog, as in `queue 3 is "orders"`. `verb` is `is` or
    /// `was`.
    fn describe_queue(&self, shard: ShardId, id: QueueId, verb: &str) -> Option<String> {
        let name = quoted(self.queues.get(&(shard, id))?.as_bytes());
        Some(if id.is_backlog() {
            format!("backlog {} {verb} for collection {name}", id.number())
        } else {
            format!("queue {id} {verb} {name}")
        })
    }

    /// Describes the virtual host or catalog that a shard stores.
    pub(crate) fn describe_shard(&self, shard: ShardId) -> String {
        match self.virtual_hosts.get(&shard) {
            Some(names) => {
                let names: Vec<_> = names.iter().map(|name| quoted(name.as_bytes())).collect();
                format!("virtual host {}", names.join(" or "))
            }
            None if shard == ShardId::CATALOG => "users, permissions and parameters".to_owned(),
            None => "virtual host name unknown".to_owned(),
        }
    }

    /// Describes the likely content of each damaged record in the report that is partly readable.
    pub(crate) fn describe_lost_records(
        &self,
        disk: &impl Disk,
        report: &Report,
    ) -> LostRecordDescriptions {
        report
            .quarantined
            .iter()
            .filter_map(|record| {
                let payload = damaged_payload(disk, &record.damage)?;
                let text = self.guess_content(record.position.shard, record.class, &payload)?;
                Some((record.position, text))
            })
            .collect()
    }

    /// Describes a damaged payload. Returns `None` if nothing useful can be shown, or if the
    /// payload decodes to a fact of another class than its record has.
    fn guess_content(&self, shard: ShardId, class: Class, payload: &[u8]) -> Option<String> {
        let Ok(fact) = Fact::decode(payload, Content::Keep) else {
            // Other records may contain message bodies, which must not be shown.
            if class != Class::Topology {
                return None;
            }
            let texts = printable_strings(payload);
            return (!texts.is_empty())
                .then(|| format!("its remaining bytes contain {}", texts.join(", ")));
        };
        if fact.class() != class {
            return None;
        }
        let mut ids = ReferencedIds::default();
        ids.add(&fact);
        let queues = ids
            .queues
            .into_iter()
            .filter_map(|id| self.describe_queue(shard, id, "is"));
        let exchanges = ids.exchanges.into_iter().filter_map(|id| {
            let name = self.exchanges.get(&(shard, id))?;
            Some(format!("exchange {id} is {}", quoted(name.as_bytes())))
        });
        let names: Vec<String> = queues.chain(exchanges).take(NAMES_MAX).collect();
        let names = if names.is_empty() {
            String::new()
        } else {
            format!(" ({})", names.join(", "))
        };
        Some(format!("it appears to be {}{names}", describe(&fact)))
    }
}

/// The IDs of the queues and exchanges to which a fact refers.
#[derive(Default)]
struct ReferencedIds {
    queues: BTreeSet<QueueId>,
    exchanges: BTreeSet<ExchangeId>,
}

impl ReferencedIds {
    fn add(&mut self, fact: &Fact) {
        match fact {
            Fact::Published(published) => {
                self.queues
                    .extend(published.entries.iter().map(|entry| entry.queue));
            }
            Fact::Settled { queue, .. }
            | Fact::Delivering { queue, .. }
            | Fact::Returned { queue, .. }
            | Fact::Dying { queue, .. }
            | Fact::Annotated { queue, .. }
            | Fact::QueueState { queue, .. }
            | Fact::Copied { queue, .. }
            | Fact::Page { queue, .. }
            | Fact::Seen { queue, .. }
            | Fact::Stream { queue, .. }
            | Fact::Session { session: queue, .. }
            | Fact::QueueDeleted { id: queue } => {
                self.queues.insert(*queue);
            }
            Fact::ExchangeDeleted { id } => {
                self.exchanges.insert(*id);
            }
            Fact::Bound(binding) | Fact::Unbound(binding) => {
                self.exchanges.insert(binding.source);
                match binding.destination {
                    Destination::Queue(id) => self.queues.insert(id),
                    Destination::Exchange(id) => self.exchanges.insert(id),
                };
            }
            Fact::Group(facts) => facts.iter().for_each(|fact| self.add(fact)),
            Fact::VirtualHostCreated { .. }
            | Fact::ExchangeDeclared(_)
            | Fact::QueueDeclared(_)
            | Fact::PolicySet(_)
            | Fact::PolicyCleared { .. }
            | Fact::VirtualHostDeleted
            | Fact::Catalogued { .. }
            | Fact::Chunk(_)
            | Fact::Retained { .. }
            | Fact::Identity(_)
            | Fact::Forwarded { .. }
            | Fact::Numbering { .. } => {}
        }
    }
}

/// Extracts and quotes the sequences of printable ASCII characters, which may be names.
fn printable_strings(payload: &[u8]) -> Vec<String> {
    let runs = payload.split(|byte| !byte.is_ascii_graphic());
    let long = runs.filter(|run| run.len() >= TEXT_BYTES_MIN);
    long.take(NAMES_MAX).map(quoted).collect()
}

fn quoted(bytes: &[u8]) -> String {
    format!("\"{}\"", Escaped(bytes))
}

const TEXT_BYTES_MIN: usize = 3;
/// The maximum number of names in one description.
const NAMES_MAX: usize = 10;

#[cfg(test)]
mod tests {
    use menzil_model::Table;
    use menzil_model::fact::{Binding, QueueDefinition};

    use super::*;

    const SHARD: ShardId = ShardId(1);

    fn declared(name: &'static str) -> Fact {
        Fact::QueueDeclared(QueueDefinition {
            id: QueueId(7),
            name: Name::from(name),
            durable: true,
            exclusive: false,
            auto_delete: false,
            arguments: Table::default(),
        })
    }

    fn bytes(fact: &Fact) -> Vec<u8> {
        let mut bytes = Vec::new();
        fact.encode(&mut bytes);
        bytes
    }

    #[test]
    fn a_description_takes_names_from_the_payload_and_from_intact_records() {
        let mut names = ObjectNames::default();
        let text = names.guess_content(SHARD, Class::Topology, &bytes(&declared("orders")));
        assert!(
            text.unwrap()
                .contains("QueueDeclared queue=7 name=\"orders\"")
        );

        names.record_fact(SHARD, &Fact::Group(vec![declared("orders")]));
        let bound = Fact::Bound(Binding {
            source: ExchangeId(2),
            destination: Destination::Queue(QueueId(7)),
            key: Name::from("eu"),
            arguments: Table::default(),
        });
        let text = names.guess_content(SHARD, Class::Topology, &bytes(&bound));
        assert!(text.unwrap().ends_with("(queue 7 is \"orders\")"));
    }

    #[test]
    fn printable_strings_are_shown_only_for_topology_records() {
        let names = ObjectNames::default();
        let mut damaged = bytes(&declared("orders"));
        damaged[0] = 0xff;
        let text = names
            .guess_content(SHARD, Class::Topology, &damaged)
            .unwrap();
        assert!(text.contains("\"orders\""), "{text}");
        assert_eq!(names.guess_content(SHARD, Class::Message, &damaged), None);
    }
}
