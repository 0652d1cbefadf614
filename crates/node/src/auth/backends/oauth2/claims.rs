//! Checks a token's audience and validity period, and extracts its user name and scopes.
//!
//! Invariant: an identity is built only from a token whose signature has been verified.

use std::time::Duration;

use menzil_base::config::OAuth2Settings;
use menzil_base::log;
use menzil_base::rate_limit::RateLimiter;
use menzil_model::Name;
use serde_json::Value;

use crate::auth::access::Identity;
use crate::auth::backends::scopes;

/// The settings for checking and interpreting claims.
pub(super) struct ClaimRules {
    settings: OAuth2Settings,
    audience: String,
    /// The prefix that marks a scope as meant for this broker.
    prefix: String,
    log_limiter: RateLimiter,
}

impl ClaimRules {
    pub(super) fn new(settings: &OAuth2Settings) -> Result<Self, String> {
        let audience = settings.resource_server_id.clone().ok_or(
            "oauth2.resource_server_id is not set: set it to the audience (aud) of the tokens",
        )?;
        let prefix = settings
            .scope_prefix
            .clone()
            .unwrap_or_else(|| format!("{audience}."));
        for scope in settings.scope_aliases.values().flatten() {
            let unprefixed = scope.strip_prefix(&prefix).ok_or_else(|| {
                format!("oauth2.scope_aliases has {scope:?}: it must begin with {prefix:?}")
            })?;
            scopes::check("oauth2.scope_aliases", unprefixed)?;
        }
        Ok(Self {
            settings: settings.clone(),
            audience,
            prefix,
            log_limiter: RateLimiter::default(),
        })
    }

    /// Checks the validity period, the issuer and the audience. Returns the time of expiry.
    fn validate(&self, claims: &Value, now_ms: u64) -> Result<Option<u64>, &'static str> {
        let expires_at_ms = match claims.get("exp") {
            None if self.settings.require_exp == Some(false) => None,
            exp => Some(exp.and_then(seconds_to_ms).ok_or("the token has no exp")?),
        };
        if expires_at_ms.is_some_and(|at_ms| at_ms <= now_ms) {
            return Err("the token has expired");
        }
        if let Some(not_before) = claims.get("nbf")
            && seconds_to_ms(not_before).is_none_or(|at_ms| at_ms > now_ms + CLOCK_SKEW_MS_MAX)
        {
            return Err("the token is not valid yet (nbf)");
        }
        if let Some(issuer) = self.settings.issuer.as_deref()
            && self.settings.verify_iss != Some(false)
            && text_claim(claims, "iss") != Some(issuer)
        {
            self.log_mismatch(claims, "iss", issuer, now_ms);
            return Err(
                "the token's iss does not match oauth2.issuer: set issuer to the token's value \
                 and add jwks_uri, or set verify_iss = false",
            );
        }
        if self.verifies_audience() && !self.matches_audience(claims) {
            self.log_mismatch(claims, "aud", &self.audience, now_ms);
            return Err("the token's aud does not include oauth2.resource_server_id");
        }
        Ok(expires_at_ms)
    }

    /// Builds the identity from a token's claims. The error text is meant for the log.
    pub(super) fn identity(&self, claims: &Value, now_ms: u64) -> Result<Identity, &'static str> {
        let expires_at_ms = self.validate(claims, now_ms)?;

        let preferred = self
            .settings
            .preferred_username_claims
            .iter()
            .map(String::as_str);
        let name = preferred
            .chain(["sub", "client_id"])
            .find_map(|claim| text_claim(claims, claim))
            .and_then(|name| Name::new(name.as_bytes()))
            .ok_or("the token has no sub or client_id of at most 255 bytes")?;
        let scopes = self.scopes(claims);
        let scopes: Vec<&str> = scopes.iter().map(String::as_str).collect();
        // A `{variable}` in a scope stands for the claim with that name.
        let mut identity = scopes::identity(name, &scopes, &|claim| {
            text_claim(claims, claim).map(str::to_owned)
        });
        identity.expires_at_ms = expires_at_ms;
        Ok(identity)
    }

    pub(super) fn verifies_audience(&self) -> bool {
        self.settings.verify_aud != Some(false)
    }

    pub(super) fn matches_audience(&self, claims: &Value) -> bool {
        claims
            .get("aud")
            .into_iter()
            .flat_map(string_items)
            .any(|audience| audience == self.audience)
    }

    fn log_mismatch(&self, claims: &Value, claim: &str, expected: &str, now_ms: u64) {
        if self.log_limiter.try_acquire(now_ms) {
            let found: Vec<&str> = claims
                .get(claim)
                .into_iter()
                .flat_map(string_items)
                .collect();
            let found = Name::truncated_from(found.join(" ").as_bytes());
            log::warn(
                "a token's claim does not match the settings",
                &[
                    ("claim", &claim),
                    ("found", &found),
                    ("expected", &expected),
                ],
            );
        }
    }

    /// Collects the scopes from all claims that can contain them.
    fn claimed_scopes(&self, claims: &Value) -> Vec<String> {
        let paths = self
            .settings
            .additional_scopes_keys
            .iter()
            .map(String::as_str)
            .chain(["scope", KEYCLOAK_SCOPES]);
        let mut claimed = Vec::new();
        for value in paths.flat_map(|path| values_at(claims, path)) {
            // A JSON object lists scopes under the name of each resource server. They may omit that
            // name as their prefix, so both spellings are considered.
            if let Some(listed) = value.get(&self.audience) {
                claimed.extend(string_items(listed).map(str::to_owned));
                claimed
                    .extend(string_items(listed).map(|scope| format!("{}.{scope}", self.audience)));
            } else {
                claimed.extend(string_items(value).map(str::to_owned));
            }
        }
        if let Some(kind) = &self.settings.resource_server_type {
            // Add the scopes from `authorization_details` (RFC 9396).
            let unprefixed = super::details::scopes(claims, kind, &self.audience);
            claimed.extend(
                unprefixed
                    .iter()
                    .map(|scope| format!("{}.{scope}", self.audience)),
            );
        }

        claimed
    }

    /// Returns the token's scopes for this broker, with aliases expanded and without their prefix.
    fn scopes(&self, claims: &Value) -> Vec<String> {
        let mut scopes: Vec<String> = self
            .claimed_scopes(claims)
            .iter()
            .flat_map(|scope| self.expand_alias(scope))
            .filter_map(|scope| scope.strip_prefix(&self.prefix))
            .map(str::to_owned)
            .collect();
        scopes.sort_unstable();
        scopes.dedup();
        scopes
    }

    fn expand_alias<'a>(&'a self, scope: &'a str) -> Vec<&'a str> {
        match self.settings.scope_aliases.get(scope) {
            Some(scopes) => scopes.iter().map(String::as_str).collect(),
            None => vec![scope],
        }
    }
}

/// The value of a claim, if it is a string and not empty.
fn text_claim<'a>(claims: &'a Value, claim: &str) -> Option<&'a str> {
    claims.get(claim)?.as_str().filter(|text| !text.is_empty())
}

/// All values at a dotted path, descending into arrays too. A claim's own name may contain dots.
fn values_at<'a>(value: &'a Value, path: &str) -> Vec<&'a Value> {
    if let Some(list) = value.as_array() {
        return list.iter().flat_map(|item| values_at(item, path)).collect();
    }
    if let Some(found) = value.get(path) {
        return vec![found];
    }
    if let Some((first, rest)) = path.split_once('.')
        && let Some(child) = value.get(first)
    {
        return values_at(child, rest);
    }
    Vec::new()
}

/// The words of a string, or the strings of an array. Array items are not split: a group named "not
/// admin" must not match the alias "admin".
fn string_items(value: &Value) -> impl Iterator<Item = &str> {
    let listed = value
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(Value::as_str);
    value
        .as_str()
        .into_iter()
        .flat_map(|text| text.split(' '))
        .chain(listed)
}

fn seconds_to_ms(seconds: &Value) -> Option<u64> {
    Duration::try_from_secs_f64(seconds.as_f64()?)
        .ok()?
        .as_millis()
        .try_into()
        .ok()
}

/// The path of the scopes in a Keycloak requesting party token.
const KEYCLOAK_SCOPES: &str = "authorization.permissions.scopes";
/// How far the issuer's clock may be ahead.
const CLOCK_SKEW_MS_MAX: u64 = 60_000;
