//! Chooses the audit records to evict when a category of records is over its limit.
//!
//! A *share* is the records of one user in one virtual host. A share is *full* when it has
//! `records_max` records.
//!
//! Invariant: one busy user or virtual host cannot evict the records of the others, as long as the
//! others have at most `records_max` records together.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, VecDeque};

use super::Record;

/// A category holds this many full shares. Three are needed for the invariant: a busy user or
/// virtual host that overfills the category then has more than twice `records_max` records. No
/// other user or virtual host can have as many, even if it has one full share in common with the
/// busy one.
pub(crate) const FULL_SHARES_MAX: usize = 3;
/// Shares of up to `records_max` divided by this number count as equal in size, so that inactive
/// shares lose their records before active shares do.
const SMALL_SHARE_DIVISOR: usize = 50;

/// Returns the positions of the records to evict. `records` are of one category, oldest first.
pub(crate) fn select_evictions<'a>(
    records: impl Iterator<Item = &'a Record>,
    records_max: u64,
) -> Vec<usize> {
    let records_max = usize::try_from(records_max).unwrap_or(usize::MAX);
    let mut shares = group_into_shares(records);
    let mut evicted = Vec::new();
    // First limit each share, and then the category as a whole.
    for share in &mut shares {
        while share.count > records_max {
            evicted.extend(share.evict());
        }
    }

    let total: usize = shares.iter().map(|share| share.count).sum();
    let excess = total.saturating_sub(records_max.saturating_mul(FULL_SHARES_MAX));
    let small_share_max = records_max / SMALL_SHARE_DIVISOR;
    let mut counts = counts_by_holder(&shares);
    for _ in 0..excess {
        evicted.extend(evict_from_largest(
            &mut shares,
            &mut counts,
            small_share_max,
        ));
    }
    evicted
}

/// A user or a virtual host. Every share counts towards one of each.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Holder<'a> {
    User(&'a str),
    VirtualHost(Option<&'a str>),
}

struct Share<'a> {
    holders: [Holder<'a>; 2],
    positions_by_action: BTreeMap<&'a str, VecDeque<usize>>,
    count: usize,
    newest_position: usize,
}

impl Share<'_> {
    /// Evicts the oldest record of the most frequent action, so that a repeated action does not
    /// displace the records of other actions.
    fn evict(&mut self) -> Option<usize> {
        let most_frequent = self
            .positions_by_action
            .values_mut()
            .max_by_key(|positions| (positions.len(), Reverse(positions.front().copied())))?;
        let oldest = most_frequent.pop_front()?;
        self.count -= 1;
        Some(oldest)
    }
}

fn group_into_shares<'a>(records: impl Iterator<Item = &'a Record>) -> Vec<Share<'a>> {
    let mut shares = HashMap::new();
    for (position, record) in records.enumerate() {
        let holders = [
            Holder::User(&record.user),
            Holder::VirtualHost(record.vhost.as_deref()),
        ];
        let share = shares.entry(holders).or_insert_with(|| Share {
            holders,
            positions_by_action: BTreeMap::new(),
            count: 0,
            newest_position: 0,
        });
        let positions = share.positions_by_action.entry(record.action.as_str());
        positions.or_default().push_back(position);
        share.count += 1;
        share.newest_position = position;
    }
    shares.into_values().collect()
}

fn counts_by_holder<'a>(shares: &[Share<'a>]) -> BTreeMap<Holder<'a>, usize> {
    let mut counts = BTreeMap::new();
    for share in shares {
        for holder in share.holders {
            *counts.entry(holder).or_default() += share.count;
        }
    }
    counts
}

/// Evicts a record from the largest share of the user or virtual host that has the most records.
fn evict_from_largest<'a>(
    shares: &mut [Share<'a>],
    counts: &mut BTreeMap<Holder<'a>, usize>,
    small_share_max: usize,
) -> Option<usize> {
    let (&largest_holder, &largest_count) = counts.iter().max_by_key(|(_, count)| **count)?;
    let are_all_small = largest_count <= small_share_max;

    // Among small or equal shares, the one that has been inactive for longest loses a record.
    let share = shares
        .iter_mut()
        .filter(|share| share.count > 0)
        .filter(|share| are_all_small || share.holders.contains(&largest_holder))
        .max_by_key(|share| {
            (
                share.count.max(small_share_max),
                Reverse(share.newest_position),
            )
        })?;
    for holder in share.holders {
        counts.entry(holder).and_modify(|count| *count -= 1);
    }
    share.evict()
}
