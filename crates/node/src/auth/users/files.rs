//! The users of mosquitto's password files and dynamic security files.

use std::collections::BTreeMap;

use menzil_base::config::Settings;
use menzil_base::dynamic_security::DynamicSecurity;
use menzil_base::lines::{LineLocation, find_invisible_character, read_decoded_lines};
use menzil_base::log;
use menzil_base::password::MosquittoHash;
use menzil_model::Name;

pub(super) const NAME_TOO_LONG: &str = "a user name is longer than 255 bytes: shorten it";

const INVALID_LINE: &str = "the user cannot log in: write USER:HASH with a $6$, $7$ or $argon2id$ \
                            hash within the cost limits; `mosquitto_passwd -U FILE` hashes plain passwords";

/// What the files of one listener say about a user.
#[derive(Default)]
pub(super) struct FileLogin {
    pub(super) password: Option<MosquittoHash>,
    /// The only client identifier that the user may have.
    pub(super) client_id: Option<String>,
    pub(super) is_disabled: bool,
    /// Whether the user's line in the password file is invalid.
    has_unusable_hash: bool,
}

/// A user name that the files of some listeners define.
#[derive(Default)]
pub struct FileUser {
    /// The user's logins, each with the index of the file set that defines it. A *file set* is a
    /// listener's password file and dynamic security file.
    logins: Vec<(usize, FileLogin)>,
    /// Bytes that change whenever a login does.
    pub(super) fingerprint_input: Vec<u8>,
}

impl FileUser {
    pub(super) fn add(&mut self, file_set: usize, login: FileLogin) {
        self.fingerprint_input.extend(file_set.to_le_bytes());
        self.fingerprint_input.extend(login.hash());
        self.fingerprint_input.push(login.is_disabled.into());
        self.fingerprint_input
            .extend(login.client_id.iter().flat_map(|id| id.bytes()));
        self.logins.push((file_set, login));
    }

    pub(super) fn has_unusable_hash(&self) -> bool {
        self.logins.iter().any(|(_, login)| login.has_unusable_hash)
    }

    pub(super) fn login(&self, file_set: usize) -> Option<&FileLogin> {
        let found = self.logins.iter().find(|(number, _)| *number == file_set);
        found.map(|(_, login)| login)
    }
}

impl FileLogin {
    pub(super) fn hash(&self) -> &[u8] {
        self.password.as_ref().map_or(&[], MosquittoHash::as_bytes)
    }
}

/// Reads the files that `listener` names. As in mosquitto, a password in the dynamic security file
/// takes precedence. An error names the file and the line or entry. The unusable entries of the
/// dynamic security file are added to `skipped`.
pub(super) fn read(
    node_settings: &Settings,
    listener: &Settings,
    skipped: &mut Vec<String>,
) -> Result<BTreeMap<Vec<u8>, FileLogin>, String> {
    let mut logins = BTreeMap::new();
    read_decoded_lines(
        "mqtt_password_file",
        &listener.mqtt_password_file,
        |line, location| match line {
            Ok(line) => add_line(line, location, node_settings, &mut logins),
            Err(reason) => {
                location.warn("the line is ignored", &[("why", &reason)]);
                Ok(())
            }
        },
    )?;
    let path = &listener.mqtt_dynamic_security_file;
    let security = DynamicSecurity::read(path)
        .map_err(|error| error.to_string())?
        .unwrap_or_default();
    for what in security.skipped {
        log::warn(
            "an entry of the dynamic security file is not applied",
            &[("file", &path.display()), ("what", &what)],
        );
        skipped.push(what);
    }
    for (name, client) in security.clients {
        let display_name = String::from_utf8_lossy(&name);
        if node_settings.users.contains_key(&*display_name) {
            return Err(format!(
                "{}: {}",
                path.display(),
                already_defined(&display_name)
            ));
        }
        let login: &mut FileLogin = logins.entry(name).or_default();
        *login = FileLogin {
            password: client.password.or_else(|| login.password.take()),
            client_id: client.client_id,
            is_disabled: client.is_disabled || client.is_unusable,
            has_unusable_hash: login.has_unusable_hash,
        };
    }
    Ok(logins)
}

fn already_defined(name: &str) -> String {
    format!(
        "the user {name:?} is already defined in the settings: remove one \
         definition"
    )
}

/// Adds a line of mosquitto's password file, which ignores anything after a second colon.
fn add_line(
    line: &str,
    location: LineLocation<'_>,
    node_settings: &Settings,
    logins: &mut BTreeMap<Vec<u8>, FileLogin>,
) -> Result<(), String> {
    let mut fields = line.split(':').map(str::trim_ascii);
    let (Some(name), Some(hash)) = (fields.next(), fields.next()) else {
        location.warn(
            "the line is ignored, because it has no colon: write USER:HASH",
            &[],
        );
        return Ok(());
    };
    if name.is_empty() || name.len() > Name::BYTES_MAX {
        location.warn(
            "the line is ignored: write a user name of 1 to 255 bytes",
            &[],
        );
        return Ok(());
    }
    // The user is defined even without a usable hash, so that nobody else can take the name.
    let password = if let Some(character) = find_invisible_character(hash) {
        let message =
            "the user cannot log in, because the hash has an invisible character: delete it";
        location.warn(message, &[("character", &character)]);
        None
    } else {
        let password = MosquittoHash::parse(hash);
        if password.is_none() {
            location.warn(INVALID_LINE, &[]);
        }
        password
    };
    if let Some(character) = find_invisible_character(name) {
        let message = "the user name has an invisible character, which clients must send too";
        location.warn(message, &[("character", &character)]);
    }

    if node_settings.users.contains_key(name) {
        return Err(already_defined(name));
    }
    let login = FileLogin {
        has_unusable_hash: password.is_none(),
        password,
        ..FileLogin::default()
    };
    if logins.insert(name.into(), login).is_some() {
        location.warn(
            "the user has an earlier line too, which is ignored: remove it",
            &[],
        );
    }
    Ok(())
}
