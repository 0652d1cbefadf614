//! Join tokens.
//!
//! ```text
//! "menzil1_" base64url( checksum: 4 | CA fingerprint: 32 | secret: 32 | HOST:PORT )
//! ```

use std::fmt;
use std::str::FromStr;

use base64ct::{Base64UrlUnpadded, Encoding as _};

use crate::proof::{Digest, hex, sha256};

const PREFIX: &str = "menzil1_";
const CHECKSUM_BYTES: usize = 4;

/// Lets a node join: a member's address, the fingerprint of the cluster's CA, and a secret.
#[derive(Clone)]
pub struct Token {
    pub(crate) address: String,
    pub(crate) fingerprint: Digest,
    pub(crate) secret: Digest,
}

impl Token {
    /// Returns the hash that members store in place of the secret.
    pub fn digest(&self) -> String {
        digest_of(&self.secret)
    }

    fn decode(text: &str) -> Option<Self> {
        let bytes = Base64UrlUnpadded::decode_vec(text).ok()?;
        let (checksum, body) = bytes.split_first_chunk::<CHECKSUM_BYTES>()?;
        let (fingerprint, rest) = body.split_first_chunk()?;
        let (secret, address) = rest.split_first_chunk()?;
        let address = String::from_utf8(address.to_vec()).ok()?;
        if !sha256(body).starts_with(checksum) {
            return None;
        }
        Some(Self {
            address,
            fingerprint: *fingerprint,
            secret: *secret,
        })
    }
}

pub(crate) fn digest_of(secret: &Digest) -> String {
    hex(&sha256(secret))
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let body = [
            self.fingerprint.as_slice(),
            &self.secret,
            self.address.as_bytes(),
        ]
        .concat();
        let checksum = sha256(&body).into_iter().take(CHECKSUM_BYTES);
        let bytes: Vec<u8> = checksum.chain(body).collect();
        write!(f, "{PREFIX}{}", Base64UrlUnpadded::encode_string(&bytes))
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Token({})", self.address)
    }
}

impl FromStr for Token {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        const FIX: &str = "run `menzil cluster token` on a member and copy all of its output";
        let Some(rest) = text.trim().strip_prefix(PREFIX) else {
            return Err(format!(
                "the join token is malformed: it must start with {PREFIX}; {FIX}"
            ));
        };
        Self::decode(rest).ok_or_else(|| {
            format!("the join token is malformed: it is incomplete or mistyped; {FIX}")
        })
    }
}
