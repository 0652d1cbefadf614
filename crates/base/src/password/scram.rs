//! The stored SCRAM-SHA-256 keys of a password. Invariant: they use at least 4096 iterations.

use base64ct::{Base64, Encoding as _};
use menzil_mqtt::ScramCredentials;
use serde::{Deserialize, Serialize};

use crate::Secret;

/// SCRAM keys in the format of RFC 5803 §2: `SCRAM-SHA-256$ITERATIONS:SALT$STORED_KEY:SERVER_KEY`.
/// `Debug` hides them; serialisation shows them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ScramKeys(#[doc(hidden)] pub ScramCredentials);

impl ScramKeys {
    /// Derives the keys of a password with a fresh salt.
    pub fn of(password: &Secret) -> Result<Self, String> {
        let mut salt = [0; 16];
        getrandom::fill(&mut salt)
            .map_err(|error| format!("cannot generate random bytes: {error}"))?;
        Ok(Self(ScramCredentials::derive(
            password.reveal(),
            &salt,
            ITERATIONS,
        )))
    }

    fn read(text: &str) -> Option<Self> {
        let (terms, keys) = text.strip_prefix(PREFIX)?.split_once('$')?;
        let ((iterations, salt), (stored, server)) =
            (terms.split_once(':')?, keys.split_once(':')?);
        let key = |text| Base64::decode_vec(text).ok()?.try_into().ok();
        Some(Self(ScramCredentials {
            salt: Base64::decode_vec(salt).ok()?,
            iterations: iterations
                .parse()
                .ok()
                .filter(|count| *count >= ITERATIONS)?,
            stored_key: key(stored)?,
            server_key: key(server)?,
        }))
    }
}

impl TryFrom<String> for ScramKeys {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        Self::read(&text).ok_or_else(|| {
            format!(
                "expected {PREFIX}ITERATIONS:SALT$KEY:KEY with at least {ITERATIONS} iterations: \
                 generate one with `menzil hash-password --scram`"
            )
        })
    }
}

impl From<ScramKeys> for String {
    fn from(ScramKeys(keys): ScramKeys) -> Self {
        let [salt, stored, server] =
            [&keys.salt[..], &keys.stored_key, &keys.server_key].map(Base64::encode_string);
        format!("{PREFIX}{}:{salt}${stored}:{server}", keys.iterations)
    }
}

const PREFIX: &str = "SCRAM-SHA-256$";
/// The least of RFC 7677 §4: it is the client that does them, and it may be a small device.
const ITERATIONS: u32 = 4096;
