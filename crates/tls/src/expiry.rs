//! Refuses CAs that are outside their validity period, unless `tls_allow_expired_ca` is set.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustls::pki_types::UnixTime;
use rustls::{CertificateError, Error, OtherError};
use x509_cert::der::DateTime;

use crate::summary::CertificateSummary;

/// The environment variable for `tls_allow_expired_ca`. Programs that load no server settings, such
/// as clients, read it directly.
const VARIABLE: &str = "MENZIL_TLS_ALLOW_EXPIRED_CA";

/// The value of the setting, if this process is a server.
static SETTING: Mutex<Option<bool>> = Mutex::new(None);

/// A peer's chain leads only to a CA that has expired or is not valid yet.
pub struct CaValidityError {
    subject: String,
    has_expired: bool,
    /// The bound of the validity period that is violated, in seconds since 1970.
    bound: u64,
}

impl CaValidityError {
    /// Extracts this error from a certificate error, if it is the cause.
    pub fn from_certificate_error(error: &CertificateError) -> Option<&Self> {
        let CertificateError::Other(OtherError(cause)) = error else {
            return None;
        };
        cause.downcast_ref()
    }

    /// Extracts this error from an I/O error, if it is the cause.
    pub fn from_io_error(error: &std::io::Error) -> Option<&Self> {
        let Error::InvalidCertificate(cause) = error.get_ref()?.downcast_ref::<Error>()? else {
            return None;
        };
        Self::from_certificate_error(cause)
    }
}

impl fmt::Display for CaValidityError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let subject = &self.subject;
        let date = DateTime::from_unix_duration(Duration::from_secs(self.bound))
            .map_or_else(|_| self.bound.to_string(), |date| date.to_string());
        if self.has_expired {
            write!(
                f,
                "its CA has expired ({subject} was valid until {date}): install a renewed CA certificate"
            )?;
        } else {
            write!(
                f,
                "its CA is not valid yet ({subject} is valid from {date}): check the clock"
            )?;
        }
        if SETTING.lock().is_some() {
            write!(f, ", or set tls_allow_expired_ca to true")
        } else {
            write!(f, ", or set {VARIABLE}=true")
        }
    }
}

/// rustls uses `Debug` to display the cause of a certificate error.
impl fmt::Debug for CaValidityError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl std::error::Error for CaValidityError {}

/// Applies `tls_allow_expired_ca` to all outgoing connections of this process.
pub fn allow_expired_ca(is_allowed: bool) {
    *SETTING.lock() = Some(is_allowed);
}

/// Whether outgoing connections accept a CA outside its validity period.
pub fn is_expired_ca_allowed() -> bool {
    let setting = *SETTING.lock();
    setting.unwrap_or_else(|| std::env::var(VARIABLE).is_ok_and(|value| is_true(&value)))
}

/// Whether the text is one of the server's spellings of true.
fn is_true(text: &str) -> bool {
    matches!(
        text.to_ascii_lowercase().as_str(),
        "true" | "on" | "yes" | "1"
    )
}

pub(crate) fn check_ca_validity(ca: &CertificateSummary, now: UnixTime) -> Result<(), Error> {
    if ca.is_valid_at(now) {
        return Ok(());
    }
    let has_expired = ca.not_after < now.as_secs();
    let error = CaValidityError {
        subject: ca.subject_text(),
        has_expired,
        bound: if has_expired {
            ca.not_after
        } else {
            ca.not_before
        },
    };
    Err(CertificateError::Other(OtherError(Arc::new(error))).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_variable_is_case_insensitive() {
        assert!(["true", "TRUE", "On", "Yes", "1"].into_iter().all(is_true));
        assert!(!["", "FALSE", "off", "0"].into_iter().any(is_true));
    }
}
