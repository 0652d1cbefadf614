//! Identifies the type and size of a certificate's public key, so that errors and warnings can say
//! why a key is not supported.

use x509_cert::der::asn1::ObjectIdentifier;
use x509_cert::spki::SubjectPublicKeyInfoOwned;

use super::decrypt::sequence_fields;

// The object identifiers (OIDs) of the supported algorithms and curves.
const RSA: &str = "1.2.840.113549.1.1.1";
const EC: &str = "1.2.840.10045.2.1";
const ED25519: &str = "1.3.101.112";
const P_256: &str = "1.2.840.10045.3.1.7";
const P_384: &str = "1.3.132.0.34";

/// Describes the key's type if its signatures cannot be verified. Returns `None` for a supported
/// key.
pub(super) fn describe_unsupported(key: &SubjectPublicKeyInfoOwned) -> Option<String> {
    match key.algorithm.oid.to_string().as_str() {
        RSA => rsa_bits(key)
            .filter(|bits| !(2048..=8192).contains(bits))
            .map(|bits| format!("RSA with {bits} bits")),
        EC => {
            let parameters = key.algorithm.parameters.as_ref();
            let curve = parameters.and_then(|value| value.decode_as::<ObjectIdentifier>().ok());
            match curve.map(|curve| curve.to_string()).as_deref() {
                Some(P_256 | P_384) => None,
                Some(curve) => Some(format!("ECDSA with the curve {}", algorithm_name(curve))),
                None => Some("ECDSA with explicit curve parameters".to_owned()),
            }
        }
        ED25519 => None,
        other => Some(algorithm_name(other).to_owned()),
    }
}

/// The size of an RSA key's modulus, rounded up to whole bytes.
pub(super) fn rsa_bits(key: &SubjectPublicKeyInfoOwned) -> Option<usize> {
    if key.algorithm.oid.to_string() != RSA {
        return None;
    }
    let modulus = sequence_fields(key.subject_public_key.raw_bytes())?
        .first()?
        .value();
    // DER adds a leading zero byte to keep an integer positive.
    let significant_bytes = modulus.iter().skip_while(|byte| **byte == 0).count();
    Some(significant_bytes * 8)
}

/// The usual name of an unsupported algorithm or curve, or else its dotted OID.
pub(super) fn algorithm_name(oid: &str) -> &str {
    match oid {
        "1.3.132.0.35" => "P-521",
        "1.3.132.0.10" => "secp256k1",
        "1.3.101.113" => "Ed448",
        "1.2.840.10040.4.1" => "DSA",
        "1.2.840.113549.1.1.10" => "RSA-PSS",
        "1.2.840.113549.1.1.4" => "RSA with MD5",
        "1.2.840.113549.1.1.5" => "RSA with SHA-1",
        "1.2.840.10045.4.1" => "ECDSA with SHA-1",
        "1.2.840.10045.4.3.4" => "ECDSA with SHA-512",
        other => other,
    }
}
