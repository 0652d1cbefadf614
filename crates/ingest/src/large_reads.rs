//! Limits the memory that the writers of all virtual hosts use for large messages.
//!
//! A writer must read a whole message, even if that exceeds its share of the memory. Such reads
//! take turns, in the order of their claims. A writer waits only while it holds no other claim.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

/// A claim stops counting after this time, so that a stalled database stops no other writer.
const TURN_MAX: Duration = Duration::from_secs(5);
/// A waiting writer delays the other collections of its virtual host, whose queries wait for only
/// five seconds. After this time, it gives up until its next turn.
const WAIT_MAX: Duration = Duration::from_secs(2);
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Default)]
pub(crate) struct LargeReads {
    claims: Mutex<BTreeMap<u64, Claim>>,
    released: Condvar,
}

/// The right to hold one large message in memory, until this is dropped.
pub(crate) struct Permit {
    reads: Arc<LargeReads>,
    number: u64,
}

struct Claim {
    bytes: u64,
    /// When the claim stops counting, or `None` while its writer waits.
    expires_at: Option<Instant>,
}

impl LargeReads {
    /// Returns a permit once the earlier claims leave room for `bytes`, or none of them is left.
    /// Returns `None` after [`WAIT_MAX`] or, without `may_wait`, instead of waiting.
    pub(crate) fn acquire(
        self: &Arc<Self>,
        bytes: u64,
        bytes_max: u64,
        may_wait: bool,
    ) -> Option<Permit> {
        let mut claims = self.claims.lock();
        let number = claims.last_key_value().map_or(0, |(last, _)| last + 1);
        let claim = |expires_at| Claim { bytes, expires_at };
        let deadline = Instant::now() + WAIT_MAX;
        while bytes_before(&claims, number, Instant::now()) > bytes_max.saturating_sub(bytes) {
            if !may_wait || Instant::now() >= deadline {
                claims.remove(&number);
                return None;
            }
            claims.insert(number, claim(None));
            self.released.wait_for(&mut claims, CHECK_INTERVAL);
        }
        claims.insert(number, claim(Some(Instant::now() + TURN_MAX)));
        Some(Permit {
            reads: Arc::clone(self),
            number,
        })
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.reads.claims.lock().remove(&self.number);
        self.reads.released.notify_all();
    }
}

fn bytes_before(claims: &BTreeMap<u64, Claim>, number: u64, now: Instant) -> u64 {
    claims
        .range(..number)
        .filter(|(_, claim)| claim.expires_at.is_none_or(|at| at > now))
        .map(|(_, claim)| claim.bytes)
        .sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_waits_until_an_earlier_one_ends_or_expires() {
        let reads = Arc::new(LargeReads::default());
        let set_expiry = |at| reads.claims.lock().get_mut(&0).unwrap().expires_at = at;
        let first = reads.acquire(20, 10, false).unwrap();
        set_expiry(None);
        assert!(reads.acquire(1, 10, false).is_none());
        assert!(reads.acquire(1, 21, false).is_some());
        assert!(reads.acquire(1, 10, true).is_none(), "a wait has an end");

        set_expiry(Some(Instant::now()));
        assert!(reads.acquire(20, 10, false).is_some());
        drop(first);
        assert!(reads.claims.lock().is_empty());
    }
}
