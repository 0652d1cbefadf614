//! Translates RabbitMQ's authentication backends: their order, and the keys of HTTP and OAuth 2.
//!
//! The functions remove the keys that they understand from `entries`, and write Menzil's settings
//! to `out`. Each constant table pairs a key of RabbitMQ with a setting of Menzil. A *login* is the
//! configuration of the web console's single sign-on.

use std::collections::BTreeMap;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use toml::{Table, Value};

use super::super::entry::{Entries, Entry};
use super::Translation;
use crate::config::ConfigError;

/// The keys whose value is copied unchanged into a setting.
#[rustfmt::skip]
const TEXT_KEYS: &[(&str, &str)] = &[
    ("auth_http.http_method", "auth_http.http_method"),
    ("auth_http.user_path", "auth_http.user_path"),
    ("auth_http.vhost_path", "auth_http.vhost_path"),
    ("auth_http.resource_path", "auth_http.resource_path"),
    ("auth_http.topic_path", "auth_http.topic_path"),
    ("auth_http.ssl_options.password", "auth_http.key_password"),
    ("auth_ldap.user_dn_pattern", "ldap.user_dn_pattern"),
    ("auth_ldap.user_bind_pattern", "ldap.user_bind_pattern"),
    ("auth_ldap.dn_lookup_bind", "ldap.dn_lookup_bind"),
    ("auth_ldap.dn_lookup_bind.user_dn", "ldap.bind_dn"),
    ("auth_ldap.dn_lookup_bind.password", "ldap.bind_password"),
    ("auth_ldap.other_bind", "ldap.group_bind"),
    ("auth_ldap.other_bind.user_dn", "ldap.group_bind_dn"),
    ("auth_ldap.other_bind.password", "ldap.group_bind_password"),
    ("auth_ldap.ssl_options.password", "ldap.key_password"),
];

/// Keys whose value is a path.
#[rustfmt::skip]
const PATH_KEYS: &[(&str, &str)] = &[
    ("auth_http.ssl_options.cacertfile", "auth_http.ca"),
    ("auth_http.ssl_options.certfile", "auth_http.certificate"),
    ("auth_http.ssl_options.keyfile", "auth_http.key"),
    ("auth_ldap.ssl_options.cacertfile", "ldap.ca"),
    ("auth_ldap.ssl_options.certfile", "ldap.certificate"),
    ("auth_ldap.ssl_options.keyfile", "ldap.key"),
];

/// The keys that can be `verify_none`, each with its table of settings.
const VERIFY_KEYS: &[(&str, &str)] = &[
    ("auth_http.ssl_options.verify", "auth_http"),
    ("auth_ldap.ssl_options.verify", "ldap"),
];

/// The keys of an OAuth 2 provider whose value is copied unchanged into a setting.
const PROVIDER_TEXTS: &[(&str, &str)] = &[
    ("default_key", "default_key"),
    ("issuer", "issuer"),
    ("jwks_url", "jwks_uri"),
    ("jwks_uri", "jwks_uri"),
    ("token_endpoint", "token_endpoint"),
    ("authorization_endpoint", "authorization_endpoint"),
    ("end_session_endpoint", "end_session_endpoint"),
];

/// The keys of a resource server whose value is copied unchanged into a setting.
const RESOURCE_SERVER_TEXTS: &[(&str, &str)] = &[
    ("scope_prefix", "scope_prefix"),
    ("resource_server_type", "resource_server_type"),
];

/// The keys of the console's login whose value is copied unchanged into a setting.
const LOGIN_TEXTS: &[(&str, &str)] = &[
    ("oauth_client_id", "client_id"),
    ("oauth_client_secret", "client_secret"),
    ("oauth_scopes", "login_scopes"),
    ("oauth_metadata_url", "login_discovery_url"),
    ("oauth_provider_url", PROVIDER_URL),
    ("label", "login_label"),
];

/// The characters that are percent-encoded in a query.
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.');

/// This key and the next are temporary: [`finish_login`] replaces them by settings.
const PROVIDER_URL: &str = "provider_url";
/// Marks a login that starts at a *portal*, which is a web page outside the console.
const HAS_PORTAL: &str = "has_portal";

pub(super) fn translate(entries: &mut Entries, out: &mut Translation) -> Result<(), ConfigError> {
    let order = translate_backend_lists(entries, out)?;
    for (backend, prefix) in [
        ("http", "auth_http"),
        ("ldap", "auth_ldap"),
        ("oauth2", "auth_oauth2"),
    ] {
        // An item such as `ldap+internal` names two backends, so the search is for a substring.
        if !order.iter().any(|names| names.contains(backend)) {
            for (_, entry) in entries.take_with_prefix(prefix) {
                out.report_ignored(&entry, &format!("auth_backends does not list {backend}"));
            }
            continue;
        }
        if backend == "ldap" && !order.iter().any(|names| names.ends_with(backend)) {
            for prefix in [
                "auth_ldap.queries",
                "auth_ldap.vhost_groups",
                "auth_ldap.tag_groups",
                "auth_ldap.tag_queries",
            ] {
                for (_, entry) in entries.take_with_prefix(prefix) {
                    out.report_ignored(&entry, "another backend provides the permissions and tags");
                }
            }
        }
        match backend {
            // RabbitMQ's default is GET, and Menzil's is POST. An explicit key overrides this
            // below.
            "http" => out.set_in_table("auth_http", "http_method", "get"),
            "ldap" => super::ldap::translate(entries, out)?,
            _ => translate_oauth2(entries, out)?,
        }
    }

    for (key, setting) in TEXT_KEYS {
        if let Some(entry) = entries.take(key).filter(|entry| entry.value != "none") {
            out.set(setting, entry.value.as_str(), &entry)?;
        }
    }
    for (key, setting) in PATH_KEYS {
        if let Some(entry) = entries.take(key) {
            out.set(setting, entry.path(), &entry)?;
        }
    }
    for (key, table) in VERIFY_KEYS {
        translate_verification(key, table, entries, out);
    }
    translate_timeouts(entries, out)
}

/// Obeys `verify_none`, with a notice. Without the key, a server is verified.
pub(super) fn translate_verification(
    key: &str,
    table: &str,
    entries: &mut Entries,
    out: &mut Translation,
) {
    if let Some(entry) = entries.take(key)
        && entry.value == "verify_none"
    {
        out.push("auth_unverified", table);
        let what = "accepts any certificate, so others can pose as this server: set verify_peer and cacertfile";
        out.add_notice(&entry, what.to_owned());
    }
}

/// Converts the timeouts from milliseconds to seconds. `u64::MAX` means no limit in both units.
fn translate_timeouts(entries: &mut Entries, out: &mut Translation) -> Result<(), ConfigError> {
    for key in ["auth_ldap.timeout", "auth_http.request_timeout"] {
        if let Some(entry) = entries.take(key) {
            let limit = entry.parse_limit()?;
            let seconds = if limit == u64::MAX {
                limit
            } else {
                limit.div_ceil(1000)
            };
            out.set_number("auth_timeout_seconds", seconds, &entry)?;
        }
    }
    Ok(())
}

/// Translates the backends of clients and those of the HTTP API, and returns both together.
fn translate_backend_lists(
    entries: &mut Entries,
    out: &mut Translation,
) -> Result<Vec<String>, ConfigError> {
    let lists = [
        ("auth_backends", "auth_backends"),
        ("http_dispatch.auth_backends", "http_auth_backends"),
    ]
    .map(|(prefix, setting)| (setting, entries.take_with_prefix(prefix)));
    let has_cache = lists
        .iter()
        .flat_map(|(_, listed)| listed)
        .any(|(_, entry)| entry.value.ends_with("cache"));
    let mut cached = CachedBackends::default();
    if has_cache {
        let both = entries.take("auth_cache.cached_backend");
        cached.authentication = entries
            .take("auth_cache.cached_backend.authn")
            .or_else(|| both.clone());
        cached.authorization = entries.take("auth_cache.cached_backend.authz").or(both);
    }

    let mut backends = Vec::new();
    for (setting, listed) in &lists {
        if let Some((_, first)) = listed.first() {
            let order = ordered_backends(listed, &cached)?;
            out.set(setting, order.clone(), first)?;
            backends.extend(order);
        }
    }
    Ok(backends)
}

/// Returns the backends of one list in the order in which they are tried. The key `N.authn` names
/// the backend that authenticates, `N.authz` the one that authorizes, and `N` one that does both.
fn ordered_backends(
    listed: &[(String, Entry)],
    cached: &CachedBackends,
) -> Result<Vec<String>, ConfigError> {
    let mut positions = BTreeMap::<u64, Roles>::new();
    for (name, entry) in listed {
        let (number, role) = name.split_once('.').unwrap_or((name, ""));
        let position = match number.parse() {
            Ok(position) if matches!(role, "" | "authn" | "authz") => position,
            Ok(_) | Err(_) => return Err(entry.error("write auth_backends.NUMBER")),
        };
        let roles = positions.entry(position).or_default();
        if role != "authz" {
            roles.authentication = Some(backend_name(entry, cached.authentication.as_ref())?);
        }
        if role != "authn" {
            roles.authorization = Some(backend_name(entry, cached.authorization.as_ref())?);
        }
    }
    Ok(positions.values().filter_map(Roles::setting).collect())
}

/// The entries that name the backends behind RabbitMQ's `cache` backend.
#[derive(Default)]
struct CachedBackends {
    authentication: Option<Entry>,
    authorization: Option<Entry>,
}

/// The backends at one position of a list.
#[derive(Default)]
struct Roles {
    authentication: Option<&'static str>,
    authorization: Option<&'static str>,
}

impl Roles {
    /// The item for `auth_backends`, such as `ldap` or `ldap+internal`.
    fn setting(&self) -> Option<String> {
        match (self.authentication, self.authorization) {
            (Some(first), Some(second)) if first != second => Some(format!("{first}+{second}")),
            (Some(name), _) | (None, Some(name)) => Some(name.to_owned()),
            (None, None) => None,
        }
    }
}

/// Menzil's name for a backend. `cache` is replaced by the backend behind it.
fn backend_name(entry: &Entry, cached: Option<&Entry>) -> Result<&'static str, ConfigError> {
    let name = entry.value.as_str();
    match name.strip_prefix("rabbit_auth_backend_").unwrap_or(name) {
        "internal" => Ok("internal"),
        "ldap" => Ok("ldap"),
        "http" => Ok("http"),
        "oauth" | "oauth2" => Ok("oauth2"),
        "cache" => cached.map_or(Ok("internal"), |cached| backend_name(cached, None)),
        _ => {
            Err(entry
                .unsupported_restriction_error("its backends are internal, ldap, http and oauth2"))
        }
    }
}

/// Removes the entries `PREFIX.NAME` and returns their values.
pub(super) fn take_values(entries: &mut Entries, prefix: &str) -> Vec<String> {
    entries
        .take_with_prefix(prefix)
        .into_iter()
        .map(|(_, entry)| entry.value)
        .collect()
}

/// Translates the OAuth 2 keys. RabbitMQ describes providers, resource servers and the console's
/// login separately. Here each resource server gets one table with all three.
///
/// The *root* is the resource server that the keys directly under `auth_oauth2` describe. The other
/// resource servers inherit its options.
fn translate_oauth2(entries: &mut Entries, out: &mut Translation) -> Result<(), ConfigError> {
    let mut providers = BTreeMap::new();
    for (name, prefix) in prefixes_by_name(entries, "auth_oauth2.oauth_providers") {
        providers.insert(name, take_provider(entries, &prefix, out));
    }
    // The setting applies to all providers, so it cannot stand for the key of one among several.
    if providers.is_empty() {
        // Of these synonyms, the first applies. The last is that of Erlang terms.
        let keys = [
            "auth_oauth2.https.verify",
            "auth_oauth2.https.peer_verification",
            "auth_oauth2.peer_verification",
        ];
        if let Some(key) = keys.into_iter().find(|key| entries.get(key).is_some()) {
            translate_verification(key, "oauth2", entries, out);
        }
    }
    let named_provider = |entry: Option<Entry>, default: &Table| match entry {
        None => Ok(default.clone()),
        Some(entry) => providers.get(&entry.value).cloned().ok_or_else(|| {
            entry.invalid_value_error("a name that auth_oauth2.oauth_providers has")
        }),
    };
    let root_provider = take_provider(entries, "auth_oauth2", out);
    let default_name = entries.take("auth_oauth2.default_oauth_provider");
    let default_provider = named_provider(default_name, &root_provider)?;

    let mut common = take_resource_server(entries, "auth_oauth2")?;
    // RabbitMQ does not compare a token's `iss` claim with the issuer, but Menzil does by default.
    common.insert("verify_iss".into(), false.into());
    let logins = Logins::read(entries, out)?;
    let mut other_servers = Table::new();
    for (name, prefix) in prefixes_by_name(entries, "auth_oauth2.resource_servers") {
        let id = entries
            .take(&format!("{prefix}.id"))
            .map_or(name, |entry| entry.value);
        let provider = entries.take(&format!("{prefix}.oauth_provider_id"));
        let mut table = named_provider(provider, &default_provider)?;
        table.extend(common.clone());
        table.extend(take_resource_server(entries, &prefix)?);
        other_servers.insert(id.clone(), logins.add_login(table, &id).into());
    }

    let mut root = default_provider;
    root.extend(common);
    if let Some(id) = entries.take("auth_oauth2.resource_server_id") {
        // As in RabbitMQ, the root's keys take precedence.
        other_servers.remove(&id.value);
        root = logins.add_login(root, &id.value);
        root.insert("resource_server_id".into(), id.value.into());
    }
    root.insert("resource_servers".into(), other_servers.into());
    if logins.common.is_some() {
        // With single sign-on, the password login is disabled unless this key is explicitly false.
        let disables_password_login =
            entries.take_boolean("management.oauth_disable_basic_auth")?;
        root.insert(
            "password_login".into(),
            (disables_password_login == Some(false)).into(),
        );
    }
    for (key, value) in root {
        out.set_in_table("oauth2", &key, value);
    }
    Ok(())
}

/// Removes the keys of the OAuth 2 provider under `prefix`, and returns them as settings.
fn take_provider(entries: &mut Entries, prefix: &str, out: &mut Translation) -> Table {
    let mut table = take_texts(entries, prefix, PROVIDER_TEXTS);
    if let Some(entry) = entries.take(&format!("{prefix}.https.cacertfile")) {
        table.insert("ca".into(), entry.path().into());
    }

    let mut algorithms = entries.take_with_prefix(&format!("{prefix}.algorithms"));
    // Menzil does not support ES512. If that is the only algorithm, it is kept so that startup
    // fails. An empty list would accept every algorithm.
    if algorithms.iter().any(|(_, entry)| entry.value != "ES512") {
        for (_, entry) in algorithms.extract_if(.., |(_, entry)| entry.value == "ES512") {
            out.report_ignored(&entry, "Menzil does not have ES512");
        }
    }
    let algorithms: Vec<_> = algorithms
        .into_iter()
        .map(|(_, entry)| entry.value)
        .collect();
    table.insert("algorithms".into(), algorithms.into());

    let keys = entries
        .take_with_prefix(&format!("{prefix}.signing_keys"))
        .into_iter()
        .map(|(id, entry)| (id, entry.path().into()));
    table.insert("signing_keys".into(), keys.collect::<Table>().into());
    // Only Erlang terms have these entries.
    let texts = entries
        .take_with_prefix(&format!("{prefix}.signing_key_texts"))
        .into_iter()
        .map(|(id, entry)| (id, entry.value.into()));
    table.insert("signing_key_texts".into(), texts.collect::<Table>().into());

    let path = entries.take(&format!("{prefix}.discovery_endpoint_path"));
    let parameters = entries.take_with_prefix(&format!("{prefix}.discovery_endpoint_params"));
    let issuer = table.get("issuer").and_then(Value::as_str);
    if let Some(issuer) = issuer
        && (path.is_some() || !parameters.is_empty())
    {
        let url = discovery_url(issuer, path.as_ref(), &parameters);
        table.insert("discovery_url".into(), url.into());
    }
    table
}

fn discovery_url(issuer: &str, path: Option<&Entry>, parameters: &[(String, Entry)]) -> String {
    let path = match path {
        Some(entry) => entry.value.trim_start_matches('/'),
        None => ".well-known/openid-configuration",
    };
    let mut pairs = Vec::new();
    for (name, entry) in parameters {
        let name = utf8_percent_encode(name, RESERVED);
        let value = utf8_percent_encode(&entry.value, RESERVED);
        pairs.push(format!("{name}={value}"));
    }
    let url = format!(
        "{}/{path}?{}",
        issuer.trim_end_matches('/'),
        pairs.join("&")
    );
    url.trim_end_matches('?').to_owned()
}

/// Takes the keys of a resource server. Unset keys are left out, so that they can be inherited.
fn take_resource_server(entries: &mut Entries, prefix: &str) -> Result<Table, ConfigError> {
    let mut table = take_texts(entries, prefix, RESOURCE_SERVER_TEXTS);
    for key in ["verify_aud", "require_exp"] {
        if let Some(is_on) = entries.take_boolean(&format!("{prefix}.{key}"))? {
            table.insert(key.into(), is_on.into());
        }
    }
    let claims = take_values(entries, &format!("{prefix}.preferred_username_claims"));
    if !claims.is_empty() {
        table.insert("preferred_username_claims".into(), claims.into());
    }
    if let Some(entry) = entries.take(&format!("{prefix}.additional_scopes_key")) {
        table.insert("additional_scopes_keys".into(), words(&entry).into());
    }
    let aliases = take_scope_aliases(entries, prefix);
    if !aliases.is_empty() {
        table.insert("scope_aliases".into(), aliases.into());
    }
    Ok(table)
}

/// The keys `management.oauth_*`.
#[derive(Default)]
struct Logins {
    /// The login settings of all resource servers, or `None` if the console's login is disabled.
    common: Option<Table>,
    /// The keys of each resource server, or `None` if its login is disabled.
    by_server: BTreeMap<String, Option<Table>>,
}

impl Logins {
    fn read(entries: &mut Entries, out: &mut Translation) -> Result<Self, ConfigError> {
        let mut logins = Self::default();
        if entries.take_boolean("management.oauth_enabled")? != Some(true) {
            return Ok(logins);
        }
        logins.common = Some(take_login(entries, "management", out)?);
        for (name, prefix) in prefixes_by_name(entries, "management.oauth_resource_servers") {
            let id = entries.take(&format!("{prefix}.id"));
            let is_off = entries.take_boolean(&format!("{prefix}.disabled"))? == Some(true);
            let table = take_login(entries, &prefix, out)?;
            let overrides = if is_off { None } else { Some(table) };
            logins
                .by_server
                .insert(id.map_or(name, |id| id.value), overrides);
        }
        Ok(logins)
    }

    /// Adds the login to the table of a resource server.
    fn add_login(&self, mut table: Table, id: &str) -> Table {
        let Some(common) = &self.common else {
            return table;
        };
        let overrides = match self.by_server.get(id) {
            Some(Some(overrides)) => overrides.clone(),
            // The login is disabled for this resource server.
            Some(None) => return table,
            None => Table::new(),
        };
        table.extend(common.clone());
        table.extend(overrides);
        finish_login(&mut table, id);
        table
    }
}

/// Removes the login keys under `prefix`, and returns them as settings.
fn take_login(
    entries: &mut Entries,
    prefix: &str,
    out: &mut Translation,
) -> Result<Table, ConfigError> {
    let mut table = take_texts(entries, prefix, LOGIN_TEXTS);
    for kind in ["authorization", "token"] {
        let parameters: Table = entries
            .take_with_prefix(&format!("{prefix}.oauth_{kind}_endpoint_params"))
            .into_iter()
            .map(|(key, entry)| (key, entry.value.into()))
            .collect();
        if !parameters.is_empty() {
            table.insert(format!("{kind}_params"), parameters.into());
        }
    }
    if let Some(entry) = entries.take(&format!("{prefix}.oauth_initiated_logon_type")) {
        let has_portal = match entry.value.as_str() {
            "sp_initiated" => false,
            "idp_initiated" => true,
            _ => return Err(entry.invalid_value_error("sp_initiated or idp_initiated")),
        };
        table.insert(HAS_PORTAL.into(), has_portal.into());
    }
    let response_type = entries.take(&format!("{prefix}.oauth_response_type"));
    if let Some(entry) = response_type.filter(|entry| entry.value != "code") {
        out.report_ignored(&entry, "the console always uses the response type code");
    }
    Ok(table)
}

/// Replaces the temporary keys of a login, and adds RabbitMQ's defaults.
fn finish_login(table: &mut Table, id: &str) {
    let url = table.remove(PROVIDER_URL);
    // A portal is an external web page that starts the login itself and posts a token, so the
    // console needs no client ID.
    if table.remove(HAS_PORTAL) == Some(true.into()) {
        table.remove("client_id");
        if let Some(url) = url.or_else(|| table.get("issuer").cloned()) {
            table.insert("portal_url".into(), url);
        }
        return;
    }
    if let Some(url) = url {
        table.entry("issuer").or_insert(url);
    }
    // Keep RabbitMQ's redirect URI, and let a logout end the session at the provider too.
    table.insert("rabbitmq_callback".into(), true.into());
    table.insert("end_session".into(), true.into());
    // Files written for RabbitMQ 3 rely on the console requesting the resource server's ID as the
    // audience. This is harmless for other files, because the token must have that audience.
    if table.get("verify_aud") != Some(&false.into()) {
        let audience = Table::from_iter([("audience".to_owned(), id.into())]);
        table
            .entry("authorization_params")
            .or_insert(audience.into());
    }
}

/// The names in the keys `PREFIX.NAME.KEY`, each with its `PREFIX.NAME`.
fn prefixes_by_name(entries: &Entries, prefix: &str) -> BTreeMap<String, String> {
    // The keys are taken from a copy, because the caller still has to translate them.
    let keys = entries.clone().take_with_prefix(prefix);
    keys.iter()
        .filter_map(|(key, _)| key.split_once('.'))
        .map(|(name, _)| (name.to_owned(), format!("{prefix}.{name}")))
        .collect()
}

/// Takes each `PREFIX.KEY` in `keys` as the value of its setting, unless the value is `none`.
fn take_texts(entries: &mut Entries, prefix: &str, keys: &[(&str, &str)]) -> Table {
    let mut table = Table::new();
    for &(key, setting) in keys {
        if let Some(entry) = entries.take(&format!("{prefix}.{key}"))
            && entry.value != "none"
        {
            table.insert(setting.to_owned(), entry.value.into());
        }
    }
    table
}

/// Reads `scope_aliases.ALIAS = SCOPES`, and `scope_aliases.N.alias` with `scope_aliases.N.scope`.
fn take_scope_aliases(entries: &mut Entries, prefix: &str) -> Table {
    let listed: BTreeMap<_, _> = entries
        .take_with_prefix(&format!("{prefix}.scope_aliases"))
        .into_iter()
        .collect();
    let mut aliases = Table::new();
    for (name, entry) in &listed {
        let alias = match name.rsplit_once('.') {
            Some((index, "scope")) => listed
                .get(&format!("{index}.alias"))
                .map(|alias| &alias.value),
            Some((_, "alias")) => None,
            Some(_) | None => Some(name),
        };
        if let Some(alias) = alias {
            aliases.insert(alias.clone(), words(entry).into());
        }
    }
    aliases
}

fn words(entry: &Entry) -> Vec<&str> {
    entry.value.split_whitespace().collect()
}
