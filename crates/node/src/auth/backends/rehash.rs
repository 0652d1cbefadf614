//! The queue for `password_rehash`. It is filled at login, the only time a password is known.
//!
//! Invariant: no login waits for a rehash. If the queue is full, a later login tries again.

use std::collections::BTreeMap;

use menzil_base::Secret;
use menzil_base::config::Settings;
use menzil_base::password::Hashing;
use menzil_model::Name;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::auth::access::Identity;
use crate::auth::users::{Account, PasswordFingerprint, Users};

/// Passwords that wait to be hashed again. No login waits for that.
pub(crate) struct RehashQueue {
    /// The algorithm for the new hashes. It is `None` unless `password_rehash` is set.
    hashing: Option<Hashing>,
    /// Each user's password, with the fingerprint of the stored hash at login.
    pub(crate) waiting: Mutex<BTreeMap<Name, (Secret, Option<PasswordFingerprint>)>>,
    pub(crate) password_added: Notify,
}

impl RehashQueue {
    pub(super) fn new(settings: &Settings) -> Self {
        Self {
            hashing: settings
                .password_rehash
                .then_some(settings.password_hashing),
            waiting: Mutex::default(),
            password_added: Notify::new(),
        }
    }

    /// Queues the password of a successful login, if its stored hash uses another algorithm.
    pub(super) fn push_if_outdated(&self, users: &Users, identity: &Identity, password: &Secret) {
        let Some(hashing) = self.hashing else { return };
        let name = identity.name.as_bytes();
        let needs_rehash = users.with_directory(|directory| match directory.account(name) {
            Some(Account::Catalog(user)) => user.password.hashing() != hashing,
            _ => false,
        });
        let mut waiting = self.waiting.lock();
        if needs_rehash && waiting.len() < WAITING_MAX {
            waiting.insert(
                identity.name.clone(),
                (password.clone(), identity.password_fingerprint),
            );
            self.password_added.notify_one();
        }
    }
}

const WAITING_MAX: usize = 128;
