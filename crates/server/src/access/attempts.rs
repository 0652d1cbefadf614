//! Logins, counted; and guessing, limited.
//!
//! An address may try so many different wrong passwords for a user in a minute. So nobody locks a
//! user out from elsewhere, and a client that repeats an outdated password locks nobody out.

use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasher as _, RandomState};
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};

use menzil_model::Name;
use parking_lot::Mutex;

use super::{Attempt, Door};
use crate::driver::Node;
use crate::ration::Ration;
use crate::users::lane_of;
use crate::{LoginRefused, log};

/// See the module.
#[derive(Default)]
pub(crate) struct Logins {
    counts: Mutex<BTreeMap<Door, (u64, u64)>>,
    /// By address and user.
    guesses: Mutex<HashMap<u64, Guesses>>,
    hasher: RandomState,
    lines: Ration,
    /// Refusals since the last one that was logged.
    not_logged: AtomicU64,
}

#[derive(Default)]
struct Guesses {
    until_ms: u64,
    passwords: Vec<u64>,
}

impl Logins {
    /// Of each protocol that was tried, by RabbitMQ's name for it: succeeded and failed.
    pub(crate) fn counts(&self) -> Vec<(&'static str, u64, u64)> {
        let name = |door| match door {
            Door::Amqp => "amqp091",
            Door::Mqtt => "mqtt",
            Door::Http => "http",
        };
        self.counts
            .lock()
            .iter()
            .map(|(door, (succeeded, failed))| (name(*door), *succeeded, *failed))
            .collect()
    }

    pub(crate) fn count(&self, door: Door, has_succeeded: bool) {
        let mut counts = self.counts.lock();
        let (succeeded, failed) = counts.entry(door).or_default();
        *(if has_succeeded { succeeded } else { failed }) += 1;
    }

    /// Logs a refused login, at most 100 in ten seconds. The next line counts those left out.
    pub(crate) fn log_refusal(&self, uptime_ms: u64, fields: &[log::Field<'_>]) {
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

    /// Counts start at zero, and everybody may try again.
    pub(crate) fn reset(&self) {
        self.counts.lock().clear();
        self.guesses.lock().clear();
    }
}

/// A login under way. Its password counts as a guess from the start until it is found right, so
/// that neither many attempts at once nor abandoned ones get past the limit.
pub(crate) struct Trial<'a> {
    node: &'a Node,
    door: Door,
    user: Name,
    from: IpAddr,
    /// `None` of a token, which is not guessed, and of which many expire at once.
    who: Option<u64>,
    password: u64,
}

impl<'a> Trial<'a> {
    /// Fails if the address has used up its guesses for that user.
    pub(crate) fn begin(node: &'a Node, attempt: &Attempt<'_>) -> Result<Self, LoginRefused> {
        let hasher = &node.logins.hasher;
        let is_limited = !attempt.user.is_empty()
            && !is_token(attempt.password.reveal())
            && node.settings.login_failures_max > 0;
        let trial = Self {
            node,
            door: attempt.door,
            user: Name::cut(attempt.user),
            from: attempt.from,
            who: is_limited.then(|| hasher.hash_one((lane_of(attempt.from), folded(attempt.user)))),
            password: hasher.hash_one(attempt.password.reveal()),
        };
        if trial.who.is_none_or(|who| trial.count_guess(who)) {
            Ok(trial)
        } else {
            trial.end(Err(LoginRefused::Guessing))
        }
    }

    /// Records the verdict and returns it.
    pub(crate) fn end<T>(self, verdict: Result<T, LoginRefused>) -> Result<T, LoginRefused> {
        if let Some(who) = self.who.filter(|_| verdict.is_ok()) {
            self.forget_guess(who);
        }
        let refused = verdict.as_ref().err().copied();
        record(self.node, &self.user, (self.from, self.door), refused);
        verdict
    }

    /// False if this is a new password and there are too many already.
    fn count_guess(&self, who: u64) -> bool {
        let (now_ms, mut all) = (self.node.clock.now_ms(), self.node.logins.guesses.lock());
        if all.len() >= GUESSERS_MAX {
            make_room(&mut all, now_ms);
        }
        let own = all.entry(who).or_default();
        if own.until_ms <= now_ms {
            own.until_ms = now_ms + WINDOW_MS;
            own.passwords.clear();
        }
        if own.passwords.contains(&self.password) {
            return true;
        }
        let is_allowed = own.passwords.len() < self.node.settings.login_failures_max;
        if is_allowed {
            own.passwords.push(self.password);
        }
        is_allowed
    }

    fn forget_guess(&self, who: u64) {
        let mut all = self.node.logins.guesses.lock();
        if let Some(own) = all.get_mut(&who) {
            own.passwords.retain(|other| *other != self.password);
            if own.passwords.is_empty() {
                all.remove(&who);
            }
        }
    }
}

/// Counts a login and raises its event. One that the server could not check has not failed.
pub(super) fn record(
    node: &Node,
    user: &Name,
    (from, door): (IpAddr, Door),
    refused: Option<LoginRefused>,
) {
    if !matches!(
        refused,
        Some(LoginRefused::Busy | LoginRefused::Unreachable)
    ) {
        node.logins.count(door, refused.is_none());
        node.events
            .raise_of_login(user, from, door, refused.is_none());
    }
}

/// Long, and of the characters of RFC 6750 §2.1. Length alone would not do, for a guess can be
/// stretched: one of SCRAM by its nonce, one against PBKDF2 by zeros at its end.
fn is_token(secret: &[u8]) -> bool {
    let is_of_a_token = |byte: &u8| byte.is_ascii_alphanumeric() || b"-._~+/=".contains(byte);
    secret.len() >= TOKEN_BYTES_MIN && secret.iter().all(is_of_a_token)
}

/// To a directory `Alice` and ` alice` are one user, so they share their guesses.
fn folded(user: &[u8]) -> Vec<u8> {
    user.iter()
        .filter(|byte| !byte.is_ascii_whitespace())
        .map(u8::to_ascii_lowercase)
        .collect()
}

/// Those who guessed least are forgotten first.
fn make_room(all: &mut HashMap<u64, Guesses>, now_ms: u64) {
    let mut least = 1;
    while all.len() > GUESSERS_MAX / 2 {
        all.retain(|_, one| one.until_ms > now_ms && one.passwords.len() >= least);
        least *= 2;
    }
}

const TOKEN_BYTES_MIN: usize = 128;
const WINDOW_MS: u64 = 60_000;
const GUESSERS_MAX: usize = 10_000;
