//! The users from one reading of the settings and the password file.
//!
//! Invariant: a table is immutable; a reload replaces it.

use std::collections::{BTreeMap, HashSet};

use menzil_base::config::{Settings, User};
use menzil_base::lines::{Place, invisible_character, read_lines};
use menzil_base::password::MosquittoHash;
use menzil_base::password::{PasswordHash, ScramKeys};
use menzil_model::Name;
use menzil_mqtt::ScramCredentials;

use super::{Account, GUEST};

/// The users that the settings and the password file define.
pub struct UserTable {
    entries: BTreeMap<Vec<u8>, Entry>,
    has_guest: bool,
    pub(super) loopback_only: HashSet<Vec<u8>>,
    /// The hash checked for an unknown user, so that the check takes as long as for a real one.
    pub(super) nobody: PasswordHash,
    /// Any user's SCRAM keys, from which those of unknown users are derived, so that they stay the
    /// same after a restart.
    any_scram: Option<ScramKeys>,
}

enum Entry {
    Own(User),
    /// A user from the Mosquitto password file.
    Imported(MosquittoHash),
}

impl UserTable {
    /// Loads the users. An error names the file and the line.
    pub(super) fn load(settings: &Settings) -> Result<Self, String> {
        let own = settings.users.iter();
        let mut entries: BTreeMap<Vec<u8>, Entry> = own
            .map(|(name, user)| (name.clone().into_bytes(), Entry::Own(user.clone())))
            .collect();
        read_lines(
            "mqtt_password_file",
            &settings.mqtt_password_file,
            |line, place| import(line, place, &mut entries),
        )?;
        // Sessions are owned by user name, so two names must not be truncated to the same one.
        if entries.keys().any(|name| name.len() > Name::BYTES_MAX) {
            return Err(NAME_TOO_LONG.to_owned());
        }
        Ok(Self {
            has_guest: settings.guest,
            entries,
            loopback_only: settings
                .loopback_users
                .iter()
                .map(|name| name.clone().into_bytes())
                .collect(),
            nobody: PasswordHash::try_from(NOBODY.to_owned())?,
            any_scram: settings
                .users
                .values()
                .find_map(|user| user.scram_sha_256.clone()),
        })
    }

    /// Whether the settings define this user, or rule out that it exists.
    pub(crate) fn decides(&self, user: &[u8]) -> bool {
        self.entries.contains_key(user) || !self.has_guest && user == GUEST.as_bytes()
    }

    pub(super) fn account(&self, user: &[u8]) -> Option<Account<'_>> {
        Some(match self.entries.get(user)? {
            Entry::Own(user) => Account::Settings(user),
            Entry::Imported(hash) => Account::PasswordFile(hash),
        })
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &[u8]> {
        self.entries.keys().map(Vec::as_slice)
    }

    pub(super) fn has_scram(&self) -> bool {
        self.any_scram.is_some()
    }

    /// The user's SCRAM credentials, or fake ones that no password matches. `None` if no user has
    /// any.
    pub(super) fn scram(&self, user: &[u8]) -> Option<ScramCredentials> {
        let ScramKeys(any) = self.any_scram.as_ref()?;
        // Compute them for every user, so that known and unknown users take the same time.
        let made_up = ScramCredentials::for_unknown_user(&any.server_key, user, any.iterations);
        Some(match self.entries.get(user) {
            Some(Entry::Own(User {
                scram_sha_256: Some(keys),
                ..
            })) => ScramCredentials {
                salt: keys.0.salt.clone(),
                iterations: keys.0.iterations,
                stored_key: keys.0.stored_key,
                server_key: keys.0.server_key,
            },
            _ => made_up,
        })
    }
}

/// Adds a line of mosquitto's password file, which ignores anything after a second colon.
fn import(
    line: &str,
    place: Place<'_>,
    entries: &mut BTreeMap<Vec<u8>, Entry>,
) -> Result<(), String> {
    let mut fields = line.split(':').map(str::trim_ascii);
    let (Some(name), Some(hash)) = (fields.next(), fields.next()) else {
        place.warn(
            "the line is ignored, because it has no colon: write USER:HASH",
            &[],
        );
        return Ok(());
    };
    if let Some(character) = invisible_character(hash) {
        return Err(format!(
            "the hash has the invisible character {character}: delete it"
        ));
    }
    let hash = MosquittoHash::read(hash)
        .filter(|_| !name.is_empty())
        .ok_or(
            "expected USER:HASH with a $6$, $7$ or $argon2id$ hash within the cost limits; \
         `mosquitto_passwd -U FILE` hashes plain passwords",
        )?;
    if name.len() > Name::BYTES_MAX {
        return Err(NAME_TOO_LONG.to_owned());
    }
    if let Some(character) = invisible_character(name) {
        let message = "the user name has an invisible character, which clients must send too";
        place.warn(message, &[("character", &character)]);
    }
    match entries.insert(name.into(), Entry::Imported(hash)) {
        None => Ok(()),
        Some(_) => Err(format!(
            "the user {name:?} is already defined in this file or in the settings: remove one \
             definition"
        )),
    }
}

const NAME_TOO_LONG: &str = "a user name is longer than 255 bytes: shorten it";

/// The hash that unknown users are checked against; its password was discarded. It costs as much as
/// one from `menzil hash-password`, and the result is ignored.
const NOBODY: &str = "$argon2id$v=19$m=19456,t=2,p=1$3d0JyGTPYwr3tjgapM4p+A$SJoQBxEjDQn6tsoXeZ1NYdL3fbHA+6wu8iNJhRuNzsI";
