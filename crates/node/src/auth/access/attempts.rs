//! Counts logins and limits password guessing.
//!
//! An address may try a limited number of distinct wrong passwords per user per minute. Invariant:
//! no client can lock a user out at other addresses, and repeating one outdated password locks
//! nobody out.

use std::collections::{BTreeMap, HashMap};
use std::hash::RandomState;
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};

use menzil_base::config::Protocol;
use menzil_base::log;
use menzil_base::rate_limit::RateLimiter;
use menzil_model::{Name, text_of};
use parking_lot::Mutex;

/// Login counters, and the recent wrong passwords of each address and user.
#[derive(Default)]
pub struct Logins {
    counts: Mutex<BTreeMap<Protocol, (u64, u64)>>,
    /// The same counts by source. `None` unless that is enabled.
    sources: Mutex<Option<BTreeMap<Source, (u64, u64)>>>,
    /// Recent wrong passwords, keyed by a hash of address and user.
    guesses: Mutex<HashMap<u64, Guesses>>,
    pub(crate) hasher: RandomState,
    lines: RateLimiter,
    /// Refusals since the last one that was logged.
    not_logged: AtomicU64,
}

/// The address, user name and protocol of a login.
type Source = (IpAddr, String, Protocol);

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

    /// Starts or stops counting by source. Stopping discards those counts.
    pub fn track_sources(&self, is_on: bool) {
        let mut sources = self.sources.lock();
        *sources = is_on.then(|| sources.take().unwrap_or_default());
    }

    /// The successful and failed logins of each source.
    pub fn source_counts(&self) -> BTreeMap<Source, (u64, u64)> {
        self.sources.lock().clone().unwrap_or_default()
    }

    pub(crate) fn count_source(
        &self,
        from: IpAddr,
        user: &Name,
        protocol: Protocol,
        has_succeeded: bool,
    ) {
        if let Some(all) = self.sources.lock().as_mut() {
            let source = (from, text_of(user.as_bytes()), protocol);
            if all.len() < SOURCES_MAX || all.contains_key(&source) {
                let (succeeded, failed) = all.entry(source).or_default();
                *(if has_succeeded { succeeded } else { failed }) += 1;
            }
        }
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
        if let Some(sources) = self.sources.lock().as_mut() {
            sources.clear();
        }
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

const SOURCES_MAX: usize = 10_000;
const WINDOW_MS: u64 = 60_000;
const GUESSERS_MAX: usize = 10_000;
