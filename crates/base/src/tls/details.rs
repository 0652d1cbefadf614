//! The negotiated parameters of a TLS connection, named as in RabbitMQ's API.

use rustls::Connection;

use super::Certificate;
use crate::ciphers::iana_name;
use crate::config::LoginField;

/// See the module.
#[derive(Clone, Debug)]
pub struct Details {
    /// `tlsv1.2` or `tlsv1.3`.
    pub protocol: &'static str,
    /// Such as `ecdhe_rsa`; `any` in 1.3, whose suites do not say.
    pub key_exchange: String,
    /// Such as `aes_256_gcm`.
    pub cipher: String,
    /// Such as `sha384`.
    pub hash: String,
    /// The client's, which one of `tls_client_ca` vouches for.
    pub peer: Option<Certificate>,
}

impl Details {
    pub(super) fn of(connection: &Connection, login_field: LoginField) -> Self {
        let suite = connection
            .negotiated_cipher_suite()
            .map(iana_name)
            .unwrap_or_default()
            .to_ascii_lowercase();
        let (rest, hash) = suite
            .trim_start_matches("tls_")
            .rsplit_once('_')
            .unwrap_or_default();
        let (protocol, (key_exchange, cipher)) = match rest.split_once("_with_") {
            Some(both) => ("tlsv1.2", both),
            None => ("tlsv1.3", ("any", rest)),
        };
        let peer = connection.peer_certificates().and_then(<[_]>::first);
        Self {
            protocol,
            key_exchange: key_exchange.to_owned(),
            cipher: cipher.to_owned(),
            hash: hash.to_owned(),
            peer: peer.and_then(|der| Certificate::read(der, login_field).ok()),
        }
    }
}
