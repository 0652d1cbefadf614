//! The users from one reading of the settings and the files that they name.
//!
//! A user from a password file can log in only on the listeners that name this file. A *scope* is
//! the name of a listener with files of its own. All other listeners have the empty scope.
//!
//! Invariant: a table is immutable; a reload replaces it.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;

use menzil_base::config::{Settings, User};
use menzil_base::password::{PasswordHash, ScramKeys};
use menzil_model::Name;
use menzil_mqtt::ScramCredentials;

use super::files::{self, FileLogin, FileUser, NAME_TOO_LONG};
use super::{Account, GUEST};

/// The users that the settings and their files define.
pub struct UserTable {
    entries: BTreeMap<Vec<u8>, Entry>,
    /// For each scope, the number of its set of files: a password file and a dynamic security file.
    /// The set of the top-level settings has the number 0.
    file_set_by_scope: BTreeMap<Vec<u8>, usize>,
    /// Describes the entries of dynamic security files that are not applied.
    skipped_entries: Vec<String>,
    has_guest: bool,
    configured_names: Arc<BTreeSet<Name>>,
    pub(super) loopback_only: HashSet<Vec<u8>>,
    /// The hash checked for an unknown user, so that the check takes as long as for a real one.
    pub(super) unknown_user_hash: PasswordHash,
    /// The SCRAM keys of an arbitrary user. Fake credentials for unknown users are derived from
    /// them, so that the fakes stay the same after a restart.
    scram_template: Option<ScramKeys>,
}

enum Entry {
    Configured(User),
    /// A user from mosquitto's files.
    File(FileUser),
}

impl UserTable {
    /// Loads the users. An error names the file and the line.
    pub(super) fn load(settings: &Settings) -> Result<Self, String> {
        let listeners = settings.scoped_listeners()?;
        // Listeners that name the same files share one set.
        let mut file_sets = vec![settings];
        let mut file_set_by_scope = BTreeMap::new();
        for listener in &listeners {
            let scoped = &listener.settings;
            let existing_number = file_sets.iter().position(|other| {
                other.mqtt_password_file == scoped.mqtt_password_file
                    && other.mqtt_dynamic_security_file == scoped.mqtt_dynamic_security_file
            });
            let number = existing_number.unwrap_or(file_sets.len());
            if existing_number.is_none() {
                file_sets.push(scoped);
            }
            file_set_by_scope.insert(listener.scope.clone().into_bytes(), number);
        }

        let mut skipped_entries = Vec::new();
        let entries = load_entries(settings, file_sets, &mut skipped_entries)?;

        let names = settings
            .users
            .keys()
            .map(|name| Name::truncated_from(name.as_bytes()));
        Ok(Self {
            configured_names: Arc::new(names.collect()),
            has_guest: settings.guest,
            entries,
            file_set_by_scope,
            skipped_entries,
            loopback_only: settings
                .loopback_users
                .iter()
                .map(|name| name.clone().into_bytes())
                .collect(),
            unknown_user_hash: PasswordHash::try_from(UNKNOWN_USER_HASH.to_owned())?,
            scram_template: settings
                .users
                .values()
                .find_map(|user| user.scram_sha_256.clone()),
        })
    }

    /// Returns the names of the users in the settings themselves. Users from Mosquitto's files are
    /// left out, because they cannot use queues.
    pub(crate) fn configured_names(&self) -> Arc<BTreeSet<Name>> {
        Arc::clone(&self.configured_names)
    }

    /// Whether the settings or their files define this user.
    pub(crate) fn contains(&self, user: &[u8]) -> bool {
        self.entries.contains_key(user)
    }

    /// Whether the settings override the catalog for this user: either they define the user, or the
    /// user is `guest` and they disable it.
    pub(crate) fn overrides_catalog(&self, user: &[u8]) -> bool {
        self.contains(user) || (!self.has_guest && user == GUEST.as_bytes())
    }

    pub(super) fn account(&self, user: &[u8]) -> Option<Account<'_>> {
        Some(match self.entries.get(user)? {
            Entry::Configured(user) => Account::Settings(user),
            Entry::File(user) => Account::PasswordFile(user),
        })
    }

    /// Whether the files of any listener define this user.
    pub fn is_file_user(&self, user: &[u8]) -> bool {
        matches!(self.entries.get(user), Some(Entry::File(_)))
    }

    /// Whether the files of any listener define a user.
    pub(crate) fn has_file_users(&self) -> bool {
        let is_from_file = |entry: &Entry| matches!(entry, Entry::File(_));
        self.entries.values().any(is_from_file)
    }

    /// The number of users whose line in a password file is invalid.
    #[doc(hidden)]
    pub fn unusable_hash_count(&self) -> usize {
        let is_unusable =
            |entry: &&Entry| matches!(entry, Entry::File(user) if user.has_unusable_hash());
        self.entries.values().filter(is_unusable).count()
    }

    /// Describes the entries of dynamic security files that are not applied.
    #[doc(hidden)]
    pub fn skipped_entries(&self) -> &[String] {
        &self.skipped_entries
    }

    /// Whether only the files of other listeners define this user.
    pub fn is_other_listener_user(&self, user: &[u8], scope: &[u8]) -> bool {
        self.is_file_user(user) && self.login(user, scope).is_none()
    }

    /// Whether the name stands for different users in the two scopes. Users count as different if
    /// their password hashes differ.
    pub fn has_name_conflict(&self, user: &[u8], scopes: [&[u8]; 2]) -> bool {
        match scopes.map(|scope| self.login(user, scope)) {
            [Some(first), Some(second)] => first.hash() != second.hash(),
            _ => false,
        }
    }

    /// Why the listener's files refuse an authenticated user, at CONNECT and in a review of its
    /// session.
    pub fn refusal_reason(
        &self,
        user: &[u8],
        scope: &[u8],
        client_id: &[u8],
    ) -> Option<&'static str> {
        if self.is_other_listener_user(user, scope) {
            return Some("the user is only in the files of other listeners");
        }
        let login = self.login(user, scope)?;
        if login.is_disabled {
            return Some("the client is disabled in the dynamic security file");
        }
        if let Some(required) = &login.client_id
            && required.as_bytes() != client_id
        {
            return Some("the dynamic security file gives this user another client identifier");
        }
        None
    }

    pub(super) fn login(&self, user: &[u8], scope: &[u8]) -> Option<&FileLogin> {
        match self.entries.get(user)? {
            Entry::Configured(_) => None,
            Entry::File(user) => {
                user.login(self.file_set_by_scope.get(scope).copied().unwrap_or(0))
            }
        }
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &[u8]> {
        self.entries.keys().map(Vec::as_slice)
    }

    pub(super) fn has_scram(&self) -> bool {
        self.scram_template.is_some()
    }

    /// The user's SCRAM credentials, or fake ones that no password matches. `None` if no user has
    /// any.
    pub(super) fn scram_credentials(&self, user: &[u8]) -> Option<ScramCredentials> {
        let ScramKeys(template) = self.scram_template.as_ref()?;
        // Compute them for every user, so that known and unknown users take the same time.
        let fake =
            ScramCredentials::for_unknown_user(&template.server_key, user, template.iterations);
        Some(match self.entries.get(user) {
            Some(Entry::Configured(User {
                scram_sha_256: Some(keys),
                ..
            })) => ScramCredentials {
                salt: keys.0.salt.clone(),
                iterations: keys.0.iterations,
                stored_key: keys.0.stored_key,
                server_key: keys.0.server_key,
            },
            _ => fake,
        })
    }
}

/// Collects the users of the settings and of each set of files, by name.
fn load_entries(
    settings: &Settings,
    file_sets: Vec<&Settings>,
    skipped: &mut Vec<String>,
) -> Result<BTreeMap<Vec<u8>, Entry>, String> {
    let mut file_users = BTreeMap::<_, FileUser>::new();
    for (number, file_set) in file_sets.into_iter().enumerate() {
        for (name, login) in files::read(settings, file_set, skipped)? {
            file_users.entry(name).or_default().add(number, login);
        }
    }

    let mut entries = BTreeMap::new();
    for (name, user) in &settings.users {
        entries.insert(name.clone().into_bytes(), Entry::Configured(user.clone()));
    }

    for (name, user) in file_users {
        entries.insert(name, Entry::File(user));
    }
    // Sessions are owned by user name, so two names must not be truncated to the same one.
    if entries.keys().any(|name| name.len() > Name::BYTES_MAX) {
        return Err(NAME_TOO_LONG.to_owned());
    }
    Ok(entries)
}

/// The hash that unknown users are checked against; its password was discarded. It costs as much as
/// one from `menzil hash-password`, and the result is ignored.
const UNKNOWN_USER_HASH: &str = "$argon2id$v=19$m=19456,t=2,p=1$3d0JyGTPYwr3tjgapM4p+A$SJoQBxEjDQn6tsoXeZ1NYdL3fbHA+6wu8iNJhRuNzsI";
