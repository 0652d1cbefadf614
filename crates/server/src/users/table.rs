//! The users of one reading of the settings and the password file. It never changes: a reload
//! puts another in its place.

use std::collections::{BTreeMap, HashSet};

use menzil_model::Name;
use menzil_mqtt::ScramCredentials;

use super::hash::Memory;
use super::mosquitto::MosquittoHash;
use super::{PasswordHash, ScramKeys};
use crate::Secret;
use crate::access::Tags;
use crate::config::{Settings, User, read_lines};

/// See the module.
pub(super) struct UserTable {
    entries: BTreeMap<Vec<u8>, Entry>,
    pub(super) loopback_only: HashSet<Vec<u8>>,
    /// Taken in place of an unknown user's hash, so that both cost the same.
    nobody: PasswordHash,
    /// Somebody's, from which those of unknown users are made up: alike after a restart.
    any_scram: Option<ScramKeys>,
}

enum Entry {
    Guest,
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
        read_lines("mqtt_password_file", &settings.mqtt_password_file, |line| {
            import(line, &mut entries)
        })?;
        // Sessions belong to a user by its name, so no two may be cut to one.
        if entries.keys().any(|name| name.len() > Name::BYTES_MAX) {
            return Err("a user's name has more than 255 bytes: shorten it".to_owned());
        }
        if settings.guest {
            entries.entry(b"guest".to_vec()).or_insert(Entry::Guest);
        }
        Ok(Self {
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

    pub(super) fn is_guest(&self, user: &[u8]) -> bool {
        matches!(self.entries.get(user), Some(Entry::Guest))
    }

    pub(super) fn tags(&self, user: &[u8]) -> Tags {
        match self.entries.get(user) {
            Some(Entry::Guest) => Tags::from_iter(["administrator"]),
            Some(Entry::Own(user)) => user.tags.iter().collect(),
            Some(Entry::Imported(_)) | None => Tags::default(),
        }
    }

    pub(super) fn is_mqtt_only(&self, user: &[u8]) -> bool {
        matches!(
            self.entries.get(user),
            Some(
                Entry::Imported(_)
                    | Entry::Own(User {
                        mqtt_only: true,
                        ..
                    })
            )
        )
    }

    /// What is stored of that user's password, each way; `None` of an unknown one.
    pub(super) fn stored(&self, user: &[u8]) -> Option<[&[u8]; 2]> {
        Some(match self.entries.get(user)? {
            Entry::Guest => [&[], &[]],
            Entry::Imported(hash) => [hash.as_bytes(), &[]],
            Entry::Own(user) => {
                let keys = user.scram_sha_256.as_ref();
                [
                    user.password_hash.as_bytes(),
                    keys.map_or(&[], |keys| &keys.0.stored_key),
                ]
            }
        })
    }

    pub(super) fn matches(&self, user: &[u8], password: &Secret, memory: &mut Memory) -> bool {
        match self.entries.get(user) {
            Some(Entry::Own(user)) => user.password_hash.matches(password, memory),
            Some(Entry::Imported(hash)) if hash.matches(password, memory) => true,
            // Most imported hashes are quick, and a quick no would tell that the user is there.
            Some(Entry::Imported(_) | Entry::Guest) | None => {
                std::hint::black_box(self.nobody.matches(password, memory));
                false
            }
        }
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
            })) => keys.0.clone(),
            _ => made_up,
        })
    }
}

/// A line of mosquitto's password file.
fn import(line: &str, entries: &mut BTreeMap<Vec<u8>, Entry>) -> Result<(), String> {
    let read = line
        .split_once(':')
        .and_then(|(name, hash)| Some((name, MosquittoHash::read(hash)?)));
    let (name, hash) = read.ok_or(
        "this is not USER:HASH with a $6$, $7$ or $argon2id$ hash of bounded cost; \
         `mosquitto_passwd -U FILE` hashes plain passwords",
    )?;
    match entries.insert(name.into(), Entry::Imported(hash)) {
        None => Ok(()),
        Some(_) => Err(format!(
            "the user {name:?} stands above or in the settings too: leave one of them out"
        )),
    }
}

/// What an unknown user is checked against, of a password that was thrown away. It costs what
/// `menzil hash-password` makes cost; whether it matches is never asked.
const NOBODY: &str = "$argon2id$v=19$m=19456,t=2,p=1$3d0JyGTPYwr3tjgapM4p+A$SJoQBxEjDQn6tsoXeZ1NYdL3fbHA+6wu8iNJhRuNzsI";
