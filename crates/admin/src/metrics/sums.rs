//! Counters of queues, exchanges, channels and connections, summed so that they do not fall when
//! one goes. What it counted after the last scrape that saw it is missing.

use std::collections::HashMap;
use std::hash::BuildHasher as _;

use super::page::Labels;

/// By family; remembered from one scrape to the next.
#[derive(Default)]
pub(crate) struct Sums(HashMap<&'static str, Sum>);

#[derive(Default)]
struct Sum {
    total: u64,
    /// By the hash of the labels, without zeros.
    last: HashMap<u64, u64>,
}

impl Sums {
    /// Adds what each object has gained, and returns the sum.
    pub(super) fn advance<'a>(
        &mut self,
        family: &'static str,
        counts: impl Iterator<Item = (&'a Labels, u64)>,
    ) -> u64 {
        let mut now = HashMap::new();
        for (labels, count) in counts.filter(|(_, count)| *count > 0) {
            *now.entry(self.0.hasher().hash_one(labels)).or_insert(0_u64) += count;
        }
        let sum = self.0.entry(family).or_default();
        for (object, count) in &now {
            let last = sum.last.get(object).copied().unwrap_or_default();
            // One that has less is a new one of the same name.
            sum.total += count.checked_sub(last).unwrap_or(*count);
        }
        sum.last = now;
        sum.total
    }
}
