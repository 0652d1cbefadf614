//! Checks a token's audience and validity period, and extracts its user name and scopes.
//!
//! Invariant: the token's signature has already been verified.

use std::time::Duration;

use menzil_base::config::OAuth2Settings;
use menzil_model::Name;
use serde_json::Value;

use crate::access::Identity;
use crate::backends::scopes;

/// How claims are read.
pub(super) struct Expectations {
    settings: OAuth2Settings,
    audience: String,
    prefix: String,
}

impl Expectations {
    pub(super) fn new(settings: &OAuth2Settings) -> Result<Self, String> {
        let audience = settings.resource_server_id.clone().ok_or(
            "oauth2.resource_server_id is not set: set it to the audience (aud) of the tokens",
        )?;
        let prefix = settings
            .scope_prefix
            .clone()
            .unwrap_or_else(|| format!("{audience}."));
        for scope in settings.scope_aliases.values().flatten() {
            let bare = scope.strip_prefix(&prefix).ok_or_else(|| {
                format!("oauth2.scope_aliases has {scope:?}: it must begin with {prefix:?}")
            })?;
            scopes::check("oauth2.scope_aliases", bare)?;
        }
        Ok(Self {
            settings: settings.clone(),
            audience,
            prefix,
        })
    }

    /// An error is for the log.
    pub(super) fn identity(&self, claims: &Value, now_ms: u64) -> Result<Identity, &'static str> {
        let text = |claim: &str| claims.get(claim)?.as_str().filter(|text| !text.is_empty());
        let expires_at_ms = claims
            .get("exp")
            .and_then(milliseconds)
            .ok_or("the token has no exp")?;
        if expires_at_ms <= now_ms {
            return Err("the token has expired");
        }
        if claims
            .get("nbf")
            .is_some_and(|nbf| milliseconds(nbf).is_none_or(|at_ms| at_ms > now_ms + SKEW_MS))
        {
            return Err("the token is not valid yet (nbf)");
        }
        if self.settings.issuer.is_some() && text("iss") != self.settings.issuer.as_deref() {
            return Err("the token's iss does not match oauth2.issuer");
        }
        let mut audiences = claims.get("aud").into_iter().flat_map(texts);
        if self.settings.verify_aud != Some(false) && !audiences.any(|one| one == self.audience) {
            return Err("the token's aud does not include oauth2.resource_server_id");
        }
        let preferred = self
            .settings
            .preferred_username_claims
            .iter()
            .map(String::as_str);
        let name = preferred
            .chain(["sub", "client_id"])
            .find_map(text)
            .and_then(|name| Name::new(name.as_bytes()))
            .ok_or("the token has no sub or client_id of at most 255 bytes")?;
        let mut identity = scopes::identity(name, &self.scopes(claims), &|claim| {
            text(claim).map(str::to_owned)
        });
        identity.expires_at_ms = Some(expires_at_ms);
        Ok(identity)
    }

    /// Those for this broker, without their prefix.
    fn scopes<'a>(&'a self, claims: &'a Value) -> Vec<&'a str> {
        let paths = self
            .settings
            .additional_scopes_keys
            .iter()
            .map(String::as_str);
        let mut scopes: Vec<&str> = paths
            .chain(["scope"])
            .flat_map(|path| at(claims, path))
            // An object has them for each resource server.
            .flat_map(|value| texts(value.get(&self.audience).unwrap_or(value)))
            .flat_map(|scope| self.expanded(scope))
            .filter_map(|scope| scope.strip_prefix(&self.prefix))
            .collect();
        scopes.sort_unstable();
        scopes.dedup();
        scopes
    }

    fn expanded<'a>(&'a self, scope: &'a str) -> Vec<&'a str> {
        match self.settings.scope_aliases.get(scope) {
            Some(meant) => meant.iter().map(String::as_str).collect(),
            None => vec![scope],
        }
    }
}

/// All that a path with dots leads to, through lists too. A claim's own name may have dots.
fn at<'a>(value: &'a Value, path: &str) -> Vec<&'a Value> {
    if let Some(list) = value.as_array() {
        return list.iter().flat_map(|one| at(one, path)).collect();
    }
    if let Some(found) = value.get(path) {
        return vec![found];
    }
    path.split_once('.')
        .and_then(|(first, rest)| Some(at(value.get(first)?, rest)))
        .unwrap_or_default()
}

/// The words of a text, or the texts of a list. These stay whole: a group that somebody named
/// "not admin" is not the alias "admin".
fn texts(value: &Value) -> impl Iterator<Item = &str> {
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

fn milliseconds(seconds: &Value) -> Option<u64> {
    Duration::try_from_secs_f64(seconds.as_f64()?)
        .ok()?
        .as_millis()
        .try_into()
        .ok()
}

/// How far the issuer's clock may be ahead.
const SKEW_MS: u64 = 60_000;
