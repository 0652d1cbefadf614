//! Finds every entry of a definitions file that an import would refuse or ignore.
//!
//! An import stops at its first error. To find all errors, this module imports each entry
//! separately into a catalog and shards that exist only in memory. The entries that remain can be
//! imported into a new server with the default settings.
//!
//! The *catalog* holds the broker-wide metadata, such as users and the list of virtual hosts. A
//! *shard* is the state of one virtual host.

use std::collections::BTreeMap;

use menzil_base::config::Settings;
use menzil_core::{Effective, Object, Shard, ShardSettings};
use menzil_model::Name;
use menzil_node::auth::users::Users;
use menzil_node::metadata::changes::{CatalogDraft, unknown_vhost_text};
use menzil_node::storage::null_log::{NullLog, new_shard};
use serde_json::{Map, Value, json};

use super::at_start::catalog_draft;
use super::ignored::Ignored;
use super::import::check;
use super::{Plan, plan, refusal_text};

/// The result of [`screen`].
#[derive(Default)]
pub struct Screened {
    /// The entries that were removed, because an import would fail on them.
    pub refused: Vec<Objection>,
    /// The entries that an import accepts, but that are without effect in whole or in part.
    pub ignored: Vec<Objection>,
    shards: BTreeMap<String, Shard>,
}

/// An entry that is refused or ignored.
pub struct Objection {
    /// Its section, such as `queues`.
    pub section: &'static str,
    /// The entry. It may contain a password or its hash.
    pub entry: Value,
    /// The import's message.
    pub reason: String,
}

/// Removes the entries that an import would refuse, and the entries that depend on them.
pub fn screen(definitions: &mut Map<String, Value>) -> Result<Screened, String> {
    let settings = Settings::default();
    let users = Users::new(&settings)?;
    let mut trial = Trial {
        draft: catalog_draft(&settings, &users, &[]),
        users: &users,
        log: NullLog::default(),
        result: Screened::default(),
    };
    for section in SECTIONS {
        if let Some(Value::Array(entries)) = definitions.get_mut(section) {
            entries.retain(|entry| trial.screen_entry(section, entry));
        }
    }
    Ok(trial.result)
}

impl Screened {
    /// The arguments and policy keys that would apply to an accepted queue.
    pub fn settings_of_queue(&self, vhost: &str, queue: &str) -> Option<Effective> {
        let queue = Object::Queue(Name::new(queue.as_bytes())?);
        self.shards.get(vhost)?.effective(&queue)
    }
}

/// The in-memory server into which the entries are imported.
struct Trial<'a> {
    draft: CatalogDraft<'a>,
    users: &'a Users,
    log: NullLog,
    result: Screened,
}

impl Trial<'_> {
    /// Imports one entry and records any objection. Returns whether the entry stays in the file.
    fn screen_entry(&mut self, section: &'static str, entry: &Value) -> bool {
        let objection = |reason| Objection {
            section,
            entry: entry.clone(),
            reason,
        };
        match self.import_entry(section, entry) {
            Ok(ignored) => {
                let reasons = ignored.into_iter().map(|entry| entry.why);
                self.result.ignored.extend(reasons.map(objection));
                true
            }
            Err(reason) => {
                self.result.refused.push(objection(reason));
                false
            }
        }
    }

    fn import_entry(&mut self, section: &str, entry: &Value) -> Result<Vec<Ignored>, String> {
        let file = serde_json::from_value(json!({ section: [entry] }))
            .map_err(|error| menzil_base::mask_uri_passwords(&error.to_string()))?;
        let mut parsed = plan::build_plans(file).map_err(|error| error.what)?;
        if matches!(section, "vhosts" | "users") {
            // These entries are applied in several steps. They are first tried on an empty catalog,
            // so that a refused entry leaves no partial change in the real draft.
            let mut empty = catalog_draft(self.draft.settings, self.users, &[]);
            parsed
                .catalog_sections
                .add_to_draft(&mut empty)
                .map_err(|error| error.what)?;
        }
        let changes = parsed
            .catalog_sections
            .add_to_draft(&mut self.draft)
            .map_err(|error| error.what)?;
        for (vhost, plan) in &mut parsed.plans {
            self.declare(vhost, plan)?;
        }
        Ok([changes.ignored_entries, parsed.ignored_entries].concat())
    }

    fn declare(&mut self, vhost: &str, plan: &mut Plan) -> Result<(), String> {
        if !self.draft.vhosts.contains(vhost.as_bytes()) {
            return Err(unknown_vhost_text(vhost));
        }
        let mut vhost_options = self.draft.catalog.vhost(vhost.as_bytes()).options();
        // As in a real import, a queue limit that the file itself sets is not applied to the queues
        // in the file.
        vhost_options.queues_max = None;
        plan.apply_options(vhost_options);
        let name = Name::truncated_from(vhost.as_bytes());
        let log = &mut self.log;
        let shard = self.result.shards.entry(vhost.to_owned());
        let shard = shard.or_insert_with(|| new_shard(ShardSettings::default(), &name, log));
        check(shard, vhost, plan).map_err(|error| error.what)?;
        for definition in plan.definitions.iter() {
            // The time (0) and the effects of the declaration do not matter for a trial.
            let defined = shard.define(0, definition, log, &mut Vec::new());
            defined.map_err(|refusal| refusal_text(&refusal, vhost))?;
        }
        Ok(())
    }
}

/// The sections in the order in which they are imported. Each depends only on earlier ones.
const SECTIONS: [&str; 11] = [
    "vhosts",
    "users",
    "permissions",
    "topic_permissions",
    "global_parameters",
    "policies",
    "parameters",
    "ingest_rules",
    "exchanges",
    "queues",
    "bindings",
];
