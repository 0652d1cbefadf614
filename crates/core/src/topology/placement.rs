//! Destination selection for consistent hash exchanges: weighted rendezvous hashing (ADR 0008).
//!
//! Each member (a bound queue or exchange) gets a pseudo-random number, its draw, from the key and
//! the member's name and kind. The best weighted draw wins. The winner therefore depends only on
//! the set of members, not on binding order, ids or the process. A new member takes exactly its
//! share of keys, evenly from the others, and removing a member moves only its own keys.
//!
//! Among members of equal weight the highest draw wins, so logarithms are needed only to compare
//! the winners of different weights. All arithmetic uses integers, so that every machine gets the
//! same result.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use twox_hash::XxHash3_64;

use super::dense::DenseList;

/// Hashes the routing key, header or property that selects a destination.
pub(crate) fn hash_of_key(key: &[u8]) -> u64 {
    XxHash3_64::oneshot_with_seed(KEY_SEED, key)
}

/// The hash used if a message does not have the hashed header or property.
pub(crate) const MISSING_VALUE_HASH: u64 = 0;

/// Hashes several keys. For a single key, the result equals [`hash_of_key`].
pub(crate) fn hash_of_keys<'a>(mut keys: impl Iterator<Item = &'a [u8]>) -> u64 {
    let first = keys.next().map_or(MISSING_VALUE_HASH, hash_of_key);
    keys.fold(first, XxHash3_64::oneshot_with_seed)
}

/// Distinguishes a queue from an exchange with the same name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum HashDestinationKind {
    Queue,
    Exchange,
}

/// Hashes the kind and name of a bound queue or exchange.
pub(crate) fn hash_of_destination(kind: HashDestinationKind, name: &[u8]) -> u64 {
    let seed = match kind {
        HashDestinationKind::Queue => QUEUE_SEED,
        HashDestinationKind::Exchange => EXCHANGE_SEED,
    };
    XxHash3_64::oneshot_with_seed(seed, name)
}

/// A bound queue or exchange, in the list of destinations with the same weight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct WeightedDestination {
    pub(crate) hash: u64,
    /// The destination's slot in `SingleDestinationIndex::members`.
    pub(crate) member: usize,
}

/// The destinations (members) of a consistent hash exchange, grouped by weight.
#[derive(Clone, Debug, Default)]
pub(crate) struct WeightedDestinations {
    by_weight: BTreeMap<u16, DenseList<WeightedDestination>>,
}

impl WeightedDestinations {
    /// Adds a destination and returns its position among those with the same weight.
    pub(crate) fn insert(&mut self, weight: u16, destination: WeightedDestination) -> usize {
        self.by_weight.entry(weight).or_default().push(destination)
    }

    /// Removes the member at a position. Returns the member that moved there, if any.
    pub(crate) fn remove(&mut self, weight: u16, position: usize) -> Option<WeightedDestination> {
        let destinations = self.by_weight.get_mut(&weight)?;
        let moved = destinations.remove(position);
        if destinations.is_empty() {
            self.by_weight.remove(&weight);
        }
        moved
    }

    pub(crate) fn get(&self, weight: u16, position: usize) -> Option<WeightedDestination> {
        self.by_weight.get(&weight)?.get(position)
    }

    pub(crate) fn len(&self) -> usize {
        self.by_weight.values().map(DenseList::len).sum()
    }

    /// Selects the destination for a key's hash among those that the filter `is_live` accepts.
    /// `compare_names` compares two destinations to break a tie.
    pub(crate) fn select_destination(
        &self,
        key_hash: u64,
        is_live: impl Fn(usize) -> bool,
        compare_names: impl Fn(usize, usize) -> Ordering,
    ) -> Option<usize> {
        let mut best: Option<RendezvousScore> = None;
        for (weight, destinations) in &self.by_weight {
            // Find the highest draw of this weight, and the member that drew it.
            let mut highest: Option<(u64, usize)> = None;
            for WeightedDestination { hash, member } in destinations.iter() {
                if !is_live(member) {
                    continue;
                }
                let draw = rendezvous_hash(key_hash, hash);
                let is_better = highest.is_none_or(|(best_draw, best_member)| {
                    draw > best_draw
                        || (draw == best_draw && compare_names(member, best_member).is_lt())
                });
                if is_better {
                    highest = Some((draw, member));
                }
            }

            // Compare that member with the winners of the other weights.
            let Some((draw, member)) = highest else {
                continue;
            };
            let score = RendezvousScore {
                draw,
                member,
                weight: *weight,
            };
            if best.is_none_or(|best| score.scores_higher_than(&best, &compare_names)) {
                best = Some(score);
            }
        }
        best.map(|score| score.member)
    }
}

/// The destination with the highest rendezvous hash for a key, among those of one weight.
#[derive(Clone, Copy, Debug)]
struct RendezvousScore {
    draw: u64,
    member: usize,
    weight: u16,
}

impl RendezvousScore {
    /// Whether this destination scores higher than `other`. The lower [`negative_log2`] of the draw
    /// per unit of weight wins, so a destination of weight w wins as often as w destinations of
    /// weight 1 would win together.
    fn scores_higher_than(
        &self,
        other: &Self,
        compare_names: impl Fn(usize, usize) -> Ordering,
    ) -> bool {
        // Cross-multiply to compare the two quotients without a division.
        let left = u128::from(negative_log2(self.draw)) * u128::from(other.weight);
        let right = u128::from(negative_log2(other.draw)) * u128::from(self.weight);
        left.cmp(&right)
            .then(other.draw.cmp(&self.draw))
            .then_with(|| compare_names(self.member, other.member))
            == Ordering::Less
    }
}

/// Mixes the hashes of a key and a destination into a pseudo-random number. Every input bit affects
/// every output bit. The constants are those of the `SplitMix64` finalizer.
fn rendezvous_hash(key_hash: u64, member_hash: u64) -> u64 {
    let mixed = key_hash ^ member_hash;
    let mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

/// Returns `-log2(number / 2^64)`, as a fixed-point number with 48 bits below the point.
fn negative_log2(number: u64) -> u64 {
    let number = number.max(1);
    let zeros = number.leading_zeros();
    let mut logarithm = u64::from(63 - zeros);
    // Fixed point with 1 integer bit and 63 fraction bits. Squaring doubles the logarithm, so its
    // next bit is 1 if the square is at least 2.
    let mut mantissa = number << zeros;
    for _ in 0..FRACTION_BITS {
        let square = (u128::from(mantissa) * u128::from(mantissa)) >> 63;
        let carry = u64::from(square >> 64 != 0);
        mantissa = u64::try_from(square >> carry).unwrap_or(u64::MAX);
        logarithm = logarithm << 1 | carry;
    }
    (64 << FRACTION_BITS) - logarithm
}

const FRACTION_BITS: u32 = 48;

// These seeds must never change, or every key would be reassigned.
const KEY_SEED: u64 = 0x6d65_6e7a_696c_0001;
const QUEUE_SEED: u64 = 0x6d65_6e7a_696c_0002;
const EXCHANGE_SEED: u64 = 0x6d65_6e7a_696c_0003;
