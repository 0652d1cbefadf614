//! A stored password hash, in the format that the HTTP API and definitions files use.
//!
//! ```text
//! password_hash := "" | base64(PHC string of argon2id) | base64(salt:4 ‖ digest(salt ‖ password))
//! ```
//!
//! The last form is RabbitMQ's; its length identifies the digest.

use std::fmt;

use base64ct::{Base64, Encoding as _};
use md5::Md5;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256, Sha512};

use super::PasswordHash;
use super::hash::HashMemory;
use crate::Secret;
use crate::entropy::entropy;

/// How passwords are hashed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Hashing {
    /// Argon2id, which is deliberately slow. RabbitMQ cannot verify these hashes.
    #[default]
    Argon2id,
    /// RabbitMQ's default.
    #[serde(
        alias = "rabbit_password_hashing_sha256",
        alias = "SHA256",
        alias = "SHA-256"
    )]
    Sha256,
    /// RabbitMQ's SHA-512 option.
    #[serde(
        alias = "rabbit_password_hashing_sha512",
        alias = "SHA512",
        alias = "SHA-512"
    )]
    Sha512,
    /// Used by RabbitMQ before 3.6.
    #[serde(alias = "rabbit_password_hashing_md5", alias = "MD5")]
    Md5,
}

impl Hashing {
    /// The name used in `hashing_algorithm`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Argon2id => "argon2id",
            Self::Sha256 => "rabbit_password_hashing_sha256",
            Self::Sha512 => "rabbit_password_hashing_sha512",
            Self::Md5 => "rabbit_password_hashing_md5",
        }
    }
}

/// A user's password hash. RabbitMQ's formats hold the salt followed by the digest.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum StoredPassword {
    /// The user has no password, but may log in with a certificate.
    None,
    Argon2id(PasswordHash),
    Sha256(Vec<u8>),
    Sha512(Vec<u8>),
    Md5(Vec<u8>),
}

impl StoredPassword {
    /// Hashes a password with a fresh salt. An empty password gives [`Self::None`]. Hashing may be
    /// slow, so do not call this from an async task.
    pub fn from_password(password: &Secret, hashing: Hashing) -> Result<Self, String> {
        let [a, b, c, d, ..] = entropy().to_le_bytes();
        let salt = [a, b, c, d];
        Ok(match hashing {
            _ if password.reveal().is_empty() => Self::None,
            Hashing::Argon2id => Self::Argon2id(PasswordHash::of(password)?),
            Hashing::Sha256 => Self::Sha256(salt_and_digest::<Sha256>(salt, password)),
            Hashing::Sha512 => Self::Sha512(salt_and_digest::<Sha512>(salt, password)),
            Hashing::Md5 => Self::Md5(salt_and_digest::<Md5>(salt, password)),
        })
    }

    /// Builds the hash from the field `password` or `password_hash`, of which at most one may be
    /// set. Hashing may be slow, so do not call this from an async task.
    pub fn from_fields(
        password: Option<Secret>,
        hash: Option<String>,
        hashing: Hashing,
    ) -> Result<Self, String> {
        match (password, hash) {
            (Some(_), Some(_)) => Err("both_password_and_password_hash_are_provided".to_owned()),
            (Some(password), None) => Self::from_password(&password, hashing),
            (None, hash) => hash.unwrap_or_default().try_into(),
        }
    }

    /// Returns the hash of the default password, `guest`. That password is public, so a fixed salt
    /// is sufficient.
    pub fn guest_default() -> Self {
        Self::Sha256(salt_and_digest::<Sha256>(*b"salt", &Secret::new("guest")))
    }

    /// The hash algorithm. As in RabbitMQ, it is SHA-256 for a user without a password.
    pub fn hashing(&self) -> Hashing {
        match self {
            Self::Argon2id(_) => Hashing::Argon2id,
            Self::None | Self::Sha256(_) => Hashing::Sha256,
            Self::Sha512(_) => Hashing::Sha512,
            Self::Md5(_) => Hashing::Md5,
        }
    }

    /// Whether `password` is correct. `memory` is the reusable working memory of Argon2.
    pub fn matches(&self, password: &Secret, memory: &mut HashMemory) -> bool {
        match self {
            Self::None => false,
            Self::Argon2id(hash) => hash.matches(password, memory),
            Self::Sha256(stored) => matches_salted::<Sha256>(stored, password),
            Self::Sha512(stored) => matches_salted::<Sha512>(stored, password),
            Self::Md5(stored) => matches_salted::<Md5>(stored, password),
        }
    }
}

fn salt_and_digest<D: Digest>(salt: [u8; 4], password: &Secret) -> Vec<u8> {
    let digest = D::new()
        .chain_update(salt)
        .chain_update(password.reveal())
        .finalize();
    [&salt, &digest[..]].concat()
}

/// Whether `stored` is the salted digest of `password`. The comparison takes constant time.
///
/// An empty password never matches.
fn matches_salted<D: Digest>(stored: &[u8], password: &Secret) -> bool {
    let computed =
        salt_and_digest::<D>(stored.first_chunk().copied().unwrap_or_default(), password);
    // `black_box` discourages the compiler from stopping at the first difference.
    let difference = computed
        .iter()
        .zip(stored)
        .fold(0, |bits, (a, b)| std::hint::black_box(bits | (a ^ b)));
    difference == 0 && computed.len() == stored.len() && !password.reveal().is_empty()
}

impl TryFrom<String> for StoredPassword {
    type Error = String;

    /// Parses the base64 form, or a plain PHC string as `menzil hash-password` prints it.
    fn try_from(text: String) -> Result<Self, String> {
        if text.starts_with('$') {
            return text.try_into().map(Self::Argon2id);
        }
        let bytes = Base64::decode_vec(text.trim()).map_err(|_| "password_hash is not base64")?;
        if bytes.starts_with(b"$argon2") {
            return Self::try_from(String::from_utf8_lossy(&bytes).into_owned());
        }
        // Each length is the size of the digest plus 4 bytes of salt.
        match bytes.len() {
            0 => Ok(Self::None),
            20 => Ok(Self::Md5(bytes)),
            36 => Ok(Self::Sha256(bytes)),
            68 => Ok(Self::Sha512(bytes)),
            _ => Err(
                "password_hash is not a 4-byte salt followed by a SHA-256, SHA-512 or MD5 digest"
                    .to_owned(),
            ),
        }
    }
}

impl From<StoredPassword> for String {
    fn from(password: StoredPassword) -> Self {
        Base64::encode_string(match &password {
            StoredPassword::None => &[],
            StoredPassword::Argon2id(hash) => hash.as_bytes(),
            StoredPassword::Sha256(bytes)
            | StoredPassword::Sha512(bytes)
            | StoredPassword::Md5(bytes) => bytes,
        })
    }
}

impl fmt::Debug for StoredPassword {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("StoredPassword(..)")
    }
}
