//! The stored stream offsets of named consumers and of links (shovels and federation links).
//! Function names call such a link a *forwarder*. The offset of a link has an *owner*, which is the
//! user that the link consumes as. The owner is stored as a hash of the user's name.
//!
//! Invariant: the end of a stream is recorded with each stored offset, so after a crash the stream
//! never ends before an offset that a reader has processed. The offset of a link is never evicted
//! to make room for another.

use menzil_model::fact::StreamChange;
use menzil_model::{Fact, Name, QueueId};

use super::Shard;
use crate::api::forwarding::is_link_name;
use crate::api::{ChannelKey, Log, Refusal, Warning};
use crate::delivery::ConsumerRef;
use crate::shard::clients::Clients;
use crate::shard::monitoring::Monitoring;
use crate::shard::queues::Queues;
use crate::stream::{
    NAMES_MAX, Stream, offset_owner_hash, parse_offset_owner_key, set_offset_owner_change,
};
use crate::topology::Topology;

impl Shard {
    /// Sets or removes the stored offset of a named consumer. Returns false only if the disk is
    /// full. A request for a reserved name or a missing stream is ignored.
    pub fn store_offset(
        &mut self,
        id: QueueId,
        name: Name,
        offset: Option<u64>,
        log: &mut dyn Log,
    ) -> bool {
        // The journal records the owner of a link's offset under a reserved consumer name.
        if parse_offset_owner_key(&name).is_some() {
            return true;
        }
        let Some((queue, stream)) = self.queues.stream(id) else {
            return true;
        };

        let stored_offset = stream.consumer_offsets.get(&name).copied();
        if stored_offset == offset {
            return true;
        }
        let is_new_name = stored_offset.is_none();
        if is_new_name && !log.may_grow(name.as_bytes().len() as u64) {
            let stream = queue.definition.name.clone();
            self.monitoring
                .warnings_mut()
                .add(Warning::OffsetNotStored { stream, name });
            return false;
        }

        // `Regrouped` removes the entries from an offset on. With the stream's end as that offset,
        // it removes nothing and only records where the stream ends, in a form that version 0.2.0
        // ignores.
        let from = queue.stream_end_offset();
        let mut changes = vec![StreamChange::Regrouped { from }];
        if offset.is_none() && stream.offset_owners.contains_key(&name) {
            changes.push(set_offset_owner_change(&name, None));
        }

        if is_new_name
            && !is_link_name(name.as_bytes())
            && let Some(name) = consumer_offset_to_evict(stream)
        {
            self.monitoring.warn_offset_evicted(&self.queues, id, &name);
            changes.push(StreamChange::Consumer { name, offset: None });
        }
        changes.push(StreamChange::Consumer { name, offset });
        self.journal_stream_changes(log, id, changes);
        true
    }

    /// Makes the consumer's user the owner of the stored offset of a shovel or federation link.
    /// Returns `None` if the name does not belong to a link, or if the consumer or stream no longer
    /// exists.
    pub(super) fn set_forwarder_offset_owner(
        &mut self,
        log: &mut dyn Log,
        id: QueueId,
        link: &Name,
        consumer_ref: ConsumerRef,
    ) -> Option<()> {
        if !is_link_name(link.as_bytes()) {
            return None;
        }
        let consumer = self
            .clients
            .consumers
            .get_by_slot(consumer_ref.slot, consumer_ref.consumer)?;
        let owner = self.clients.hash_of_channel_user(consumer.channel)?;
        let stream = self.queues.stream_state(id)?;
        if stream.consumer_offsets.contains_key(link)
            && stream.offset_owners.get(link) != Some(&owner)
        {
            self.journal_stream_changes(log, id, vec![set_offset_owner_change(link, Some(owner))]);
        }
        Some(())
    }

    /// Writes changes to a stream as one journal record, which does not trigger a disk sync, and
    /// applies them.
    fn journal_stream_changes(
        &mut self,
        log: &mut dyn Log,
        queue: QueueId,
        changes: Vec<StreamChange>,
    ) {
        let facts = changes
            .into_iter()
            .map(|change| Fact::Stream { queue, change });
        let fact = Fact::Group(facts.collect());
        // Pending settlements are written first, to keep the journal in the order of events.
        self.queues.settle_batch.write_to_journal(log);
        let index = log.append_lazy(&fact);
        // For a stream, storing an offset takes the place of settling deliveries, so this record
        // counts as the last written settlement.
        self.queues.settle_batch.last_written_index = index;
        self.apply(index, fact);
    }
}

impl Queues {
    /// Whether the stream's stored offset for a shovel or federation link belongs to a user other
    /// than the channel's.
    pub(crate) fn is_offset_of_other_user(
        &self,
        clients: &Clients,
        topology: &Topology,
        key: ChannelKey,
        stream: &Name,
        link: &Name,
    ) -> bool {
        let id = self.stream_id(topology, stream.as_bytes());
        let owner = id.and_then(|id| self.stream_state(id)?.offset_owners.get(link).copied());
        owner.is_some() && owner != clients.hash_of_channel_user(key)
    }

    /// Refuses a new shovel or federation link if the stream already stores the maximum number of
    /// link offsets, because those are never evicted.
    pub(super) fn check_forwarder_offset_limit(
        &self,
        topology: &Topology,
        stream: &Name,
        link: &Name,
    ) -> Result<(), Refusal> {
        let id = self.stream_id(topology, stream.as_bytes());
        let is_full = id
            .and_then(|id| self.stream_state(id))
            .is_some_and(|state| {
                state.offset_owners.len() >= NAMES_MAX && !state.consumer_offsets.contains_key(link)
            });
        if is_full && is_link_name(link.as_bytes()) {
            return Err(Refusal::LimitReached {
                what: "offsets of links in one stream (see `menzil ctl reset_offset --delete`)",
                limit: NAMES_MAX as u64,
            });
        }
        Ok(())
    }
}

impl Clients {
    fn hash_of_channel_user(&self, key: ChannelKey) -> Option<u64> {
        Some(offset_owner_hash(
            &self.connections.get(&key.connection)?.user,
        ))
    }
}

impl Monitoring {
    pub(super) fn warn_offset_evicted(&mut self, queues: &Queues, id: QueueId, name: &Name) {
        if let Some(queue) = queues.by_id.get(&id) {
            let stream = queue.definition.name.clone();
            let name = name.clone();
            self.warnings_mut()
                .add(Warning::NameForgotten { stream, name });
        }
    }
}

/// If a stream is at its limit of stored offsets, returns the named consumer that is furthest
/// behind.
fn consumer_offset_to_evict(stream: &Stream) -> Option<Name> {
    // The total includes the offsets of links, so this is only a quick check before the exact
    // count.
    if stream.consumer_offsets.len() < NAMES_MAX {
        return None;
    }
    let consumers = stream
        .consumer_offsets
        .iter()
        .filter(|(name, _)| !is_link_name(name.as_bytes()));
    if consumers.clone().count() < NAMES_MAX {
        return None;
    }
    // The marker for a consumer that has processed nothing is `u64::MAX`. The addition wraps it
    // around to 0, so that such a consumer counts as furthest behind.
    let (name, _) = consumers.min_by_key(|(_, offset)| offset.wrapping_add(1))?;
    Some(name.clone())
}
