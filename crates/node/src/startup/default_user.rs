//! Creates the first user and virtual host of an empty data directory, and their defaults.
//!
//! Invariant: the journal record with these entries precedes the records of all shards. After a
//! crash, the directory therefore either has the entries or still counts as empty.

use menzil_base::config::Settings;
use menzil_base::log;
use menzil_model::{Fact, Name};

use crate::auth::users::{GUEST, Users};
use crate::driver::recovery::Recovery;
use crate::metadata::catalog::{Catalog, Expression, Permission};
use crate::metadata::changes::{CatalogDraft, ChangeError, check_defaults, has_defaults};
use crate::storage::commit_log::CommitLog;

/// Builds the catalog with which an empty data directory starts. Returns `None` if the settings
/// define no default user and no defaults.
pub(super) fn initial_catalog(
    settings: &Settings,
    users: &Users,
) -> Result<Option<Catalog>, String> {
    check_defaults(settings)?;
    if !settings.has_default_user() && !has_defaults(settings) {
        return Ok(None);
    }
    let names = settings.virtual_hosts.iter();
    let mut draft = CatalogDraft {
        catalog: Catalog::default(),
        settings,
        configured_users: users.table(),
        vhosts: names
            .map(|name| Name::truncated_from(name.as_bytes()))
            .collect(),
    };
    add_initial_entries(&mut draft)?;
    Ok(Some(draft.catalog))
}

/// Adds the default user and the defaults of the settings' virtual hosts to an empty catalog.
pub(super) fn add_initial_entries(draft: &mut CatalogDraft<'_>) -> Result<(), String> {
    let settings = draft.settings;
    if settings.has_default_user() {
        add_default_user(draft)
            .map_err(|error| format!("cannot create the default user: {error}"))?;
    }
    for name in &settings.virtual_hosts {
        draft
            .add_defaults(name)
            .map_err(|error| format!("cannot create the virtual host {name:?}: {error}"))?;
    }
    Ok(())
}

fn add_default_user(draft: &mut CatalogDraft<'_>) -> Result<(), ChangeError> {
    let settings = draft.settings;
    let user = settings.default_user.as_str();
    let vhost = if settings.default_vhost.is_empty() {
        settings.virtual_hosts.first().map_or("/", String::as_str)
    } else {
        &settings.default_vhost
    };
    draft.add_vhost(vhost)?;
    // Remove the built-in guest user, unless the settings already define or disable it.
    if !draft.configured_users.overrides_catalog(GUEST.as_bytes()) {
        draft.delete_user(GUEST)?;
    }

    // A user of the settings or the password file takes precedence.
    if user.is_empty() || draft.configured_users.overrides_catalog(user.as_bytes()) {
        return Ok(());
    }
    let tags = settings.default_user_tags.clone();
    draft.put_user(user, settings.default_password()?, tags)?;

    let mut patterns = settings.default_permissions.iter();
    let mut next_pattern = || Expression::new(patterns.next().map_or("", String::as_str));
    let permission = Permission {
        configure: next_pattern(),
        write: next_pattern(),
        read: next_pattern(),
    };
    draft.set_permission(user, vhost, permission)?;
    Ok(())
}

/// Appends the initial catalog to an empty journal. The commit of the new shards includes it.
pub(super) fn install(
    settings: &Settings,
    mut initial: Catalog,
    recovery: &mut Recovery,
    commit_log: &CommitLog,
) {
    let user = &settings.default_user;
    let has_user = settings.has_default_user() && !user.is_empty();
    if !recovery.is_empty() {
        if has_user && recovery.catalog.users.get([user]).is_none() {
            log::warn(
                "the default user is not created, because the data directory is not empty; \
                 create it with `menzil ctl add_user`",
                &[("user", user)],
            );
        }
        return;
    }

    let facts = initial.take_changes();
    if facts.is_empty() {
        return;
    }
    let mut record = Vec::new();
    Fact::Group(facts).encode(&mut record);
    commit_log.append_to_catalog(&record);
    recovery.catalog = initial;
    if has_user {
        log::info("default user created", &[("user", user)]);
    }
}
