//! Explains a failed handshake in words, for the log.

use std::io;

use menzil_tls::CaValidityError;
use rustls::{CertificateError, Error, InvalidMessage, PeerMisbehaved};
use x509_cert::der::asn1::ObjectIdentifier;
use x509_cert::der::{Decode as _, SliceReader};

use super::public_key::algorithm_name;

/// The cause of a failed handshake, and where possible the fix.
pub fn describe_failure(error: &io::Error) -> String {
    let message = match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(Error::InvalidMessage(InvalidMessage::InvalidContentType)) => {
            "this port requires TLS, but the client did not start a TLS handshake"
        }
        Some(Error::NoCertificatesPresented) => {
            "TLS: the client sent no certificate; it has none, or its key is of an unsupported \
             type such as P-521 or Ed448"
        }
        Some(Error::PeerMisbehaved(PeerMisbehaved::ServerNameMustContainOneHostName)) => {
            "TLS: the server name (SNI) is not a host name; the client must send it without a port"
        }
        Some(Error::InvalidCertificate(reason)) => {
            return format!(
                "TLS: the client certificate is refused: {}",
                describe_client_certificate_error(reason)
            );
        }
        _ => return format!("TLS: {error}"),
    };
    message.to_owned()
}

/// Describes a failed handshake with an HTTPS server, and suggests a fix.
pub(crate) fn describe_https_failure(error: &io::Error) -> String {
    let advice = match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(Error::InvalidCertificate(
            CertificateError::UnknownIssuer | CertificateError::BadSignature,
        )) => "no trusted CA has issued the server's certificate, so configure its CA file",
        Some(Error::InvalidMessage(_)) => "the port may not use TLS, so check the URL",
        Some(_) | None => return error.to_string(),
    };
    format!("{error}; {advice}")
}

/// Describes a bridge's failed handshake with the other broker, and suggests a fix.
pub(super) fn describe_bridge_failure(error: &io::Error) -> String {
    let advice = match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(Error::InvalidCertificate(reason)) => {
            let reason = describe_broker_certificate_error(reason);
            return format!("TLS: the broker's certificate is refused: {reason}");
        }
        Some(Error::InvalidMessage(_)) | None => "check that the port uses TLS",
        Some(_) => {
            "check bridge_certfile, bridge_alpn and bridge_tls_version, and that the broker has an \
             RSA, P-256, P-384 or Ed25519 key"
        }
    };
    format!("TLS: {error}; {advice}")
}

#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "the other variants are described as for a client's certificate"
)]
fn describe_broker_certificate_error(error: &CertificateError) -> String {
    const UNTRUSTED: &str =
        "no valid chain leads to a trusted CA: check bridge_cafile or bridge_capath";
    match error {
        CertificateError::NotValidForNameContext {
            expected,
            presented,
        } => format!(
            "it is not valid for {} (its names: {presented:?}): use one of its names in address, \
             or set bridge_insecure to true to accept any name",
            expected.to_str()
        ),
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
            "its extended key usage does not include serverAuth".to_owned()
        }
        CertificateError::UnknownIssuer => UNTRUSTED.to_owned(),
        CertificateError::Other(other)
            if CaValidityError::from_certificate_error(error).is_none() =>
        {
            format!("{UNTRUSTED} ({other})")
        }
        other => describe_client_certificate_error(other),
    }
}

#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "rustls describes the other variants well enough"
)]
/// Explains why a client's certificate was refused. In the text, "it" is that certificate.
fn describe_client_certificate_error(error: &CertificateError) -> String {
    let reason = match error {
        CertificateError::UnknownIssuer => {
            "neither its issuer nor the certificate itself is in tls_client_ca; a version 1 \
             certificate needs its direct issuer there"
        }
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => "it has expired",
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            "it is not valid yet"
        }
        CertificateError::Revoked => "it is revoked",
        CertificateError::UnknownRevocationStatus => {
            "tls_client_crl has no revocation list from one of its issuers"
        }
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
            "its extended key usage does not include clientAuth"
        }
        CertificateError::BadSignature
        | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => {
            "a signature is wrong, or was made with an unsupported key such as P-521 or RSA below \
             2048 bits"
        }
        CertificateError::UnsupportedSignatureAlgorithmContext {
            signature_algorithm_id,
            ..
        } => return describe_unsupported_signature(signature_algorithm_id),
        // rustls passes these on from webpki, whose text is the name of the variant.
        CertificateError::Other(other) => match other.to_string().as_str() {
            "CaUsedAsEndEntity" => "it is self-signed or a CA, and is not in tls_client_ca",
            "UnsupportedCertVersion" => "an issuer is not X.509 version 3: add it to tls_client_ca",
            reason => return reason.to_owned(),
        },
        other => return other.to_string(),
    };
    reason.to_owned()
}

fn describe_unsupported_signature(algorithm: &[u8]) -> String {
    let oid =
        SliceReader::new(algorithm).and_then(|mut reader| <ObjectIdentifier>::decode(&mut reader));
    let oid = oid.map_or_else(|_| "unknown".to_owned(), |oid| oid.to_string());
    format!(
        "its signature algorithm, {}, is not supported: issue it again with SHA-256 or SHA-384",
        algorithm_name(&oid)
    )
}
