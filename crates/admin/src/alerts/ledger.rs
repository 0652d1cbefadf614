//! The record of the *open* alerts: those that the receiver may believe to be firing.
//!
//! The record is in the catalog, so it outlasts a collection and a leader, and backups have it.
//! Additions that the catalog does not have yet are kept in the [`LedgerFile`].
//!
//! An open alert is *announced* if the receiver is known to have its start: this process sent it
//! last, it was accepted, and no other node has written its record since.
//!
//! Invariant: an alert is added before any request has it, and removed after its end is accepted.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use menzil_base::host::node_name;
use menzil_base::log;
use menzil_model::Name;
use menzil_node::driver::Node;
use menzil_node::metadata::catalog::Catalog;
use menzil_node::metadata::changes::change_catalog;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout};

use super::Alerts;
use super::alert::{Alert, READING, shorten_object};
use super::findings::{self, can_store, has_current_catalog, is_responsible, run_store};
use super::key::{Key, Scope};
use super::ledger_file::LedgerFile;
use super::silences::Silences;

const RECORDS_MAX: usize = 100_000;
/// The most records in one change of the catalog.
const STORED_AT_ONCE_MAX: usize = 2000;
const RECORD_BYTES: u64 = 512;
/// How long a request waits for the catalog.
const STORE_TIMEOUT: Duration = Duration::from_millis(500);
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// How long a node may need to learn that it has lost a leadership.
const LEADERSHIP_DELAY: Duration = Duration::from_secs(10);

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
    /// The corrections that wait to be sent. An end precedes all other changes of its alert.
    corrections: BTreeMap<Key, Alert>,
    /// The keys for which this node's last request was an accepted start. They are not stored,
    /// because a restore or another `alert_url` would make them untrue.
    accepted: BTreeSet<Key>,
    /// The alerts of the recent requests in a cluster, with the times at which those completed.
    recent: BTreeMap<Key, (Instant, Record)>,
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
        /// The topic, if the key has only its digest.
        #[serde(skip_serializing_if = "Option::is_none")]
        long_topic: Option<String>,
        /// The node that wrote the record.
        #[serde(default)]
        node: String,
    },
}

/// One group of the ledger at one moment.
pub(super) struct Snapshot {
    pub(super) records: Vec<Record>,
    pub(super) announced: BTreeSet<Key>,
    /// The version to pass to [`Ledger::queue_corrections`].
    pub(super) version: u64,
}

impl Record {
    fn new(alert: &Alert) -> Self {
        let node = node_name().to_owned();
        if alert.kind != READING {
            return Self::Finding(Box::new(Alert {
                node,
                ..alert.clone()
            }));
        }
        Self::Reading {
            key: alert.key.clone(),
            since: alert.since,
            field: alert.details.field.clone(),
            long_topic: alert
                .details
                .topic
                .as_deref()
                .filter(|topic| topic.len() > Name::BYTES_MAX)
                .map(shorten_object),
            node,
        }
    }

    fn is_own(&self) -> bool {
        match self {
            Self::Finding(alert) => alert.node == node_name(),
            Self::Reading { node, .. } => node == node_name(),
        }
    }

    fn encode(&self) -> String {
        serde_json::to_string(self).unwrap_or_default()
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
    fn is_full(&self, catalog: &Catalog) -> bool {
        catalog.open_alerts.iter().len() + self.unstored.len() >= RECORDS_MAX
    }

    fn is_open(&self, catalog: &Catalog, name: &[Name; 2]) -> bool {
        self.contains(catalog, name) && !matches!(self.unstored.get(name), Some(Change::Remove(_)))
    }

    fn contains(&self, catalog: &Catalog, name: &[Name; 2]) -> bool {
        self.unstored.contains_key(name) || catalog.open_alerts.get(name.each_ref()).is_some()
    }
}

impl Ledger {
    /// Adds the alerts of a request, and waits briefly until they are stored. A request that fails
    /// may have reached the receiver, and its source may be deleted before the next attempt.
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
        for alert in latest(alerts) {
            state.accepted.remove(&alert.key);
            if state
                .corrections
                .get(&alert.key)
                .is_some_and(|waiting| waiting.status != alert.status)
            {
                state.corrections.remove(&alert.key);
            }
            let record = Record::new(alert);
            let name = record.catalog_key();
            if !alert.is_firing() && state.is_open(&catalog, &name) {
                continue;
            }
            if !state.is_full(&catalog) || state.contains(&catalog, &name) {
                state
                    .unstored
                    .insert(name.clone(), Change::Add(record.encode()));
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

    /// Remembers a request that has succeeded or failed, for [`Self::review`].
    pub(super) fn record_completion(&self, node: &Node, alerts: &[Alert]) {
        if node.cluster.is_some() {
            let now = Instant::now();
            let records =
                latest(alerts).map(|alert| (alert.key.clone(), (now, Record::new(alert))));
            self.state.lock().recent.extend(records);
        }
    }

    /// Makes the reconciliation send every firing alert again.
    pub(super) fn forget_accepted(&self) {
        self.state.lock().accepted.clear();
    }

    /// Forgets the accepted starts that are silenced, or have become another node's task.
    ///
    /// A recent request may have arrived after that node's requests. Its alerts are recorded again,
    /// which leaves them open and not announced, so that node sends their current status.
    pub(super) fn review(&self, node: &Node) {
        let silences = Silences::read(node);
        let is_current = has_current_catalog(node);
        let mut scopes = BTreeMap::new();
        let mut is_own = |key: &Key| {
            *scopes
                .entry(key.prefixes().nth(1).map(str::to_owned))
                .or_insert_with(|| is_responsible(node, key))
        };
        let mut state = self.state.lock();
        state
            .accepted
            .retain(|key| is_own(key) && silences.until(key).is_none());
        for (key, (completed_at, record)) in std::mem::take(&mut state.recent) {
            if !is_own(&key) {
                state
                    .unstored
                    .insert(record.catalog_key(), Change::Add(record.encode()));
                self.changes.send_replace(());
            } else if !is_current || completed_at.elapsed() < LEADERSHIP_DELAY {
                state.recent.insert(key, (completed_at, record));
            }
        }
    }

    /// Notes the starts of an accepted request, and removes the alerts that it has ended.
    pub(super) fn confirm(&self, node: &Node, alerts: &[Alert]) {
        let mut state = self.state.lock();
        let catalog = node.catalog.read();
        state.version += 1;
        for alert in latest(alerts) {
            state.corrections.remove(&alert.key);
            if alert.is_firing() {
                state.accepted.insert(alert.key.clone());
                continue;
            }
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

    pub(super) fn snapshot(&self, node: &Node, group: &Name) -> Snapshot {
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
        let records: Vec<_> = section
            .iter_prefix(group.as_bytes())
            .filter_map(|(_, json)| Record::decode(json))
            .collect();
        let state = self.state.lock();
        // A full ledger lacks some records. Their starts must not be repeated endlessly.
        let mut announced = if state.is_full(&node.catalog.read()) {
            state.accepted.clone()
        } else {
            BTreeSet::new()
        };
        for record in &records {
            if record.is_own() && state.accepted.contains(record.key()) {
                announced.insert(record.key().clone());
            } else {
                announced.remove(record.key());
            }
        }
        Snapshot {
            records,
            announced,
            version,
        }
    }

    /// Queues corrections, unless a request since `version` may have outdated them.
    pub(super) fn queue_corrections(&self, corrections: Vec<Alert>, version: u64) {
        let mut state = self.state.lock();
        if state.version == version {
            for alert in corrections {
                state.corrections.entry(alert.key.clone()).or_insert(alert);
            }
        }
    }

    /// Returns the waiting corrections. Forgets what is another node's task, silenced starts, and
    /// the starts of the `changed` alerts, whose waiting changes supersede them.
    pub(super) fn corrections(
        &self,
        node: &Node,
        silences: &Silences,
        changed: &BTreeSet<Key>,
    ) -> BTreeMap<Key, Alert> {
        let mut state = self.state.lock();
        state.corrections.retain(|key, alert| {
            let is_superseded = alert.is_firing() && changed.contains(key);
            is_responsible(node, key) && !is_superseded && !silences.mutes_start(alert)
        });
        state.corrections.clone()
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

    pub(super) fn update_file(&self) {
        self.changes.send_replace(());
    }

    fn load(&self, content: &str) {
        for json in content.lines() {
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

    /// Writes the unstored additions to the file, and then `entries`. Findings sort first, so they get
    /// its space first.
    fn save(&self, file: &mut LedgerFile, entries: &[String]) {
        let state = self.state.lock();
        let records = state.unstored.values().filter_map(|change| match change {
            Change::Add(json) => Some(json.as_str()),
            Change::Remove(_) => None,
        });
        let content = LedgerFile::encode(records.chain(entries.iter().map(String::as_str)));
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
///
/// Returns the file when the server stops.
pub(super) async fn file_loop(alerts: &Arc<Alerts>, node: &Arc<Node>) -> Option<LedgerFile> {
    let mut changes = alerts.ledger.changes.subscribe();
    let file = LedgerFile::new(&node.settings.data_dir);
    let (content, mut file) = spawn_blocking(move || (file.read(), file)).await.ok()?;
    findings::load_unstored(alerts, &content);
    alerts.ledger.load(&content);
    drop(content);
    while node.until_stopped(changes.changed()).await.is_some() {
        file = save(alerts, node, file).await?;
    }
    Some(file)
}

pub(super) async fn save(
    alerts: &Arc<Alerts>,
    node: &Arc<Node>,
    mut file: LedgerFile,
) -> Option<LedgerFile> {
    let alerts = Arc::clone(alerts);
    let node = Arc::clone(node);
    let task = spawn_blocking(move || {
        alerts
            .ledger
            .save(&mut file, &findings::encode_unstored(&alerts, &node));
        file
    });
    task.await.ok()
}

/// Returns the last change of each alert in a request.
fn latest(alerts: &[Alert]) -> impl Iterator<Item = &Alert> {
    let by_key: BTreeMap<_, _> = alerts.iter().map(|alert| (&alert.key, alert)).collect();
    by_key.into_values()
}
