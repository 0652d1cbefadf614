//! Verifies client certificates.
//!
//! A certificate is *listed* if it is in the setting `tls_client_ca`. A *path* is the series of
//! intermediate CAs between the client's certificate and a listed CA. rustls verifies ordinary
//! paths. This module also accepts two kinds of certificate that rustls rejects:
//!
//! - A *pinned* certificate is trusted regardless of its issuer. It is either in the setting
//!   `tls_client_certificates`, which does not make it a CA, or it is self-signed and listed.
//! - An X.509 version 1 certificate is trusted if a listed CA signed it directly. It has no
//!   extensions, so only its signature, validity period and revocation status need checks.
//!
//! In every case, the client proves in the handshake that it has the certificate's key.

use std::sync::{Arc, OnceLock};

use rustls::client::danger::HandshakeSignatureValid;
use rustls::pki_types::{CertificateDer, Der, TrustAnchor, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{VerifierBuilderError, WebPkiClientVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore,
    SignatureScheme,
};
use x509_cert::Certificate;
use x509_cert::der::Decode as _;
use x509_cert::der::oid::db::rfc5280::ID_KP_CLIENT_AUTH;

use crate::authorities::{Authorities, Candidate, INTERMEDIATES_MAX, select_candidate};
use crate::certificate::{check_purpose, check_validity, custom_error, parse_version_1};
use crate::expiry::check_ca_validity;
use crate::restrictions::{CLIENT, PeerChain, cas_unusable_for_clients};
use crate::revocation::RevocationLists;
use crate::signature::{ALGORITHMS, check_issuer, check_tls12_signature, check_tls13_signature};
use crate::summary::CertificateSummary;

/// The maximum total size of the *hints*, the CA names that the handshake sends to help a client
/// select its certificate. They must fit a 16-bit length field. If they are larger, none are sent.
const HINT_BYTES_MAX: usize = 32 * 1024;

/// Verifies the clients of one listener.
#[derive(Debug)]
pub struct ClientVerifier {
    policy: ClientPolicy,
    /// The verifier of rustls, with all CAs.
    standard: Arc<dyn ClientCertVerifier>,
    /// One rustls verifier for each CA, because `standard` does not report which CA it has used.
    /// Each verifier has its own copy of the revocation lists, so it is built only on first use.
    /// `None` means that it could not be built.
    by_authority: Vec<OnceLock<Option<Arc<dyn ClientCertVerifier>>>>,
    hints: Vec<DistinguishedName>,
}

/// What client certificates are checked against.
#[derive(Debug, Default)]
pub struct ClientPolicy {
    /// The trusted CAs, none of which is revoked.
    pub authorities: Authorities,
    /// The pinned certificates from `tls_client_certificates`.
    pub clients: Option<Vec<CertificateDer<'static>>>,
    /// The revocation lists. If there are any, every issuer in a chain needs one.
    pub revocations: RevocationLists,
    /// The maximum number of intermediate CAs in a client's chain. Both the CAs that the client
    /// sends and the listed ones count.
    pub depth_max: usize,
    /// Whether a client may present no certificate.
    pub is_optional: bool,
    /// Whether a trusted CA may be outside its validity period.
    pub allows_expired_ca: bool,
}

impl ClientPolicy {
    /// Builds the verifier of rustls for `roots`, with the revocation lists.
    fn standard_verifier(
        &self,
        mut roots: RootCertStore,
    ) -> Result<Arc<dyn ClientCertVerifier>, VerifierBuilderError> {
        if roots.is_empty() {
            // rustls requires at least one CA. This placeholder has no key, so it can verify no
            // certificate.
            roots.roots.push(TrustAnchor {
                subject: Der::from_slice(&[]),
                subject_public_key_info: Der::from_slice(&[]),
                name_constraints: None,
            });
        }
        WebPkiClientVerifier::builder_with_provider(roots.into(), crate::provider().into())
            .with_crls(self.revocations.for_rustls())
            .build()
    }

    fn hints(&self) -> Vec<DistinguishedName> {
        let subjects = || self.authorities.iter().map(|ca| &ca.summary.subject);
        // A pinned certificate can have any issuer, so hints could keep its client from sending it.
        if self.clients.is_some() || subjects().map(Vec::len).sum::<usize>() > HINT_BYTES_MAX {
            return Vec::new();
        }
        subjects().cloned().map(DistinguishedName::from).collect()
    }

    /// Returns the parsed certificate if it is pinned and not revoked.
    fn parse_if_pinned(&self, der: &[u8]) -> Option<Certificate> {
        let self_signed = self
            .authorities
            .iter()
            .filter(|ca| ca.summary.is_self_issued());
        let mut pinned = self
            .clients
            .iter()
            .flatten()
            .chain(self_signed.map(|ca| &ca.der));
        if !pinned.any(|trusted| trusted.as_ref() == der) {
            return None;
        }

        let certificate: Certificate = Certificate::from_der(der).ok()?;
        if self.revocations.is_revoked(certificate.tbs_certificate()) {
            return None;
        }
        Some(certificate)
    }

    fn check_version_1(
        &self,
        ca: &Candidate<'_>,
        certificate: &Certificate,
        der: &[u8],
    ) -> Result<(), Error> {
        let issuer = ca.authority.parse().ok_or(CertificateError::BadEncoding)?;
        check_issuer(&issuer, certificate, der)?;
        if ca.authority.has_name_constraints() {
            let reason = "it is X.509 version 1 and its CA has name constraints: issue it again as \
                       version 3";
            return Err(custom_error(reason).into());
        }
        if ca.depth > self.depth_max {
            return Err(too_deep());
        }
        Ok(self
            .revocations
            .check(certificate.tbs_certificate(), &issuer)?)
    }

    /// Finds a trusted CA and a path to it that pass `verify`, and checks the CA's dates.
    fn check_paths(
        &self,
        der: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
        verify: impl Fn(&Candidate<'_>, &[CertificateDer<'_>]) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let peer = PeerChain {
            der,
            intermediates,
            purpose: CLIENT,
        };
        let candidates = self.authorities.candidates(der, intermediates, now);
        let ca = select_candidate(candidates, |ca| {
            peer.check_path_to(ca, |path| verify(ca, path))
        })?;
        if self.allows_expired_ca {
            return Ok(());
        }
        check_ca_validity(ca.limiting_certificate, now)
    }
}

impl ClientVerifier {
    /// Creates a verifier. Fails if rustls cannot use a revocation list.
    pub fn new(policy: ClientPolicy) -> Result<Self, VerifierBuilderError> {
        let roots = policy
            .authorities
            .iter()
            .flat_map(|ca| ca.roots.roots.clone())
            .collect();
        Ok(Self {
            standard: policy.standard_verifier(RootCertStore { roots })?,
            by_authority: policy.authorities.iter().map(|_| OnceLock::new()).collect(),
            hints: policy.hints(),
            policy,
        })
    }

    /// Returns the subjects of the listed CAs that cannot admit clients. There are two cases:
    ///
    /// - The CA may not issue certificates, and a client has been refused for that reason.
    /// - The CA has restrictions that no client can meet.
    pub fn refused_issuers(&self) -> Vec<String> {
        let authorities = &self.policy.authorities;
        let mut subjects = authorities.refused_issuers();
        subjects.extend(cas_unusable_for_clients(authorities));
        subjects
    }

    fn check_chain(
        &self,
        der: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        let policy = &self.policy;
        let intermediates = intermediates
            .get(..INTERMEDIATES_MAX)
            .unwrap_or(intermediates);
        let verified = policy.check_paths(der, intermediates, now, |ca, path| {
            self.check_path(ca, der, path, now)
        });
        if verified.is_err() {
            // The client is refused either way. If the verifier with all CAs also refuses the
            // chain, its error is the one that is reported.
            self.standard.verify_client_cert(der, intermediates, now)?;
        }
        verified
    }

    /// Checks that the path leads to this CA within `depth_max`. As in RFC 5280, self-issued
    /// certificates do not count.
    fn check_path(
        &self,
        ca: &Candidate<'_>,
        der: &CertificateDer<'_>,
        path: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        let build = || {
            self.policy
                .standard_verifier(ca.authority.roots.clone())
                .ok()
        };
        self.by_authority
            .get(ca.index)
            .and_then(|verifier| verifier.get_or_init(build).as_ref())
            .ok_or(CertificateError::UnknownIssuer)?
            .verify_client_cert(der, path, now)?;
        let whole_path = [der].into_iter().chain(path).chain([&ca.authority.der]);
        self.policy
            .revocations
            .check_path(whole_path.map(AsRef::as_ref))?;

        let path_depth = path
            .iter()
            .filter_map(|intermediate| CertificateSummary::parse(intermediate))
            .filter(|intermediate| !intermediate.is_self_issued())
            .count();
        if ca.depth + path_depth > self.policy.depth_max {
            return Err(too_deep());
        }
        Ok(())
    }
}

impl ClientCertVerifier for ClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        !self.policy.is_optional
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.hints
    }

    fn verify_client_cert(
        &self,
        der: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let policy = &self.policy;
        let refine_error = |error| policy.authorities.refine_error(error, der, intermediates);
        if let Some(certificate) = policy.parse_if_pinned(der) {
            check_validity(certificate.tbs_certificate(), now)?;
            check_purpose(certificate.tbs_certificate(), ID_KP_CLIENT_AUTH)?;
        } else if let Some(certificate) = parse_version_1(der) {
            check_validity(certificate.tbs_certificate(), now)?;
            // A listed CA must have signed the certificate directly, so no intermediates are
            // passed.
            policy
                .check_paths(der, &[], now, |ca, _| {
                    policy.check_version_1(ca, &certificate, der)
                })
                .map_err(refine_error)?;
        } else {
            self.check_chain(der, intermediates, now)
                .map_err(refine_error)?;
        }
        Ok(ClientCertVerified::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        ALGORITHMS.supported_schemes()
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        der: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        check_tls12_signature(message, der, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        der: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        check_tls13_signature(message, der, signed)
    }
}

fn too_deep() -> Error {
    custom_error("its chain has more intermediate CAs than tls_client_depth allows").into()
}
