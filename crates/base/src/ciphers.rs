//! Selects cipher suites by their IANA or OpenSSL names.

use menzil_tls::provider;
use rustls::SupportedCipherSuite;
use rustls::crypto::CryptoProvider;

/// Whether `name` is the IANA or OpenSSL name of a supported cipher suite.
pub(crate) fn is_supported_cipher(name: &str) -> bool {
    provider()
        .cipher_suites
        .into_iter()
        .any(|suite| suite_has_name(suite, name))
}

pub(crate) fn tls_1_2_cipher_names() -> Vec<String> {
    let suites = provider().cipher_suites.into_iter();
    suites
        .filter(|suite| suite.tls13().is_none())
        .map(iana_name)
        .collect()
}

/// Returns a provider with the `wanted` suites, or with all suites if that list is empty. `setting`
/// names the source of the list in an error.
pub(crate) fn provider_with_suites(
    setting: &str,
    wanted: &[String],
) -> Result<CryptoProvider, String> {
    let mut provider = provider();
    let suites = &mut provider.cipher_suites;
    if let Some(name) = wanted.iter().find(|name| !is_supported_cipher(name)) {
        let known: Vec<_> = suites.iter().copied().map(iana_name).collect();
        return Err(format!(
            "{setting} has {name:?}: valid values are {}, or their OpenSSL names",
            known.join(", ")
        ));
    }
    suites.retain(|suite| {
        wanted.is_empty() || wanted.iter().any(|name| suite_has_name(*suite, name))
    });
    Ok(provider)
}

pub(crate) fn iana_name(suite: SupportedCipherSuite) -> String {
    let name = suite.suite().as_str().unwrap_or_default();
    // rustls writes `TLS13_` where IANA writes `TLS_`.
    name.replace("TLS13_", "TLS_")
}

/// Whether `name` is the suite's IANA or OpenSSL name. The two differ only for TLS 1.2.
pub(crate) fn suite_has_name(suite: SupportedCipherSuite, name: &str) -> bool {
    let iana = iana_name(suite);
    // For example, `TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256` is `ECDHE-RSA-AES128-GCM-SHA256` in
    // OpenSSL, which also omits the hash from the names of ChaCha20 suites.
    let openssl = iana.split_once("_WITH_").map(|(key_exchange, cipher)| {
        let cipher = cipher.replace("AES_", "AES").replace("1305_SHA256", "1305");
        format!("{}_{cipher}", key_exchange.trim_start_matches("TLS_")).replace('_', "-")
    });
    name == iana || openssl.as_deref() == Some(name)
}
