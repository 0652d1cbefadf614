//! The content of the `definitions` setting, from which a start leaves out unusable entries.
//!
//! Invariant: leaving out an entry never gives a user access that the file would have removed.

use menzil_base::config::Settings;
use menzil_node::auth::users::Users;
use serde_json::json;

use super::file::DefinitionsFile;
use super::{EntryLocation, ImportError, ParsedDefinitions, plan, syntax};

/// The global parameter with the hash of the files that were last imported at a start.
pub(super) const IMPORTED_HASH: &str = "imported_definition_hash_value";

/// Each skipped entry costs one more pass over the files, so the start fails beyond this number.
const SKIPPED_MAX: usize = 200;

/// The files of the `definitions` setting.
pub struct ConfiguredDefinitions {
    files: Vec<Vec<u8>>,
    /// The hash of the files. It is set only with `definitions_skip_unchanged`, which skips an
    /// import whose hash equals the hash of the previous import.
    pub(super) digest: Option<String>,
    /// The errors of the entries that are left out, with their locations in the whole files.
    pub(super) skipped: Vec<ImportError>,
}

impl ConfiguredDefinitions {
    pub(super) fn new(files: Vec<Vec<u8>>, digest: Option<String>) -> Self {
        Self {
            files,
            digest,
            skipped: Vec::new(),
        }
    }

    /// Calls `attempt` until it succeeds, and leaves out each entry that it fails on. A failed attempt
    /// must change nothing.
    pub(super) fn retry_without_unusable(
        &mut self,
        settings: &Settings,
        users: &Users,
        mut attempt: impl FnMut(ParsedDefinitions) -> Result<(), ImportError>,
    ) -> Result<(), ImportError> {
        // The state may have changed since an earlier call, for example by a restore.
        self.skipped.clear();
        loop {
            let Err(mut error) = plan::build_plans(self.usable_entries()?).and_then(&mut attempt)
            else {
                return Ok(());
            };
            let Some(location) = error.entry else {
                return Err(error);
            };
            let may_skip = !error.is_temporary
                && self.skipped.len() < SKIPPED_MAX
                && !self.may_restrict_access(location, settings, users)?;
            error.entry = Some(self.original_location(location));
            if !may_skip {
                return Err(error);
            }
            self.skipped.push(error);
        }
    }

    fn usable_entries(&self) -> Result<DefinitionsFile, ImportError> {
        let mut combined = DefinitionsFile::default();
        for file in &self.files {
            combined.append(syntax::read(file)?);
        }
        let mut locations: Vec<_> = self.skipped_locations().collect();
        locations.sort_unstable_by_key(|EntryLocation(_, index)| std::cmp::Reverse(*index));
        for location in locations {
            combined.remove(location);
        }
        // The hash is committed together with the import. An incomplete import is repeated.
        if let Some(digest) = &self.digest {
            let value = if self.skipped.is_empty() { digest } else { "" };
            let entry = json!({"global_parameters": [{"name": IMPORTED_HASH, "value": value}]});
            combined.append(syntax::read(entry.to_string().as_bytes())?);
        }
        Ok(combined)
    }

    /// Whether the entry concerns a user who can log in, and could take a password or a right away.
    fn may_restrict_access(
        &self,
        EntryLocation(section, index): EntryLocation,
        settings: &Settings,
        users: &Users,
    ) -> Result<bool, ImportError> {
        let catalog = self.usable_entries()?.catalog;
        let exists = |name: &str| {
            name == settings.default_user
                || super::at_start::catalog_draft(settings, users, &[])
                    .user_directory()
                    .account(name.as_bytes())
                    .is_some()
        };
        let will_exist = |name: &str| catalog.users.iter().any(|user| user.name == name);
        let has_vhost = |name: &str| {
            catalog.vhosts.iter().any(|vhost| vhost.name == name)
                || name == settings.default_vhost
                || super::at_start::catalog_draft(settings, users, &[])
                    .vhosts
                    .contains(name.as_bytes())
        };
        let applies =
            |user: &str, vhost: &str| (exists(user) || will_exist(user)) && has_vhost(vhost);
        Ok(match section {
            "users" => catalog.users.get(index).is_none_or(|user| {
                let is_repeated = catalog
                    .users
                    .iter()
                    .take(index)
                    .any(|other| other.name == user.name);
                exists(&user.name) || is_repeated
            }),
            "permissions" => catalog
                .permissions
                .get(index)
                .is_none_or(|entry| applies(&entry.user, &entry.vhost)),
            "topic_permissions" => catalog
                .topic_permissions
                .get(index)
                .is_none_or(|entry| applies(&entry.user, &entry.vhost)),
            // These map certificates and ports to virtual hosts.
            "global_parameters" => true,
            _ => false,
        })
    }

    /// Converts a location among the usable entries to one among all entries.
    fn original_location(&self, EntryLocation(section, mut index): EntryLocation) -> EntryLocation {
        let mut earlier: Vec<_> = self
            .skipped_locations()
            .filter(|location| location.0 == section)
            .map(|location| location.1)
            .collect();
        earlier.sort_unstable();
        for skipped in earlier {
            index += usize::from(skipped <= index);
        }
        EntryLocation(section, index)
    }

    fn skipped_locations(&self) -> impl Iterator<Item = EntryLocation> {
        self.skipped.iter().filter_map(|error| error.entry)
    }
}
