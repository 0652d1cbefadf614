//! Reports the start and end of the doctor's findings and of the alerts on readings.
//!
//! ```text
//! doctor ────► Tracker ─┬─► messages under $SYS/alerts
//! collections ─► Feed ──┴─► sender ─► alert_url
//!                             ▲  └──────────► Ledger
//!                             └─ reconciliation ◄─┘
//! ```
//!
//! Invariants:
//! - The sender reads only memory, so it needs no disk, database or quorum.
//! - An unsilenced start or end waits until it is accepted, unless no node has a receiver.
//! - Every alert of a request is in the ledger until its end is accepted.
//! - A firing alert is sent again whenever the receiver may have another status for it.
//! - A restore can lose a part of the ledger, so the receiver is told of each one.

pub(crate) mod access;
pub(crate) mod alert;
mod batch;
mod chat;
mod feeds;
mod findings;
pub(crate) mod key;
mod ledger;
mod ledger_file;
pub(crate) mod list;
mod messages;
mod outbox;
mod pace;
mod reconciliation;
mod refusals;
mod restore;
mod route;
mod sender;
pub(crate) mod silences;
mod tracker;
pub(crate) mod webhook;

use std::sync::Arc;

use menzil_backup::Monitor;
use menzil_base::config::Settings;
use menzil_ingest::Ingest;
use menzil_node::driver::Node;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::task::spawn_blocking;

use crate::doctor::Doctor;
use alert::Alert;
pub use webhook::SettingsError;

/// The alerts for which this node is responsible.
#[derive(Default)]
pub(crate) struct Alerts {
    tracker: Mutex<tracker::Tracker>,
    /// Whether the tracker has seen the doctor's first report.
    has_report: watch::Sender<bool>,
    feeds: Mutex<Vec<Arc<feeds::Feed>>>,
    ledger: ledger::Ledger,
    pub(crate) route: route::Route,
    backend_queue: Mutex<messages::BackendQueue>,
    backend_wakeup: Notify,
    sender_wakeup: Notify,
    store_wakeup: Notify,
}

impl Alerts {
    /// Tracks and delivers alerts until the server stops.
    pub(crate) async fn run(
        self: Arc<Self>,
        node: Arc<Node>,
        ingest: Arc<Ingest>,
        doctor: Arc<Doctor>,
        backup: Arc<Monitor>,
    ) {
        messages::register_service(&self, &node);
        restore::register_service(&self, &node);
        self.observe_departures(&node, &doctor);
        tokio::join!(
            self.route.compare_loop(&node, &doctor),
            findings::observe_loop(&self, &node, &doctor),
            feeds::read_loop(&self, &node, &ingest),
            node.until_stopped(messages::backend_loop(&self, &node)),
            self.deliver_to_url(&node, &ingest, &doctor, &backup),
        );
    }

    async fn deliver_to_url(
        self: &Arc<Self>,
        node: &Arc<Node>,
        ingest: &Arc<Ingest>,
        doctor: &Arc<Doctor>,
        backup: &Monitor,
    ) {
        if !self.route.wait_for_receiver(node).await {
            return;
        }
        let (file, ..) = tokio::join!(
            ledger::file_loop(self, node),
            findings::store_loop(self, node),
            ledger::store_loop(self, node),
            reconciliation::search_loop(self, node, ingest),
            node.until_stopped(Box::pin(sender::send_loop(self, node, doctor, backup))),
        );
        self.observe_last_losses(node, doctor).await;
        if let Some(file) = file {
            ledger::save(self, node, file).await;
        }
        Box::pin(sender::end_replacement(self, node)).await;
    }

    fn observe_departures(self: &Arc<Self>, node: &Node, doctor: &Arc<Doctor>) {
        let alerts = Arc::downgrade(self);
        let doctor = Arc::clone(doctor);
        let _ = node.moves.departure_hook.set(Box::new(move |node, shard| {
            if let Some(alerts) = alerts.upgrade() {
                for start in findings::observe_losses(&alerts, node, &doctor, &[shard]) {
                    messages::publish(&alerts, node, start);
                }
            }
        }));
    }

    async fn observe_last_losses(self: &Arc<Self>, node: &Arc<Node>, doctor: &Arc<Doctor>) {
        let alerts = Arc::clone(self);
        let node = Arc::clone(node);
        let doctor = Arc::clone(doctor);
        let task = spawn_blocking(move || {
            let shards: Vec<_> = node.shards.all().collect();
            let shards: Vec<_> = shards.iter().map(Arc::as_ref).collect();
            findings::observe_losses(&alerts, &node, &doctor, &shards);
        });
        let _ = task.await;
    }

    /// Returns the findings that are firing. Waits for the doctor's first report.
    pub(crate) async fn firing_findings(&self) -> Vec<Alert> {
        let mut has_report = self.has_report.subscribe();
        let _ = has_report.wait_for(|has_report| *has_report).await;
        self.tracker.lock().firing().cloned().collect()
    }
}

/// Checks `alert_url` and `alert_ca`, without connecting.
pub fn check_settings(settings: &Settings) -> Result<(), SettingsError> {
    if settings.alert_url.is_empty() {
        return Ok(());
    }
    webhook::Webhook::new(settings).map(drop)
}
