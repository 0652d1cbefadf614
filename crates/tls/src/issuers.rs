//! Completes the chain that a listener presents, as OpenSSL does from its CA file.

use rustls::pki_types::{CertificateDer, UnixTime};
use x509_cert::Certificate;
use x509_cert::der::Decode as _;

use crate::certificate::check_validity;
use crate::signature::check_issuer;

const CHAIN_LENGTH_MAX: usize = 9;

/// Appends the valid intermediate CAs among `candidates` that lead from the chain towards a root. A
/// chain that already has an issuer is the operator's choice, and stays as it is.
pub fn complete_chain(
    chain: &mut Vec<CertificateDer<'static>>,
    candidates: &[CertificateDer<'static>],
) {
    if chain.len() > 1 {
        return;
    }
    while chain.len() < CHAIN_LENGTH_MAX
        && let Some(issuer) = chain.last().and_then(|last| find_issuer(last, candidates))
        && !chain.contains(&issuer)
    {
        chain.push(issuer);
    }
}

fn find_issuer(
    der: &[u8],
    candidates: &[CertificateDer<'static>],
) -> Option<CertificateDer<'static>> {
    let certificate = Certificate::from_der(der).ok()?;
    let is_issuer = |candidate: Certificate| {
        let ca = candidate.tbs_certificate();
        ca.subject() != ca.issuer()
            && check_validity(ca, UnixTime::now()).is_ok()
            && check_issuer(ca, &certificate, der).is_ok()
    };
    candidates
        .iter()
        .find(|candidate| Certificate::from_der(candidate).is_ok_and(is_issuer))
        .cloned()
}
