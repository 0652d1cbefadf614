//! Password authentication of the node's own users.
//!
//! A bounded number of checks run at once, in fair order and off the connection tasks. A keyed
//! in-memory cache of successful logins keeps reconnect storms cheap.
//! Users are defined in the settings, in password files, or in the *catalog*, which stores the
//! definitions that are made at run time.
//!
//! Invariant: a wrong password and an unknown user cost the same work and get the same answer.

mod checks;
mod directory;
mod fair_queue;
mod files;
mod table;
mod tags;

use std::collections::HashSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use blake2::Blake2bMac512;
use blake2::digest::{FixedOutput, KeyInit, Update};
use menzil_base::Secret;
use menzil_base::config::{Protocol, Settings};
use menzil_base::host::is_loopback;
use menzil_base::login::Attempt;
use menzil_base::login::LoginRefused;
use menzil_base::password::HashMemory;
use menzil_mqtt::ScramCredentials;
use parking_lot::Mutex;

pub use checks::address_group;
pub use directory::{Account, UserDirectory};
pub use table::UserTable;
pub use tags::{Tag, Tags};

use checks::PasswordCheckQueue;

use crate::auth::topic_rules::TopicAccess;
use crate::metadata::catalog::CatalogStore;

/// The name and password of a new node's default user.
pub const GUEST: &str = "guest";

/// The node's own users, and a cache of verified logins.
pub struct Users {
    table: Arc<Mutex<Arc<UserTable>>>,
    /// The catalog, which holds the users that were created at run time. They are available only
    /// after the catalog has been recovered from disk.
    pub catalog: Arc<CatalogStore>,
    /// The topic rules, which restrict the users' access to MQTT messages in addition to the
    /// catalog.
    #[doc(hidden)]
    pub topic_access: Arc<TopicAccess>,
    /// The digests of the logins that have succeeded.
    verified: Mutex<HashSet<LoginDigest>>,
    cache_key: [u8; 64],
    checks: Arc<PasswordCheckQueue>,
    /// The most logins that are cached; beyond it the cache is cleared.
    verified_max: usize,
    /// How long a login waits for its check.
    wait_max: Duration,
}

/// A fingerprint of a user's stored password, which changes when the password does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PasswordFingerprint([u8; 8]);

impl PasswordFingerprint {
    /// Stands for a password that the user no longer has.
    pub(crate) const OUTDATED: Self = Self([0; 8]);
}

/// A keyed digest of user, stored hash and password.
type LoginDigest = [u8; 64];

/// Separates the scope from the user name, which a password check receives as one string. A scope
/// is the name of a listener with its own password files, and never has this byte.
const SCOPE_SEPARATOR: u8 = b'/';

/// The minimum size of the login cache, however low `connections_max` is.
const LOGIN_CACHE_SIZE_MIN: usize = 10_000;

/// A login waits for its check this many times `handshake_timeout_seconds`.
const CHECK_TIMEOUT_FACTOR: u64 = 6;

impl Users {
    /// Loads the users that the settings define.
    pub fn new(settings: &Settings) -> Result<Self, String> {
        let mut cache_key = [0; 64];
        getrandom::fill(&mut cache_key)
            .map_err(|error| format!("cannot generate random bytes: {error}"))?;
        let table = Arc::new(Mutex::new(Arc::new(UserTable::load(settings)?)));
        let catalog = Arc::<CatalogStore>::default();
        let shared_table = Arc::clone(&table);
        let shared_catalog = Arc::clone(&catalog);
        let verify_password =
            move |scoped_user: &[u8], password: &Secret, memory: &mut HashMemory| {
                let mut parts = scoped_user.splitn(2, |byte| *byte == SCOPE_SEPARATOR);
                let scope = parts.next().unwrap_or_default();
                let user = parts.next().unwrap_or_default();
                let table = Arc::clone(&shared_table.lock());
                let catalog = shared_catalog.read();
                let directory = UserDirectory {
                    table: &table,
                    catalog: &catalog,
                };
                directory.is_password_correct(user, scope, password, memory)
            };
        Ok(Self {
            table,
            catalog,
            topic_access: Arc::new(TopicAccess::new(settings)),
            verified: Mutex::default(),
            cache_key,
            checks: Arc::new(PasswordCheckQueue::new(
                settings.password_checks_max,
                Box::new(verify_password),
            )),
            verified_max: LOGIN_CACHE_SIZE_MIN.max(settings.connections_max.saturating_mul(2)),
            wait_max: Duration::from_secs(
                settings
                    .handshake_timeout_seconds
                    .saturating_mul(CHECK_TIMEOUT_FACTOR),
            ),
        })
    }

    /// Replaces the users from the settings. On an error, the previous ones remain.
    pub fn reload(&self, settings: &Settings) -> Result<(), String> {
        let table = Arc::new(UserTable::load(settings)?);
        *self.table.lock() = table;
        self.verified.lock().clear();
        Ok(())
    }

    /// Calls `inspect` with a consistent view of all users.
    pub fn with_directory<T>(&self, inspect: impl FnOnce(UserDirectory<'_>) -> T) -> T {
        inspect(UserDirectory {
            table: &self.table(),
            catalog: &self.catalog.read(),
        })
    }

    /// The users from the settings.
    pub fn table(&self) -> Arc<UserTable> {
        Arc::clone(&self.table.lock())
    }

    /// Checks a user's password and source address. Waits if many checks are pending; dropping the
    /// future cancels the wait.
    pub async fn login(
        &self,
        user: &[u8],
        password: Secret,
        from: IpAddr,
    ) -> Result<(), LoginRefused> {
        self.verify(Attempt {
            user,
            password,
            from,
            protocol: Protocol::Amqp,
        })
        .await
    }

    /// Checks a password like [`Users::login`], but queues the check under the attempt's protocol.
    /// The scope is empty, so no listener's own files are used.
    pub(crate) async fn verify(&self, attempt: Attempt<'_>) -> Result<(), LoginRefused> {
        self.verify_in(attempt, &[]).await
    }

    /// Checks a password against the files of the listener named `scope`; see [`UserTable`].
    pub async fn verify_in(&self, attempt: Attempt<'_>, scope: &[u8]) -> Result<(), LoginRefused> {
        let Attempt { user, from, .. } = attempt;
        let digest = self.login_digest(user, scope, &attempt.password);
        let is_guest = self
            .with_directory(|directory| matches!(directory.account(user), Some(Account::Guest)));
        let is_correct = if is_guest {
            // The default password is public, so it needs no slow hash.
            self.login_digest(user, scope, &Secret::new("guest")) == digest
        } else {
            let is_cached = self.verified.lock().contains(&digest);
            is_cached || self.check_password_hash(digest, attempt, scope).await?
        };
        if !is_correct {
            return Err(LoginRefused::Credentials);
        }
        self.check_source_address(user, from)
    }

    /// A fingerprint of the user's stored password, or `None` for an unknown user.
    pub fn password_fingerprint(&self, user: &[u8]) -> Option<PasswordFingerprint> {
        // With an empty scope and password, the digest depends only on the stored account.
        let digest = self.login_digest(user, &[], &Secret::new(""));
        if self.with_directory(|directory| directory.account(user).is_none()) {
            return None;
        }
        digest.first_chunk().copied().map(PasswordFingerprint)
    }

    /// Checks that a client may stay connected after its user has changed. As in RabbitMQ,
    /// changing the password of a catalog user through the API disconnects nobody.
    pub fn still_holds(
        &self,
        user: &[u8],
        fingerprint_at_login: PasswordFingerprint,
        from: IpAddr,
    ) -> Result<(), LoginRefused> {
        let is_catalog_user = self.with_directory(|directory| {
            matches!(directory.account(user), Some(Account::Catalog(_)))
        });
        if !is_catalog_user && self.password_fingerprint(user) != Some(fingerprint_at_login) {
            return Err(LoginRefused::Credentials);
        }
        self.check_source_address(user, from)
    }

    /// Whether any user has SCRAM keys.
    pub fn has_scram(&self) -> bool {
        self.table().has_scram()
    }

    /// The user's SCRAM credentials. An unknown user gets credentials that no proof matches.
    pub fn scram(&self, user: &[u8]) -> Option<ScramCredentials> {
        self.table().scram_credentials(user)
    }

    /// Whether the user may log in only over MQTT.
    pub(crate) fn is_mqtt_only(&self, user: &[u8]) -> bool {
        self.with_directory(|directory| directory.account(user).is_some_and(Account::is_mqtt_only))
    }

    /// The user's tags; empty for an unknown user.
    pub(crate) fn tags(&self, user: &[u8]) -> Tags {
        self.with_directory(|directory| {
            directory
                .account(user)
                .into_iter()
                .flat_map(Account::tags)
                .collect()
        })
    }

    /// Checks that the user may connect from the address `from`.
    pub(crate) fn check_source_address(
        &self,
        user: &[u8],
        from: IpAddr,
    ) -> Result<(), LoginRefused> {
        if self.table().loopback_only.contains(user) && !is_loopback(from) {
            return Err(LoginRefused::NotLoopback);
        }
        Ok(())
    }

    /// Queues the slow check of the password hash, and returns whether the password is correct.
    async fn check_password_hash(
        &self,
        digest: LoginDigest,
        attempt: Attempt<'_>,
        scope: &[u8],
    ) -> Result<bool, LoginRefused> {
        let scoped_user = [scope, &[SCOPE_SEPARATOR], attempt.user].concat();
        let attempt = Attempt {
            user: &scoped_user,
            ..attempt
        };

        let answer = tokio::time::timeout(self.wait_max, self.checks.verify(digest, attempt)).await;
        let Ok(Some(is_correct)) = answer else {
            return Err(LoginRefused::Busy);
        };
        if !is_correct {
            return Ok(false);
        }

        let mut verified = self.verified.lock();
        if verified.len() >= self.verified_max {
            verified.clear();
        }
        verified.insert(digest);
        Ok(true)
    }

    /// The cache key of a login. It needs this process's secret key, so the timing of a cache
    /// lookup reveals nothing about the password.
    fn login_digest(&self, user: &[u8], scope: &[u8], password: &Secret) -> LoginDigest {
        let table = &*self.table();
        let catalog = &*self.catalog.read();
        let account = UserDirectory { table, catalog }.account(user);
        let [hash, keys] = account.map_or_default(Account::fingerprint_input);
        let Ok(mut mac) = Blake2bMac512::new_from_slice(&self.cache_key) else {
            // Unreachable: the key has the length that the type requires.
            return [0; 64];
        };
        for part in [user, scope, hash, keys, password.reveal()] {
            mac.update(&(part.len() as u64).to_le_bytes());
            mac.update(part);
        }
        mac.finalize_fixed().into()
    }
}

impl Account<'_> {
    /// Returns a digest of the stored password hash. Unlike [`Users::password_fingerprint`], it is
    /// the same on all nodes. It does not help to guess the password, because that needs the salt.
    pub(crate) fn password_digest(self) -> u64 {
        let digest =
            ring::digest::digest(&ring::digest::SHA256, &self.fingerprint_input().concat());
        digest
            .as_ref()
            .first_chunk()
            .map_or(0, |first| u64::from_be_bytes(*first))
    }
}

#[cfg(test)]
mod tests {
    use menzil_base::password::PasswordHash;

    use super::*;
    use menzil_base::config::User;

    const HERE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);
    const AWAY: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1));

    fn users(guest: bool) -> Arc<Users> {
        let mut settings = Settings {
            guest,
            ..Settings::default()
        };
        let password_hash = PasswordHash::of(&Secret::new("pw")).unwrap();
        settings.users.insert(
            "ada".to_owned(),
            User {
                password_hash,
                scram_sha_256: None,
                mqtt_only: false,
                tags: vec![],
            },
        );
        Arc::new(Users::new(&settings).unwrap())
    }

    async fn login(
        users: &Arc<Users>,
        user: &str,
        password: &str,
        from: IpAddr,
    ) -> Result<(), LoginRefused> {
        users
            .login(user.as_bytes(), Secret::new(password), from)
            .await
    }

    #[tokio::test]
    async fn the_correct_password_is_accepted_repeatedly_from_any_address() {
        let users = users(true);
        assert_eq!(login(&users, "ada", "pw", AWAY).await, Ok(()));
        assert_eq!(users.verified.lock().len(), 1);
        assert_eq!(login(&users, "ada", "pw", AWAY).await, Ok(()));
        assert_eq!(users.verified.lock().len(), 1);
    }

    #[tokio::test]
    async fn wrong_passwords_and_unknown_users_are_refused_alike_and_not_remembered() {
        let users = users(true);
        for (user, password) in [("ada", "PW"), ("ada", ""), ("bob", "pw"), ("", "")] {
            let refused = login(&users, user, password, HERE).await;
            assert_eq!(refused, Err(LoginRefused::Credentials), "{user} {password}");
        }
        assert!(users.verified.lock().is_empty());
    }

    #[tokio::test]
    async fn guest_is_limited_to_loopback_and_can_be_disabled() {
        let with = users(true);
        assert_eq!(login(&with, "guest", "guest", HERE).await, Ok(()));
        let mapped = "::ffff:127.0.0.1".parse().unwrap();
        assert_eq!(login(&with, "guest", "guest", mapped).await, Ok(()));
        assert_eq!(
            login(&with, "guest", "guest", AWAY).await,
            Err(LoginRefused::NotLoopback)
        );
        assert_eq!(
            login(&with, "guest", "other", AWAY).await,
            Err(LoginRefused::Credentials)
        );
        let without = users(false);
        assert_eq!(
            login(&without, "guest", "guest", HERE).await,
            Err(LoginRefused::Credentials)
        );
    }
}
