//! Stores the trusted certificates, and finds the CA that has issued a peer's certificate chain.
//!
//! rustls ignores the dates of a trusted CA, and does not say which one it used. The verifiers
//! therefore try each trusted CA that the peer's chain names as an issuer separately, beginning
//! with the CAs that are currently valid.
//!
//! A certificate is *listed* if the operator has configured it, as opposed to a CA of the system's
//! store. A CA is *above* the certificates that it has issued. A *candidate* is a trusted CA that
//! may have issued a peer's chain.

use std::cmp::Reverse;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::{CertificateError, Error, RootCertStore};
use x509_cert::der::Decode as _;
use x509_cert::{Certificate, TbsCertificate};

use crate::certificate::{can_issue, custom_error, has_key_id_mismatch};
use crate::signature::check_issuer;
use crate::summary::CertificateSummary;

/// The maximum number of intermediate CAs in a peer's chain whose issuers are looked up.
pub(crate) const INTERMEDIATES_MAX: usize = 16;
/// The maximum number of partial chains that are followed upward from one trusted CA.
const PARTIAL_CHAINS_MAX: usize = 128;

/// The certificates that the operator has listed, and the CAs of the system's store.
#[derive(Debug, Default)]
pub struct Authorities(Vec<Authority>);

/// A trusted certificate.
#[derive(Debug)]
pub(crate) struct Authority {
    pub(crate) der: CertificateDer<'static>,
    pub(crate) summary: CertificateSummary,
    /// A root store with only this certificate. It is empty if the certificate may not issue
    /// others.
    pub(crate) roots: RootCertStore,
    /// Whether the operator has listed the certificate. If not, it is one of the system's.
    pub(crate) is_listed: bool,
    /// Whether a peer was refused because its issuer is this certificate, which is not a valid CA.
    has_refused_peer: AtomicBool,
    /// The indexes of this certificate's issuers in [`Authorities`]. They are computed on first
    /// use, when the list no longer changes.
    issuers: OnceLock<Vec<usize>>,
}

#[derive(Clone, Copy)]
enum Source {
    Listed,
    System,
}

/// A CA to which a peer's chain may lead, with one chain of trusted CAs above it.
pub(crate) struct Candidate<'a> {
    /// Its position in [`Authorities::iter`].
    pub(crate) index: usize,
    pub(crate) authority: &'a Authority,
    /// The trusted CAs from `authority` upward. Dates and restrictions are both checked on this
    /// chain.
    pub(crate) chain: Vec<&'a Authority>,
    /// The certificate in `chain` that limits the candidate's validity: one that is not valid now,
    /// or else the one that expires first.
    pub(crate) limiting_certificate: &'a CertificateSummary,
    /// The number of intermediate CAs in `chain`, which are those that are not self-issued.
    pub(crate) depth: usize,
}

impl Authorities {
    /// The system's CAs.
    pub fn system() -> Self {
        let mut authorities = Self::default();
        authorities.add_system();
        authorities
    }

    /// Creates a set of listed certificates. A malformed certificate is skipped, so that it cannot
    /// disable the others.
    pub fn from_certificates(
        certificates: impl IntoIterator<Item = CertificateDer<'static>>,
    ) -> Self {
        let usable = certificates
            .into_iter()
            .filter_map(|der| Authority::new(der, Source::Listed).ok());
        Self(usable.collect())
    }

    /// Adds a listed certificate.
    pub fn add(&mut self, der: CertificateDer<'static>) -> Result<(), Error> {
        self.0.push(Authority::new(der, Source::Listed)?);
        Ok(())
    }

    /// Adds the usable CAs of the system.
    pub fn add_system(&mut self) {
        let system = rustls_native_certs::load_native_certs().certs.into_iter();
        self.0
            .extend(system.filter_map(|der| Authority::new(der, Source::System).ok()));
    }

    /// Whether nothing is trusted.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Authority> {
        self.0.iter()
    }

    /// Returns the trusted CAs that the peer's certificate `der` or its `intermediates` name as
    /// issuers. CAs that are valid now come first, starting with the one that expires last.
    pub(crate) fn candidates(
        &self,
        der: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Vec<Candidate<'_>> {
        let peer_chain: Vec<_> = read_chain(der, intermediates).collect();
        let mut candidates = Vec::new();
        for (index, authority) in self.0.iter().enumerate() {
            if peer_chain
                .iter()
                .any(|issued| authority.may_have_issued(issued))
            {
                for trusted_chain in self.chains_from(authority) {
                    candidates.push(Candidate::new(index, authority, trusted_chain, now));
                }
            }
        }
        candidates
            .sort_by_key(|candidate| Reverse(validity_rank(candidate.limiting_certificate, now)));
        candidates
    }

    /// Replaces the error `UnknownIssuer` by a more helpful one if the peer's issuer is listed, but
    /// is not permitted to issue certificates. That issuer is also recorded for
    /// [`Self::refused_issuers`].
    pub(crate) fn refine_error(
        &self,
        error: Error,
        der: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
    ) -> Error {
        const REASON: &str = "its issuer is listed, but may not issue certificates: issue the CA \
                           again with CA:TRUE and the key usage keyCertSign";
        if !matches!(
            error,
            Error::InvalidCertificate(CertificateError::UnknownIssuer)
        ) {
            return error;
        }
        let has_unusable_issuer = read_chain(der, intermediates).any(|issued| {
            self.iter()
                .any(|ca| !ca.can_issue() && ca.summary.subject == issued.issuer)
        });
        if !has_unusable_issuer {
            return error;
        }

        self.record_refused_issuers(der);
        for intermediate in intermediates.iter().take(INTERMEDIATES_MAX) {
            self.record_refused_issuers(intermediate);
        }
        custom_error(REASON).into()
    }

    /// Marks the unusable CAs that have signed a refused certificate. The signature is checked,
    /// because any peer can name a listed certificate as its issuer.
    fn record_refused_issuers(&self, der: &[u8]) {
        let Ok(certificate) = Certificate::from_der(der) else {
            return;
        };
        let Some(issued) = CertificateSummary::parse(der) else {
            return;
        };
        for ca in self.iter().filter(|ca| !ca.can_issue()) {
            let is_named_issuer = ca.summary.subject == issued.issuer && *ca.der != *der;
            if !is_named_issuer {
                continue;
            }
            let has_signed = ca
                .parse()
                .is_some_and(|issuer| check_issuer(&issuer, &certificate, der).is_ok());
            if has_signed {
                ca.has_refused_peer.store(true, Ordering::Relaxed);
            }
        }
    }

    pub(crate) fn refused_issuers(&self) -> Vec<String> {
        self.iter()
            .filter(|ca| ca.has_refused_peer.load(Ordering::Relaxed))
            .filter_map(Authority::parse)
            .map(|ca| ca.subject().to_string())
            .collect()
    }

    /// Returns the chains from `ca` up to a root (a CA without a trusted issuer), shortest first.
    ///
    /// CAs that have signed each other form a cycle. A chain that ends in a cycle would bypass the
    /// dates and restrictions of the root, so it is returned only if no chain reaches a root.
    pub(crate) fn chains_from<'a>(&'a self, ca: &'a Authority) -> Vec<Vec<&'a Authority>> {
        // This is a breadth-first search, with `partial` as its queue.
        let mut partial = vec![vec![ca]];
        let mut complete = Vec::new();
        let mut cyclic = Vec::new();
        for index in 0..PARTIAL_CHAINS_MAX {
            let Some(chain) = partial.get(index).cloned() else {
                break;
            };
            let last = chain.last().copied().unwrap_or(ca);
            for issuer in self.issuers_of(last) {
                if chain.iter().any(|ca| ca.der == issuer.der) {
                    cyclic.push(chain.clone());
                } else {
                    partial.push([chain.as_slice(), &[issuer]].concat());
                }
            }
            if self.issuers_of(last).next().is_none() {
                complete.push(chain);
            }
        }
        if complete.is_empty() {
            cyclic
        } else {
            complete
        }
    }

    /// Returns the trusted issuers of `issued`, including those that are not valid CAs.
    fn issuers_of<'a>(&'a self, issued: &'a Authority) -> impl Iterator<Item = &'a Authority> {
        let positions = issued.issuers.get_or_init(|| self.find_issuers(issued));
        positions.iter().filter_map(|index| self.0.get(*index))
    }

    /// Finds the positions of the trusted certificates that have signed `issued`. A root has none.
    ///
    /// If no signature can be verified, issuers are matched by name and key identifier instead,
    /// because the key or the algorithm of an old root may be unsupported.
    fn find_issuers(&self, issued: &Authority) -> Vec<usize> {
        let find = |is_issuer: fn(&Authority, &Authority) -> bool| -> Vec<usize> {
            self.iter()
                .enumerate()
                .filter(|(_, ca)| {
                    ca.summary.subject == issued.summary.issuer && is_issuer(ca, issued)
                })
                .map(|(index, _)| index)
                .collect()
        };
        let mut found = find(Authority::has_signed);
        if found.is_empty() {
            found = find(Authority::matches_authority_key_id);
        }
        // A root is self-signed, so the search finds the root itself.
        let is_root = found
            .iter()
            .filter_map(|index| self.0.get(*index))
            .any(|ca| ca.der == issued.der);
        if is_root { Vec::new() } else { found }
    }
}

impl<'a> Candidate<'a> {
    fn new(
        index: usize,
        authority: &'a Authority,
        chain: Vec<&'a Authority>,
        now: UnixTime,
    ) -> Self {
        let summaries = || chain.iter().copied().map(|ca| &ca.summary);
        Self {
            index,
            authority,
            limiting_certificate: summaries()
                .min_by_key(|ca| validity_rank(ca, now))
                .unwrap_or(&authority.summary),
            depth: summaries().filter(|ca| !ca.is_self_issued()).count(),
            chain,
        }
    }
}

impl Authority {
    fn new(der: CertificateDer<'static>, source: Source) -> Result<Self, Error> {
        let is_listed = matches!(source, Source::Listed);
        let mut authority = Self {
            summary: CertificateSummary::parse(&der).ok_or(CertificateError::BadEncoding)?,
            der,
            roots: RootCertStore::empty(),
            is_listed,
            has_refused_peer: AtomicBool::new(false),
            issuers: OnceLock::new(),
        };
        // The system's CAs, and old ones that only rustls can parse, are assumed to be valid
        // issuers.
        if !is_listed || authority.parse().as_ref().is_none_or(can_issue) {
            authority.roots.add(authority.der.clone())?;
        }
        Ok(authority)
    }

    /// Parses the certificate. Returns `None` for an old CA that only rustls can parse.
    pub(crate) fn parse(&self) -> Option<TbsCertificate> {
        let certificate: Certificate = Certificate::from_der(&self.der).ok()?;
        Some(certificate.tbs_certificate().clone())
    }

    /// Whether this certificate may issue others.
    pub(crate) fn can_issue(&self) -> bool {
        !self.roots.is_empty()
    }

    pub(crate) fn has_name_constraints(&self) -> bool {
        self.roots
            .roots
            .iter()
            .any(|root| root.name_constraints.is_some())
    }

    fn has_signed(&self, issued: &Self) -> bool {
        match (Certificate::from_der(&issued.der), self.parse()) {
            (Ok(certificate), Some(issuer)) => {
                check_issuer(&issuer, &certificate, &issued.der).is_ok()
            }
            _ => false,
        }
    }

    /// Whether the authority key identifier of `issued` fits this CA. A missing identifier fits any
    /// CA.
    fn matches_authority_key_id(&self, issued: &Self) -> bool {
        match (issued.parse(), self.parse()) {
            (Some(issued), Some(issuer)) => !has_key_id_mismatch(&issued, &issuer),
            _ => true,
        }
    }

    fn may_have_issued(&self, issued: &CertificateSummary) -> bool {
        self.can_issue() && self.summary.subject == issued.issuer
    }
}

/// Reads a peer's certificate and its first intermediate CAs. Malformed ones are skipped.
fn read_chain(
    der: &[u8],
    intermediates: &[CertificateDer<'_>],
) -> impl Iterator<Item = CertificateSummary> {
    let intermediates = intermediates
        .iter()
        .take(INTERMEDIATES_MAX)
        .filter_map(|der| CertificateSummary::parse(der));
    CertificateSummary::parse(der)
        .into_iter()
        .chain(intermediates)
}

/// Returns the first candidate that passes `check`, or else the most specific error.
pub(crate) fn select_candidate<T>(
    candidates: Vec<T>,
    check: impl Fn(&T) -> Result<(), Error>,
) -> Result<T, Error> {
    use CertificateError::{BadSignature, UnknownIssuer};
    let mut failure = Error::from(UnknownIssuer);
    for candidate in candidates {
        let Err(error) = check(&candidate) else {
            return Ok(candidate);
        };
        // These two errors only mean that a different CA issued the chain, so any later error
        // replaces them.
        if matches!(
            failure,
            Error::InvalidCertificate(UnknownIssuer | BadSignature)
        ) {
            failure = error;
        }
    }
    Err(failure)
}

/// A sort key by which valid certificates rank highest, and then those that expire last.
fn validity_rank(certificate: &CertificateSummary, now: UnixTime) -> (bool, u64) {
    (certificate.is_valid_at(now), certificate.not_after)
}
