//! Password hashes in the formats of `mosquitto_passwd`. Invariant: a check has bounded cost.
//!
//! ```text
//! $6$SALT$HASH                             SHA-512 of password and salt, up to mosquitto 1.6
//! $7$ROUNDS$SALT$HASH                      PBKDF2 with HMAC-SHA-512 (RFC 8018 §5.2), since 2.0
//! $argon2id$v=19$m=…,t=…,p=…$SALT$HASH     since 2.1; its salt may be longer than PHC allows
//! ```

use std::num::NonZeroU32;

use argon2::password_hash::phc::Output;
use argon2::{Algorithm, Argon2, Params, Version};
use base64ct::{Base64Unpadded, Encoding as _};
use ring::pbkdf2::{self, PBKDF2_HMAC_SHA512};
use sha2::{Digest as _, Sha512};

use super::hash::{HashMemory, MEMORY_KIB_MAX, PASSES_MAX};
use crate::Secret;

/// A parsed hash from a mosquitto password file.
pub struct MosquittoHash {
    method: Method,
    salt: Vec<u8>,
    expected: Output,
}

enum Method {
    Sha512,
    Pbkdf2 { rounds: NonZeroU32 },
    Argon2id(Params),
}

impl MosquittoHash {
    /// Parses a hash. Returns `None` if its format is unknown or its cost exceeds the limits.
    pub fn parse(text: &str) -> Option<Self> {
        let fields: Vec<&str> = text.split('$').collect();
        let ["", method @ .., salt, expected] = fields.as_slice() else {
            return None;
        };
        let method = match method {
            ["6"] => Method::Sha512,
            ["7", rounds] => Method::Pbkdf2 {
                rounds: rounds
                    .parse()
                    .ok()
                    .filter(|rounds: &NonZeroU32| rounds.get() <= ROUNDS_MAX)?,
            },
            ["argon2id", "v=19", costs] => Method::Argon2id(parse_argon2_costs(costs)?),
            _ => return None,
        };

        let decode = |text: &str| Base64Unpadded::decode_vec(text.trim_end_matches('=')).ok();
        let salt = decode(salt)?;
        let expected = Output::new(&decode(expected)?).ok()?;
        let has_valid_length =
            matches!(method, Method::Argon2id(_)) || expected.len() == Sha512::output_size();
        has_valid_length.then_some(Self {
            method,
            salt,
            expected,
        })
    }

    /// Whether the password matches.
    pub fn matches(&self, password: &Secret, memory: &mut HashMemory) -> bool {
        let Some(computed) = self.hash(password.reveal(), memory) else {
            return false;
        };
        // `Output` is compared in constant time.
        Output::new(&computed).is_ok_and(|output| output == self.expected)
    }

    fn hash(&self, password: &[u8], memory: &mut HashMemory) -> Option<Vec<u8>> {
        match &self.method {
            Method::Sha512 => Some(
                Sha512::new_with_prefix(password)
                    .chain_update(&self.salt)
                    .finalize()
                    .to_vec(),
            ),
            Method::Pbkdf2 { rounds } => {
                let mut computed = vec![0; self.expected.len()];
                pbkdf2::derive(
                    PBKDF2_HMAC_SHA512,
                    *rounds,
                    &self.salt,
                    password,
                    &mut computed,
                );
                Some(computed)
            }
            Method::Argon2id(params) => {
                let argon2 = Argon2::new(Algorithm::Argon2id, Version::V0x13, params.clone());
                let mut computed = vec![0; self.expected.len()];
                let blocks = memory.blocks(params.block_count());
                argon2
                    .hash_password_into_with_memory(password, &self.salt, &mut computed, blocks)
                    .ok()?;
                Some(computed)
            }
        }
    }

    /// Returns the stored digest, without its salt and parameters.
    pub fn as_bytes(&self) -> &[u8] {
        self.expected.as_bytes()
    }
}

/// Parses `m=…,t=…,p=…`. Returns `None` if a cost is malformed or too high.
fn parse_argon2_costs(costs: &str) -> Option<Params> {
    let mut costs = costs.split(',');
    let mut next_cost = |name, max: u32| {
        let cost = costs.next()?.strip_prefix(name)?.parse().ok();
        cost.filter(|cost| *cost <= max)
    };
    Params::new(
        next_cost("m=", MEMORY_KIB_MAX)?,
        next_cost("t=", PASSES_MAX)?,
        next_cost("p=", LANES_MAX)?,
        None,
    )
    .ok()
}

/// The most PBKDF2 rounds, which take about a second.
const ROUNDS_MAX: u32 = 1_000_000;
const LANES_MAX: u32 = 255;
