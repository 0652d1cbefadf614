//! One connection to an LDAP server, and the binds and searches that a login needs.

use std::sync::Arc;

use ldap3::{Ldap, LdapConnAsync, LdapConnSettings, LdapResult, ResultEntry, Scope, SearchOptions};
use menzil_base::Secret;
use menzil_base::http_client::RequestError;
use rustls::ClientConfig;
use tokio::task::JoinSet;

/// The most groups that a search for one user's nested memberships visits.
pub(super) const GROUPS_MAX: u16 = 1000;

/// The attribute selector that requests no attributes (RFC 4511 §4.5.1.8).
const NO_ATTRIBUTES: &str = "1.1";
const SUCCESS: u32 = 0;
const SIZE_LIMIT_EXCEEDED: u32 = 4;
const REFERRAL: u32 = 10;
const NO_SUCH_OBJECT: u32 = 32;
const INVALID_DN_SYNTAX: u32 = 34;
const INVALID_CREDENTIALS: u32 = 49;

/// An open connection to an LDAP server.
pub(super) struct Connection {
    ldap: Ldap,
    /// The task that drives the connection. It is a separate task because the library may panic on
    /// a response. Dropping the set ends the task.
    _driver: JoinSet<ldap3::result::Result<()>>,
}

impl Connection {
    pub(super) async fn open(
        url: &str,
        use_starttls: bool,
        tls: Arc<ClientConfig>,
    ) -> Result<Self, RequestError> {
        menzil_base::trial::check_outgoing()?;
        let options = LdapConnSettings::new()
            .set_starttls(use_starttls)
            .set_config(tls);
        let (connection, ldap) = Box::pin(LdapConnAsync::with_settings(options, url)).await?;
        let mut driver = JoinSet::new();
        driver.spawn(connection.drive());
        Ok(Self {
            ldap,
            _driver: driver,
        })
    }

    /// Whether the password is right. An empty password is refused without a request, because it
    /// would bind anonymously (RFC 4513 §5.1.2).
    pub(super) async fn bind(
        &mut self,
        name: &str,
        password: &Secret,
    ) -> Result<bool, RequestError> {
        let password = str::from_utf8(password.reveal()).unwrap_or_default();
        if password.is_empty() {
            return Ok(false);
        }
        let result = self.ldap.simple_bind(name, password).await?;
        match result.rc {
            SUCCESS => Ok(true),
            NO_SUCH_OBJECT | INVALID_DN_SYNTAX | INVALID_CREDENTIALS => Ok(false),
            _ => Err(result.into()),
        }
    }

    pub(super) async fn bind_anonymously(&mut self) -> Result<(), RequestError> {
        self.ldap.simple_bind("", "").await?.success()?;
        Ok(())
    }

    /// The DN of the entry that matches, if there is exactly one.
    pub(super) async fn find_user(
        &mut self,
        base: &str,
        scope: Scope,
        filter: &str,
    ) -> Result<Option<String>, RequestError> {
        // A limit of two entries is enough to detect an ambiguous match.
        let (mut found, result) = self.search(base, scope, filter, 2).await?;
        match result.rc {
            SUCCESS if found.len() == 1 => Ok(found.pop()),
            SUCCESS | SIZE_LIMIT_EXCEEDED | NO_SUCH_OBJECT => Ok(None),
            _ => Err(result.into()),
        }
    }

    /// Returns the DNs of the groups that match. A membership can only add permissions, so an
    /// incomplete result is safe.
    pub(super) async fn find_groups(
        &mut self,
        base: &str,
        scope: Scope,
        filter: &str,
    ) -> Result<Vec<String>, RequestError> {
        let (found, result) = self.search(base, scope, filter, GROUPS_MAX).await?;
        match result.rc {
            SUCCESS | SIZE_LIMIT_EXCEEDED | REFERRAL | NO_SUCH_OBJECT => Ok(found),
            _ => Err(result.into()),
        }
    }

    async fn search(
        &mut self,
        base: &str,
        scope: Scope,
        filter: &str,
        entries_max: u16,
    ) -> Result<(Vec<String>, LdapResult), RequestError> {
        let options = SearchOptions::new().sizelimit(entries_max.into());
        let ldap = self.ldap.with_search_options(options);
        let ldap3::SearchResult(entries, result) =
            ldap.search(base, scope, filter, [NO_ATTRIBUTES]).await?;
        Ok((entries.into_iter().filter_map(dn_of).collect(), result))
    }
}

/// Extracts the DN, which is the first element of a search result entry.
fn dn_of(entry: ResultEntry) -> Option<String> {
    let name = entry.0.expect_constructed()?.into_iter().next()?;
    String::from_utf8(name.expect_primitive()?).ok()
}
