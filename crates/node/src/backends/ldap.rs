//! The LDAP backend (RFC 4511): a bind checks the password, and group membership grants scopes.
//!
//! Invariant: all queries happen at login, so no message waits for the directory.

use std::sync::Arc;

use ldap3::{
    Ldap, LdapConnAsync, LdapConnSettings, ResultEntry, Scope, SearchOptions, dn_escape,
    ldap_escape,
};
use menzil_base::Secret;
use menzil_base::clock::Clock;
use menzil_base::config::{LdapSettings, Settings};
use menzil_base::http_client::{Failure, Remote};
use menzil_base::login::LoginRefused::Credentials;
use menzil_model::Name;

use super::{Backend, Claim, Proof, Verdict, scopes};

/// See the module.
pub(super) struct Directory {
    settings: LdapSettings,
    /// Name and password of who searches.
    searcher: Option<(String, Secret)>,
    remote: Remote,
}

impl Directory {
    pub(super) fn new(settings: &Settings) -> Result<Self, String> {
        let own = &settings.ldap;
        let is_url = |url: &String| matches!(url.split_once("://"), Some(("ldap" | "ldaps", host)) if !host.is_empty());
        if own.servers.is_empty() || !own.servers.iter().all(is_url) {
            return Err("ldap.servers must be a list such as [\"ldaps://HOST\"]".into());
        }
        match (&own.user_dn_pattern, &own.dn_lookup_base) {
            (Some(pattern), None) if pattern.contains(USERNAME) => {}
            (None, Some(_)) => {}
            _ => {
                return Err(format!(
                    "[ldap] needs either user_dn_pattern, with {USERNAME} in it, or dn_lookup_base"
                ));
            }
        }
        for scope in own.groups.values().flatten().chain(&own.scopes) {
            scopes::check("[ldap]", scope)?;
        }
        let searcher = match (&own.bind_dn, &own.bind_password_file) {
            (Some(dn), Some(path)) => {
                let text = std::fs::read_to_string(path).map_err(|error| {
                    format!(
                        "ldap.bind_password_file {}: cannot read the file: {error}",
                        path.display()
                    )
                })?;
                Some((dn.clone(), Secret::new(text.trim_end_matches(['\r', '\n']))))
            }
            (None, None) => None,
            _ => return Err("[ldap] needs both bind_dn and bind_password_file, or neither".into()),
        };
        Ok(Self {
            settings: own.clone(),
            searcher,
            remote: Remote::new("ldap", settings)?,
        })
    }

    /// The user's scopes; `None` where it is not let in.
    async fn consult(&self, user: &str, proof: Proof<'_>) -> Result<Option<Vec<&str>>, Failure> {
        let (connection, mut ldap) = self.connect().await?;
        // A task of its own, for the library may panic at what a server sends. It ends with this.
        let mut driver = tokio::task::JoinSet::new();
        driver.spawn(connection.drive());
        let Some(dn) = self.entry_of(&mut ldap, user).await? else {
            return Ok(None);
        };
        if let Proof::Password(password) = proof
            && !bind(&mut ldap, &dn, password).await?
        {
            return Ok(None);
        }
        self.bind_searcher(&mut ldap).await?;
        if let Proof::AlreadyGiven = proof
            && only(&mut ldap, &dn, Scope::Base, "(objectClass=*)")
                .await?
                .is_none()
        {
            return Ok(None);
        }
        let filter = self.group_filter(user, &dn);
        let mut scopes: Vec<&str> = self.settings.scopes.iter().map(String::as_str).collect();
        for (group, more) in &self.settings.groups {
            if only(&mut ldap, group, Scope::Base, &filter)
                .await?
                .is_some()
            {
                scopes.extend(more.iter().map(String::as_str));
            }
        }
        Ok(Some(scopes))
    }

    /// To the first server that answers within its share of the time.
    async fn connect(&self) -> Result<(LdapConnAsync, Ldap), Failure> {
        let share = self.remote.patience / u32::try_from(self.settings.servers.len())?;
        let mut failures = Vec::new();
        for url in &self.settings.servers {
            let how = LdapConnSettings::new()
                .set_conn_timeout(share)
                .set_starttls(self.settings.use_starttls)
                .set_config(Arc::clone(&self.remote.tls));
            match Box::pin(LdapConnAsync::with_settings(how, url)).await {
                Ok(connected) => return Ok(connected),
                Err(error) => failures.push(format!("{url}: {error}")),
            }
        }
        Err(failures.join("; ").into())
    }

    async fn entry_of(&self, ldap: &mut Ldap, user: &str) -> Result<Option<String>, Failure> {
        let Some(base) = &self.settings.dn_lookup_base else {
            let pattern = self.settings.user_dn_pattern.as_ref();
            return Ok(pattern.map(|pattern| pattern.replace(USERNAME, &dn_escape(user))));
        };
        self.bind_searcher(ldap).await?;
        let attribute = self
            .settings
            .dn_lookup_attribute
            .as_deref()
            .unwrap_or("uid");
        only(
            ldap,
            base,
            Scope::Subtree,
            &format!("({attribute}={})", ldap_escape(user)),
        )
        .await
    }

    async fn bind_searcher(&self, ldap: &mut Ldap) -> Result<(), Failure> {
        if let Some((dn, password)) = &self.searcher
            && !bind(ldap, dn, password).await?
        {
            return Err(
                "the LDAP server rejected ldap.bind_dn with the password in bind_password_file"
                    .into(),
            );
        }
        Ok(())
    }

    /// Nothing that was put in is looked through again.
    fn group_filter(&self, user: &str, dn: &str) -> String {
        let filter = self
            .settings
            .group_filter
            .as_deref()
            .unwrap_or("(member=${user_dn})");
        let parts = filter
            .split("${user_dn}")
            .map(|part| part.replace(USERNAME, &ldap_escape(user)));
        parts.collect::<Vec<_>>().join(&ldap_escape(dn))
    }
}

impl Backend for Directory {
    fn identify<'a>(&'a self, _: &'a Clock, claim: Claim<'a>) -> Verdict<'a> {
        Box::pin(async move {
            let user = str::from_utf8(claim.user)
                .ok()
                .filter(|user| !user.is_empty());
            let (user, name) = user.zip(Name::new(claim.user)).ok_or(Credentials)?;
            let found = self
                .remote
                .ask(self.consult(user, claim.proof))
                .await?
                .ok_or(Credentials)?;
            Ok(scopes::identity(name, &found, &|word| {
                (word == "username").then(|| user.to_owned())
            }))
        })
    }
}

/// Whether it is the password. With an empty one a bind would succeed, as nobody (RFC 4513 §5.1.2).
async fn bind(ldap: &mut Ldap, dn: &str, password: &Secret) -> Result<bool, Failure> {
    let Some(password) = str::from_utf8(password.reveal())
        .ok()
        .filter(|text| !text.is_empty())
    else {
        return Ok(false);
    };
    let result = ldap.simple_bind(dn, password).await?;
    match result.rc {
        SUCCESS => Ok(true),
        NO_SUCH_OBJECT | INVALID_DN_SYNTAX | INVALID_CREDENTIALS => Ok(false),
        _ => Err(result.into()),
    }
}

/// The name of the entry that matches, if there is exactly one.
async fn only(
    ldap: &mut Ldap,
    base: &str,
    scope: Scope,
    filter: &str,
) -> Result<Option<String>, Failure> {
    let ldap = ldap.with_search_options(SearchOptions::new().sizelimit(2));
    let ldap3::SearchResult(mut entries, result) =
        ldap.search(base, scope, filter, [NO_ATTRIBUTES]).await?;
    match result.rc {
        SUCCESS if entries.len() == 1 => Ok(entries.pop().and_then(name_of)),
        SUCCESS | SIZE_LIMIT_EXCEEDED | NO_SUCH_OBJECT => Ok(None),
        _ => Err(result.into()),
    }
}

fn name_of(entry: ResultEntry) -> Option<String> {
    let name = entry.0.expect_constructed()?.into_iter().next()?;
    String::from_utf8(name.expect_primitive()?).ok()
}

const USERNAME: &str = "${username}";
const NO_ATTRIBUTES: &str = "1.1";
const SUCCESS: u32 = 0;
const SIZE_LIMIT_EXCEEDED: u32 = 4;
const NO_SUCH_OBJECT: u32 = 32;
const INVALID_DN_SYNTAX: u32 = 34;
const INVALID_CREDENTIALS: u32 = 49;
