//! The settings for external servers, such as the table `[ldap]`. The keys have RabbitMQ's names
//! where those exist.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// Settings of the OAuth 2.0 backend, which accepts JSON Web Tokens.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct OAuth2Settings {
    /// The audience that `aud` must include.
    pub resource_server_id: Option<String>,
    /// Whether `aud` is checked. Default true.
    pub verify_aud: Option<bool>,
    /// Whether tokens must have `exp`. Default true.
    pub require_exp: Option<bool>,
    /// The `type` of the `authorization_details` that grant permissions (RFC 9396). If it is unset,
    /// that claim grants no permissions.
    pub resource_server_type: Option<String>,
    /// The required `iss`. If no other keys are configured, they are discovered from this URL.
    pub issuer: Option<String>,
    /// Whether `iss` is compared with `issuer`. Default true.
    pub verify_iss: Option<bool>,
    /// PEM file of CAs for verifying the issuer. Default `auth_ca`.
    pub ca: Option<PathBuf>,
    /// URL of the issuer's discovery document. Default: the well-known path below `issuer`.
    pub discovery_url: Option<String>,
    /// URL of the issuer's key set.
    pub jwks_uri: Option<String>,
    /// Seconds between fetches of the key set. Default 300.
    pub jwks_refresh_seconds: Option<u32>,
    /// Files of keys by `kid`: a public key or certificate in PEM, or a JWK.
    pub signing_keys: BTreeMap<String, PathBuf>,
    /// Keys by `kid`, each given as the content of such a file.
    pub signing_key_texts: BTreeMap<String, String>,
    /// The key ID that is assumed for tokens that have no `kid`.
    pub default_key: Option<String>,
    /// Accepted values of `alg`; empty accepts any that fits the key.
    pub algorithms: Vec<String>,
    /// Prefix of the scopes for this broker. Default `resource_server_id` and a dot.
    pub scope_prefix: Option<String>,
    /// Claims that hold scopes in addition to `scope`; dots select nested objects.
    pub additional_scopes_keys: Vec<String>,
    /// Aliases and the scopes that they expand to, written with their prefix.
    pub scope_aliases: BTreeMap<String, Vec<String>>,
    /// Claims to try for the user name, before `sub` and `client_id`.
    pub preferred_username_claims: Vec<String>,
    /// The client that the web console logs in as. Without it, the console offers no OAuth 2 login.
    pub client_id: Option<String>,
    /// The secret of `client_id`, if it is a confidential client.
    pub client_secret: Option<String>,
    /// File with that secret, instead of `client_secret`.
    pub client_secret_file: Option<PathBuf>,
    /// The scopes that the console requests, separated by spaces. Default `openid profile`.
    pub login_scopes: Option<String>,
    /// URL of the login page. Default: discovered from `issuer`.
    pub authorization_endpoint: Option<String>,
    /// URL that issues tokens. Default: discovered from `issuer`.
    pub token_endpoint: Option<String>,
    /// Replaces `discovery_url` for the console's login.
    pub login_discovery_url: Option<String>,
    /// The name on the console's login button.
    pub login_label: Option<String>,
    /// Further parameters of the login page, such as `audience`.
    pub authorization_params: BTreeMap<String, String>,
    /// Further parameters of token requests.
    pub token_params: BTreeMap<String, String>,
    /// Whether the redirect URI is RabbitMQ's `js/oidc-oauth/login-callback.html` below the
    /// console's address. Default false.
    pub rabbitmq_callback: Option<bool>,
    /// Whether logging out of the console also logs out at the issuer. Default: only if
    /// `end_session_endpoint` is set.
    pub end_session: Option<bool>,
    /// URL of the logout page. Default: discovered from `issuer`.
    pub end_session_endpoint: Option<String>,
    /// URL of a portal that logs users in to the console by posting `access_token` to `/login`.
    pub portal_url: Option<String>,
    /// Whether the console offers a password form beside single sign-on. Default true.
    pub password_login: Option<bool>,
    /// Further resource servers by audience. Each has the keys of this table, and inherits none.
    pub resource_servers: BTreeMap<String, Self>,
}

impl OAuth2Settings {
    /// Returns the settings of each resource server. The top-level table counts as the first
    /// server, unless it has no `resource_server_id` and only contains `resource_servers`.
    #[doc(hidden)]
    pub fn resource_server_settings(&self) -> impl Iterator<Item = Self> {
        let is_server = self.resource_server_id.is_some() || self.resource_servers.is_empty();
        let root = is_server.then(|| Self {
            resource_servers: BTreeMap::new(),
            ..self.clone()
        });
        let others = self.resource_servers.iter().map(|(name, server)| Self {
            resource_server_id: Some(server.resource_server_id.as_ref().unwrap_or(name).clone()),
            ..server.clone()
        });
        root.into_iter().chain(others)
    }
}

/// Settings of the HTTP backend.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct AuthHttpSettings {
    /// `post` or `get`. Default `post`.
    pub http_method: Option<String>,
    /// URL for login checks.
    pub user_path: Option<String>,
    /// URL for virtual host checks.
    pub vhost_path: Option<String>,
    /// URL for queue and exchange checks.
    pub resource_path: Option<String>,
    /// URL for topic permission checks; without it, all routing keys are allowed.
    pub topic_path: Option<String>,
    /// PEM file of CAs for verifying the service. Default `auth_ca`.
    pub ca: Option<PathBuf>,
    /// PEM file with a client certificate, followed by its issuers.
    pub certificate: Option<PathBuf>,
    /// PEM file with the private key of `certificate`.
    pub key: Option<PathBuf>,
    /// The passphrase of `key`, if it is encrypted.
    pub key_password: Option<String>,
}

/// TLS options for downloading a file.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct DownloadTls {
    /// PEM file of CAs for verifying the server. Default `auth_ca`.
    pub ca: Option<PathBuf>,
    /// PEM file with a client certificate, followed by its issuers.
    pub certificate: Option<PathBuf>,
    /// PEM file with the private key of `certificate`.
    pub key: Option<PathBuf>,
    /// The passphrase of `key`, if it is encrypted.
    pub key_password: Option<String>,
}

/// Settings of the LDAP backend.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct LdapSettings {
    /// `ldap://` or `ldaps://` URLs, tried in this order.
    pub servers: Vec<String>,
    /// Whether `ldap://` connections use `StartTLS` before any request. Default false.
    pub use_starttls: bool,
    /// PEM file of CAs for verifying the servers. Default `auth_ca`.
    pub ca: Option<PathBuf>,
    /// PEM file with a client certificate, followed by its issuers.
    pub certificate: Option<PathBuf>,
    /// PEM file with the private key of `certificate`.
    pub key: Option<PathBuf>,
    /// The passphrase of `key`, if it is encrypted.
    pub key_password: Option<String>,
    /// Pattern of a user's DN or, with `dn_lookup_base`, of the value that is searched for.
    pub user_dn_pattern: Option<String>,
    /// Pattern of the name that a user binds with. Default `user_dn_pattern`.
    pub user_bind_pattern: Option<String>,
    /// Base DN under which users are searched.
    pub dn_lookup_base: Option<String>,
    /// The attribute that holds the user name. Default `uid`.
    pub dn_lookup_attribute: Option<String>,
    /// Who searches for the user if there is no `bind_dn`: `as_user` or `anon`. Default `as_user`
    /// if a pattern is set, otherwise `anon`.
    pub dn_lookup_bind: Option<String>,
    /// DN for all searches. Without it, groups are searched as the user.
    pub bind_dn: Option<String>,
    /// The password of `bind_dn`.
    pub bind_password: Option<String>,
    /// File with that password, instead of `bind_password`.
    pub bind_password_file: Option<PathBuf>,
    /// The bind for group searches if there is no `group_bind_dn`: `as_user` or `anon`. Default: the
    /// same as for user searches.
    pub group_bind: Option<String>,
    /// DN for the searches for groups.
    pub group_bind_dn: Option<String>,
    /// The password of `group_bind_dn`.
    pub group_bind_password: Option<String>,
    /// Search filter for a user's groups. Default `(member=${user_dn})`.
    pub group_filter: Option<String>,
    /// Base DN under which nested groups are searched. Without it, only direct members count.
    pub group_lookup_base: Option<String>,
    /// Scopes granted to every authenticated user.
    pub scopes: Vec<String>,
    /// Scopes granted to the members of each group, by its DN.
    pub groups: BTreeMap<String, Vec<String>>,
}
