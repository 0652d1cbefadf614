//! Counts logins and limits password guessing.
//!
//! An address may try a limited number of distinct wrong passwords per user per minute. Invariant:
//! no client can lock a user out at other addresses, and repeating one outdated password locks
//! nobody out.

use std::collections::{BTreeMap, HashMap};
use std::hash::RandomState;
use std::sync::atomic::{AtomicU64, Ordering};

use menzil_base::config::Protocol;
use menzil_base::log;
use menzil_base::rate_limit::RateLimiter;
use parking_lot::Mutex;

/// Login counters, and the recent wrong passwords of each address and user.
#[derive(Default)]
pub struct Logins {
    counts: Mutex<BTreeMap<Protocol, (u64, u64)>>,
    /// Recent wrong passwords, keyed by a hash of address and user.
    guesses: Mutex<HashMap<u64, Guesses>>,
    pub(crate) hasher: RandomState,
    lines: RateLimiter,
    /// Refusals since the last one that was logged.
    not_logged: AtomicU64,
}

#[derive(Default)]
struct Guesses {
    until_ms: u64,
    passwords: Vec<u64>,
}

impl Logins {
    /// The successful and failed logins of each protocol that was used, under RabbitMQ's name for
    /// it.
    pub fn counts(&self) -> Vec<(&'static str, u64, u64)> {
        self.counts
            .lock()
            .iter()
            .map(|(protocol, (succeeded, failed))| (protocol.names().label, *succeeded, *failed))
            .collect()
    }

    pub fn count(&self, protocol: Protocol, has_succeeded: bool) {
        let mut counts = self.counts.lock();
        let (succeeded, failed) = counts.entry(protocol).or_default();
        *(if has_succeeded { succeeded } else { failed }) += 1;
    }

    /// Logs a refused login, at most 100 in ten seconds. The next line counts those left out.
    pub fn log_refusal(&self, uptime_ms: u64, fields: &[log::Field<'_>]) {
        if !self.lines.take_over(10, uptime_ms) {
            self.not_logged.fetch_add(1, Ordering::Relaxed);
            return;
        }
        let not_logged = self.not_logged.swap(0, Ordering::Relaxed);
        let mut fields = fields.to_vec();
        if not_logged > 0 {
            fields.push(("not_logged", &not_logged));
        }
        log::warn("login refused", &fields);
    }

    /// Records a password guess. Returns false if the password is new and `most` different ones
    /// were already tried in the current window.
    pub(crate) fn count_guess(&self, who: u64, password: u64, now_ms: u64, most: usize) -> bool {
        let mut all = self.guesses.lock();
        if all.len() >= GUESSERS_MAX {
            make_room(&mut all, now_ms);
        }
        let own = all.entry(who).or_default();
        if own.until_ms <= now_ms {
            own.until_ms = now_ms + WINDOW_MS;
            own.passwords.clear();
        }
        if own.passwords.contains(&password) {
            return true;
        }
        let is_allowed = own.passwords.len() < most;
        if is_allowed {
            own.passwords.push(password);
        }
        is_allowed
    }

    pub(crate) fn forget_guess(&self, who: u64, password: u64) {
        let mut all = self.guesses.lock();
        if let Some(own) = all.get_mut(&who) {
            own.passwords.retain(|other| *other != password);
            if own.passwords.is_empty() {
                all.remove(&who);
            }
        }
    }

    /// Resets the counters and lifts all guess limits.
    pub fn reset(&self) {
        self.counts.lock().clear();
        self.guesses.lock().clear();
    }
}

/// Shrinks the table to half its limit, removing the entries with the fewest guesses first.
fn make_room(all: &mut HashMap<u64, Guesses>, now_ms: u64) {
    let mut least = 1;
    while all.len() > GUESSERS_MAX / 2 {
        all.retain(|_, one| one.until_ms > now_ms && one.passwords.len() >= least);
        least *= 2;
    }
}

const WINDOW_MS: u64 = 60_000;
const GUESSERS_MAX: usize = 10_000;
