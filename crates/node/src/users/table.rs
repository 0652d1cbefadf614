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

/// See the module.
pub struct UserTable {
    entries: BTreeMap<Vec<u8>, Entry>,
    has_guest: bool,
    pub(super) loopback_only: HashSet<Vec<u8>>,
    /// Taken in place of an unknown user's hash, so that both cost the same.
    pub(super) nobody: PasswordHash,
    /// Somebody's, from which those of unknown users are made up: alike after a restart.
    any_scram: Option<ScramKeys>,
}

enum Entry {
    Own(User),
    /// Of the password file.
    Imported(MosquittoHash),
}

impl UserTable {
    /// An error names the file and its line.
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
        // Sessions belong to a user by its name, so no two may be cut to one.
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

    /// Whether it is for the settings to say what that user is, or that there is none.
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

    /// That user's, or some that no password fits; `None` where nobody has any.
    pub(super) fn scram(&self, user: &[u8]) -> Option<ScramCredentials> {
        let ScramKeys(any) = self.any_scram.as_ref()?;
        // For everybody, so that both take as long.
        let made_up = ScramCredentials::made_up(&any.server_key, user, any.iterations);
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

/// What an unknown user is checked against, of a password that was thrown away. It costs what
/// `menzil hash-password` makes cost; whether it matches is never asked.
const NOBODY: &str = "$argon2id$v=19$m=19456,t=2,p=1$3d0JyGTPYwr3tjgapM4p+A$SJoQBxEjDQn6tsoXeZ1NYdL3fbHA+6wu8iNJhRuNzsI";
