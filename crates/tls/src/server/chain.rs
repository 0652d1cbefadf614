//! Checks a server's chain against one trusted certificate.
//!
//! A certificate is *listed* if it is in the operator's CA file, as opposed to the system's store.
//! A *standard path* is one that rustls accepts, and a [`Profile`] selects which other
//! certification paths are accepted.

use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, Error};
use x509_cert::Certificate;
use x509_cert::der::Decode as _;
use x509_cert::der::oid::db::rfc5280::ID_KP_SERVER_AUTH;

use crate::authorities::Authority;
use crate::certificate::{check_purpose, check_validity, parse_version_1};
use crate::name::{check_name, common_name, mosquitto_names};
use crate::path::{has_unconstrained_path, is_unconstrained};
use crate::signature::ALGORITHMS;

/// The certificates that are accepted besides those that rustls accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Profile {
    /// Like OpenSSL, this profile also accepts a server certificate that is itself listed. Under a
    /// listed CA, it accepts a directly signed X.509 version 1 certificate, and a certificate that
    /// names its host only in the common name.
    Standard,
    /// In addition to `Standard`, this profile accepts a version 1 certificate under intermediate
    /// CAs, and a server certificate that is marked as a CA. The common name is used if there is no
    /// DNS name. The system's CAs are treated as listed.
    Mosquitto,
}

/// What a server has presented, and what is expected of it.
pub(super) struct Chain<'a> {
    pub(super) der: &'a CertificateDer<'a>,
    pub(super) intermediates: &'a [CertificateDer<'a>],
    /// `None` if any name is accepted.
    pub(super) host: Option<&'a ServerName<'a>>,
    pub(super) profile: Profile,
    pub(super) now: UnixTime,
}

impl Chain<'_> {
    /// Whether the server's own certificate is the trusted certificate `authority`.
    pub(super) fn has_end_entity(&self, authority: &Authority) -> bool {
        self.profile_applies_to(authority) && *authority.der == **self.der && self.parse().is_ok()
    }

    /// Checks everything except the dates of the trusted CA.
    pub(super) fn check(&self, authority: &Authority) -> Result<(), Error> {
        let standard_result = self.check_standard_path(authority);
        if self.profile_applies_to(authority) {
            // rustls does not apply name constraints to a common name, so that name counts only if
            // there are no constraints.
            let has_constraints = authority.has_name_constraints()
                || !self.intermediates.iter().all(is_unconstrained);
            if standard_result.is_ok() && !has_constraints {
                return self.check_host(self.other_names());
            }
            if self.has_nonstandard_path(authority) {
                self.check_dates()?;
                return self.check_purpose_and_name();
            }
        }
        // No exception applies, so only the path and the names that rustls accepts count.
        standard_result?;
        self.check_host(Vec::new())
    }

    pub(super) fn check_dates(&self) -> Result<(), CertificateError> {
        check_validity(self.parse()?.tbs_certificate(), self.now)
    }

    pub(super) fn check_purpose_and_name(&self) -> Result<(), Error> {
        check_purpose(self.parse()?.tbs_certificate(), ID_KP_SERVER_AUTH)?;
        self.check_host(self.other_names())
    }

    fn profile_applies_to(&self, authority: &Authority) -> bool {
        authority.is_listed || self.profile == Profile::Mosquitto
    }

    fn check_standard_path(&self, authority: &Authority) -> Result<(), Error> {
        let parsed = ParsedCertificate::try_from(self.der)?;
        verify_server_cert_signed_by_trust_anchor(
            &parsed,
            &authority.roots,
            self.intermediates,
            self.now,
            ALGORITHMS.all,
        )
    }

    /// Whether the profile accepts a path to `authority`, even if rustls does not.
    fn has_nonstandard_path(&self, authority: &Authority) -> bool {
        let (certificate, intermediates) = match self.profile {
            Profile::Standard => (parse_version_1(self.der), [].as_slice()),
            Profile::Mosquitto => (self.parse().ok(), self.intermediates),
        };
        certificate.is_some_and(|certificate| {
            has_unconstrained_path(authority, &certificate, self.der, intermediates, self.now)
        })
    }

    /// The names that the profile accepts in addition to those that rustls checks.
    fn other_names(&self) -> Vec<String> {
        let Ok(certificate) = self.parse() else {
            return Vec::new();
        };
        match self.profile {
            Profile::Standard => common_name(certificate.tbs_certificate())
                .into_iter()
                .collect(),
            Profile::Mosquitto => mosquitto_names(certificate.tbs_certificate()),
        }
    }

    fn check_host(&self, other_names: Vec<String>) -> Result<(), Error> {
        match self.host {
            Some(host) => check_name(self.der, other_names, host),
            None => Ok(()),
        }
    }

    fn parse(&self) -> Result<Certificate, CertificateError> {
        Certificate::from_der(self.der).map_err(|_| CertificateError::BadEncoding)
    }
}
