//! The record of the *open* alerts: those that the receiver may believe to be firing.
//!
//! The record is in the catalog, so it outlasts a collection and a leader, and backups have it.
//! Additions that the catalog does not have yet are kept in the [`LedgerFile`].
//!
//! Invariant: an alert is added before its start is sent, and removed after its end is accepted.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use menzil_base::log;
use menzil_model::Name;
use menzil_node::driver::Node;
use menzil_node::metadata::catalog::Catalog;
use menzil_node::metadata::changes::change_catalog;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::Alerts;
use super::alert::{Alert, READING};
use super::findings::{can_store, is_responsible, run_store};
use super::key::{Key, Scope};
use super::ledger_file::LedgerFile;

const RECORDS_MAX: usize = 100_000;
/// The most records in one change of the catalog.
const STORED_AT_ONCE_MAX: usize = 2000;
const RECORD_BYTES: u64 = 512;
/// How long a request waits for the catalog.
const STORE_TIMEOUT: Duration = Duration::from_millis(500);
const RETRY_PAUSE: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Ledger {
    state: Mutex<State>,
    /// Announces each change of `State::unstored`.
    changes: watch::Sender<()>,
}

#[derive(Default)]
struct State {
    /// The changes that the catalog does not have yet.
    unstored: BTreeMap<[Name; 2], Change>,
    /// The ends that wait to be sent. Each precedes all other changes of its alert.
    ends: BTreeMap<Key, Alert>,
    /// Increases when a request begins, and when it is accepted.
    version: u64,
}

#[derive(Clone, PartialEq, Eq)]
enum Change {
    /// Has a [`Record`] as JSON.
    Add(String),
    Remove(Key),
}

/// What is needed to end an alert. This is part of the stored format.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Record {
    Finding(Box<Alert>),
    Reading {
        key: Key,
        since: u64,
        field: Option<String>,
    },
}

impl Record {
    fn new(alert: &Alert) -> Self {
        if alert.kind != READING {
            return Self::Finding(Box::new(alert.clone()));
        }
        Self::Reading {
            key: alert.key.clone(),
            since: alert.since,
            field: alert.details.field.clone(),
        }
    }

    fn decode(json: &str) -> Option<Self> {
        serde_json::from_str(json).ok()
    }

    pub(super) fn key(&self) -> &Key {
        match self {
            Self::Finding(alert) => &alert.key,
            Self::Reading { key, .. } => key,
        }
    }

    /// Begins with the record's *group*: the virtual host for readings, and empty for findings.
    fn catalog_key(&self) -> [Name; 2] {
        let group = match (self, self.key().scope()) {
            (Self::Reading { .. }, Scope::Vhost(name)) => Name::truncated_from(name.as_bytes()),
            _ => Name::empty(),
        };
        [group, self.key().catalog_name()]
    }
}

impl State {
    fn contains(&self, catalog: &Catalog, name: &[Name; 2]) -> bool {
        self.unstored.contains_key(name) || catalog.open_alerts.get(name.each_ref()).is_some()
    }
}

impl Ledger {
    /// Adds the alerts that a request leaves firing, and waits briefly until they are stored. Even
    /// a request that fails may have reached the receiver.
    pub(super) async fn record_request(&self, node: &Node, alerts: &[Alert]) {
        let added = self.add(node, alerts);
        let mut changes = self.changes.subscribe();
        let is_waiting = || {
            let state = self.state.lock();
            added.iter().any(|name| state.unstored.contains_key(name))
        };
        let stored = async { while is_waiting() && changes.changed().await.is_ok() {} };
        let _ = timeout(STORE_TIMEOUT, stored).await;
    }

    fn add(&self, node: &Node, alerts: &[Alert]) -> Vec<[Name; 2]> {
        let mut state = self.state.lock();
        let catalog = node.catalog.read();
        state.version += 1;
        let mut added = Vec::new();
        let mut omitted = 0_usize;
        for alert in latest(alerts).filter(|alert| alert.is_firing()) {
            state.ends.remove(&alert.key);
            let record = Record::new(alert);
            let name = record.catalog_key();
            let count = catalog.open_alerts.iter().len() + state.unstored.len();
            if count < RECORDS_MAX || state.contains(&catalog, &name) {
                let json = serde_json::to_string(&record).unwrap_or_default();
                state.unstored.insert(name.clone(), Change::Add(json));
                added.push(name);
            } else {
                omitted += 1;
            }
        }
        drop(state);
        self.changes.send_replace(());
        if omitted > 0 {
            log::warn(
                "too many alerts are firing to record them all; some get no end if their \
                 collection is deleted or restored",
                &[("count", &omitted)],
            );
        }
        added
    }

    /// Removes the alerts that an accepted request has ended.
    pub(super) fn confirm(&self, node: &Node, alerts: &[Alert]) {
        let mut state = self.state.lock();
        let catalog = node.catalog.read();
        state.version += 1;
        for alert in latest(alerts).filter(|alert| !alert.is_firing()) {
            state.ends.remove(&alert.key);
            let name = Record::new(alert).catalog_key();
            if state.contains(&catalog, &name) {
                state
                    .unstored
                    .insert(name, Change::Remove(alert.key.clone()));
            }
        }
        drop(state);
        self.changes.send_replace(());
    }

    pub(super) fn groups(&self, node: &Node) -> BTreeSet<Name> {
        let mut groups = BTreeSet::new();
        let mut add = |[group, _]: &[Name; 2]| {
            if !groups.contains(group) {
                groups.insert(group.clone());
            }
        };
        self.state.lock().unstored.keys().for_each(&mut add);
        for (name, _) in node.catalog.read().open_alerts.iter() {
            add(name);
        }
        groups
    }

    /// Returns the records of a group, and the version to pass to [`Self::queue_ends`].
    pub(super) fn records(&self, node: &Node, group: &Name) -> (Vec<Record>, u64) {
        let state = self.state.lock();
        let version = state.version;
        let mut section = node.catalog.read().open_alerts.clone();
        for (name, change) in state.unstored.iter().filter(|([own, _], _)| own == group) {
            match change {
                Change::Add(json) => section.set(name.clone(), json.clone()),
                Change::Remove(_) => section.remove(name.each_ref()),
            };
        }
        drop(state);
        let records = section
            .iter_prefix(group.as_bytes())
            .filter_map(|(_, json)| Record::decode(json))
            .collect();
        (records, version)
    }

    /// Queues ends, unless a request since `version` may have started their alerts again.
    pub(super) fn queue_ends(&self, ends: Vec<Alert>, version: u64) {
        let mut state = self.state.lock();
        if state.version == version {
            for end in ends {
                state.ends.entry(end.key.clone()).or_insert(end);
            }
        }
    }

    /// Returns the waiting ends, and forgets those that have become another node's task.
    pub(super) fn ends(&self, node: &Node) -> BTreeMap<Key, Alert> {
        let mut state = self.state.lock();
        state.ends.retain(|key, _| is_responsible(node, key));
        state.ends.clone()
    }

    /// Writes changes to the catalog, and returns whether that succeeded. Blocks the thread.
    fn store(&self, node: &Node) -> bool {
        let changes = self.next_changes(node);
        let write = || {
            change_catalog(node, &Name::empty(), |draft| {
                let section = &mut draft.catalog.open_alerts;
                for (name, change) in &changes {
                    match change {
                        Change::Add(json) => section.set(name.clone(), json.clone()),
                        Change::Remove(key) => {
                            is_responsible(node, key) && section.remove(name.each_ref())
                        }
                    };
                }
                Ok(())
            })
        };
        let bytes = changes.len() as u64 * RECORD_BYTES;
        let is_stored = changes.is_empty() || (can_store(node, bytes) && write().is_ok());
        if is_stored {
            self.state
                .lock()
                .unstored
                .retain(|name, change| changes.get(name) != Some(change));
            self.changes.send_replace(());
        }
        is_stored
    }

    /// Any node may add a record. Only the responsible node removes one, because it may have sent
    /// another start.
    fn next_changes(&self, node: &Node) -> BTreeMap<[Name; 2], Change> {
        let catalog = node.catalog.read();
        let mut state = self.state.lock();
        state.unstored.retain(|name, change| match change {
            Change::Add(_) => true,
            Change::Remove(key) => {
                catalog.open_alerts.get(name.each_ref()).is_some() && is_responsible(node, key)
            }
        });
        state
            .unstored
            .iter()
            .take(STORED_AT_ONCE_MAX)
            .map(|(name, change)| (name.clone(), change.clone()))
            .collect()
    }

    fn load(&self, file: &LedgerFile) {
        for json in file.read().lines() {
            if let Some(record) = Record::decode(json) {
                self.state
                    .lock()
                    .unstored
                    .entry(record.catalog_key())
                    .or_insert_with(|| Change::Add(json.to_owned()));
            }
        }
        self.changes.send_replace(());
    }

    /// Writes the unstored additions to the file. Findings sort first, so they get its space first.
    fn save(&self, file: &mut LedgerFile) {
        let state = self.state.lock();
        let content =
            LedgerFile::encode(state.unstored.values().filter_map(|change| match change {
                Change::Add(json) => Some(json.as_str()),
                Change::Remove(_) => None,
            }));
        drop(state);
        file.write(content);
    }
}

pub(super) async fn store_loop(alerts: &Arc<Alerts>, node: &Arc<Node>) {
    let mut changes = alerts.ledger.changes.subscribe();
    changes.mark_changed();
    while node.until_stopped(changes.changed()).await.is_some() {
        if alerts.ledger.state.lock().unstored.is_empty() {
            continue;
        }
        if run_store(alerts, node, |alerts, node| alerts.ledger.store(node)).await != Some(true) {
            if !node.sleep(RETRY_PAUSE).await {
                return;
            }
            changes.mark_changed();
        }
    }
}

/// Keeps the file current. This is apart from [`store_loop`], which can wait long for a majority.
pub(super) async fn file_loop(alerts: &Arc<Alerts>, node: &Node) {
    let mut changes = alerts.ledger.changes.subscribe();
    let file = LedgerFile::new(&node.settings.data_dir);
    let task_alerts = Arc::clone(alerts);
    let mut task = spawn_blocking(move || {
        task_alerts.ledger.load(&file);
        file
    });
    while let Ok(mut file) = task.await
        && node.until_stopped(changes.changed()).await.is_some()
    {
        let alerts = Arc::clone(alerts);
        task = spawn_blocking(move || {
            alerts.ledger.save(&mut file);
            file
        });
    }
}

/// Returns the last change of each alert in a request.
fn latest(alerts: &[Alert]) -> impl Iterator<Item = &Alert> {
    let by_key: BTreeMap<_, _> = alerts.iter().map(|alert| (&alert.key, alert)).collect();
    by_key.into_values()
}
