//! Logins, counted; and guessing, limited.
//!
//! An address may try so many different wrong passwords for a user in a minute. So nobody locks a
//! user out from elsewhere, and a client that repeats an outdated password locks nobody out.

use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasher as _, RandomState};
use std::net::IpAddr;

use menzil_model::Name;
use parking_lot::Mutex;

use super::{Attempt, Door};
use crate::driver::Node;
use crate::users::lane_of;

/// See the module.
#[derive(Default)]
pub(crate) struct Logins {
    counts: Mutex<BTreeMap<Door, (u64, u64)>>,
    /// By address and user.
    guesses: Mutex<HashMap<u64, Guesses>>,
    hasher: RandomState,
}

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

    /// Counts start at zero, and everybody may try again.
    pub(crate) fn reset(&self) {
        self.counts.lock().clear();
        self.guesses.lock().clear();
    }
}

/// A login under way. Unless it passes it is a wrong guess, also where the client does not wait to
/// be told: a right password that is remembered would have been answered at once.
pub(crate) struct Trial<'a> {
    node: &'a Node,
    door: Door,
    user: Name,
    from: IpAddr,
    /// `None` of a token, which is not guessed, and of which many expire at once.
    who: Option<u64>,
    password: u64,
    has_passed: bool,
}

impl<'a> Trial<'a> {
    pub(crate) fn begin(node: &'a Node, attempt: &Attempt<'_>) -> Self {
        let hasher = &node.logins.hasher;
        let is_limited = !attempt.user.is_empty()
            && !is_token(attempt.password.reveal())
            && node.settings.login_failures_max > 0;
        Self {
            node,
            door: attempt.door,
            user: Name::cut(attempt.user),
            from: attempt.from,
            who: is_limited.then(|| hasher.hash_one((lane_of(attempt.from), folded(attempt.user)))),
            password: hasher.hash_one(attempt.password.reveal()),
            has_passed: false,
        }
    }

    /// Whether its address may still try that user.
    pub(crate) fn check(&self) -> Result<(), crate::LoginRefused> {
        let (node, all) = (self.node, self.node.logins.guesses.lock());
        let own = self
            .who
            .and_then(|who| all.get(&who))
            .filter(|own| own.until_ms > node.clock.now_ms());
        if own.is_some_and(|own| own.passwords.len() >= node.settings.login_failures_max) {
            return Err(crate::LoginRefused::Guessing);
        }
        Ok(())
    }

    /// The password was right; but many may have been tried at once.
    pub(crate) fn pass(mut self) -> Result<(), crate::LoginRefused> {
        self.check()?;
        self.has_passed = true;
        Ok(())
    }
}

impl Drop for Trial<'_> {
    fn drop(&mut self) {
        let Node {
            logins,
            settings,
            clock,
            ..
        } = self.node;
        logins.count(self.door, self.has_passed);
        self.node
            .events
            .raise_of_login(&self.user, self.from, self.door, self.has_passed);
        let Some(who) = self.who.filter(|_| !self.has_passed) else {
            return;
        };
        let (now_ms, mut all) = (clock.now_ms(), logins.guesses.lock());
        if all.len() >= GUESSERS_MAX {
            make_room(&mut all, now_ms);
        }
        let mut own =
            (all.remove(&who).filter(|own| own.until_ms > now_ms)).unwrap_or_else(|| Guesses {
                until_ms: now_ms + WINDOW_MS,
                passwords: Vec::new(),
            });
        if own.passwords.len() < settings.login_failures_max
            && !own.passwords.contains(&self.password)
        {
            own.passwords.push(self.password);
        }
        all.insert(who, own);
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
