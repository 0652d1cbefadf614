//! The server side of SCRAM-SHA-256 (RFC 5802, RFC 7677) as an MQTT 5.0 authentication method
//! (§4.12). The password is never transmitted, and the stored keys are not enough to log in.
//!
//! ```text
//! CONNECT  n,,n=USER,r=NONCE              ─> ScramFirst::read
//! AUTH     r=NONCE+OURS,s=SALT,i=COUNT    <─ ScramFirst::answer
//! AUTH     c=biws,r=NONCE+OURS,p=PROOF    ─> ScramExchange::finish
//! CONNACK  v=SIGNATURE                    <─
//! ```
//!
//! Channel binding, which needs TLS, and authorization identities are not supported. User names are
//! not normalized with `SASLprep`.

use base64ct::{Base64, Encoding as _};
use hmac::{Hmac, KeyInit as _, Mac as _};
use sha2::{Digest as _, Sha256};

/// The method's name.
pub const SCRAM_SHA_256: &[u8] = b"SCRAM-SHA-256";

/// The salt and keys stored for a password.
#[derive(Clone, PartialEq, Eq)]
pub struct ScramCredentials {
    /// The user's random salt.
    pub salt: Vec<u8>,
    /// How often the password was hashed; at least 4096 (RFC 7677 §4).
    pub iterations: u32,
    /// The hash of the client key, used to verify the client's proof.
    pub stored_key: [u8; 32],
    /// The key with which the server signs its final message.
    pub server_key: [u8; 32],
}

/// Omits the keys from debug output.
impl std::fmt::Debug for ScramCredentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ScramCredentials")
    }
}

impl ScramCredentials {
    /// Derives credentials from a password (RFC 5802 §3). The cost grows with `iterations`.
    pub fn derive(password: &[u8], salt: &[u8], iterations: u32) -> Self {
        // This is the function Hi of RFC 5802 §2.2: PBKDF2 with a single output block, number 1.
        let mut block = hmac(password, &[salt, &1_u32.to_be_bytes()]);
        let mut salted_password = block;
        for _ in 1..iterations {
            block = hmac(password, &[&block]);
            salted_password = xor(&salted_password, &block);
        }
        Self {
            salt: salt.to_vec(),
            iterations,
            stored_key: hash(&hmac(&salted_password, &[b"Client Key"])),
            server_key: hmac(&salted_password, &[b"Server Key"]),
        }
    }

    /// Derives decoy credentials for an unknown user from the server's `secret`. They are the same
    /// on every attempt, and no proof matches them.
    pub fn for_unknown_user(secret: &[u8], user: &[u8], iterations: u32) -> Self {
        let derive = |label: &[u8]| hmac(secret, &[label, b" of ", user]);
        let mut salt = derive(b"salt").to_vec();
        salt.truncate(DECOY_SALT_BYTES);
        Self {
            salt,
            iterations,
            stored_key: derive(b"stored"),
            server_key: derive(b"server"),
        }
    }

    #[deprecated(note = "use `for_unknown_user`")]
    #[doc(hidden)]
    pub fn made_up(secret: &[u8], user: &[u8], iterations: u32) -> Self {
        Self::for_unknown_user(secret, user, iterations)
    }
}

/// The reason that a SCRAM exchange failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScramError {
    /// The message is malformed, or requests channel binding or an authorization identity.
    Malformed,
    /// The client's proof is wrong.
    WrongProof,
}

/// The client's first message.
#[derive(Clone, Debug)]
pub struct ScramFirst {
    user: Vec<u8>,
    /// The GS2 header, which states whether channel binding is used.
    header: Vec<u8>,
    /// The message without the GS2 header.
    bare: Vec<u8>,
    nonce: Vec<u8>,
}

impl ScramFirst {
    /// Parses the client's first message.
    ///
    /// # Errors
    /// [`ScramError::Malformed`].
    pub fn read(message: &[u8]) -> Result<Self, ScramError> {
        // Both GS2 headers mean no channel binding: with `n` the client does not support it, and
        // with `y` the client assumes that the server does not.
        let bare = message
            .strip_prefix(b"n,,")
            .or_else(|| message.strip_prefix(b"y,,"))
            .ok_or(ScramError::Malformed)?;
        let mut fields = bare.split(|byte| *byte == b',');
        let user = field(fields.next(), b"n=")?;
        let nonce = field(fields.next(), b"r=")?;
        let is_printable = nonce.iter().all(u8::is_ascii_graphic);
        if nonce.is_empty() || nonce.len() > NONCE_BYTES_MAX || !is_printable {
            return Err(ScramError::Malformed);
        }
        let (header, _) = message.split_at(message.len() - bare.len());
        Ok(Self {
            user: unescape(user).ok_or(ScramError::Malformed)?,
            header: header.to_vec(),
            bare: bare.to_vec(),
            nonce: nonce.to_vec(),
        })
    }

    /// Returns the user name, which is not verified yet.
    pub fn user(&self) -> &[u8] {
        &self.user
    }

    /// Returns the state for verifying the client's final message, and the server's first message.
    /// `entropy` must be fresh for each exchange.
    pub fn answer(self, credentials: ScramCredentials, entropy: u128) -> (ScramExchange, Vec<u8>) {
        let nonce = [&self.nonce[..], format!("{entropy:032x}").as_bytes()].concat();
        let salt = Base64::encode_string(&credentials.salt);
        let rest = format!(",s={salt},i={}", credentials.iterations);
        let message = [b"r=", &nonce[..], rest.as_bytes()].concat();
        let exchange = ScramExchange {
            user: self.user,
            binding: Base64::encode_string(&self.header).into_bytes(),
            auth_message: [&self.bare[..], b",", &message].concat(),
            nonce,
            credentials,
        };
        (exchange, message)
    }
}

/// A SCRAM exchange that is waiting for the client's final message.
#[derive(Clone, Debug)]
pub struct ScramExchange {
    user: Vec<u8>,
    /// The GS2 header in Base64, which the client must repeat in the `c=` field.
    binding: Vec<u8>,
    /// The client's and the server's first messages, which start the `AuthMessage` of RFC 5802.
    auth_message: Vec<u8>,
    nonce: Vec<u8>,
    credentials: ScramCredentials,
}

impl ScramExchange {
    /// Returns the user name, which is not verified yet.
    pub fn user(&self) -> &[u8] {
        &self.user
    }

    /// Verifies the client's proof. Returns the server's final message, with its signature.
    ///
    /// # Errors
    /// The message is malformed or belongs to another exchange, or the proof is wrong.
    pub fn finish(self, message: &[u8]) -> Result<Vec<u8>, ScramError> {
        let proof_at = message
            .windows(3)
            .rposition(|window| window == b",p=")
            .ok_or(ScramError::Malformed)?;
        let (without_proof, proof_field) = message
            .split_at_checked(proof_at)
            .ok_or(ScramError::Malformed)?;
        let mut fields = without_proof.split(|byte| *byte == b',');
        let binding = field(fields.next(), b"c=")?;
        let nonce = field(fields.next(), b"r=")?;
        if binding != self.binding || nonce != self.nonce {
            return Err(ScramError::Malformed);
        }

        let mut decoded = [0; 32];
        let encoded = field(Some(proof_field), b",p=")?;
        let proof: &[u8; 32] = Base64::decode(encoded, &mut decoded)
            .ok()
            .and_then(<[u8]>::first_chunk)
            .ok_or(ScramError::Malformed)?;

        let auth_message = [&self.auth_message[..], b",", without_proof];
        let client_signature = hmac(&self.credentials.stored_key, &auth_message);
        // Recover the client key from the proof. Its hash must equal the stored key.
        let client_key = xor(proof, &client_signature);
        if !constant_time_eq(&hash(&client_key), &self.credentials.stored_key) {
            return Err(ScramError::WrongProof);
        }
        let server_signature = hmac(&self.credentials.server_key, &auth_message);
        Ok(format!("v={}", Base64::encode_string(&server_signature)).into_bytes())
    }
}

/// Returns the value of a field that must be present and begin with `name`.
fn field<'a>(field: Option<&'a [u8]>, name: &[u8]) -> Result<&'a [u8], ScramError> {
    field
        .and_then(|field| field.strip_prefix(name))
        .ok_or(ScramError::Malformed)
}

/// Unescapes a user name: `=2C` is a comma, `=3D` is `=`, and any other `=` is invalid (RFC 5802
/// §5.1).
fn unescape(user: &[u8]) -> Option<Vec<u8>> {
    let mut out = Vec::with_capacity(user.len());
    let mut rest = user;
    while let Some((&byte, remainder)) = rest.split_first() {
        rest = remainder;
        if byte != b'=' {
            out.push(byte);
        } else if let Some(remainder) = rest.strip_prefix(b"2C") {
            out.push(b',');
            rest = remainder;
        } else {
            out.push(b'=');
            rest = rest.strip_prefix(b"3D")?;
        }
    }
    (!out.is_empty()).then_some(out)
}

fn hash(bytes: &[u8]) -> [u8; 32] {
    Sha256::digest(bytes).into()
}

fn hmac(key: &[u8], parts: &[&[u8]]) -> [u8; 32] {
    // HMAC accepts keys of any length, so this cannot fail.
    let Ok(mut mac) = Hmac::<Sha256>::new_from_slice(key) else {
        return [0; 32];
    };
    for part in parts {
        mac.update(part);
    }
    mac.finalize().into_bytes().into()
}

fn xor(a: &[u8; 32], b: &[u8; 32]) -> [u8; 32] {
    let mut out = *a;
    for (target, byte) in out.iter_mut().zip(b) {
        *target ^= byte;
    }
    out
}

/// Compares two keys in constant time.
fn constant_time_eq(a: &[u8; 32], b: &[u8; 32]) -> bool {
    let differing_bits = xor(a, b).iter().fold(0, |bits, byte| bits | byte);
    std::hint::black_box(differing_bits) == 0
}

const NONCE_BYTES_MAX: usize = 256;
const DECOY_SALT_BYTES: usize = 16;

#[cfg(test)]
mod tests {
    use super::*;

    /// The exchange of RFC 7677 §3, whose server has a nonce of its own.
    fn rfc_exchange() -> ScramExchange {
        let first = ScramFirst::read(b"n,,n=user,r=rOprNGfwEbeRWgbNEkqO").unwrap();
        assert_eq!(first.user(), b"user");
        let mut salt = [0; 16];
        Base64::decode("W22ZaJ0SNY7soEsUEjb6gQ==", &mut salt).unwrap();
        let credentials = ScramCredentials::derive(b"pencil", &salt, 4096);
        let nonce = b"rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0".to_vec();
        let server = b"r=rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0,\
                       s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4096";
        let (exchange, message) = first.answer(credentials, 1);
        assert!(message.starts_with(b"r=rOprNGfwEbeRWgbNEkqO0000"));
        assert!(message.ends_with(b"1,s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4096"));
        ScramExchange {
            auth_message: [&b"n=user,r=rOprNGfwEbeRWgbNEkqO,"[..], server].concat(),
            nonce,
            ..exchange
        }
    }

    const FINAL: &[u8] = b"c=biws,r=rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0,\
                           p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=";

    #[test]
    fn the_example_of_rfc_7677_works() {
        let last = rfc_exchange().finish(FINAL).unwrap();
        assert_eq!(last, b"v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=");
    }

    #[test]
    fn wrong_proof_nonce_or_header_is_rejected() {
        let with = |at: usize, byte: u8| {
            let mut message = FINAL.to_vec();
            message[at] = byte;
            rfc_exchange().finish(&message)
        };
        let proof_at = FINAL.len() - 44;
        assert_eq!(with(proof_at, b'A'), Err(ScramError::WrongProof));
        assert_eq!(with(10, b'X'), Err(ScramError::Malformed), "the nonce");
        assert_eq!(with(3, b'X'), Err(ScramError::Malformed), "the header");
        for bad in [&b""[..], b"c=biws", b"c=biws,r=x,p=", b",p=", b",p=,p="] {
            assert_eq!(rfc_exchange().finish(bad), Err(ScramError::Malformed));
        }
    }

    #[test]
    fn unknown_user_gets_stable_decoy_credentials() {
        let decoy = |user: &[u8]| ScramCredentials::for_unknown_user(b"secret", user, 4096);
        assert_eq!(decoy(b"a"), decoy(b"a"));
        assert_ne!(decoy(b"a").salt, decoy(b"b").salt);
        let exchange = ScramExchange {
            credentials: decoy(b"user"),
            ..rfc_exchange()
        };
        assert_eq!(exchange.finish(FINAL), Err(ScramError::WrongProof));
    }

    #[test]
    fn malformed_first_messages_are_rejected() {
        let user = |message: &[u8]| ScramFirst::read(message).map(|first| first.user);
        assert_eq!(user(b"y,,n=a=2Cb=3D,r=x"), Ok(b"a,b=".to_vec()));
        for bad in [
            &b""[..],
            b"n",
            b"n,,",
            b"n,,n=a",
            b"n,,n=a,r=",
            b"n,,n=,r=x",
            b"n,,n=a=,r=x",
            b"n,,m=ext,n=a,r=x",
            b"n,a=other,n=a,r=x",
            b"p=tls-unique,,n=a,r=x",
            b"n,,n=a,r=\x01",
        ] {
            assert_eq!(user(bad), Err(ScramError::Malformed), "{bad:?}");
        }
    }
}
