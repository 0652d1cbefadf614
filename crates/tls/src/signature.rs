//! Verifies the signatures of certificates, revocation lists and handshakes, also for X.509
//! version 1, which rustls cannot parse.

use std::sync::LazyLock;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{CertificateDer, SignatureVerificationAlgorithm};
use rustls::{CertificateError, DigitallySignedStruct, Error};
use x509_cert::der::asn1::{AnyRef, BitString};
use x509_cert::der::{Decode as _, Encode as _, Reader as _, SliceReader};
use x509_cert::spki::{AlgorithmIdentifierOwned, SubjectPublicKeyInfoOwned};
use x509_cert::{Certificate, TbsCertificate};

use crate::certificate::parse_version_1;

pub(crate) static ALGORITHMS: LazyLock<WebPkiSupportedAlgorithms> =
    LazyLock::new(|| crate::provider().signature_verification_algorithms);

/// Checks that `issuer` has issued the certificate, of which `der` is the encoding.
pub(crate) fn check_issuer(
    issuer: &TbsCertificate,
    certificate: &Certificate,
    der: &[u8],
) -> Result<(), CertificateError> {
    let signed = certificate.tbs_certificate();
    if issuer.subject() != signed.issuer() {
        return Err(CertificateError::UnknownIssuer);
    }
    // A certificate names its signature algorithm twice, and both must agree (RFC 5280 §4.1.1.2).
    if signed.signature() != certificate.signature_algorithm() {
        return Err(CertificateError::BadEncoding);
    }
    check_signature(issuer, der, signed.signature(), certificate.signature())
}

/// Checks that `issuer` signed the certificate or revocation list in `der`.
pub(crate) fn check_signature(
    issuer: &TbsCertificate,
    der: &[u8],
    algorithm: &AlgorithmIdentifierOwned,
    signature: &BitString,
) -> Result<(), CertificateError> {
    let signature_algorithm_id = encode_algorithm_id(algorithm)?;
    let mut candidates = ALGORITHMS.all.to_vec();
    candidates.retain(|candidate| *candidate.signature_alg_id() == *signature_algorithm_id);
    if candidates.is_empty() {
        return Err(CertificateError::UnsupportedSignatureAlgorithmContext {
            signature_algorithm_id,
            supported_algorithms: Vec::new(),
        });
    }

    // Verify the signed bytes as they were received, because encoding them again could change them.
    let message = AnyRef::from_der(der)
        .and_then(|outer| SliceReader::new(outer.value())?.tlv_bytes())
        .map_err(|_| CertificateError::BadEncoding)?;
    let signature = signature.as_bytes().ok_or(CertificateError::BadEncoding)?;
    verify(
        issuer.subject_public_key_info(),
        &candidates,
        message,
        signature,
    )
}

pub(crate) fn check_tls12_signature(
    message: &[u8],
    der: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    let Some(certificate) = parse_version_1(der) else {
        return rustls::crypto::verify_tls12_signature(message, der, signed, &ALGORITHMS);
    };
    let (_, candidates) = ALGORITHMS
        .mapping
        .iter()
        .find(|(scheme, _)| *scheme == signed.scheme)
        .ok_or(CertificateError::BadSignature)?;
    let key = certificate.tbs_certificate().subject_public_key_info();
    verify(key, candidates, message, signed.signature())?;
    Ok(HandshakeSignatureValid::assertion())
}

pub(crate) fn check_tls13_signature(
    message: &[u8],
    der: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    let Some(certificate) = parse_version_1(der) else {
        return rustls::crypto::verify_tls13_signature(message, der, signed, &ALGORITHMS);
    };
    let key = certificate
        .tbs_certificate()
        .subject_public_key_info()
        .to_der()
        .map_err(|_| CertificateError::BadEncoding)?
        .into();
    rustls::crypto::verify_tls13_signature_with_raw_key(message, &key, signed, &ALGORITHMS)
}

/// Verifies a signature with the first of the `candidates` that is made for this type of key.
fn verify(
    key: &SubjectPublicKeyInfoOwned,
    candidates: &[&dyn SignatureVerificationAlgorithm],
    message: &[u8],
    signature: &[u8],
) -> Result<(), CertificateError> {
    let key_type = encode_algorithm_id(&key.algorithm)?;
    let algorithm = candidates
        .iter()
        .find(|candidate| *candidate.public_key_alg_id() == *key_type)
        .ok_or(CertificateError::BadSignature)?;
    let key_bytes = key
        .subject_public_key
        .as_bytes()
        .ok_or(CertificateError::BadSignature)?;
    algorithm
        .verify_signature(key_bytes, message, signature)
        .map_err(|_| CertificateError::BadSignature)
}

/// An `AlgorithmIdentifier` without its tag and length, which is how rustls compares them.
fn encode_algorithm_id(algorithm: &AlgorithmIdentifierOwned) -> Result<Vec<u8>, CertificateError> {
    algorithm
        .to_der()
        .and_then(|der| Ok(AnyRef::from_der(&der)?.value().to_vec()))
        .map_err(|_| CertificateError::BadEncoding)
}
