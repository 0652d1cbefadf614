//! A cache of the routes that lead to exactly one queue, by exchange and routing key. It serves
//! publishers that alternate between many queues.
//!
//! A lookup reads one or two CPU cache lines, whereas routing through the topology and the queue
//! table causes about eight cache misses. The table is set-associative: a key belongs to one group
//! of slots, and evicts another key if the group is full. Frequent evictions grow the table, up to
//! a limit. A separate small table holds a *tag* for each slot, a part of its key's hash, which
//! identifies the slot within its group.
//!
//! Invariant: a hit was stored for the same exchange and key, byte for byte, in the same
//! generation of the topology.
//!
//! The *generation* is the version number of the topology. The cache applies only to *plain*
//! messages, which have no header that affects routing, such as `CC`.

use std::hash::{BuildHasher, Hasher as _};

use menzil_model::{FixedHasher, QueueId};

use crate::memory::SlotIndex;
use crate::publish_rules;
use crate::topology::ExchangeSlot;

/// The route of all plain messages with one exchange and routing key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CachedRoute {
    /// The exchange whose counters are updated.
    pub(crate) exchange: ExchangeSlot,
    /// The route's only target queue.
    pub(crate) queue: QueueId,
    /// The queue's position in the shard's queue table. It is unrelated to the slots of this cache.
    pub(crate) slot: SlotIndex,
    pub(crate) summary: TargetSummary,
    /// The exchange requires a message to enter all target queues or none.
    pub(crate) atomic: bool,
}

/// What a publish needs to know about the target queues of its route.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct TargetSummary {
    /// All queues allow the fast path; see [`publish_rules::allows_fast_path`].
    pub(crate) allows_fast_path: bool,
    /// At least one queue has a length limit.
    pub(crate) has_limit: bool,
    /// At least one queue survives a restart.
    pub(crate) is_durable: bool,
    /// At least one queue is a quorum queue, which persists transient messages too.
    pub(crate) is_quorum: bool,
    /// At least one queue has a message TTL, or does not deliver in arrival order.
    pub(crate) has_ttl_or_order: bool,
}

impl TargetSummary {
    /// Whether a message with this delivery mode is written to the journal.
    #[inline]
    pub(crate) fn writes_message_to_journal(self, is_persistent: bool) -> bool {
        publish_rules::is_persistent(is_persistent && self.is_durable, || self.is_quorum)
    }
}

/// A set-associative cache of single-queue routes.
#[derive(Debug, Default)]
pub(crate) struct RouteCache {
    /// The hash buckets, each a group of slots. Their number is zero or a power of two.
    groups: Vec<[RouteCacheSlot; GROUP_SLOTS]>,
    /// For each slot, a part of its key's hash.
    tags: Vec<[u16; GROUP_SLOTS]>,
    /// Valid routes evicted since the table last grew.
    evictions: usize,
    hasher: FixedHasher,
}

/// One cached route. The fields that most lookups read fit in one cache line.
#[derive(Clone, Copy, Debug)]
#[repr(C, align(64))]
struct RouteCacheSlot {
    generation: u64,
    /// `None` if the slot is vacant.
    cached: Option<CachedRoute>,
    exchange_bytes: u8,
    routing_key_bytes: u8,
    /// The exchange name followed by the routing key. The two fields above are their lengths.
    key_buffer: [u8; KEY_BYTES_MAX],
}

impl RouteCacheSlot {
    const VACANT: Self = Self {
        generation: 0,
        cached: None,
        exchange_bytes: 0,
        routing_key_bytes: 0,
        key_buffer: [0; KEY_BYTES_MAX],
    };

    /// Creates an occupied slot. Returns `None` if the exchange name and routing key do not fit.
    fn new(
        generation: u64,
        (exchange, routing_key): RouteCacheKey<'_>,
        cached: CachedRoute,
    ) -> Option<Self> {
        let mut key_buffer = [0; KEY_BYTES_MAX];
        let (exchange_part, rest) = key_buffer.split_at_mut_checked(exchange.len())?;
        exchange_part.copy_from_slice(exchange);
        rest.get_mut(..routing_key.len())?
            .copy_from_slice(routing_key);
        Some(Self {
            generation,
            cached: Some(cached),
            exchange_bytes: u8::try_from(exchange.len()).ok()?,
            routing_key_bytes: u8::try_from(routing_key.len()).ok()?,
            key_buffer,
        })
    }

    #[inline]
    fn has_key(&self, (exchange, routing_key): RouteCacheKey<'_>) -> bool {
        usize::from(self.exchange_bytes) == exchange.len()
            && usize::from(self.routing_key_bytes) == routing_key.len()
            && self
                .key_buffer
                .strip_prefix(exchange)
                .is_some_and(|rest| rest.starts_with(routing_key))
    }
}

/// Exchange and routing key.
type RouteCacheKey<'a> = (&'a [u8], &'a [u8]);

impl RouteCache {
    /// The cached route, if it is still valid.
    #[inline]
    pub(crate) fn find(&self, generation: u64, key: RouteCacheKey<'_>) -> Option<CachedRoute> {
        let (group_index, tag) = self.group_and_tag_of_key(key)?;
        let group = self.groups.get(group_index)?;
        let tags = self.tags.get(group_index)?;
        let (slot, _) = group
            .iter()
            .zip(tags)
            .find(|(slot, other)| **other == tag && slot.has_key(key))?;
        if slot.generation == generation {
            slot.cached
        } else {
            None
        }
    }

    /// Whether the table is probably too large for the processor's cache.
    #[inline]
    pub(crate) fn exceeds_cpu_cache(&self) -> bool {
        self.groups.len() >= GROUPS_LARGE
    }

    /// Prefetches the slots of several keys into the processor's cache, and calls `visit` with
    /// their routes. Keys are not compared, so the routes are only hints for further prefetching.
    #[inline]
    pub(crate) fn prefetch_into_cpu_cache(
        &self,
        keys: &[RouteCacheKey<'_>],
        visit: impl FnMut(CachedRoute),
    ) {
        let mut slots = [None; PREFETCH_KEYS_MAX];
        for (found, key) in slots.iter_mut().zip(keys) {
            *found = self.find_slot_by_tag(*key);
        }
        let slots = slots.into_iter().flatten();
        slots.filter_map(|slot| slot.cached).for_each(visit);
    }

    /// Returns the first slot that has the key's tag. It may hold another key.
    #[inline]
    fn find_slot_by_tag(&self, key: RouteCacheKey<'_>) -> Option<&RouteCacheSlot> {
        let (group_index, tag) = self.group_and_tag_of_key(key)?;
        let group = self.groups.get(group_index)?;
        let tags = self.tags.get(group_index)?;
        group.get(tags.iter().position(|other| *other == tag)?)
    }

    /// Caches a route, unless its key is too long.
    pub(crate) fn insert(&mut self, generation: u64, key: RouteCacheKey<'_>, cached: CachedRoute) {
        let Some(slot) = RouteCacheSlot::new(generation, key, cached) else {
            return;
        };
        let may_grow = self.groups.len() < GROUPS_MAX;
        let evicts_often = self.evictions > self.groups.len();
        if self.groups.is_empty() || (may_grow && evicts_often) {
            self.grow();
        }
        let Some((group_index, tag)) = self.group_and_tag_of_key(key) else {
            return;
        };
        let (Some(group), Some(tags)) = (
            self.groups.get_mut(group_index),
            self.tags.get_mut(group_index),
        ) else {
            return;
        };

        // Prefer the key's own slot, then an outdated one. Otherwise evict the slots in turn.
        let is_outdated = |slot: &RouteCacheSlot| slot.generation != generation;
        let same_key = group.iter().position(|slot| slot.has_key(key));
        let reusable = same_key.or_else(|| group.iter().position(is_outdated));
        if reusable.is_none() {
            self.evictions += 1;
        }
        let position = reusable.unwrap_or(self.evictions % GROUP_SLOTS);
        if let (Some(old_slot), Some(old_tag)) = (group.get_mut(position), tags.get_mut(position)) {
            *old_slot = slot;
            *old_tag = tag;
        }
    }

    /// Doubles the table and empties it. Routes that are still in use will be cached again.
    fn grow(&mut self) {
        let count = (2 * self.groups.len()).clamp(GROUPS_MIN, GROUPS_MAX);
        self.groups = vec![[RouteCacheSlot::VACANT; GROUP_SLOTS]; count];
        self.tags = vec![[0; GROUP_SLOTS]; count];
        self.evictions = 0;
    }

    /// Returns the index of the key's group of slots, and the hash tag that identifies the key
    /// within it.
    #[inline]
    fn group_and_tag_of_key(
        &self,
        (exchange, routing_key): RouteCacheKey<'_>,
    ) -> Option<(usize, u16)> {
        let mut hasher = self.hasher.build_hasher();
        hasher.write(exchange);
        hasher.write(routing_key);
        // The two lowest bytes of the hash select the group, and the next two are the tag.
        let [low, high, tag @ .., _, _, _, _] = hasher.finish().to_le_bytes();
        let mask = self.groups.len().checked_sub(1)?;
        let group_index = usize::from(u16::from_le_bytes([low, high])) & mask;
        Some((group_index, u16::from_le_bytes(tag)))
    }
}

/// The maximum combined length of exchange and routing key. Longer ones are not cached.
const KEY_BYTES_MAX: usize = 94;

/// The most keys that one call prefetches.
const PREFETCH_KEYS_MAX: usize = 16;
const GROUP_SLOTS: usize = 8;
const GROUPS_MIN: usize = 4;
/// With this many groups (512 KiB), the table is assumed not to fit in the processor's cache.
const GROUPS_LARGE: usize = 512;
/// The maximum number of groups, which take 4 MiB and hold 32,768 keys.
const GROUPS_MAX: usize = 4096;

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn route_to_queue(number: u64) -> CachedRoute {
        CachedRoute {
            queue: QueueId(number),
            slot: SlotIndex::default(),
            summary: TargetSummary {
                allows_fast_path: true,
                has_limit: number.is_multiple_of(5),
                is_durable: number.is_multiple_of(2),
                is_quorum: number.is_multiple_of(4),
                has_ttl_or_order: number.is_multiple_of(3),
            },
            atomic: false,
            exchange: ExchangeSlot::default(),
        }
    }

    #[test]
    fn a_slot_is_two_cache_lines() {
        assert_eq!(size_of::<RouteCacheSlot>(), 128);
    }

    #[test]
    fn boundary_between_exchange_and_key_matters() {
        let mut cache = RouteCache::default();
        assert_eq!(cache.find(0, (b"", b"")), None);
        cache.insert(7, (b"ab", b"c"), route_to_queue(1));
        assert_eq!(cache.find(7, (b"ab", b"c")), Some(route_to_queue(1)));
        for other in [
            (&b"a"[..], &b"bc"[..]),
            (b"abc", b""),
            (b"", b"abc"),
            (b"ab", b"cd"),
        ] {
            assert_eq!(cache.find(7, other), None);
        }
        assert_eq!(cache.find(8, (b"ab", b"c")), None);
        cache.insert(8, (b"ab", b"c"), route_to_queue(2));
        assert_eq!(cache.find(8, (b"ab", b"c")), Some(route_to_queue(2)));
    }

    #[test]
    fn grows_for_many_keys_up_to_the_limit() {
        let mut cache = RouteCache::default();
        let keys: Vec<String> = (0..10_000)
            .map(|number| format!("queue-{number}"))
            .collect();
        for _ in 0..20 {
            for (number, key) in (0..).zip(&keys) {
                cache.insert(1, (b"", key.as_bytes()), route_to_queue(number));
            }
        }
        let hits = keys
            .iter()
            .filter(|key| cache.find(1, (b"", key.as_bytes())).is_some());
        assert!(hits.count() > 9_500);
        for number in 0..150_000_u32 {
            cache.insert(1, (b"", &number.to_be_bytes()), route_to_queue(1));
        }
        assert_eq!(cache.groups.len(), GROUPS_MAX);
    }

    proptest! {
        #[test]
        fn a_hit_is_the_last_inserted_route(
            steps in prop::collection::vec((0..3_u64, prop::collection::vec(0..3_u8, 0..4), 0..4_usize), 0..200)
        ) {
            let mut cache = RouteCache::default();
            let mut model = std::collections::BTreeMap::new();
            for (number, (generation, key_buffer, split)) in (0..).zip(steps) {
                let key = key_buffer.split_at(split.min(key_buffer.len()));
                if let Some(found) = cache.find(generation, key) {
                    prop_assert_eq!(model.get(&(key.0.to_vec(), key.1.to_vec())), Some(&(generation, found)));
                }
                cache.insert(generation, key, route_to_queue(number));
                model.insert((key.0.to_vec(), key.1.to_vec()), (generation, route_to_queue(number)));
                prop_assert_eq!(cache.find(generation, key), Some(route_to_queue(number)));
            }
        }

        #[test]
        fn a_long_key_is_not_cached(exchange in 0..256_usize, key in 0..256_usize) {
            let mut cache = RouteCache::default();
            let exchange = vec![b'x'; exchange];
            let key = vec![b'k'; key];
            cache.insert(1, (&exchange, &key), route_to_queue(1));
            let fits = exchange.len() + key.len() <= KEY_BYTES_MAX;
            prop_assert_eq!(cache.find(1, (&exchange, &key)).is_some(), fits);
        }
    }
}
