//! Verifies the server of an outgoing connection.
//!
//! A certificate is *listed* if the operator has configured it, as opposed to a CA of the system's
//! store. The [`CaTracker`] records the CAs in use, so that `menzil doctor` can warn before one
//! expires.

mod chain;

use std::sync::Arc;

use ring::digest::{SHA256, digest};
use rustls::client::Resumption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{
    ClientConfig, DigitallySignedStruct, Error, SignatureScheme, SupportedProtocolVersion,
};

use crate::authorities::{Authorities, Authority, select_candidate};
use crate::expiry::{check_ca_validity, is_expired_ca_allowed};
use crate::restrictions::{PeerChain, SERVER};
use crate::signature::{ALGORITHMS, check_tls12_signature, check_tls13_signature};
use crate::watch::CaTracker;
use chain::Chain;
pub use chain::Profile;

/// The rules for the certificate of a server.
#[derive(Debug)]
pub struct ServerVerifier {
    /// Who must have issued the certificate.
    pub trust: Trust,
    /// The setting and file that the listed certificates come from, as `menzil doctor` shows them.
    pub source: String,
    /// Whether the certificate must name the host.
    pub checks_name: bool,
    /// The maximum number of intermediate CAs that are taken from the server's chain.
    pub depth_max: usize,
    /// Which certificates are accepted besides those that rustls accepts.
    pub profile: Profile,
    /// Records the CAs in use. A caller that builds a verifier for each connection shares one
    /// tracker among them.
    pub ca_tracker: CaTracker,
}

/// Who must have issued a server's certificate.
#[derive(Debug)]
pub enum Trust {
    /// Any certificate is accepted.
    Any,
    /// One of these CAs.
    Authorities(Authorities),
    /// The CA in the server's own chain that has this SHA-256 fingerprint.
    Fingerprint([u8; 32]),
}

impl ServerVerifier {
    /// A verifier with the standard profile, which checks the name.
    pub fn new(trust: Trust, source: impl Into<String>) -> Self {
        Self {
            trust,
            source: source.into(),
            checks_name: true,
            depth_max: usize::MAX,
            profile: Profile::Standard,
            ca_tracker: CaTracker::default(),
        }
    }

    /// A configuration for TLS 1.2 and 1.3, without a client certificate.
    pub fn into_config(self) -> Result<ClientConfig, Error> {
        self.into_config_with_versions(rustls::DEFAULT_VERSIONS)
    }

    /// As [`Self::into_config`], for the given versions.
    pub fn into_config_with_versions(
        self,
        versions: &[&'static SupportedProtocolVersion],
    ) -> Result<ClientConfig, Error> {
        self.track_last_expiring_ca();
        let mut config = ClientConfig::builder_with_provider(crate::provider().into())
            .with_protocol_versions(versions)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(self))
            .with_no_client_auth();
        // A resumed session presents no certificate, so it could outlive its CA.
        config.resumption = Resumption::disabled();
        Ok(config)
    }

    /// Records the trusted CA that expires last, without a host name. The CA in use is unknown
    /// before the first handshake, but it cannot expire later than this one.
    fn track_last_expiring_ca(&self) {
        if let Trust::Authorities(authorities) = &self.trust
            && let Some(last) = authorities.iter().max_by_key(|ca| ca.summary.not_after)
        {
            self.ca_tracker
                .record(None, &last.summary, self.source_of(last));
        }
    }

    fn source_of(&self, authority: &Authority) -> &str {
        if authority.is_listed {
            &self.source
        } else {
            "the system's CA store"
        }
    }

    /// Accepts a certificate that is trusted itself, or whose chain leads to one of `authorities`.
    fn check(
        &self,
        authorities: &Authorities,
        chain: &Chain<'_>,
        host: &ServerName<'_>,
    ) -> Result<(), Error> {
        let host = Some(host.to_str().into_owned());
        if let Some(listed) = authorities.iter().find(|ca| chain.has_end_entity(ca)) {
            self.ca_tracker
                .record(host, &listed.summary, self.source_of(listed));
            // A self-signed certificate is its own CA, so `tls_allow_expired_ca` applies to it.
            let may_be_expired = listed.summary.is_self_issued() && is_expired_ca_allowed();
            if !may_be_expired {
                chain.check_dates()?;
            }
            return chain.check_purpose_and_name();
        }

        let candidates = authorities.candidates(chain.der, chain.intermediates, chain.now);
        let peer = PeerChain {
            der: chain.der,
            intermediates: chain.intermediates,
            purpose: SERVER,
        };
        // Find a CA and a path to it. `PeerChain` builds the paths and checks their restrictions,
        // and the closure verifies the signatures along each path.
        let ca = select_candidate(candidates, |ca| {
            peer.check_path_to(ca, |intermediates| {
                Chain {
                    der: chain.der,
                    intermediates,
                    host: chain.host,
                    profile: chain.profile,
                    now: chain.now,
                }
                .check(ca.authority)
            })
        })?;

        self.ca_tracker
            .record(host, ca.limiting_certificate, self.source_of(ca.authority));
        if is_expired_ca_allowed() {
            return Ok(());
        }
        check_ca_validity(ca.limiting_certificate, chain.now)
    }
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        der: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let chain = Chain {
            der,
            intermediates: intermediates.get(..self.depth_max).unwrap_or(intermediates),
            host: self.checks_name.then_some(host),
            profile: self.profile,
            now,
        };
        match &self.trust {
            Trust::Any => {}
            Trust::Authorities(authorities) => self.check(authorities, &chain, host)?,
            Trust::Fingerprint(fingerprint) => {
                let pinned = intermediates
                    .iter()
                    .find(|ca| digest(&SHA256, ca).as_ref() == fingerprint.as_slice())
                    .map(|ca| ca.clone().into_owned());
                self.check(&Authorities::from_certificates(pinned), &chain, host)?;
            }
        }
        Ok(ServerCertVerified::assertion())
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
