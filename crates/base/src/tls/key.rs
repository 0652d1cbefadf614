//! Loads a private key and checks it against the certificate.
//!
//! The equivalent check in rustls is not used, because it rejects X.509 version 1 certificates.

use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::pki_types::PrivateKeyDer;
use rustls::sign::{CertifiedKey, SigningKey};
use x509_cert::der::asn1::AnyRef;
use x509_cert::der::{Encode as _, Tag, TagNumber, Tagged as _};
use x509_cert::spki::SubjectPublicKeyInfoOwned;

use super::decrypt::{DecryptError, decrypt, sequence_fields};
use super::{PemFile, public_key};
use crate::Secret;

const SUPPORTED_KEYS: &str = "RSA with 2048, 3072 or 4096 bits and an exponent of at least \
                              65537, ECDSA with P-256 or P-384, and Ed25519";

/// Loads a certificate chain and its private key, and checks that they match. `setting` returns the
/// full name of a setting, for error messages.
pub(super) fn certified_key(
    chain: &PemFile,
    key: &PemFile,
    password: &str,
    setting: &dyn Fn(&str) -> String,
    provider: &CryptoProvider,
) -> Result<CertifiedKey, String> {
    let (parsed, certificates): (Vec<_>, Vec<_>) = chain.parsed_certificates()?.into_iter().unzip();
    let first = parsed
        .first()
        .ok_or_else(|| chain.error("no certificate"))?;
    let public = first.subject_public_key_info();
    check_key_type(public, chain)?;

    let der = read_private_key(key, password, &setting("key_password"))?;
    // An EC key that lacks its public part loads only after that part is added.
    let signer = load_signing_key(der.reveal(), provider)
        .or_else(|| load_signing_key(with_public_key(der.reveal(), public)?.reveal(), provider));
    let mismatch = format!(
        "the key does not match the first certificate in {}",
        setting("certificate")
    );
    let signer = signer.ok_or_else(|| {
        key.error(format!(
            "{mismatch}, or is not supported; supported are {SUPPORTED_KEYS}"
        ))
    })?;

    let expected = public.to_der().map_err(|error| chain.error(error))?;
    if signer
        .public_key()
        .is_some_and(|actual| *actual != *expected)
    {
        return Err(key.error(mismatch));
    }
    Ok(CertifiedKey::new(certificates, signer))
}

/// Fails if Menzil cannot sign with a key of this type. The error names the file `chain`.
fn check_key_type(public: &SubjectPublicKeyInfoOwned, chain: &PemFile) -> Result<(), String> {
    // Signing supports fewer RSA sizes than verifying does.
    let unsupported_size = public_key::rsa_bits(public)
        .filter(|bits| ![2048, 3072, 4096].contains(bits))
        .map(|bits| format!("RSA with {bits} bits"));
    if let Some(kind) = unsupported_size.or_else(|| public_key::describe_unsupported(public)) {
        return Err(chain.error(format!(
            "the certificate's key is {kind}, which is not supported: issue a certificate for a \
             new key; supported are {SUPPORTED_KEYS}"
        )));
    }
    Ok(())
}

/// The DER of the first private key in the file, decrypted.
fn read_private_key(file: &PemFile, password: &str, setting: &str) -> Result<Secret, String> {
    let sections = file.sections(|label| label.ends_with("PRIVATE KEY"))?;
    let section = sections.into_iter().next().ok_or_else(|| {
        file.error("found no private key in PEM format; convert a DER or PKCS#12 file with openssl")
    })?;
    if section.dek_info.is_none() && section.label != "ENCRYPTED PRIVATE KEY" {
        return Ok(section.der);
    }
    decrypt(&section, password.as_bytes()).map_err(|failure| {
        let message = match failure {
            DecryptError::Unsupported => "the key's encryption is not supported: convert it with \
                                     `openssl pkey -aes256 -in OLD -out NEW`"
                .to_owned(),
            DecryptError::WrongPassword if password.is_empty() => {
                format!("the key is encrypted: set {setting} to its passphrase")
            }
            DecryptError::WrongPassword => format!("{setting} is not the passphrase of this key"),
        };
        file.error_at(section.line, message)
    })
}

fn load_signing_key(der: &[u8], provider: &CryptoProvider) -> Option<Arc<dyn SigningKey>> {
    let key = PrivateKeyDer::try_from(der).ok()?.clone_key();
    provider.key_provider.load_private_key(key).ok()
}

/// An EC key (RFC 5915) with the certificate's public key added. Java omits that optional field,
/// but ring requires it, and checks it against the private key.
fn with_public_key(der: &[u8], public: &SubjectPublicKeyInfoOwned) -> Option<Secret> {
    // PKCS#8 has the algorithm as its second field, and the EC key as its third.
    let mut key = sequence_fields(der)?;
    let is_pkcs8 = key.get(1)?.tag() == Tag::Sequence;
    if is_pkcs8 {
        key = sequence_fields(key.get(2)?.value())?;
    }

    // Keep the version and the private key, and append the field `[1] publicKey`.
    key.truncate(2);
    let point = public.subject_public_key.to_der().ok()?;
    let tag = Tag::ContextSpecific {
        constructed: true,
        number: TagNumber(1),
    };
    key.push(AnyRef::new(tag, &point).ok()?);
    key.to_der().ok().map(Secret::new)
}
