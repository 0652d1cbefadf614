//! The stored SCRAM-SHA-256 keys of a password. Invariant: they use at least 4096 iterations.

use std::num::NonZeroU32;

use base64ct::{Base64, Encoding as _};
use ring::{hmac, pbkdf2};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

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
        Ok(Self(ScramCredentials::derive(password.reveal(), &salt)))
    }

    fn parse(text: &str) -> Option<Self> {
        let (parameters, keys) = text.strip_prefix(PREFIX)?.split_once('$')?;
        let (iterations, salt) = parameters.split_once(':')?;
        let (stored, server) = keys.split_once(':')?;
        let key = |text| Base64::decode_vec(text).ok()?.try_into().ok();
        Some(Self(ScramCredentials {
            salt: Base64::decode_vec(salt).ok()?,
            iterations: iterations
                .parse()
                .ok()
                .filter(|count| *count >= ITERATIONS.get())?,
            stored_key: key(stored)?,
            server_key: key(server)?,
        }))
    }
}

impl TryFrom<String> for ScramKeys {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        Self::parse(&text).ok_or_else(|| {
            format!(
                "expected {PREFIX}ITERATIONS:SALT$KEY:KEY with at least {ITERATIONS} iterations: \
                 generate one with `menzil hash-password --scram`"
            )
        })
    }
}

impl From<ScramKeys> for String {
    fn from(ScramKeys(keys): ScramKeys) -> Self {
        let salt = Base64::encode_string(&keys.salt);
        let stored = Base64::encode_string(&keys.stored_key);
        let server = Base64::encode_string(&keys.server_key);
        format!("{PREFIX}{}:{salt}${stored}:{server}", keys.iterations)
    }
}

/// The fields of [`ScramKeys`].
#[derive(Clone, PartialEq, Eq)]
pub struct ScramCredentials {
    pub salt: Vec<u8>,
    pub iterations: u32,
    pub stored_key: [u8; 32],
    pub server_key: [u8; 32],
}

impl ScramCredentials {
    /// Derives the keys as in RFC 5802 §3.
    fn derive(password: &[u8], salt: &[u8]) -> Self {
        let mut salted = [0; 32];
        pbkdf2::derive(
            pbkdf2::PBKDF2_HMAC_SHA256,
            ITERATIONS,
            salt,
            password,
            &mut salted,
        );
        let salted = hmac::Key::new(hmac::HMAC_SHA256, &salted);
        let mut server_key = [0; 32];
        server_key.copy_from_slice(hmac::sign(&salted, b"Server Key").as_ref());
        Self {
            salt: salt.to_vec(),
            iterations: ITERATIONS.get(),
            stored_key: Sha256::digest(hmac::sign(&salted, b"Client Key")).into(),
            server_key,
        }
    }
}

impl std::fmt::Debug for ScramCredentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ScramCredentials")
    }
}

const PREFIX: &str = "SCRAM-SHA-256$";
/// The number of PBKDF2 iterations. It is the minimum of RFC 7677 §4, because the client, which may
/// be a small device, must perform them to log in.
const ITERATIONS: NonZeroU32 = NonZeroU32::new(4096).unwrap();

#[cfg(test)]
mod tests {
    use super::*;

    /// The password and salt are those of RFC 7677 §3.
    #[test]
    fn keys_are_derived_as_in_the_standard() {
        let salt = Base64::decode_vec("W22ZaJ0SNY7soEsUEjb6gQ==").unwrap();
        assert_eq!(
            String::from(ScramKeys(ScramCredentials::derive(b"pencil", &salt))),
            "SCRAM-SHA-256$4096:W22ZaJ0SNY7soEsUEjb6gQ==$\
             WG5d8oPm3OtcPnkdi4Uo7BkeZkBFzpcXkuLmtbsT4qY=:\
             wfPLwcE6nTWhTAmQ7tl2KeoiWGPlZqQxSrmfPwDl2dU="
        );
    }
}
