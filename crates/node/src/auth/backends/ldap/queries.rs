//! The LDAP queries of a login: the password check, the user's DN and the user's groups.

use ldap3::Scope;
use menzil_base::config::LdapSettings;
use menzil_base::http_client::RequestError;
use menzil_base::{Secret, log};

use super::connection::{Connection, GROUPS_MAX};
use super::pattern::{self, USERNAME};
use crate::auth::backends::{Credential, scopes, secret};

/// The maximum depth to which nested group memberships are followed.
const NESTING_MAX: usize = 8;

/// The LDAP queries of a login, as the settings define them.
pub(super) struct Queries {
    settings: LdapSettings,
    /// The passwords to try for `bind_dn`.
    bind_passwords: Vec<Secret>,
    /// Whether the user binds first, and then looks up their own DN.
    looks_up_as_user: bool,
}

impl Queries {
    pub(super) fn new(config: &LdapSettings) -> Result<Self, String> {
        let patterns = [&config.user_dn_pattern, &config.user_bind_pattern];
        let has_pattern = config.user_dn_pattern.is_some() || config.user_bind_pattern.is_some();
        let all_have_user_variable = patterns
            .into_iter()
            .flatten()
            .all(|text| pattern::has_user_variable(text));
        let can_find_user = has_pattern || config.dn_lookup_base.is_some();
        if !all_have_user_variable || !can_find_user {
            return Err(format!(
                "[ldap] needs user_dn_pattern or dn_lookup_base, and a pattern must contain \
                 {USERNAME} or ${{ad_user}}"
            ));
        }

        for scope in config.groups.values().flatten().chain(&config.scopes) {
            scopes::check("[ldap]", scope)?;
        }
        let looks_up_as_user = match config.dn_lookup_bind.as_deref() {
            None => has_pattern && config.bind_dn.is_none(),
            Some("as_user") => config.bind_dn.is_none(),
            Some("anon") => false,
            Some(_) => return Err("ldap.dn_lookup_bind must be \"as_user\" or \"anon\"".into()),
        };

        if !matches!(
            config.group_bind.as_deref(),
            None | Some("as_user" | "anon")
        ) {
            return Err("ldap.group_bind must be \"as_user\" or \"anon\"".into());
        }
        if config.group_bind_dn.is_some() != config.group_bind_password.is_some() {
            return Err(
                "[ldap] needs both group_bind_dn and group_bind_password, or neither".into(),
            );
        }

        let queries = Self {
            settings: config.clone(),
            bind_passwords: bind_passwords(config)?,
            looks_up_as_user,
        };

        let needs_dn = !config.groups.is_empty() && queries.group_pattern().contains("${user_dn}");
        if needs_dn && config.dn_lookup_base.is_none() && !pattern::is_dn(queries.dn_pattern()) {
            log::warn(
                "ldap.user_dn_pattern is not a DN, so no user is found in ldap.groups: set \
                 dn_lookup_base and dn_lookup_attribute",
                &[],
            );
        }
        Ok(queries)
    }

    /// Authenticates the user, and returns the scopes that grant the user's permissions and tags.
    /// Returns `None` if the login is refused.
    pub(super) async fn resolve_scopes(
        &self,
        connection: &mut Connection,
        user: &str,
        credential: Credential<'_>,
    ) -> Result<Option<Vec<&str>>, RequestError> {
        let dn = match credential {
            Credential::Password(password) => self.authenticate(connection, user, password).await?,
            Credential::Preauthenticated => {
                if self.settings.group_bind_dn.is_some() {
                    self.bind_for_groups(connection, "", credential).await?;
                }
                self.find_user_dn(connection, user).await?
            }
        };
        let Some(dn) = dn else { return Ok(None) };
        if (!self.settings.groups.is_empty() || self.settings.group_bind_dn.is_some())
            && !self.bind_for_groups(connection, &dn, credential).await?
        {
            return Ok(None);
        }
        let members = self.collect_nested_groups(connection, user, dn).await?;
        let filter = pattern::group_filter(self.group_pattern(), user, &members);
        let mut scopes: Vec<&str> = self.settings.scopes.iter().map(String::as_str).collect();
        for (group, group_scopes) in &self.settings.groups {
            let found = connection.find_groups(group, Scope::Base, &filter).await?;
            if !found.is_empty() {
                scopes.extend(group_scopes.iter().map(String::as_str));
            }
        }
        Ok(Some(scopes))
    }

    /// The user's DN, if the password is right.
    async fn authenticate(
        &self,
        connection: &mut Connection,
        user: &str,
        password: &Secret,
    ) -> Result<Option<String>, RequestError> {
        let searches_before_bind = self.settings.dn_lookup_base.is_some() && !self.looks_up_as_user;
        if searches_before_bind {
            let Some(dn) = self.find_user_dn(connection, user).await? else {
                return Ok(None);
            };
            if !connection.bind(&dn, password).await? {
                return Ok(None);
            }
            self.bind_for_searches(connection).await?;
            return Ok(Some(dn));
        }

        let bind_pattern = self.settings.user_bind_pattern.as_deref();
        let name = pattern::bind_name(bind_pattern.unwrap_or_else(|| self.dn_pattern()), user);
        if !connection.bind(&name, password).await? {
            return Ok(None);
        }
        self.bind_for_searches(connection).await?;
        Ok(Some(match &self.settings.dn_lookup_base {
            // As in RabbitMQ, the bind is enough to log in.
            Some(base) => self
                .search_user_dn(connection, base, user)
                .await?
                .unwrap_or(name),
            None => pattern::bind_name(self.dn_pattern(), user),
        }))
    }

    /// The DN of a user who has not bound, if the entry exists.
    async fn find_user_dn(
        &self,
        connection: &mut Connection,
        user: &str,
    ) -> Result<Option<String>, RequestError> {
        self.bind_for_searches(connection).await?;
        if let Some(base) = &self.settings.dn_lookup_base {
            return self.search_user_dn(connection, base, user).await;
        }
        let dn = pattern::bind_name(self.dn_pattern(), user);
        connection
            .find_user(&dn, Scope::Base, "(objectClass=*)")
            .await
    }

    /// Searches under `base` for the DN of the user's entry.
    async fn search_user_dn(
        &self,
        connection: &mut Connection,
        base: &str,
        user: &str,
    ) -> Result<Option<String>, RequestError> {
        let attribute = self.settings.dn_lookup_attribute.as_deref();
        let value = self.settings.user_dn_pattern.as_deref().unwrap_or(USERNAME);
        let filter = pattern::user_filter(attribute.unwrap_or("uid"), value, user);
        connection.find_user(base, Scope::Subtree, &filter).await
    }

    /// Returns `dn` and the groups under `group_lookup_base` that contain it directly or
    /// indirectly. Each search finds the next level of parent groups.
    async fn collect_nested_groups(
        &self,
        connection: &mut Connection,
        user: &str,
        dn: String,
    ) -> Result<Vec<String>, RequestError> {
        let mut members = vec![dn.clone()];
        let mut level = vec![dn];
        let Some(base) = &self.settings.group_lookup_base else {
            return Ok(members);
        };
        for _ in 0..NESTING_MAX {
            let filter = pattern::group_filter(self.group_pattern(), user, &level);
            level = connection
                .find_groups(base, Scope::Subtree, &filter)
                .await?;
            level.retain(|group| !members.contains(group));
            // `members` also holds the user's DN, which does not count as a group.
            level.truncate(usize::from(GROUPS_MAX) + 1 - members.len());
            if level.is_empty() {
                break;
            }
            members.extend_from_slice(&level);
        }
        Ok(members)
    }

    /// Binds as the service account `bind_dn`, if there is one. This must be repeated after a
    /// user's bind, which changes the identity of the connection.
    async fn bind_for_searches(&self, connection: &mut Connection) -> Result<(), RequestError> {
        let Some(dn) = &self.settings.bind_dn else {
            return Ok(());
        };
        for password in &self.bind_passwords {
            if connection.bind(dn, password).await? {
                return Ok(());
            }
        }
        Err("the server rejected ldap.bind_dn or its password".into())
    }

    /// Returns false if the search must be made as the user, who cannot bind.
    async fn bind_for_groups(
        &self,
        connection: &mut Connection,
        user_dn: &str,
        credential: Credential<'_>,
    ) -> Result<bool, RequestError> {
        let settings = &self.settings;
        if let Some(dn) = &settings.group_bind_dn {
            let password = Secret::new(settings.group_bind_password.as_deref().unwrap_or_default());
            if !connection.bind(dn, &password).await? {
                return Err("the server rejected ldap.group_bind_dn or its password".into());
            }
            return Ok(true);
        }
        match (settings.group_bind.as_deref(), credential) {
            (None, _) => Ok(true),
            // Without `bind_dn`, the user's own bind still applies.
            (Some("as_user"), Credential::Password(password)) => {
                Ok(settings.bind_dn.is_none() || connection.bind(user_dn, password).await?)
            }
            (Some("as_user"), Credential::Preauthenticated) => Ok(false),
            (Some(_), _) => connection.bind_anonymously().await.map(|()| true),
        }
    }

    fn dn_pattern(&self) -> &str {
        self.settings
            .user_dn_pattern
            .as_ref()
            .or(self.settings.user_bind_pattern.as_ref())
            .map_or(USERNAME, String::as_str)
    }

    fn group_pattern(&self) -> &str {
        self.settings
            .group_filter
            .as_deref()
            .unwrap_or("(member=${user_dn})")
    }
}

/// Returns the passwords to try for `bind_dn`. Spaces at the end of a file are usually an accident,
/// but may be part of the password.
fn bind_passwords(config: &LdapSettings) -> Result<Vec<Secret>, String> {
    let file = config.bind_password_file.as_deref();
    let password = secret::read("ldap.bind_password", config.bind_password.as_deref(), file)?;
    if config.bind_dn.is_some() != password.is_some() {
        return Err(
            "[ldap] needs both bind_dn and bind_password (or bind_password_file), or neither"
                .into(),
        );
    }

    let Some(password) = password.as_deref() else {
        return Ok(Vec::new());
    };
    let mut candidates = Vec::new();
    if file.is_some() {
        candidates.push(Secret::new(password.trim_end()));
    }
    candidates.push(Secret::new(password));
    candidates.dedup();
    Ok(candidates)
}
