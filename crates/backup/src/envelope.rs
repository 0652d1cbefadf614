//! Protects the objects of a backup with a checksum or with encryption. To *seal* an object is to
//! add this protection, and to *open* it is to verify and remove it. Sizes below are in bytes.
//!
//! ```text
//! plain      := body │ CRC-64/NVME of (object name ‖ body) 8 │ "mOp1"
//! encrypted  := AES-256-GCM(body) │ tag 16 │ salt 32 │ fingerprint 8 │ "mOe1"
//! ```
//! The *fingerprint* identifies the encryption key, so that a wrong key is not reported as damage.
//!
//! Invariant: the checksum and the tag cover the object's name in the store, so no object can
//! replace another. When an encryption key is set, a plain object is refused.

use std::fmt::Write as _;
use std::fs::File;
use std::io::Read as _;
use std::path::Path;

use menzil_base::text_file::Text;
use ring::{aead, hkdf, hmac};

use crate::error::Error;

const PLAIN_MAGIC: &[u8] = b"mOp1";
const ENCRYPTED_MAGIC: &[u8] = b"mOe1";
const CONTENT_HASH_BYTES: usize = 16;
const SALT_BYTES: usize = 32;
const KEY_FILE_BYTES_MAX: u64 = 4096;
const DAMAGED: &str = "is truncated or altered";

/// Seals and opens objects. The field is the encryption key, if the backup has one.
#[derive(Clone, Default)]
pub(crate) struct Envelope(Option<[u8; 32]>);

impl Envelope {
    pub(crate) fn has_encrypted_trailer(object: &[u8]) -> bool {
        object.ends_with(ENCRYPTED_MAGIC)
    }

    /// Reads the key from a file. An empty path means no encryption.
    pub(crate) fn from_key_file(key_file: &Path) -> Result<Self, Error> {
        if key_file.as_os_str().is_empty() {
            return Ok(Self(None));
        }
        let failed = |reason: &dyn std::fmt::Display| {
            Error::Other(format!(
                "cannot read the key file {}: {reason}; it must contain 64 hexadecimal digits, as \
                 `openssl rand -hex 32` prints them",
                key_file.display()
            ))
        };
        let mut bytes = Vec::new();
        File::open(key_file)
            .and_then(|file| file.take(KEY_FILE_BYTES_MAX).read_to_end(&mut bytes))
            .map_err(|error| failed(&error))?;
        let key = parse_key(Text::decode(&bytes).as_str_lossy().trim());
        key.map(|key| Self(Some(key)))
            .ok_or_else(|| failed(&"it has other contents"))
    }

    pub(crate) fn is_encrypted(&self) -> bool {
        self.0.is_some()
    }

    /// Returns the size that sealing adds to a body. `docs/internals/backup-format.md` has the fields.
    pub(crate) fn trailer_bytes(&self) -> u64 {
        if self.is_encrypted() { 60 } else { 12 }
    }

    /// Returns a text that identifies the key without revealing it, or an empty one without a key.
    pub(crate) fn fingerprint(&self) -> String {
        self.0
            .as_ref()
            .map_or_else(String::new, |key| hex(&fingerprint(key)))
    }

    /// Returns the hash of `body` by which a data object is named. With an encryption key the hash
    /// is keyed, so the name reveals nothing about the contents.
    pub(crate) fn content_hash(&self, body: &[u8]) -> String {
        let secret = self
            .0
            .as_ref()
            .map_or([0; 32], |key| derive(key, &[], b"menzil names 1"));
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA512, &secret), body);
        hex(tag.as_ref().get(..CONTENT_HASH_BYTES).unwrap_or_default())
    }

    /// Encrypts `body` in place if there is a key, and appends the trailer.
    pub(crate) fn seal(&self, name: &str, body: &mut Vec<u8>) -> Result<(), Error> {
        let Some(key) = &self.0 else {
            let checksum = checksum(name, body);
            body.extend_from_slice(&checksum);
            body.extend_from_slice(PLAIN_MAGIC);
            return Ok(());
        };
        let failed = || Error::Other(format!("cannot encrypt object {name}"));
        let mut salt = [0; SALT_BYTES];
        getrandom::fill(&mut salt).map_err(|_| failed())?;
        let cipher = cipher(key, &salt).ok_or_else(failed)?;
        cipher
            .seal_in_place_append_tag(nonce(), aead::Aad::from(name), body)
            .map_err(|_| failed())?;
        body.extend_from_slice(&salt);
        body.extend_from_slice(&fingerprint(key));
        body.extend_from_slice(ENCRYPTED_MAGIC);
        Ok(())
    }

    /// Verifies and decrypts an object in place, so that only its body remains.
    pub(crate) fn open(&self, name: &str, object: &mut Vec<u8>) -> Result<(), Error> {
        let damaged = || Error::Damaged {
            key: name.to_owned(),
            what: DAMAGED,
        };
        let refused = |reason: &str| {
            Err(Error::Unreadable(format!(
                "the backup {reason} (object {name})"
            )))
        };

        let magic = pop_last_bytes::<4>(object).ok_or_else(damaged)?;
        match (magic.as_slice(), &self.0) {
            (PLAIN_MAGIC, None) => {
                let stored_checksum = pop_last_bytes(object).ok_or_else(damaged)?;
                if stored_checksum != checksum(name, object) {
                    return Err(damaged());
                }
                Ok(())
            }
            (ENCRYPTED_MAGIC, Some(key)) => {
                let stored_fingerprint = pop_last_bytes(object).ok_or_else(damaged)?;
                let salt = pop_last_bytes(object).ok_or_else(damaged)?;
                let is_same_key = stored_fingerprint == fingerprint(key);
                let cipher = cipher(key, &salt).ok_or_else(damaged)?;
                // Decryption is attempted even if the fingerprints differ. If it then succeeds, the
                // key is correct and the stored fingerprint is damaged.
                let opened = cipher.open_in_place(nonce(), aead::Aad::from(name), object);
                match (opened.map(|body| body.len()), is_same_key) {
                    (Ok(length), true) => {
                        object.truncate(length);
                        Ok(())
                    }
                    (Err(_), false) => refused(
                        "was encrypted with another key: use the key file that the server had",
                    ),
                    _ => Err(damaged()),
                }
            }
            (ENCRYPTED_MAGIC, None) => {
                refused("is encrypted: name its key file with --key-file or backup_key_file")
            }
            (PLAIN_MAGIC, Some(_)) => refused(
                "is not encrypted, so the key cannot vouch for it: if the backup was taken without \
                 a key, restore it without one",
            ),
            _ => Err(damaged()),
        }
    }
}

pub(crate) fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut text, byte| {
        let _ = write!(text, "{byte:02x}");
        text
    })
}

fn parse_key(text: &str) -> Option<[u8; 32]> {
    let digits: [u8; 64] = text
        .chars()
        .map(|digit| u8::try_from(digit.to_digit(16)?).ok())
        .collect::<Option<Vec<_>>>()?
        .try_into()
        .ok()?;
    let (pairs, _) = digits.as_chunks();
    let bytes: Vec<u8> = pairs.iter().map(|[high, low]| high << 4 | low).collect();
    bytes.try_into().ok()
}

/// Removes and returns the last `N` bytes.
pub(crate) fn pop_last_bytes<const N: usize>(object: &mut Vec<u8>) -> Option<[u8; N]> {
    let last = *object.last_chunk()?;
    object.truncate(object.len() - N);
    Some(last)
}

fn checksum(name: &str, body: &[u8]) -> [u8; 8] {
    let mut digest = crc_fast::Digest::new(crc_fast::CrcAlgorithm::Crc64Nvme);
    digest.update(name.as_bytes());
    digest.update(body);
    digest.finalize().to_be_bytes()
}

/// Derives a key with HKDF-SHA256.
fn derive(key: &[u8; 32], salt: &[u8], info: &[u8]) -> [u8; 32] {
    let secret = hkdf::Salt::new(hkdf::HKDF_SHA256, salt).extract(key);
    let mut derived = [0; 32];
    let filled = secret
        .expand(&[info], hkdf::HKDF_SHA256)
        .and_then(|out| out.fill(&mut derived));
    assert!(filled.is_ok(), "HKDF gives one hash length");
    derived
}

fn fingerprint(key: &[u8; 32]) -> [u8; 8] {
    let derived = derive(key, &[], b"menzil fingerprint 1");
    derived.first_chunk().copied().unwrap_or_default()
}

fn cipher(key: &[u8; 32], salt: &[u8; SALT_BYTES]) -> Option<aead::LessSafeKey> {
    let key = aead::UnboundKey::new(&aead::AES_256_GCM, &derive(key, salt, b"menzil object 1"));
    key.ok().map(aead::LessSafeKey::new)
}

/// Returns a constant nonce, which is safe because each object has its own derived key.
fn nonce() -> aead::Nonce {
    aead::Nonce::assume_unique_for_key([0; aead::NONCE_LEN])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sealed(envelope: &Envelope) -> Vec<u8> {
        let mut object = b"a secret body".to_vec();
        envelope.seal("a/b", &mut object).unwrap();
        object
    }

    #[test]
    fn every_change_of_an_object_or_its_key_is_detected() {
        for envelope in [Envelope(None), Envelope(Some([7; 32]))] {
            let object = sealed(&envelope);
            let mut intact = object.clone();
            envelope.open("a/b", &mut intact).unwrap();
            assert_eq!(intact, b"a secret body");
            assert!(envelope.open("a/c", &mut object.clone()).is_err());
            for at in 0..object.len() {
                let mut altered = object.clone();
                altered[at] ^= 1;
                for mut damaged in [altered, object[..at].to_vec()] {
                    let opened = envelope.open("a/b", &mut damaged);
                    assert!(matches!(opened, Err(Error::Damaged { .. })), "byte {at}");
                }
            }
        }
    }

    #[test]
    fn a_wrong_key_is_not_reported_as_damage() {
        let keys = [None, Some([7; 32]), Some([8; 32])];
        for (sealer, opener) in keys.iter().flat_map(|key| keys.map(|other| (*key, other))) {
            let opened = Envelope(opener).open("a/b", &mut sealed(&Envelope(sealer)));
            assert_eq!(
                matches!(opened, Err(Error::Unreadable(_))),
                sealer != opener
            );
        }
    }

    #[test]
    fn a_key_has_exactly_64_digits() {
        assert_eq!(parse_key(&"aB".repeat(32)), Some([0xab; 32]));
        for text in [
            "ab".repeat(31),
            "ab".repeat(33),
            "+b".repeat(32),
            "é".repeat(32),
        ] {
            assert_eq!(parse_key(&text), None, "{text}");
        }
    }
}
