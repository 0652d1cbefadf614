//! TLS settings for the cluster port.
//!
//! Certificates are checked against a fixed date, so a wrong clock never disconnects a node from
//! its cluster.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use menzil_tls::{Authorities, ClientPolicy, ClientVerifier, ServerVerifier, Trust};
use rustls::client::{WantsClientCert, verify_server_name};
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::{ServerName, UnixTime};
use rustls::server::{ClientHello, ParsedCertificate, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::time_provider::TimeProvider;
use rustls::{
    AlertDescription, CertificateError, ClientConfig, ConfigBuilder, Error, ServerConfig,
};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::credentials::{Credentials, certificate_name, corruption_error};
use crate::proof::Digest;
use crate::{PeerStream, socket};

/// The server name that a node without a certificate asks for.
const JOINER_SERVER_NAME: &str = "join.menzil.invalid";
/// How error messages name the source of the trusted certificate authority.
const CA_SOURCE: &str = "the cluster's credentials";

/// Returns a member's acceptor. It also accepts nodes without a certificate, which must then prove
/// that they have a join token or the cluster secret.
pub(crate) fn acceptor(credentials: &Credentials) -> Result<TlsAcceptor, String> {
    Ok(Arc::new(server_config(credentials)?).into())
}

/// Returns the acceptor of a node that has not joined yet. Members get the alert `access_denied`,
/// because they would take its temporary certificate for another cluster's certificate.
pub(crate) fn acceptor_for_joiners(temporary: &Credentials) -> Result<TlsAcceptor, String> {
    let mut config = server_config(temporary)?;
    config.cert_resolver = Arc::new(JoinersOnly(config.cert_resolver));
    Ok(Arc::new(config).into())
}

/// Whether [`acceptor_for_joiners`] failed because it had no certificate for the client.
pub(crate) fn is_certificate_withheld(error: &io::Error) -> bool {
    // rustls reports a resolver that returns no certificate as a general error.
    matches!(as_tls_error(error), Some(Error::General(_)))
}

/// Whether the other side answered as a node that has not joined yet.
pub(crate) fn has_not_joined(error: &io::Error) -> bool {
    as_tls_error(error) == Some(&Error::AlertReceived(AlertDescription::AccessDenied))
}

fn as_tls_error(error: &io::Error) -> Option<&Error> {
    error.get_ref()?.downcast_ref()
}

/// Builds the server's settings. Each failure is reported as a damaged credentials file.
fn server_config(credentials: &Credentials) -> Result<ServerConfig, String> {
    let policy = ClientPolicy {
        authorities: authorities(credentials)?,
        depth_max: usize::MAX,
        is_optional: true,
        ..ClientPolicy::default()
    };
    let verifier = Arc::new(ClientVerifier::new(policy).map_err(corruption_error)?);
    ServerConfig::builder_with_details(provider(), Arc::new(FixedDate))
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(corruption_error)?
        .with_client_cert_verifier(verifier)
        .with_single_cert(credentials.chain()?, credentials.key()?)
        .map_err(corruption_error)
}

pub(crate) fn connector(credentials: &Credentials) -> Result<TlsConnector, String> {
    let trust = Trust::Authorities(authorities(credentials)?);
    let config = client_builder(ServerVerifier::new(trust, CA_SOURCE))
        .map_err(corruption_error)?
        .with_client_auth_cert(credentials.chain()?, credentials.key()?)
        .map_err(corruption_error)?;
    Ok(Arc::new(config).into())
}

/// Connects without a certificate. Without a `fingerprint` the other side is not authenticated.
pub(crate) async fn connect_as_joiner(
    address: &str,
    fingerprint: Option<Digest>,
) -> io::Result<PeerStream> {
    let verifier = ServerVerifier {
        checks_name: false,
        ..ServerVerifier::new(
            fingerprint.map_or(Trust::Any, Trust::Fingerprint),
            CA_SOURCE,
        )
    };
    let config = client_builder(verifier)
        .map_err(io::Error::other)?
        .with_no_client_auth();
    let name = ServerName::try_from(JOINER_SERVER_NAME).map_err(io::Error::other)?;
    let socket = socket::connect(address).await?;
    let connector = TlsConnector::from(Arc::new(config));
    Ok(Box::pin(connector.connect(name, socket)).await?.into())
}

pub(crate) fn server_name(credentials: &Credentials, id: u64) -> io::Result<ServerName<'static>> {
    ServerName::try_from(certificate_name(credentials.cluster_id(), id)).map_err(io::Error::other)
}

/// Whether the other side's verified certificate has this name.
pub(crate) fn peer_has_name(stream: &PeerStream, name: &ServerName<'_>) -> bool {
    let (_, session) = stream.get_ref();
    let Some(leaf) = session.peer_certificates().unwrap_or_default().first() else {
        return false;
    };
    ParsedCertificate::try_from(leaf)
        .is_ok_and(|certificate| verify_server_name(&certificate, name).is_ok())
}

/// Describes a TLS error for the operator, with "it" standing for the other node. Returns `None`
/// for other errors.
pub(crate) fn describe_error(error: &io::Error) -> Option<String> {
    if has_not_joined(error) {
        return Some("it is waiting to join a cluster".to_owned());
    }
    let error = as_tls_error(error)?;
    let reason = if let Error::InvalidCertificate(problem) = error {
        if matches!(
            problem,
            CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. }
        ) {
            "another node of this cluster now has that address".to_owned()
        } else {
            "it has a certificate of another cluster".to_owned()
        }
    } else if *error == Error::AlertReceived(AlertDescription::UnknownCA) {
        "it has a certificate or a join token of another cluster".to_owned()
    } else if *error == Error::AlertReceived(AlertDescription::BadCertificate) {
        "it expected another node at this address".to_owned()
    } else {
        format!("it does not speak the cluster protocol: {error}")
    };
    Some(reason)
}

fn client_builder(
    verifier: ServerVerifier,
) -> Result<ConfigBuilder<ClientConfig, WantsClientCert>, Error> {
    let builder = ClientConfig::builder_with_details(provider(), Arc::new(FixedDate))
        .with_protocol_versions(&[&rustls::version::TLS13])?;
    Ok(builder
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier)))
}

fn provider() -> Arc<CryptoProvider> {
    let mut provider = menzil_tls::provider();
    provider.cipher_suites = vec![ring::cipher_suite::TLS13_AES_128_GCM_SHA256];
    // P-256 is mostly assembly, so it is also fast in a debug build.
    provider.kx_groups = vec![ring::kx_group::SECP256R1];
    Arc::new(provider)
}

fn authorities(credentials: &Credentials) -> Result<Authorities, String> {
    let mut authorities = Authorities::default();
    authorities
        .add(credentials.authority_certificate()?)
        .map_err(corruption_error)?;
    Ok(authorities)
}

/// A clock that always shows a day in 2033. The certificates are valid from 1975 to 4096.
#[derive(Debug)]
struct FixedDate;

impl TimeProvider for FixedDate {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(Duration::from_secs(
            2_000_000_000,
        )))
    }
}

/// Offers the certificate only to clients that ask for [`JOINER_SERVER_NAME`].
#[derive(Debug)]
struct JoinersOnly(Arc<dyn ResolvesServerCert>);

impl ResolvesServerCert for JoinersOnly {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        if hello.server_name() != Some(JOINER_SERVER_NAME) {
            return None;
        }
        self.0.resolve(hello)
    }
}
