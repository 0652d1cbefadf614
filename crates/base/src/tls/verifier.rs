//! Verifies client certificates. rustls does so, except for three kinds that it rejects:
//!
//! - A certificate in `tls_client_certificates` is trusted regardless of issuer, and can issue nothing.
//! - A self-signed certificate is trusted if exactly that certificate is listed in `tls_client_ca`.
//! - An X.509 version 1 certificate is trusted if a listed CA signed it directly. It has no
//!   extensions, so only its signature, validity period and revocation status need checks.
//!
//! Invariant: in every case the client proves in the handshake that it has the certificate's key.

use std::collections::BTreeMap;
use std::sync::Arc;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms};
use rustls::pki_types::{CertificateDer, Der, TrustAnchor, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{VerifierBuilderError, WebPkiClientVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore,
    SignatureScheme,
};
use x509_cert::der::asn1::{AnyRef, BitString};
use x509_cert::der::oid::db::rfc5280::{
    ID_CE_ISSUING_DISTRIBUTION_POINT, ID_CE_NAME_CONSTRAINTS, ID_KP_CLIENT_AUTH,
};
use x509_cert::der::{Decode as _, Encode as _, Reader as _, SliceReader};
use x509_cert::ext::Extensions;
use x509_cert::ext::pkix::ExtendedKeyUsage;
use x509_cert::spki::{AlgorithmIdentifierOwned, ObjectIdentifier};
use x509_cert::{Certificate, TbsCertificate, Version};

use super::failure::explained;
use super::public_key;
use super::revocation::{Trust, may_issue};
use crate::config::TlsOptions;

/// See the module.
#[derive(Debug)]
pub(super) struct Verifier {
    standard: Arc<dyn ClientCertVerifier>,
    /// For each depth up to `depth_max` that a listed CA has, a verifier with only those CAs.
    by_depth: Vec<(usize, Arc<dyn ClientCertVerifier>)>,
    /// The greatest depth of a listed CA.
    listed_depth: usize,
    /// The most intermediate CAs in a client's chain, whether they are sent or listed.
    depth_max: usize,
    trust: Trust,
    algorithms: WebPkiSupportedAlgorithms,
    /// The issuers that the handshake names, by which clients select a certificate.
    hints: Vec<DistinguishedName>,
}

/// The handshake has 16 bits for the length of the hints. Without hints, a client may send any.
const HINT_BYTES_MAX: usize = 32 * 1024;

impl Verifier {
    pub(super) fn new(
        trust: Trust,
        provider: &Arc<CryptoProvider>,
        options: &TlsOptions,
    ) -> Result<Self, VerifierBuilderError> {
        let algorithms = provider.signature_verification_algorithms;
        let build = |mut roots: RootCertStore| {
            if roots.is_empty() {
                // rustls needs at least one CA. Without a key, this one has signed nothing.
                roots.roots.push(TrustAnchor {
                    subject: Der::from_slice(&[]),
                    subject_public_key_info: Der::from_slice(&[]),
                    name_constraints: None,
                });
            }
            let mut builder =
                WebPkiClientVerifier::builder_with_provider(roots.into(), Arc::clone(provider))
                    .with_crls(trust.lists.iter().map(|(_, der)| der.clone()));
            if options.is_client_optional {
                builder = builder.allow_unauthenticated();
            }
            builder.build()
        };
        let mut roots = BTreeMap::<usize, RootCertStore>::new();
        for (one, der) in trust.listed.iter().filter(|(one, _)| may_issue(one)) {
            let store = roots
                .entry(trust.depth_of(one))
                .or_insert_with(RootCertStore::empty);
            store.add_parsable_certificates([der.clone()]);
        }
        let listed_depth = roots.keys().copied().max().unwrap_or(0);
        let depth_max = usize::from(options.client_depth);
        let by_depth = (roots.into_iter().filter(|(depth, _)| *depth <= depth_max))
            .map(|(depth, store)| Ok((depth, build(store)?)))
            .collect::<Result<_, VerifierBuilderError>>()?;
        let subjects = trust.listed.iter().map(|(one, _)| one.subject().to_der());
        let mut subjects: Vec<Vec<u8>> = subjects.flatten().collect();
        if trust.clients.is_some() || subjects.iter().map(Vec::len).sum::<usize>() > HINT_BYTES_MAX
        {
            subjects.clear();
        }
        Ok(Self {
            standard: build(trust.roots.clone())?,
            by_depth,
            listed_depth,
            depth_max,
            trust,
            algorithms,
            hints: subjects.into_iter().map(DistinguishedName::from).collect(),
        })
    }

    /// The certificate, if it is in `tls_client_certificates` and not revoked.
    fn known_client(&self, der: &CertificateDer<'_>) -> Option<Certificate> {
        let mut clients = self.trust.clients.iter().flatten();
        let whole: Certificate = Certificate::from_der(clients.find(|one| *one == der)?).ok()?;
        (!self.trust.revokes(whole.tbs_certificate())).then_some(whole)
    }

    /// Checks that a valid chain is also valid without the CAs beyond `depth_max`. As in RFC 5280,
    /// self-issued certificates do not count.
    fn check_depth(
        &self,
        der: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), CertificateError> {
        if intermediates.len() + self.listed_depth <= self.depth_max {
            return Ok(());
        }
        let (free, counted): (Vec<_>, Vec<_>) =
            intermediates.iter().partition(|one| is_self_issued(one));
        let is_within = |(depth, verifier): &(usize, Arc<dyn ClientCertVerifier>)| {
            let nearest = counted.iter().take(self.depth_max - depth);
            let allowed: Vec<_> = nearest.chain(&free).map(|one| (*one).clone()).collect();
            verifier.verify_client_cert(der, &allowed, now).is_ok()
        };
        self.by_depth
            .iter()
            .any(is_within)
            .then_some(())
            .ok_or_else(too_deep)
    }

    /// The certificate, if it is self-signed and listed.
    fn listed(&self, der: &[u8]) -> Option<&TbsCertificate> {
        let (one, _) = (self.trust.listed.iter()).find(|(_, listed)| **listed == *der)?;
        (one.issuer() == one.subject()).then_some(one)
    }

    fn check_version_1(&self, whole: &Certificate, der: &[u8]) -> Result<(), CertificateError> {
        let signed = whole.tbs_certificate();
        if signed.signature() != whole.signature_algorithm() {
            return Err(CertificateError::BadEncoding);
        }
        let listed = self.trust.listed.iter().map(|(one, _)| one);
        let mut outcome = Err(CertificateError::UnknownIssuer);
        for issuer in listed.filter(|one| one.subject() == signed.issuer() && may_issue(one)) {
            outcome = check_signature(
                &self.algorithms,
                issuer,
                der,
                signed.signature(),
                whole.signature(),
            );
            if outcome.is_err() {
                continue;
            }
            if has_extension(issuer.extensions(), ID_CE_NAME_CONSTRAINTS) {
                return Err(explained(
                    "it is X.509 version 1 and its CA has name constraints: issue it again as \
                     version 3",
                ));
            }
            if self.trust.depth_of(issuer) > self.depth_max {
                return Err(too_deep());
            }
            return self.check_revocation(signed, issuer);
        }
        outcome
    }

    fn check_revocation(
        &self,
        one: &TbsCertificate,
        issuer: &TbsCertificate,
    ) -> Result<(), CertificateError> {
        let lists = &self.trust.lists;
        if lists.is_empty() {
            return Ok(());
        }
        let (list, der) = (lists.iter())
            .find(|(list, _)| list.tbs_cert_list.issuer == *one.issuer())
            .ok_or(CertificateError::UnknownRevocationStatus)?;
        let content = &list.tbs_cert_list;
        if has_extension(
            content.crl_extensions.as_ref(),
            ID_CE_ISSUING_DISTRIBUTION_POINT,
        ) {
            return Err(explained(
                "it is X.509 version 1, and its CA's revocation list covers only one distribution \
                 point: issue it again as version 3",
            ));
        }
        check_signature(
            &self.algorithms,
            issuer,
            der,
            &content.signature,
            &list.signature,
        )
        .map_err(|_| explained("the signature of its CA's revocation list is not valid"))?;
        let mut revoked = content.revoked_certificates.iter().flatten();
        if revoked.any(|entry| entry.serial_number == *one.serial_number()) {
            return Err(CertificateError::Revoked);
        }
        Ok(())
    }
}

impl ClientCertVerifier for Verifier {
    fn client_auth_mandatory(&self) -> bool {
        self.standard.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.hints
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.standard.supported_verify_schemes()
    }

    fn verify_client_cert(
        &self,
        der: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let client = self.known_client(der);
        let client = client.as_ref().map(Certificate::tbs_certificate);
        if let Some(listed) = client.or_else(|| self.listed(der)) {
            check_validity(listed, now)?;
            check_purpose(listed, ID_KP_CLIENT_AUTH)?;
        } else if let Some(whole) = version_1(der) {
            check_validity(whole.tbs_certificate(), now)?;
            self.check_version_1(&whole, der)?;
        } else {
            self.standard.verify_client_cert(der, intermediates, now)?;
            self.check_depth(der, intermediates, now)?;
        }
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        der: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        check_tls12_signature(&self.algorithms, message, der, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        der: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        check_tls13_signature(&self.algorithms, message, der, signed)
    }
}

fn is_self_issued(der: &[u8]) -> bool {
    Certificate::from_der(der).is_ok_and(|whole: Certificate| {
        whole.tbs_certificate().subject() == whole.tbs_certificate().issuer()
    })
}

fn too_deep() -> CertificateError {
    explained("its chain has more intermediate CAs than tls_client_depth allows")
}

/// Checks that `issuer` signed the certificate or revocation list in `der`.
pub(super) fn check_signature(
    algorithms: &WebPkiSupportedAlgorithms,
    issuer: &TbsCertificate,
    der: &[u8],
    algorithm: &AlgorithmIdentifierOwned,
    signature: &BitString,
) -> Result<(), CertificateError> {
    let signature_algorithm_id = public_key::content(algorithm)?;
    let mut candidates = algorithms.all.to_vec();
    candidates.retain(|one| *one.signature_alg_id() == *signature_algorithm_id);
    if candidates.is_empty() {
        return Err(CertificateError::UnsupportedSignatureAlgorithmContext {
            signature_algorithm_id,
            supported_algorithms: Vec::new(),
        });
    }
    // The signed bytes as they were received, not as they would be encoded again.
    let message = AnyRef::from_der(der).and_then(|all| SliceReader::new(all.value())?.tlv_bytes());
    let (message, signature) =
        (message.ok().zip(signature.as_bytes())).ok_or(CertificateError::BadEncoding)?;
    public_key::verify(
        issuer.subject_public_key_info(),
        &candidates,
        message,
        signature,
    )
}

pub(super) fn check_tls12_signature(
    algorithms: &WebPkiSupportedAlgorithms,
    message: &[u8],
    der: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    let Some(whole) = version_1(der) else {
        return rustls::crypto::verify_tls12_signature(message, der, signed, algorithms);
    };
    let (_, candidates) = (algorithms.mapping.iter())
        .find(|(scheme, _)| *scheme == signed.scheme)
        .ok_or(CertificateError::BadSignature)?;
    let key = whole.tbs_certificate().subject_public_key_info();
    public_key::verify(key, candidates, message, signed.signature())?;
    Ok(HandshakeSignatureValid::assertion())
}

pub(super) fn check_tls13_signature(
    algorithms: &WebPkiSupportedAlgorithms,
    message: &[u8],
    der: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    let Some(whole) = version_1(der) else {
        return rustls::crypto::verify_tls13_signature(message, der, signed, algorithms);
    };
    let key = whole.tbs_certificate().subject_public_key_info().to_der();
    let key = key.map_err(|_| CertificateError::BadEncoding)?.into();
    rustls::crypto::verify_tls13_signature_with_raw_key(message, &key, signed, algorithms)
}

pub(super) fn version_1(der: &[u8]) -> Option<Certificate> {
    Certificate::from_der(der).ok().filter(|whole| {
        let signed = whole.tbs_certificate();
        signed.version() == Version::V1 && signed.extensions().is_none()
    })
}

pub(super) fn check_validity(one: &TbsCertificate, now: UnixTime) -> Result<(), CertificateError> {
    let validity = one.validity();
    if now.as_secs() < validity.not_before.to_unix_duration().as_secs() {
        Err(CertificateError::NotValidYet)
    } else if now.as_secs() > validity.not_after.to_unix_duration().as_secs() {
        Err(CertificateError::Expired)
    } else {
        Ok(())
    }
}

pub(super) fn check_purpose(
    one: &TbsCertificate,
    purpose: ObjectIdentifier,
) -> Result<(), CertificateError> {
    match one.get_extension::<ExtendedKeyUsage>() {
        Ok(None) => Ok(()),
        Ok(Some((_, purposes))) if purposes.0.contains(&purpose) => Ok(()),
        Ok(Some(_)) | Err(_) => Err(CertificateError::InvalidPurpose),
    }
}

pub(super) fn has_extension(extensions: Option<&Extensions>, oid: ObjectIdentifier) -> bool {
    extensions
        .into_iter()
        .flatten()
        .any(|one| one.extn_id == oid)
}
