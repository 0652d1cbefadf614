//! Passes the doctor's reports to the tracker, and copies the tracker's entries to the catalog.
//!
//! One node is *responsible* for each alert. A node that becomes responsible *inherits* the stored
//! entries, and gives its doctor time to find their problems again before it ends them.
//!
//! An unsent entry that the catalog lacks is kept in the ledger's file. If another node becomes
//! responsible for it, this node still stores it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use menzil_base::host::node_name;
use menzil_base::log;
use menzil_model::{Name, text_of};
use menzil_node::driver::Node;
use menzil_node::driver::shard_driver::ShardDriver;
use menzil_node::feature_level;
use menzil_node::metadata::catalog::Catalog;
use menzil_node::metadata::changes::change_catalog;
use serde::Deserialize as _;
use serde_json::{Value, json};
use tokio::task::spawn_blocking;

use super::alert::{Alert, calendar_ms, json_name, shorten_object};
use super::key::{Key, Scope};
use super::tracker::{ABSENCE_MS, Entry, Tracker};
use super::{Alerts, messages};
use crate::doctor::{DESCRIBED_MAX, Doctor, Report};
use crate::finding::{Finding, Kind, ObjectType, Severity};

/// How long the doctor may need to find an inherited problem again.
const REDISCOVERY_MS: u64 = 360_000;
/// The same for alarms and problems of the cluster, which need only two examinations.
const QUICK_REDISCOVERY_MS: u64 = 20_000;
const STORE_PAUSE: Duration = Duration::from_secs(1);
/// The most entries in one change of the catalog.
const STORED_AT_ONCE_MAX: usize = 500;
const ENTRY_BYTES: u64 = 2048;

/// The kind and the virtual host of an alert.
type Group = (String, Option<String>);
/// The shards that this node led at the last report.
type LedShards = BTreeMap<String, Weak<ShardDriver>>;

pub(super) async fn observe_loop(alerts: &Arc<Alerts>, node: &Arc<Node>, doctor: &Doctor) {
    let mut reports = doctor.subscribe();
    reports.mark_changed();
    let mut led = LedShards::new();
    while node.until_stopped(reports.changed()).await.is_some() {
        let Some(report) = reports.borrow_and_update().clone() else {
            continue;
        };
        let task_alerts = Arc::clone(alerts);
        let task_node = Arc::clone(node);
        let changed = update_led_shards(node, &mut led);
        let changes =
            spawn_blocking(move || observe(&task_alerts, &task_node, &report, &changed)).await;
        messages::publish_everywhere(alerts, node, changes.unwrap_or_default()).await;
    }
}

/// Returns the virtual hosts whose shard has been removed or replaced since the last call. A
/// leadership can end and begin again between two reports.
fn update_led_shards(node: &Node, led: &mut LedShards) -> BTreeSet<String> {
    let current = node
        .shards
        .all()
        .map(|shard| (text_of(shard.name.as_bytes()), Arc::downgrade(&shard)))
        .collect();
    let mut before = std::mem::replace(led, current);
    before.retain(|name, old| led.get(name).is_none_or(|new| !new.ptr_eq(old)));
    before.into_keys().collect()
}

/// Updates the alerts for which this node is responsible, and returns their starts and ends.
fn observe(
    alerts: &Alerts,
    node: &Node,
    report: &Report,
    changed_vhosts: &BTreeSet<String>,
) -> Vec<Alert> {
    let now_ms = calendar_ms(node);
    let has_receiver = alerts.route.has_receiver(node);
    let may_have_receiver = alerts.route.may_have_receiver(node);
    let mut tracker = alerts.tracker.lock();
    tracker
        .entries
        .retain(|_, entry| entry.alert.is_firing() || (may_have_receiver && entry.is_for_url()));
    update_responsibility(&mut tracker, node, now_ms);
    if !may_have_receiver {
        tracker.transferred.clear();
    }
    for entry in tracker.entries.values_mut() {
        if let Some(vhost) = &entry.alert.vhost
            && changed_vhosts.contains(vhost)
        {
            entry.held_until_ms = now_ms + rediscovery_ms(node, &entry.alert);
        }
    }
    if has_receiver {
        inherit(&mut tracker, node, now_ms);
    }
    let changes = compare(&mut tracker, node, report, now_ms);
    let dropped = tracker.limit_undelivered();
    drop(tracker);

    if may_have_receiver && dropped > 0 {
        log::warn(
            "dropped alerts that ended before they could be sent to alert_url",
            &[("count", &dropped)],
        );
    }
    alerts.has_report.send_replace(true);
    announce_changes(alerts);
    changes
}

/// Starts the alerts for the messages that shards have dropped since the last report. Blocks the
/// thread.
pub(super) fn observe_losses(
    alerts: &Alerts,
    node: &Node,
    doctor: &Doctor,
    shards: &[&ShardDriver],
) -> Vec<Alert> {
    let report = doctor.examine_losses(node, shards);
    let now_ms = calendar_ms(node);
    let mut tracker = alerts.tracker.lock();
    let starts: Vec<_> = report
        .groups()
        .flat_map(|(findings, _)| findings)
        .filter(|finding| is_alert(finding))
        .filter_map(|finding| tracker.observe(Alert::from_finding(finding, now_ms), now_ms))
        .collect();
    if !starts.is_empty() {
        announce_changes(alerts);
    }
    starts
}

fn announce_changes(alerts: &Alerts) {
    alerts.sender_wakeup.notify_one();
    alerts.store_wakeup.notify_one();
    alerts.ledger.update_file();
}

/// Removes the entries that have become another node's task, and takes back those that have not.
fn update_responsibility(tracker: &mut Tracker, node: &Node, now_ms: u64) {
    let Tracker {
        entries,
        transferred,
        ..
    } = tracker;
    transferred.extend(entries.extract_if(.., |key, _| !is_responsible(node, key)));
    transferred.retain(|_, entry| exists_only_here(node, entry));
    for (key, mut entry) in transferred.extract_if(.., |key, _| is_responsible(node, key)) {
        entry.held_until_ms = now_ms + rediscovery_ms(node, &entry.alert);
        entries.entry(key).or_insert(entry);
    }
}

/// Whether neither the receiver nor the catalog has this occurrence of an alert, or a later one.
fn exists_only_here(node: &Node, entry: &Entry) -> bool {
    entry.has_unsent_start()
        && stored_entry(&node.catalog.read(), &entry.alert.key)
            .is_none_or(|old| old.alert.since < entry.alert.since)
}

/// Returns the lines for the ledger's file.
pub(super) fn encode_unstored(alerts: &Alerts, node: &Node) -> Vec<String> {
    let tracker = alerts.tracker.lock();
    tracker
        .entries
        .values()
        .chain(tracker.transferred.values())
        .filter(|entry| exists_only_here(node, entry))
        .map(|entry| json!(entry).to_string())
        .collect()
}

/// Reads the entries among the lines of the ledger's file. The next report assigns them to a node.
pub(super) fn load_unstored(alerts: &Alerts, content: &str) {
    let entries = content
        .lines()
        .filter_map(|line| serde_json::from_str::<Entry>(line).ok())
        .map(|entry| (entry.alert.key.clone(), entry));
    alerts.tracker.lock().transferred.extend(entries);
}

/// Updates the tracker from a report, and returns the starts and ends.
fn compare(tracker: &mut Tracker, node: &Node, report: &Report, now_ms: u64) -> Vec<Alert> {
    let mut changes = Vec::new();
    let mut summaries = BTreeMap::new();
    let mut seen = BTreeSet::new();
    for (findings, omitted) in report.groups() {
        let mut alerts: Vec<_> = findings
            .iter()
            .filter(|finding| is_alert(finding))
            .map(|finding| Alert::from_finding(finding, now_ms))
            .filter(|alert| is_responsible(node, &alert.key))
            .collect();
        // Of the findings that share a key, the most severe one is kept.
        alerts.sort_by_key(|alert| alert.severity);
        alerts.retain(|alert| seen.insert(alert.key.clone()));
        if !omitted.is_empty()
            && let Some(first) = alerts.first().cloned()
        {
            let group = group_of(&first);
            let objects = limit_group(tracker, &group, &mut alerts, omitted, now_ms);
            summaries
                .entry(group)
                .or_insert((first, BTreeSet::new()))
                .1
                .extend(objects);
        }
        changes.extend(
            alerts
                .into_iter()
                .filter_map(|alert| tracker.observe(alert, now_ms)),
        );
    }
    changes.extend(tracker.summarize(summaries.into_values(), now_ms));
    let unconfirmed: BTreeSet<_> = report
        .unconfirmed()
        .map(|problem| {
            let group = (
                json_name(problem.kind),
                Some(text_of(problem.vhost.as_bytes())),
            );
            (group, text_of(problem.object.as_bytes()))
        })
        .collect();
    changes.extend(tracker.resolve(now_ms, |alert| {
        unconfirmed.contains(&(group_of(alert), alert.object.clone()))
    }));
    changes
}

/// Removes the new alerts for which a group has no room, and keeps those of `omitted` objects from
/// ending. Returns the objects that have no alert of their own.
fn limit_group(
    tracker: &mut Tracker,
    group: &Group,
    alerts: &mut Vec<Alert>,
    omitted: &[String],
    now_ms: u64,
) -> BTreeSet<String> {
    let omitted: BTreeSet<_> = omitted.iter().map(|name| shorten_object(name)).collect();
    let mut others = omitted.clone();
    let mut room = DESCRIBED_MAX;
    for entry in tracker.entries.values_mut() {
        let alert = &entry.alert;
        if alert.is_firing() && !alert.is_summary() && group_of(alert) == *group {
            room = room.saturating_sub(1);
            if omitted.contains(&alert.object) {
                others.remove(&alert.object);
                entry.held_until_ms = now_ms + ABSENCE_MS;
                entry.is_observed = true;
            }
        }
    }
    alerts.retain(|alert| {
        if tracker.is_firing(&alert.key) {
            return true;
        }
        if room == 0 {
            others.insert(alert.object.clone());
            return false;
        }
        room -= 1;
        true
    });
    others
}

fn group_of(alert: &Alert) -> Group {
    (alert.kind.clone(), alert.vhost.clone())
}

fn is_alert(finding: &Finding) -> bool {
    let is_alarm_of_other_node =
        finding.kind == Kind::Alarm && finding.object_type == ObjectType::Cluster;
    finding.severity <= Severity::Warning && !is_alarm_of_other_node
}

/// Whether this node reports an alert. The catalog's leader reports those of the cluster, and ends
/// those of deleted virtual hosts and removed nodes.
pub(super) fn is_responsible(node: &Node, key: &Key) -> bool {
    let Some(cluster) = &node.cluster else {
        return true;
    };
    let is_member = |name: &str| cluster.peers.members().iter().any(|peer| peer.name == name);
    match key.scope() {
        Scope::Vhost(name) if node.has_vhost(name.as_bytes()) => node
            .shards
            .get(name.as_bytes())
            .is_some_and(|shard| !shard.commit_progress.has_ended()),
        Scope::Node(name) if name == node_name() => true,
        Scope::Node(name) if is_member(&name) => false,
        Scope::Vhost(_) | Scope::Node(_) | Scope::Cluster => cluster
            .catalog_leader()
            .is_ok_and(|leader| leader == cluster.local_id()),
    }
}

fn inherit(tracker: &mut Tracker, node: &Node, now_ms: u64) {
    let catalog = node.catalog.read();
    for mut entry in catalog.alerts.iter().filter_map(|(_, value)| decode(value)) {
        let key = entry.alert.key.clone();
        if !tracker.entries.contains_key(&key) && is_responsible(node, &key) {
            entry.held_until_ms = now_ms + rediscovery_ms(node, &entry.alert);
            node_name().clone_into(&mut entry.alert.node);
            tracker.entries.insert(key, entry);
        }
    }
}

pub(super) fn rediscovery_ms(node: &Node, alert: &Alert) -> u64 {
    match &alert.vhost {
        Some(vhost) if !node.has_vhost(vhost.as_bytes()) => 0,
        None if alert.object_type == "cluster" || alert.kind == "alarm" => QUICK_REDISCOVERY_MS,
        _ => REDISCOVERY_MS,
    }
}

pub(super) async fn store_loop(alerts: &Arc<Alerts>, node: &Arc<Node>) {
    let mut is_running = true;
    while is_running
        && node
            .until_stopped(alerts.store_wakeup.notified())
            .await
            .is_some()
    {
        if alerts.route.has_receiver(node) {
            run_store(alerts, node, store).await;
        }
        is_running = node.sleep(STORE_PAUSE).await;
    }
}

/// Runs a function that changes the catalog. A single node must finish its commit before the
/// journal closes. In a cluster, a commit can wait indefinitely for a majority.
pub(super) async fn run_store<T: Send + 'static>(
    alerts: &Arc<Alerts>,
    node: &Arc<Node>,
    store: fn(&Alerts, &Node) -> T,
) -> Option<T> {
    let alerts = Arc::clone(alerts);
    let task_node = Arc::clone(node);
    let round = spawn_blocking(move || store(&alerts, &task_node));
    if node.cluster.is_some() {
        node.until_stopped(round).await?.ok()
    } else {
        round.await.ok()
    }
}

pub(super) fn has_current_catalog(node: &Node) -> bool {
    node.cluster.as_ref().is_none_or(|cluster| {
        cluster
            .check_catalog_current(node.clock.uptime_ms())
            .is_ok()
    })
}

/// Whether the catalog can take a change. The reserve of a full disk is left to operators.
pub(super) fn can_store(node: &Node, bytes: u64) -> bool {
    has_current_catalog(node)
        && node.has_feature_level(feature_level::RELEASE_0_4)
        && node.journal.make_room(bytes)
}

/// Writes the entries that have changed. After a failure, the next report causes another attempt.
fn store(alerts: &Alerts, node: &Node) {
    let changes = unstored_changes(&mut alerts.tracker.lock(), node);
    if changes.is_empty() || !can_store(node, changes.len() as u64 * ENTRY_BYTES) {
        return;
    }
    // No user makes this change, so the user name is empty.
    let _ = change_catalog(node, &Name::empty(), |draft| {
        for entry in &changes {
            let name = entry.alert.key.catalog_name();
            let is_new = entry.has_unsent_start() && draft.catalog.alerts.get([&name]).is_none();
            if !is_new && !is_responsible(node, &entry.alert.key) {
                continue;
            }
            if entry.is_finished() {
                draft.catalog.alerts.remove([name]);
            } else {
                draft.catalog.alerts.set([name], json!(entry));
            }
        }
        Ok(())
    });
    alerts
        .tracker
        .lock()
        .transferred
        .retain(|_, entry| exists_only_here(node, entry));
    alerts.ledger.update_file();
}

/// Returns the entries that differ from the catalog. A finished entry is forgotten only once the
/// catalog lacks it, because it would otherwise be inherited again.
fn unstored_changes(tracker: &mut Tracker, node: &Node) -> Vec<Entry> {
    let catalog = node.catalog.read();
    let stored = |entry: &Entry| stored_entry(&catalog, &entry.alert.key);
    tracker
        .entries
        .retain(|_, entry| !entry.is_finished() || stored(entry).is_some());
    tracker
        .entries
        .values()
        .filter(|entry| {
            entry.is_for_url() && stored(entry).is_none_or(|old| !old.has_same_state(entry))
        })
        .chain(
            tracker
                .transferred
                .values()
                .filter(|entry| stored(entry).is_none()),
        )
        .take(STORED_AT_ONCE_MAX)
        .cloned()
        .collect()
}

fn stored_entry(catalog: &Catalog, key: &Key) -> Option<Entry> {
    catalog.alerts.get([key.catalog_name()]).and_then(decode)
}

fn decode(value: &Value) -> Option<Entry> {
    Entry::deserialize(value).ok()
}
