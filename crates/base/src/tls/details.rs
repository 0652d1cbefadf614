//! The negotiated parameters of a TLS connection, named as in RabbitMQ's API.

use rustls::Connection;

use super::Certificate;
use crate::ciphers::iana_name;
use crate::config::LoginField;

/// The protocol version, cipher suite and peer certificate of a connection.
#[derive(Clone, Debug)]
pub struct TlsDetails {
    /// `tlsv1.2` or `tlsv1.3`.
    pub protocol: &'static str,
    /// The key exchange, such as `ecdhe_rsa`. It is `any` in TLS 1.3, whose suites do not name one.
    pub key_exchange: String,
    /// The cipher, such as `aes_256_gcm`.
    pub cipher: String,
    /// The hash function, such as `sha384`.
    pub hash: String,
    /// The certificate that the peer has presented, if any.
    pub peer_certificate: Option<Certificate>,
}

impl TlsDetails {
    pub(super) fn from_connection(connection: &Connection, login_field: LoginField) -> Self {
        let suite = connection
            .negotiated_cipher_suite()
            .map_or_default(iana_name)
            .to_ascii_lowercase();
        let (rest, hash) = suite
            .trim_start_matches("tls_")
            .rsplit_once('_')
            .unwrap_or_default();
        // Only the suites of TLS 1.2 have the form `KEY_EXCHANGE_with_CIPHER`.
        let protocol = if rest.contains("_with_") {
            "tlsv1.2"
        } else {
            "tlsv1.3"
        };
        let (key_exchange, cipher) = rest.split_once("_with_").unwrap_or(("any", rest));
        let peer = connection.peer_certificates().and_then(<[_]>::first);
        Self {
            protocol,
            key_exchange: key_exchange.to_owned(),
            cipher: cipher.to_owned(),
            hash: hash.to_owned(),
            peer_certificate: peer.and_then(|der| Certificate::parse(der, login_field).ok()),
        }
    }
}
