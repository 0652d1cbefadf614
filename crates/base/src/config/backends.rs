//! The tables `[oauth2]`, `[auth_http]` and `[ldap]`. Keys have RabbitMQ's names where it has them.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// Logins by JSON Web Token.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct OAuth2Settings {
    /// What `aud` has to name.
    pub resource_server_id: Option<String>,
    /// Whether it has to. Default true.
    pub verify_aud: Option<bool>,
    /// What `iss` has to be. Without other keys, they are discovered there.
    pub issuer: Option<String>,
    /// Where the keys are published.
    pub jwks_uri: Option<String>,
    /// How often they are fetched. Default 300.
    pub jwks_refresh_seconds: Option<u32>,
    /// Files of keys by `kid`: a public key or certificate in PEM, or a JWK.
    pub signing_keys: BTreeMap<String, PathBuf>,
    /// The `kid` of tokens without one.
    pub default_key: Option<String>,
    /// What `alg` may be; empty is whatever fits the key.
    pub algorithms: Vec<String>,
    /// What scopes for this broker begin with. Default `resource_server_id` and a dot.
    pub scope_prefix: Option<String>,
    /// Claims with scopes beside `scope`; dots lead into objects.
    pub additional_scopes_keys: Vec<String>,
    /// Scopes that stand for others, which are written with their prefix.
    pub scope_aliases: BTreeMap<String, Vec<String>>,
    /// Claims that name the user, before `sub` and `client_id`.
    pub preferred_username_claims: Vec<String>,
}

/// A web service that decides.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct AuthHttpSettings {
    /// `post` or `get`. Default `post`.
    pub http_method: Option<String>,
    /// URL that is asked about logins.
    pub user_path: Option<String>,
    /// About virtual hosts.
    pub vhost_path: Option<String>,
    /// About queues and exchanges.
    pub resource_path: Option<String>,
    /// About keys of topic exchanges; without it all are allowed.
    pub topic_path: Option<String>,
}

/// A directory of users and groups.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct LdapSettings {
    /// `ldap://` or `ldaps://` URLs, tried in this order.
    pub servers: Vec<String>,
    /// `ldap://` goes over to TLS before anything is said. Default false.
    pub use_starttls: bool,
    /// A user's entry, with `${username}` in it.
    pub user_dn_pattern: Option<String>,
    /// Or where that is searched.
    pub dn_lookup_base: Option<String>,
    /// By which attribute. Default `uid`.
    pub dn_lookup_attribute: Option<String>,
    /// Who searches; without it nobody for users, and the user for its groups.
    pub bind_dn: Option<String>,
    /// File with its password.
    pub bind_password_file: Option<PathBuf>,
    /// What a user's groups match. Default `(member=${user_dn})`.
    pub group_filter: Option<String>,
    /// Scopes of everybody who logs in.
    pub scopes: Vec<String>,
    /// Scopes of the members, by the group's distinguished name.
    pub groups: BTreeMap<String, Vec<String>>,
}
