//! The trusted certificates, and the choice of the CA for a peer's chain.
//!
//! rustls ignores the dates of a trusted CA, and does not say which one it used. The verifiers
//! therefore try the CAs that a chain names one at a time, beginning with the valid ones.

use std::cmp::Reverse;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::{CertificateError, Error, RootCertStore};
use x509_cert::der::Decode as _;
use x509_cert::{Certificate, TbsCertificate};

use crate::certificate::{explained, may_issue, names_other_key};
use crate::outline::Outline;
use crate::signature::check_issuer;

/// The most intermediate CAs of a peer's chain whose issuers are looked up.
pub(crate) const INTERMEDIATES_MAX: usize = 16;
/// The most partial chains that are followed upward from one trusted CA.
const PARTIAL_CHAINS_MAX: usize = 128;

/// The certificates that the operator has listed, and those of the system.
#[derive(Debug, Default)]
pub struct Authorities(Vec<Authority>);

#[derive(Debug)]
pub(crate) struct Authority {
    pub(crate) der: CertificateDer<'static>,
    pub(crate) outline: Outline,
    /// It holds only this certificate, or nothing if that may not issue others.
    pub(crate) roots: RootCertStore,
    pub(crate) is_listed: bool,
    /// It may not issue others, but has signed a certificate of a refused peer.
    has_refused_peer: AtomicBool,
    /// The positions of its issuers. They are found on first use, when a verifier owns the list.
    issuers: OnceLock<Vec<usize>>,
}

/// A CA to which a peer's chain may lead, with one chain of trusted CAs above it.
pub(crate) struct Candidate<'a> {
    /// Its position in [`Authorities::iter`].
    pub(crate) index: usize,
    pub(crate) authority: &'a Authority,
    /// It begins with `authority`. Dates and restrictions are both checked on this chain.
    pub(crate) chain: Vec<&'a Authority>,
    /// The certificate that limits its validity: its own, or that of a trusted CA above it.
    pub(crate) limit: &'a Outline,
    /// The number of intermediate CAs from it up to its root, itself included.
    pub(crate) depth: usize,
}

impl Authorities {
    /// The system's CAs.
    pub fn system() -> Self {
        let mut all = Self::default();
        all.add_system();
        all
    }

    /// The certificates of a file. An unusable one is skipped, so that it cannot disable the others.
    pub fn listed(certificates: impl IntoIterator<Item = CertificateDer<'static>>) -> Self {
        let usable = certificates
            .into_iter()
            .filter_map(|der| Authority::new(der, true).ok());
        Self(usable.collect())
    }

    /// Adds a listed certificate.
    pub fn add(&mut self, der: CertificateDer<'static>) -> Result<(), Error> {
        self.0.push(Authority::new(der, true)?);
        Ok(())
    }

    /// Adds the usable CAs of the system.
    pub fn add_system(&mut self) {
        let system = rustls_native_certs::load_native_certs().certs.into_iter();
        self.0
            .extend(system.filter_map(|der| Authority::new(der, false).ok()));
    }

    /// Whether nothing is trusted.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Authority> {
        self.0.iter()
    }

    /// The CAs that the chain names as issuers. Valid ones come first, by descending end date.
    pub(crate) fn candidates(
        &self,
        der: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Vec<Candidate<'_>> {
        let chain = std::iter::once(&**der).chain(intermediates.iter().map(|one| &**one));
        let chain: Vec<_> = chain
            .take(1 + INTERMEDIATES_MAX)
            .filter_map(Outline::read)
            .collect();
        let mut found = Vec::new();
        for (index, authority) in self.0.iter().enumerate() {
            if chain.iter().any(|one| authority.may_have_issued(one)) {
                for above in self.chains_from(authority) {
                    found.push(Candidate::new(index, authority, above, now));
                }
            }
        }
        found.sort_by_key(|one| Reverse(rank(one.limit, now)));
        found
    }

    /// Replaces `UnknownIssuer` if the chain names a listed certificate that may not issue others.
    pub(crate) fn explain(
        &self,
        error: Error,
        der: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
    ) -> Error {
        const WHY: &str = "its issuer is listed, but may not issue certificates: issue the CA \
                           again with CA:TRUE and the key usage keyCertSign";
        let chain = std::iter::once(&**der).chain(intermediates.iter().map(|one| &**one));
        let mut chain = chain.take(1 + INTERMEDIATES_MAX).filter_map(Outline::read);
        let has_unusable_issuer = |issued: Outline| {
            self.iter()
                .any(|one| one.roots.is_empty() && one.outline.subject == issued.issuer)
        };
        if matches!(
            error,
            Error::InvalidCertificate(CertificateError::UnknownIssuer)
        ) && chain.any(has_unusable_issuer)
        {
            self.note_refused(der);
            for one in intermediates.iter().take(INTERMEDIATES_MAX) {
                self.note_refused(one);
            }
            return explained(WHY).into();
        }
        error
    }

    /// The signature is checked, because any peer can name a listed certificate as its issuer.
    fn note_refused(&self, der: &[u8]) {
        let Some((whole, issued)) = Certificate::from_der(der).ok().zip(Outline::read(der)) else {
            return;
        };
        for one in self.iter().filter(|one| one.roots.is_empty()) {
            if one.outline.subject == issued.issuer
                && *one.der != *der
                && one
                    .parse()
                    .is_some_and(|own| check_issuer(&own, &whole, der).is_ok())
            {
                one.has_refused_peer.store(true, Ordering::Relaxed);
            }
        }
    }

    pub(crate) fn refused_issuers(&self) -> Vec<String> {
        self.iter()
            .filter(|one| one.has_refused_peer.load(Ordering::Relaxed))
            .filter_map(Authority::parse)
            .map(|one| one.subject().to_string())
            .collect()
    }

    /// The chains from a trusted CA up to one that has no trusted issuer, shortest first.
    ///
    /// CAs that have signed each other form a cycle. A chain that ends in a cycle avoids the root,
    /// so it counts only if there is no root.
    pub(crate) fn chains_from<'a>(&'a self, ca: &'a Authority) -> Vec<Vec<&'a Authority>> {
        let mut partial = vec![vec![ca]];
        let mut complete = Vec::new();
        let mut cyclic = Vec::new();
        for index in 0..PARTIAL_CHAINS_MAX {
            let Some(chain) = partial.get(index).cloned() else {
                break;
            };
            let last = chain.last().copied().unwrap_or(ca);
            for issuer in self.issuers_of(last) {
                if chain.iter().any(|one| one.der == issuer.der) {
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

    /// The trusted certificates directly above one, whether or not they may issue others.
    fn issuers_of<'a>(&'a self, issued: &'a Authority) -> impl Iterator<Item = &'a Authority> {
        let positions = issued.issuers.get_or_init(|| self.find_issuers(issued));
        positions.iter().filter_map(|index| self.0.get(*index))
    }

    /// Names and key identifiers decide only if no signature can be verified, because the key or
    /// the algorithm of an old root may be unsupported.
    fn find_issuers(&self, issued: &Authority) -> Vec<usize> {
        let find = |is_issuer: fn(&Authority, &Authority) -> bool| -> Vec<usize> {
            self.iter()
                .enumerate()
                .filter(|(_, one)| {
                    one.outline.subject == issued.outline.issuer && is_issuer(one, issued)
                })
                .map(|(index, _)| index)
                .collect()
        };
        let mut found = find(Authority::has_signed);
        if found.is_empty() {
            found = find(Authority::has_key_named_by);
        }
        let is_root = found
            .iter()
            .filter_map(|index| self.0.get(*index))
            .any(|one| one.der == issued.der);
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
        let outlines = || chain.iter().copied().map(|one| &one.outline);
        Self {
            index,
            authority,
            limit: outlines()
                .min_by_key(|one| rank(one, now))
                .unwrap_or(&authority.outline),
            depth: outlines().filter(|one| !one.is_self_issued()).count(),
            chain,
        }
    }
}

impl Authority {
    fn new(der: CertificateDer<'static>, is_listed: bool) -> Result<Self, Error> {
        let mut authority = Self {
            outline: Outline::read(&der).ok_or(CertificateError::BadEncoding)?,
            der,
            roots: RootCertStore::empty(),
            is_listed,
            has_refused_peer: AtomicBool::new(false),
            issuers: OnceLock::new(),
        };
        if !is_listed || authority.parse().as_ref().is_none_or(may_issue) {
            authority.roots.add(authority.der.clone())?;
        }
        Ok(authority)
    }

    /// Returns `None` for an old CA that only rustls can parse.
    pub(crate) fn parse(&self) -> Option<TbsCertificate> {
        let whole: Certificate = Certificate::from_der(&self.der).ok()?;
        Some(whole.tbs_certificate().clone())
    }

    pub(crate) fn has_name_constraints(&self) -> bool {
        self.roots
            .roots
            .iter()
            .any(|root| root.name_constraints.is_some())
    }

    fn has_signed(&self, issued: &Self) -> bool {
        let whole: Option<Certificate> = Certificate::from_der(&issued.der).ok();
        whole
            .zip(self.parse())
            .is_some_and(|(whole, own)| check_issuer(&own, &whole, &issued.der).is_ok())
    }

    /// A certificate without a key identifier may name any key.
    fn has_key_named_by(&self, issued: &Self) -> bool {
        issued
            .parse()
            .zip(self.parse())
            .is_none_or(|(issued, own)| !names_other_key(&issued, &own))
    }

    fn may_have_issued(&self, issued: &Outline) -> bool {
        !self.roots.is_empty() && self.outline.subject == issued.issuer
    }
}

/// Returns the first candidate that passes `check`, or else the most telling error.
pub(crate) fn select<T>(
    candidates: Vec<T>,
    check: impl Fn(&T) -> Result<(), Error>,
) -> Result<T, Error> {
    use CertificateError::{BadSignature, UnknownIssuer};
    let mut failure = Error::from(UnknownIssuer);
    for candidate in candidates {
        let Err(error) = check(&candidate) else {
            return Ok(candidate);
        };
        // These two only say that another CA has issued the chain.
        if matches!(
            failure,
            Error::InvalidCertificate(UnknownIssuer | BadSignature)
        ) {
            failure = error;
        }
    }
    Err(failure)
}

fn rank(certificate: &Outline, now: UnixTime) -> (bool, u64) {
    (certificate.is_valid_at(now), certificate.not_after)
}
