//! Token signing keys (RFC 7517, RFC 7518 §3, RFC 8037).
//!
//! Invariant: a key's type determines its algorithms, so a public key is never used as an HMAC
//! secret.

use std::path::Path;

use menzil_base::Secret;
use menzil_base::text_file::Text;
use ring::hmac;
use ring::signature::{self, RsaPublicKeyComponents, UnparsedPublicKey};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, SubjectPublicKeyInfoDer};
use serde_json::Value;
use x509_cert::Certificate;
use x509_cert::der::Decode as _;
use x509_cert::der::asn1::UintRef;
use x509_cert::der::oid::db::rfc5912::{
    ID_EC_PUBLIC_KEY, RSA_ENCRYPTION, SECP_256_R_1, SECP_384_R_1,
};
use x509_cert::der::oid::db::rfc8410::ID_ED_25519;
use x509_cert::spki::SubjectPublicKeyInfoOwned;

use super::decode_base64;

pub(super) const ALGORITHMS: [&str; 12] = [
    "RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "EdDSA", "HS256",
    "HS384", "HS512",
];

/// A key that verifies token signatures.
pub(super) struct Key {
    pub(super) id: Option<String>,
    /// The only algorithm allowed with this key, if it is restricted to one.
    algorithm: Option<String>,
    kind: Kind,
}

enum Kind {
    Rsa(RsaPublicKeyComponents<Vec<u8>>),
    P256(Vec<u8>),
    P384(Vec<u8>),
    Ed25519(Vec<u8>),
    Shared(Secret),
}

impl Key {
    /// Loads a key file named in `signing_keys`.
    pub(super) fn load(id: &str, path: &Path) -> Result<Self, String> {
        let error_prefix = format!("oauth2.signing_keys.{id} {}", path.display());
        let bytes = std::fs::read(path)
            .map_err(|error| format!("{error_prefix}: cannot read the file: {error}"))?;
        Self::parse(id, Text::decode(&bytes).as_str_lossy())
            .map_err(|error| format!("{error_prefix}: {error}"))
    }

    /// Parses PEM, a JWK, or UAA's JSON, which has PEM or a shared secret in `value`.
    pub(super) fn parse(id: &str, text: &str) -> Result<Self, &'static str> {
        let key = match serde_json::from_str(text) {
            Ok(jwk) => Self::from_jwk(&jwk).or_else(|| Self::from_uaa(&jwk)),
            Err(_) => Self::from_pem(text),
        };
        let id = Some(id.to_owned());
        key.map(|key| Self { id, ..key }).ok_or(
            "it must be a public key or certificate in PEM, or a JWK: RSA of 2048 bits or more, \
             P-256, P-384, Ed25519, or oct of 32 bytes or more",
        )
    }

    /// Parses a key in the JSON format of Cloud Foundry's UAA server.
    fn from_uaa(key: &Value) -> Option<Self> {
        let value = text_member(key, "value")?;
        let kind = match text_member(key, "kty")? {
            "MAC" if value.len() >= SHARED_BYTES_MIN => Kind::Shared(Secret::new(value)),
            "RSA" => Self::from_pem(value)?.kind,
            _ => return None,
        };
        is_for_signatures(key).then(|| Self::from_kind(kind))
    }

    /// Parses a JWK. `None` if the key is not for signatures, is weak, or has an unknown type.
    pub(super) fn from_jwk(jwk: &Value) -> Option<Self> {
        let kind = match (text_member(jwk, "kty")?, text_member(jwk, "crv")) {
            ("RSA", _) => Kind::rsa(&base64_member(jwk, "n")?, &base64_member(jwk, "e")?)?,
            ("EC", Some("P-256")) => Kind::P256(curve_point(jwk)?),
            ("EC", Some("P-384")) => Kind::P384(curve_point(jwk)?),
            ("OKP", Some("Ed25519")) => Kind::Ed25519(base64_member(jwk, "x")?),
            ("oct", _) => Kind::Shared(Secret::new(
                base64_member(jwk, "k").filter(|k| k.len() >= SHARED_BYTES_MIN)?,
            )),
            _ => return None,
        };
        is_for_signatures(jwk).then(|| Self {
            id: text_member(jwk, "kid").map(str::to_owned),
            algorithm: text_member(jwk, "alg").map(str::to_owned),
            kind,
        })
    }

    fn from_pem(text: &str) -> Option<Self> {
        let lines: Vec<&str> = text.lines().map(str::trim).collect();
        // The PEM reader ignores sections with the PKCS#1 label, so they are relabelled. The
        // content is then tried first as PKCS#1 and then as `SubjectPublicKeyInfo`.
        let text = lines.join("\n").replace("RSA PUBLIC KEY", "PUBLIC KEY");
        let text = text.as_bytes();
        let info = if let Ok(der) = SubjectPublicKeyInfoDer::from_pem_slice(text) {
            if let Some(kind) = Kind::from_pkcs1(&der) {
                return Some(Self::from_kind(kind));
            }
            SubjectPublicKeyInfoOwned::from_der(&der).ok()?
        } else {
            let certificate =
                Certificate::from_der(&CertificateDer::from_pem_slice(text).ok()?).ok()?;
            certificate
                .tbs_certificate()
                .subject_public_key_info()
                .clone()
        };

        let bytes = info.subject_public_key.as_bytes()?;
        let curve = info
            .algorithm
            .parameters
            .and_then(|any| any.decode_as().ok());
        let kind = match (info.algorithm.oid, curve) {
            (RSA_ENCRYPTION, _) => Kind::from_pkcs1(bytes)?,
            (ID_EC_PUBLIC_KEY, Some(SECP_256_R_1)) => Kind::P256(bytes.to_vec()),
            (ID_EC_PUBLIC_KEY, Some(SECP_384_R_1)) => Kind::P384(bytes.to_vec()),
            (ID_ED_25519, _) => Kind::Ed25519(bytes.to_vec()),
            _ => return None,
        };
        Some(Self::from_kind(kind))
    }

    fn from_kind(kind: Kind) -> Self {
        Self {
            id: None,
            algorithm: None,
            kind,
        }
    }

    /// Whether this is a public key, as opposed to a shared secret.
    pub(super) fn is_public(&self) -> bool {
        !matches!(self.kind, Kind::Shared(_))
    }

    /// Whether `signature` is this key's signature of `input`.
    pub(super) fn is_valid_signature(
        &self,
        algorithm: &str,
        input: &[u8],
        signature: &[u8],
    ) -> bool {
        if self
            .algorithm
            .as_ref()
            .is_some_and(|allowed| allowed != algorithm)
        {
            return false;
        }

        let rsa = |scheme, key: &RsaPublicKeyComponents<_>| key.verify(scheme, input, signature);
        let curve = |scheme, key| UnparsedPublicKey::new(scheme, key).verify(input, signature);
        let mac = |scheme, key: &Secret| {
            hmac::verify(&hmac::Key::new(scheme, key.reveal()), input, signature)
        };

        let result = match (&self.kind, algorithm) {
            (Kind::Rsa(key), "RS256") => rsa(&signature::RSA_PKCS1_2048_8192_SHA256, key),
            (Kind::Rsa(key), "RS384") => rsa(&signature::RSA_PKCS1_2048_8192_SHA384, key),
            (Kind::Rsa(key), "RS512") => rsa(&signature::RSA_PKCS1_2048_8192_SHA512, key),
            (Kind::Rsa(key), "PS256") => rsa(&signature::RSA_PSS_2048_8192_SHA256, key),
            (Kind::Rsa(key), "PS384") => rsa(&signature::RSA_PSS_2048_8192_SHA384, key),
            (Kind::Rsa(key), "PS512") => rsa(&signature::RSA_PSS_2048_8192_SHA512, key),
            (Kind::P256(key), "ES256") => curve(&signature::ECDSA_P256_SHA256_FIXED, key),
            (Kind::P384(key), "ES384") => curve(&signature::ECDSA_P384_SHA384_FIXED, key),
            (Kind::Ed25519(key), "EdDSA") => curve(&signature::ED25519, key),
            (Kind::Shared(key), "HS256") => mac(hmac::HMAC_SHA256, key),
            (Kind::Shared(key), "HS384") => mac(hmac::HMAC_SHA384, key),
            (Kind::Shared(key), "HS512") => mac(hmac::HMAC_SHA512, key),
            _ => return false,
        };
        result.is_ok()
    }
}

impl Kind {
    /// Parses a PKCS#1 RSA public key, which is a sequence of the modulus and the exponent.
    fn from_pkcs1(der: &[u8]) -> Option<Self> {
        let numbers = Vec::<UintRef<'_>>::from_der(der).ok()?;
        Self::rsa(numbers.first()?.as_bytes(), numbers.get(1)?.as_bytes())
    }

    fn rsa(modulus: &[u8], exponent: &[u8]) -> Option<Self> {
        // Some issuers add a leading zero byte for the sign.
        let n = modulus.strip_prefix(&[0]).unwrap_or(modulus).to_vec();
        let e = exponent.strip_prefix(&[0]).unwrap_or(exponent).to_vec();
        (n.len() >= MODULUS_BYTES_MIN).then_some(Self::Rsa(RsaPublicKeyComponents { n, e }))
    }
}

fn text_member<'a>(key: &'a Value, member: &str) -> Option<&'a str> {
    key.get(member)?.as_str()
}

fn base64_member(key: &Value, member: &str) -> Option<Vec<u8>> {
    decode_base64(text_member(key, member)?)
}

fn is_for_signatures(key: &Value) -> bool {
    matches!(text_member(key, "use"), None | Some("sig"))
}

/// The public point of an elliptic curve key, in uncompressed form.
fn curve_point(jwk: &Value) -> Option<Vec<u8>> {
    let mut point = vec![UNCOMPRESSED];
    point.extend(base64_member(jwk, "x")?);
    point.extend(base64_member(jwk, "y")?);
    Some(point)
}

/// The prefix of an uncompressed elliptic curve point (SEC 1 §2.3.3).
const UNCOMPRESSED: u8 = 4;
const MODULUS_BYTES_MIN: usize = 256;
const SHARED_BYTES_MIN: usize = 32;
