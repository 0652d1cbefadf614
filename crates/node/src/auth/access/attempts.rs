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
pub struct LoginTracker {
    counts: Mutex<BTreeMap<Protocol, LoginCounts>>,
    /// The login counts of each source. It is `None` unless `track_sources` has enabled it.
    sources: Mutex<Option<BTreeMap<Source, LoginCounts>>>,
    /// The recent wrong passwords of each *guesser*, which is a hash of an address and a user.
    guesses: Mutex<HashMap<u64, Guesses>>,
    /// Computes the hashes of guessers and passwords, so that no password is stored here.
    pub(crate) hasher: RandomState,
    log_limiter: RateLimiter,
    /// Refusals since the last one that was logged.
    not_logged: AtomicU64,
}

/// The numbers of successful and of failed logins.
type LoginCounts = (u64, u64);

/// The address, user name and protocol of a login.
type Source = (IpAddr, String, Protocol);

/// The hashes of the passwords that one address has tried for one user in the current window.
#[derive(Default)]
struct Guesses {
    /// When the window ends, and the passwords are forgotten.
    window_end_ms: u64,
    password_hashes: Vec<u64>,
}

impl LoginTracker {
    /// The successful and failed logins of each protocol that was used, under RabbitMQ's name for
    /// it.
    pub fn counts(&self) -> Vec<(&'static str, u64, u64)> {
        self.counts
            .lock()
            .iter()
            .map(|(protocol, (succeeded, failed))| (protocol.names().label, *succeeded, *failed))
            .collect()
    }

    pub fn record_attempt(&self, protocol: Protocol, has_succeeded: bool) {
        let mut counts = self.counts.lock();
        increment(counts.entry(protocol).or_default(), has_succeeded);
    }

    /// Starts or stops counting by source. Stopping discards those counts.
    pub fn track_sources(&self, is_enabled: bool) {
        let mut sources = self.sources.lock();
        if is_enabled {
            sources.get_or_insert_default();
        } else {
            *sources = None;
        }
    }

    /// The successful and failed logins of each source.
    pub fn source_counts(&self) -> BTreeMap<Source, LoginCounts> {
        self.sources.lock().clone().unwrap_or_default()
    }

    /// Counts a login for its source, if sources are tracked. New sources are ignored once there
    /// are `SOURCES_MAX` of them.
    pub(crate) fn record_source(
        &self,
        address: IpAddr,
        user: &Name,
        protocol: Protocol,
        has_succeeded: bool,
    ) {
        if let Some(sources) = self.sources.lock().as_mut() {
            let source = (address, text_of(user.as_bytes()), protocol);
            if sources.len() < SOURCES_MAX || sources.contains_key(&source) {
                increment(sources.entry(source).or_default(), has_succeeded);
            }
        }
    }

    /// Logs a refused login, at most 100 in ten seconds. The next line counts those left out.
    pub fn log_refusal(&self, uptime_ms: u64, fields: &[log::Field<'_>]) {
        if !self
            .log_limiter
            .try_acquire_with_period(LOG_PERIOD_SECONDS, uptime_ms)
        {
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

    /// Records a password guess. Returns false if the password is new and `guesses_max` different
    /// ones were already tried in the current window.
    pub(crate) fn record_guess(
        &self,
        guesser: u64,
        password_hash: u64,
        now_ms: u64,
        guesses_max: usize,
    ) -> bool {
        let mut table = self.guesses.lock();
        if table.len() >= GUESSERS_MAX {
            evict_guessers(&mut table, now_ms);
        }
        let guesses = table.entry(guesser).or_default();
        if guesses.window_end_ms <= now_ms {
            guesses.window_end_ms = now_ms + WINDOW_MS;
            guesses.password_hashes.clear();
        }
        if guesses.password_hashes.contains(&password_hash) {
            return true;
        }
        let is_allowed = guesses.password_hashes.len() < guesses_max;
        if is_allowed {
            guesses.password_hashes.push(password_hash);
        }
        is_allowed
    }

    /// Stops counting a password as a guess, after it was found to be correct.
    pub(crate) fn remove_guess(&self, guesser: u64, password_hash: u64) {
        let mut table = self.guesses.lock();
        if let Some(guesses) = table.get_mut(&guesser) {
            guesses
                .password_hashes
                .retain(|other| *other != password_hash);
            if guesses.password_hashes.is_empty() {
                table.remove(&guesser);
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

fn increment(counts: &mut LoginCounts, has_succeeded: bool) {
    let (succeeded, failed) = counts;
    if has_succeeded {
        *succeeded += 1;
    } else {
        *failed += 1;
    }
}

/// Shrinks the table to half its limit, removing the entries with the fewest guesses first.
fn evict_guessers(table: &mut HashMap<u64, Guesses>, now_ms: u64) {
    let mut guesses_min = 1;
    while table.len() > GUESSERS_MAX / 2 {
        table.retain(|_, guesses| {
            guesses.window_end_ms > now_ms && guesses.password_hashes.len() >= guesses_min
        });
        guesses_min *= 2;
    }
}

/// The period over which the rate of log lines is averaged, which permits a burst of lines.
const LOG_PERIOD_SECONDS: u32 = 10;
const SOURCES_MAX: usize = 10_000;
const WINDOW_MS: u64 = 60_000;
const GUESSERS_MAX: usize = 10_000;
