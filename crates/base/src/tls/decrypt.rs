//! Decrypts private keys: PKCS#8 with PBES2 (RFC 8018), and OpenSSL's traditional `DEK-Info` form.

use std::num::NonZeroU32;

use cbc::cipher::block_padding::Pkcs7;
use cbc::cipher::{BlockCipherDecrypt, BlockModeDecrypt as _, KeyInit, KeyIvInit as _};
use md5::{Digest as _, Md5};
use ring::pbkdf2;
use x509_cert::der::Decode as _;
use x509_cert::der::asn1::{AnyRef, ObjectIdentifier};
use x509_cert::der::{Tag, Tagged as _};

use super::pem::Section;
use crate::Secret;

const PBES2: &str = "1.2.840.113549.1.5.13";
const PBKDF2: &str = "1.2.840.113549.1.5.12";
const ITERATIONS_MAX: u32 = 10_000_000;

/// Why a key cannot be decrypted.
pub(super) enum DecryptError {
    Unsupported,
    WrongPassword,
}

struct Cipher {
    /// The cipher's name in a `DEK-Info` header.
    name: &'static str,
    oid: &'static str,
    key_bytes: usize,
    decrypt: fn(&Encrypted<'_>) -> Option<Secret>,
}

static CIPHERS: [Cipher; 4] = [
    Cipher {
        name: "DES-EDE3-CBC",
        oid: "1.2.840.113549.3.7",
        key_bytes: 24,
        decrypt: decrypt_cbc::<des::TdesEde3>,
    },
    Cipher {
        name: "AES-128-CBC",
        oid: "2.16.840.1.101.3.4.1.2",
        key_bytes: 16,
        decrypt: decrypt_cbc::<aes::Aes128Dec>,
    },
    Cipher {
        name: "AES-192-CBC",
        oid: "2.16.840.1.101.3.4.1.22",
        key_bytes: 24,
        decrypt: decrypt_cbc::<aes::Aes192Dec>,
    },
    Cipher {
        name: "AES-256-CBC",
        oid: "2.16.840.1.101.3.4.1.42",
        key_bytes: 32,
        decrypt: decrypt_cbc::<aes::Aes256Dec>,
    },
];

/// A ciphertext with all that is needed to decrypt it.
struct Encrypted<'a> {
    cipher: &'static Cipher,
    key: Secret,
    iv: Vec<u8>,
    data: &'a [u8],
}

/// Decrypts a PEM section that holds an encrypted private key, and returns the key in DER.
pub(super) fn decrypt(section: &Section, password: &[u8]) -> Result<Secret, DecryptError> {
    let der = section.der.reveal();
    let encrypted = match &section.dek_info {
        Some(dek_info) => parse_dek_info(dek_info, der, password),
        None => parse_pbes2(der, password),
    };
    let encrypted = encrypted.ok_or(DecryptError::Unsupported)?;
    // One wrong password in 256 gives valid padding, so the result must also be DER.
    (encrypted.cipher.decrypt)(&encrypted)
        .filter(|plain| sequence_fields(plain.reveal()).is_some())
        .ok_or(DecryptError::WrongPassword)
}

/// The fields of a DER `SEQUENCE`.
pub(super) fn sequence_fields(der: &[u8]) -> Option<Vec<AnyRef<'_>>> {
    Vec::from_der(der).ok()
}

/// Parses a PKCS#8 `EncryptedPrivateKeyInfo`, and derives its key. Returns `None` if it is
/// malformed or uses an unsupported algorithm.
fn parse_pbes2<'a>(der: &'a [u8], password: &[u8]) -> Option<Encrypted<'a>> {
    let [scheme, data] = <[AnyRef<'a>; 2]>::try_from(sequence_fields(der)?).ok()?;
    let scheme = parse_algorithm(scheme)?;
    if scheme.oid != PBES2 {
        return None;
    }

    // PBES2 has two parameters: the key derivation function and the encryption scheme.
    let parameters: Vec<AnyRef<'_>> = scheme.parameters?.decode_as().ok()?;
    let derivation = parse_algorithm(*parameters.first()?)?;
    if derivation.oid != PBKDF2 {
        return None;
    }

    let encryption = parse_algorithm(*parameters.get(1)?)?;
    let cipher = CIPHERS.iter().find(|cipher| cipher.oid == encryption.oid)?;
    Some(Encrypted {
        cipher,
        key: derive_key(derivation.parameters?, password, cipher.key_bytes)?,
        iv: encryption.parameters?.value().to_vec(),
        data: data.value(),
    })
}

/// Derives a key with PBKDF2. `parameters` are the salt, the iteration count, and optionally a
/// length and a hash function.
fn derive_key(parameters: AnyRef<'_>, password: &[u8], key_bytes: usize) -> Option<Secret> {
    let parameters: Vec<AnyRef<'_>> = parameters.decode_as().ok()?;
    let iterations: u32 = parameters.get(1)?.decode_as().ok()?;
    let iterations = NonZeroU32::new(iterations).filter(|count| count.get() <= ITERATIONS_MAX)?;
    // The hash function is the last parameter if it is present, and defaults to SHA-1.
    let hash = match parameters.last().filter(|last| last.tag() == Tag::Sequence) {
        None => pbkdf2::PBKDF2_HMAC_SHA1,
        Some(function) => match parse_algorithm(*function)?.oid.as_str() {
            "1.2.840.113549.2.7" => pbkdf2::PBKDF2_HMAC_SHA1,
            "1.2.840.113549.2.9" => pbkdf2::PBKDF2_HMAC_SHA256,
            "1.2.840.113549.2.10" => pbkdf2::PBKDF2_HMAC_SHA384,
            "1.2.840.113549.2.11" => pbkdf2::PBKDF2_HMAC_SHA512,
            _ => return None,
        },
    };

    let mut key = vec![0; key_bytes];
    pbkdf2::derive(
        hash,
        iterations,
        parameters.first()?.value(),
        password,
        &mut key,
    );
    Some(Secret::new(key))
}

/// A decoded `AlgorithmIdentifier`.
struct Algorithm<'a> {
    /// The OID in dotted form.
    oid: String,
    parameters: Option<AnyRef<'a>>,
}

fn parse_algorithm(identifier: AnyRef<'_>) -> Option<Algorithm<'_>> {
    let fields: Vec<AnyRef<'_>> = identifier.decode_as().ok()?;
    let oid: ObjectIdentifier = fields.first()?.decode_as().ok()?;
    Some(Algorithm {
        oid: oid.to_string(),
        parameters: fields.get(1).copied(),
    })
}

/// Parses a `DEK-Info` header, and derives its key. The key is a chain of MD5 digests, each over
/// the previous one, the password and the first 8 bytes of the IV.
fn parse_dek_info<'a>(dek_info: &str, data: &'a [u8], password: &[u8]) -> Option<Encrypted<'a>> {
    let (name, hex) = dek_info.split_once(',')?;
    let cipher = CIPHERS.iter().find(|cipher| cipher.name == name)?;
    let byte = |offset: usize| u8::from_str_radix(hex.get(offset..offset + 2)?, 16).ok();
    let iv: Vec<u8> = (0..hex.len()).step_by(2).map(byte).collect::<Option<_>>()?;

    let salt = iv.get(..8)?;
    let digest = |previous: &[u8]| Md5::digest([previous, password, salt].concat()).to_vec();
    // Two digests give 32 bytes, which is enough for every supported cipher.
    let mut key = digest(&[]);
    let second = digest(&key);
    key.extend(second);
    key.truncate(cipher.key_bytes);
    Some(Encrypted {
        cipher,
        key: Secret::new(key),
        iv,
        data,
    })
}

fn decrypt_cbc<C: BlockCipherDecrypt + KeyInit>(encrypted: &Encrypted<'_>) -> Option<Secret> {
    let mode = cbc::Decryptor::<C>::new_from_slices(encrypted.key.reveal(), &encrypted.iv).ok()?;
    let mut plain = encrypted.data.to_vec();
    let length = mode.decrypt_padded::<Pkcs7>(&mut plain).ok()?.len();
    plain.truncate(length);
    Some(Secret::new(plain))
}
