//! Imports the `definitions` setting when the server starts. The setting names a file, a URL, or a
//! directory whose files form one import. The settings `cluster_name` and `cluster_tags` are
//! applied first.
//!
//! An unusable entry is left out and reported. Invariant: if the definitions have any other error, the
//! data directory is neither created nor changed.
//!
//! The *catalog* holds the broker-wide metadata, such as users and the list of virtual hosts. A
//! *draft* is an uncommitted copy of the catalog.

use std::path::{Path, PathBuf};

use base64ct::{Base64, Encoding as _};
use menzil_base::config::{Settings, name_value_pairs};
use menzil_base::{http_client, log};
use menzil_model::Name;
use menzil_node::auth::users::Users;
use menzil_node::driver::Node;
use menzil_node::driver::recovery::RecoveredShard;
use menzil_node::metadata::catalog::audit::Actor;
use menzil_node::metadata::catalog::{CLUSTER_NAME, Catalog};
use menzil_node::metadata::changes::{CatalogDraft, CatalogLock, ChangeError, change_catalog};
use serde_json::Value;
use sha2::{Digest as _, Sha256};

use super::configured::IMPORTED_HASH;
use super::import::{finish_interrupted, prepare};
use super::{CONTENT_BYTES_MAX, ConfiguredDefinitions, EntryLocation, ImportError, import, syntax};

/// The global parameter with the cluster's tags.
pub(crate) const CLUSTER_TAGS: &str = "cluster_tags";

/// Reads the files of the `definitions` setting, or returns `None` if it is empty. If the data
/// directory is new, they are also checked here, against virtual hosts with only built-in
/// exchanges.
pub fn read(settings: &Settings, users: &Users) -> Result<Option<ConfiguredDefinitions>, String> {
    let path = &settings.definitions;
    if path.as_os_str().is_empty() {
        return Ok(None);
    }
    let mut contents = Vec::new();
    let mut hash = Sha256::new();
    for file in list_files(path).map_err(|error| format_file_error(path, &error))? {
        let bytes = if is_url(&file) {
            http_client::download_definitions(settings, CONTENT_BYTES_MAX).map(Vec::from)
        } else {
            std::fs::read(&file).map_err(Into::into)
        };
        let bytes = bytes.map_err(|error| format_file_error(&file, &error))?;
        syntax::read(&bytes).map_err(|error| format_file_error(&file, &error))?;
        hash.update(&bytes);
        contents.push(bytes);
    }

    let digest = Base64::encode_string(&hash.finalize());
    let digest = settings.definitions_skip_unchanged.then_some(digest);
    let mut definitions = ConfiguredDefinitions::new(contents, digest);
    if is_new_data_dir(&settings.data_dir) {
        // A new data directory has no recovered virtual hosts.
        check(settings, users, &mut definitions, &[])?;
    }
    Ok(Some(definitions))
}

/// Checks the definitions against the recovered state, before anything is written.
pub fn check(
    settings: &Settings,
    users: &Users,
    definitions: &mut ConfiguredDefinitions,
    recovered: &[RecoveredShard],
) -> Result<(), String> {
    if is_unchanged(definitions, &users.catalog.read()) {
        return Ok(());
    }
    let result = definitions.retry_without_unusable(settings, users, |mut parsed| {
        let mut draft = catalog_draft(settings, users, recovered);
        let prepared = prepare(&mut draft, &mut parsed, |vhost, plan| {
            let host = recovered
                .iter()
                .find(|host| !host.is_new && host.name.as_bytes() == vhost.as_bytes())?;
            Some(import::check(&host.shard, vhost, plan))
        });
        prepared.map(drop)
    });
    result.map_err(|error| describe_error(settings, &error))
}

/// Whether `definitions_skip_unchanged` is set, and the same files were imported before.
fn is_unchanged(definitions: &ConfiguredDefinitions, catalog: &Catalog) -> bool {
    let stored = catalog.global_parameters.get([IMPORTED_HASH]);
    definitions.digest.is_some() && stored.and_then(Value::as_str) == definitions.digest.as_deref()
}

/// Imports the usable entries, and reports the others.
pub(super) fn import_usable(
    node: &Node,
    actor: &Actor,
    mut definitions: ConfiguredDefinitions,
) -> Result<(), ImportError> {
    if is_unchanged(&definitions, &node.catalog.read()) {
        return Ok(());
    }
    // The catalog need not store the objects for recovery if the next start imports the file again.
    let is_repeated = definitions.digest.is_none() && node.cluster.is_none();
    definitions.retry_without_unusable(&node.settings, &node.users, |mut parsed| {
        if is_repeated {
            parsed.objects_json = None;
        }
        import(node, actor, parsed, &mut |_, _| ()).map(drop)
    })?;

    let describe = |error| describe_error(&node.settings, error);
    let errors = definitions.skipped.iter().chain(&definitions.reduced);
    let skipped: Vec<_> = errors.map(describe).collect();
    for reason in &skipped {
        log::warn(
            "an entry of the definitions was left out",
            &[("why", reason)],
        );
    }
    node.unapplied_configuration.lock().skipped_definitions = skipped;
    Ok(())
}

/// Whether the settings have a name or tags for the cluster.
pub(super) fn has_cluster_name_or_tags(settings: &Settings) -> bool {
    !settings.cluster_name.is_empty() || !settings.cluster_tags.is_empty()
}

/// Stores the settings `cluster_name` and `cluster_tags` in the catalog, unless they are empty.
pub(super) fn set_cluster_name_and_tags(node: &Node, actor: &Actor) -> Result<(), ChangeError> {
    let settings = &node.settings;
    if !has_cluster_name_or_tags(settings) {
        return Ok(());
    }
    change_catalog(node, actor, |draft| {
        if !settings.cluster_name.is_empty() {
            draft.set_global_parameter(CLUSTER_NAME, settings.cluster_name.as_str().into())?;
        }
        if !settings.cluster_tags.is_empty() {
            draft.set_global_parameter(CLUSTER_TAGS, parse_tags(&settings.cluster_tags))?;
        }
        Ok(())
    })
}

/// A list of `NAME=VALUE` as a JSON object.
pub(crate) fn parse_tags(list: &[String]) -> Value {
    name_value_pairs(list).collect()
}

/// Returns an uncommitted copy of the catalog, for checks on a node that has not started yet.
pub(super) fn catalog_draft<'a>(
    settings: &'a Settings,
    users: &Users,
    recovered: &[RecoveredShard],
) -> CatalogDraft<'a> {
    let configured_vhosts = settings
        .virtual_hosts
        .iter()
        .map(|name| Name::truncated_from(name.as_bytes()));
    CatalogDraft {
        catalog: Catalog::clone(&users.catalog.read()),
        settings,
        configured_users: users.table(),
        vhosts: recovered
            .iter()
            .map(|host| host.name.clone())
            .chain(configured_vhosts)
            .chain(users.catalog.read().vhost_names().cloned())
            .collect(),
    }
}

/// Finishes an interrupted import, then imports the setting's file.
pub fn import_configured_files(
    node: &Node,
    definitions: Option<ConfiguredDefinitions>,
) -> Result<(), String> {
    let actor = Actor::definitions_import();
    if let Err(error) = finish_interrupted(node, &CatalogLock::acquire(node, &actor)) {
        // The start continues, because the cause may be a full disk, which consumers can relieve
        // only while the server runs.
        log::error(
            "cannot finish an interrupted definitions import",
            &[("why", &error.to_string())],
        );
        return Ok(());
    }
    if let Err(error) = set_cluster_name_and_tags(node, &actor) {
        log::error(
            "cannot set cluster_name and cluster_tags",
            &[("why", &error.to_string())],
        );
    }
    match definitions {
        Some(definitions) => import_usable(node, &actor, definitions)
            .map_err(|error| describe_error(&node.settings, &error)),
        None => Ok(()),
    }
}

/// The file itself, or the files of a directory in the order of their names. Editors' backups are
/// left out, as are hidden entries and subdirectories, which Kubernetes adds to a mounted volume.
fn list_files(path: &Path) -> std::io::Result<Vec<PathBuf>> {
    if !path.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let mut files = Vec::new();
    for entry in std::fs::read_dir(path)? {
        let entry = entry?;
        let name = entry.file_name();
        let file = entry.path();
        let is_hidden_or_backup = matches!(name.as_encoded_bytes(), [b'.', ..] | [.., b'~']);
        if !is_hidden_or_backup && !file.is_dir() {
            files.push(file);
        }
    }
    files.sort();
    Ok(files)
}

/// Formats an error with its file and line, if they can be found.
pub(super) fn describe_error(settings: &Settings, error: &ImportError) -> String {
    describe_with_line(settings, error)
        .unwrap_or_else(|| format_file_error(&settings.definitions, error))
}

/// Reads the files again to find the entry that the error refers to.
fn describe_with_line(settings: &Settings, error: &ImportError) -> Option<String> {
    let EntryLocation(section, mut index) = error.entry?;
    for file in list_files(&settings.definitions).ok()? {
        // A pipe cannot be read twice.
        if !file.is_file() {
            return None;
        }
        let bytes = std::fs::read(&file).ok()?;
        let location = EntryLocation(section, index);
        match location.line_in(&bytes) {
            Ok(line) => {
                let mut error = ImportError::in_entry(location, &error.place, &error.what);
                error.line = Some(line);
                return Some(format_file_error(&file, &error));
            }
            // The entry is in a later file, and this file has `count` entries of the section.
            Err(count) => index -= count,
        }
    }
    None
}

/// Prefixes an error with its file. A URL loses its credentials and query, which may be secret.
fn format_file_error(file: &Path, error: &dyn std::fmt::Display) -> String {
    let name = file.to_string_lossy();
    if !is_url(file) {
        return format!("{name}: {error}");
    }
    let without_query = name.split('?').next().unwrap_or_default();
    let without_login = without_query.rsplit('@').next().unwrap_or_default();
    format!("{without_login}: {error}")
}

pub fn is_url(path: &Path) -> bool {
    path.to_str()
        .is_some_and(|text| text.starts_with("https://") || text.starts_with("http://"))
}

/// Whether the data directory has no journal files yet.
fn is_new_data_dir(data_dir: &Path) -> bool {
    let Ok(entries) = std::fs::read_dir(data_dir) else {
        return true;
    };
    let mut names = entries.flatten().map(|entry| entry.file_name());
    !names.any(|name| {
        let name = name.to_string_lossy();
        name == "format" || menzil_journal::is_own_name(&name)
    })
}
