//! TLS for MQTT bridges, which accept the certificates that mosquitto accepts.
//!
//! In addition to the rules of [`super::client`], the broker's certificate may be of version 1 below
//! intermediate CAs, or be marked as a CA. Its common name counts unless it has a DNS name.
//!
//! Invariant: the certificate is always trusted, and it and its trusted CA are within their validity
//! periods. `bridge_insecure` skips only the check of its name.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_name;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::SingleCertAndKey;
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, DigitallySignedStruct, Error, SignatureScheme};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use x509_cert::der::Decode as _;
use x509_cert::der::oid::db::rfc4519::COMMON_NAME;
use x509_cert::der::oid::db::rfc5280::{
    ID_CE_BASIC_CONSTRAINTS, ID_CE_CERTIFICATE_POLICIES, ID_CE_EXT_KEY_USAGE, ID_CE_KEY_USAGE,
    ID_CE_NAME_CONSTRAINTS, ID_CE_SUBJECT_ALT_NAME, ID_KP_SERVER_AUTH,
};
use x509_cert::ext::pkix::name::GeneralName;
use x509_cert::ext::pkix::{BasicConstraints, KeyUsage, SubjectAltName};
use x509_cert::spki::ObjectIdentifier;
use x509_cert::{Certificate, TbsCertificate};

use super::client::{ServerVerifier, matches_host};
use super::failure::{describe_bridge_failure, explained};
use super::key::certified_key;
use super::verifier::{check_purpose, check_validity, has_extension};
use super::{PemFile, provider, subject};

/// The most certificates of the broker's chain that are searched for a path.
const INTERMEDIATES_MAX: usize = 8;

/// The extensions that may be critical in a path that rustls has not verified.
const KNOWN_EXTENSIONS: [ObjectIdentifier; 5] = [
    ID_CE_BASIC_CONSTRAINTS,
    ID_CE_CERTIFICATE_POLICIES,
    ID_CE_EXT_KEY_USAGE,
    ID_CE_KEY_USAGE,
    ID_CE_SUBJECT_ALT_NAME,
];

/// The TLS keys of a bridge. An empty path or text is not set.
#[derive(Clone, PartialEq, Eq)]
pub struct BridgeTls {
    /// `bridge_cafile`.
    pub ca_file: PathBuf,
    /// `bridge_capath`.
    pub ca_directory: PathBuf,
    /// `bridge_tls_use_os_certs`, which is implied if no CA is configured.
    pub trusts_system: bool,
    /// `bridge_certfile`.
    pub certificate: PathBuf,
    /// `bridge_keyfile`. Without it, the key is in the certificate's file.
    pub key: PathBuf,
    /// `bridge_key_password`.
    pub key_password: String,
    /// False with `bridge_insecure`.
    pub checks_name: bool,
    /// Whether `bridge_tls_version` excludes TLS 1.2.
    pub requires_tls_1_3: bool,
    /// `bridge_alpn`.
    pub alpn: String,
}

impl BridgeTls {
    /// Reads the files, awaits the socket and makes the handshake. An error names the key to change.
    pub async fn connect(
        &self,
        host: &str,
        socket: impl Future<Output = io::Result<TcpStream>>,
    ) -> Result<TlsStream<TcpStream>, String> {
        let options = self.clone();
        let config = tokio::task::spawn_blocking(move || options.config()).await;
        let config = config.map_err(|error| error.to_string())??;
        let name = ServerName::try_from(host.to_owned()).map_err(|error| error.to_string())?;
        let socket = socket.await.map_err(|error| error.to_string())?;
        let connector = TlsConnector::from(Arc::new(config));
        let stream = connector.connect(name, socket).await;
        stream.map_err(|error| describe_bridge_failure(&error))
    }

    fn config(&self) -> Result<ClientConfig, String> {
        let (mut trust, mut with_lapsed) = (ServerVerifier::new(), ServerVerifier::new());
        let (mut has_ca, now) = (false, UnixTime::now());
        let mut add = |der: CertificateDer<'_>| {
            let has_lapsed = Certificate::from_der(&der)
                .is_ok_and(|one| check_validity(one.tbs_certificate(), now).is_err());
            if !has_lapsed {
                trust.add_certificate(der.clone())?;
            }
            with_lapsed.add_certificate(der)
        };
        for (key, path) in [
            ("bridge_cafile", &self.ca_file),
            ("bridge_capath", &self.ca_directory),
        ] {
            if let Some(file) = PemFile::read_file_or_directory(key, path)? {
                for der in file.certificates()? {
                    add(der).map_err(|error| file.wrong(error))?;
                }
                has_ca = true;
            }
        }
        if self.trusts_system || !has_ca {
            for der in rustls_native_certs::load_native_certs().certs {
                // One unusable certificate of the system must not disable the others.
                let _ = add(der);
            }
        }
        let versions = if self.requires_tls_1_3 {
            vec![&TLS13]
        } else {
            vec![&TLS13, &TLS12]
        };
        let checks_name = self.checks_name;
        let [current, with_lapsed] = [trust, with_lapsed].map(|trust| Rules { trust, checks_name });
        let verifier = BridgeVerifier {
            current,
            with_lapsed,
        };
        let mut config = ClientConfig::builder_with_provider(provider().into())
            .with_protocol_versions(&versions)
            .map_err(|error| error.to_string())?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_no_client_auth();
        if !self.alpn.is_empty() {
            config.alpn_protocols = vec![self.alpn.clone().into_bytes()];
        }
        if let Some(chain) = PemFile::read("bridge_certfile", &self.certificate)? {
            let key = PemFile::read("bridge_keyfile", &self.key)?;
            let setting = |key: &str| format!("bridge_{}", key.replace("certificate", "certfile"));
            let files = (&chain, key.as_ref().unwrap_or(&chain));
            let key = certified_key(files, &self.key_password, &setting, &provider())?;
            config.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(key));
        }
        Ok(config)
    }
}

#[derive(Debug)]
struct BridgeVerifier {
    current: Rules,
    /// It also trusts CAs outside their validity periods, and only explains a refusal.
    with_lapsed: Rules,
}

#[derive(Debug)]
struct Rules {
    trust: ServerVerifier,
    checks_name: bool,
}

impl Rules {
    /// Whether valid CAs without name constraints lead from the certificate to a trusted CA.
    fn has_unconstrained_path(
        &self,
        (whole, der): (&Certificate, &[u8]),
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> bool {
        let intermediates = intermediates.iter().take(INTERMEDIATES_MAX);
        let candidates: Vec<(Certificate, &[u8])> = intermediates
            .filter_map(|der| Some((Certificate::from_der(der).ok()?, &**der)))
            .collect();
        let mut current = (whole, der);
        for depth in 0..=INTERMEDIATES_MAX {
            if has_unknown_critical_extension(current.0.tbs_certificate()) {
                return false;
            }
            if self.trust.has_listed_issuer(current) {
                return true;
            }
            let issuer = candidates.iter().find(|(one, _)| {
                let one = one.tbs_certificate();
                is_usable_ca(one, depth, now) && self.trust.has_signed(one, current)
            });
            let Some((issuer, issuer_der)) = issuer else {
                return false;
            };
            current = (issuer, *issuer_der);
        }
        false
    }

    fn check(
        &self,
        der: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), Error> {
        let whole = Certificate::from_der(der).ok();
        let standard = self.trust.check_chain(der, intermediates, now);
        // Name constraints would not apply to the names that only mosquitto's rules find.
        let is_unconstrained = match (&whole, standard) {
            (_, Ok(true)) => true,
            (Some(whole), _) if self.has_unconstrained_path((whole, der), intermediates, now) => {
                check_validity(whole.tbs_certificate(), now)?;
                check_purpose(whole.tbs_certificate(), ID_KP_SERVER_AUTH)?;
                true
            }
            (_, standard) => standard?,
        };
        let signed = whole.as_ref().map(Certificate::tbs_certificate);
        let names = signed.filter(|_| is_unconstrained).map(host_names);
        let names = names.unwrap_or_default();
        if self.checks_name && !names.iter().any(|name| matches_host(name, host)) {
            let parsed = ParsedCertificate::try_from(der);
            if parsed
                .and_then(|one| verify_server_name(&one, host))
                .is_err()
            {
                return Err(rustls::CertificateError::NotValidForNameContext {
                    expected: host.to_owned(),
                    presented: names,
                }
                .into());
            }
        }
        Ok(())
    }
}

impl ServerCertVerifier for BridgeVerifier {
    fn verify_server_cert(
        &self,
        der: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.current.check(der, intermediates, host, now).is_ok() {
            return Ok(ServerCertVerified::assertion());
        }
        self.with_lapsed.check(der, intermediates, host, now)?;
        Err(explained("its CA has expired or is not yet valid: install a current copy").into())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        der: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        (self.current.trust).verify_tls12_signature(message, der, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        der: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        (self.current.trust).verify_tls13_signature(message, der, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.current.trust.supported_verify_schemes()
    }
}

/// Whether it may issue a server's certificate through `depth` further CAs (RFC 5280 §6.1.4).
fn is_usable_ca(one: &TbsCertificate, depth: usize, now: UnixTime) -> bool {
    let Ok(Some((_, constraints))) = one.get_extension::<BasicConstraints>() else {
        return false;
    };
    let usage = one.get_extension::<KeyUsage>();
    constraints.ca
        && (constraints.path_len_constraint).is_none_or(|max| depth <= usize::from(max))
        && usage.is_ok_and(|usage| usage.is_none_or(|(_, usage)| usage.key_cert_sign()))
        && !has_extension(one.extensions(), ID_CE_NAME_CONSTRAINTS)
        && check_validity(one, now).is_ok()
        && check_purpose(one, ID_KP_SERVER_AUTH).is_ok()
}

fn has_unknown_critical_extension(one: &TbsCertificate) -> bool {
    let mut extensions = one.extensions().into_iter().flatten();
    extensions.any(|one| one.critical && !KNOWN_EXTENSIONS.contains(&one.extn_id))
}

/// The DNS names of a certificate, or without any its first common name.
fn host_names(one: &TbsCertificate) -> Vec<String> {
    let Ok(extension) = one.get_extension::<SubjectAltName>() else {
        return Vec::new();
    };
    let mut names = Vec::new();
    for name in extension.iter().flat_map(|(_, names)| &names.0) {
        if let GeneralName::DnsName(name) = name {
            names.push(name.to_string());
        }
    }
    if names.is_empty() {
        let common = one.subject().iter().find(|one| one.oid == COMMON_NAME);
        names.extend(common.and_then(|one| subject::text(&one.value)));
    }
    names
}
