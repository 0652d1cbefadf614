//! The state shared by all handlers.

use std::sync::Arc;

use axum::extract::FromRef;
use menzil_ingest::Ingest;
use menzil_links::Links;
use menzil_node::driver::Node;

use crate::alerts::Alerts;
use crate::backup::Backups;
use crate::cluster_status::PeerReports;
use crate::doctor::Doctor;
use crate::history::{self, History};
use crate::http::access::sessions::Sessions;

/// A node, with the state that only the management API needs. Cheap to clone.
#[derive(Clone)]
pub struct Admin {
    pub node: Arc<Node>,
    /// Stores messages in collections of documents.
    pub ingest: Arc<Ingest>,
    /// The running shovels, federation links and MQTT bridges.
    pub links: Arc<Links>,
    pub backups: Arc<Backups>,
    /// The samples from which rates and charts are computed.
    pub(super) history: Arc<History>,
    /// The periodic self-diagnosis, whose results are called findings.
    pub(super) doctor: Arc<Doctor>,
    pub(super) alerts: Arc<Alerts>,
    /// The status reports of the other nodes of the cluster.
    pub(super) peer_reports: Arc<PeerReports>,
    pub(super) sessions: Arc<Sessions>,
    /// The identities of the callers whose requests are being forwarded to other nodes.
    pub(super) forwarded_identities: Arc<crate::http::cluster::delegate::ForwardedIdentities>,
    /// Limits the processor time of the event streams of `/api/live`.
    pub(super) live_throttle: Arc<crate::http::diagnostics::live::Throttle>,
    /// The copies of queue lists that the event streams of `/api/live` share.
    pub(super) snapshots: Arc<crate::http::objects::queue_snapshot::SharedSnapshots>,
    /// The lock that serializes scrapes of the metrics.
    pub(super) scrape_lock: Arc<tokio::sync::Mutex<()>>,
}

impl Admin {
    pub fn new(node: &Arc<Node>, ingest: &Arc<Ingest>, links: &Arc<Links>) -> Self {
        Self {
            node: Arc::clone(node),
            ingest: Arc::clone(ingest),
            links: Arc::clone(links),
            backups: Arc::new(Backups::new()),
            history: Arc::default(),
            doctor: Arc::default(),
            alerts: Arc::default(),
            peer_reports: Arc::default(),
            sessions: Arc::default(),
            forwarded_identities: Arc::default(),
            live_throttle: Arc::default(),
            snapshots: Arc::default(),
            scrape_lock: Arc::default(),
        }
    }

    /// Takes samples for rates, charts and findings until the server stops, and answers the status
    /// requests of other nodes.
    pub async fn sample_history(self) {
        self.register_status_services();
        history::sample_loop(
            self.node,
            self.ingest,
            self.links,
            self.history,
            self.doctor,
            Arc::clone(&self.backups.monitor),
            self.peer_reports,
        )
        .await;
    }

    /// Tracks and delivers alerts until the server stops.
    pub async fn deliver_alerts(self) {
        let monitor = Arc::clone(&self.backups.monitor);
        self.alerts
            .run(self.node, self.ingest, self.doctor, monitor)
            .await;
    }

    /// Registers the services with which other nodes request this node's status.
    fn register_status_services(&self) {
        if let Some(cluster) = &self.node.cluster {
            PeerReports::register_service(&self.node, cluster, &self.backups.monitor);
            crate::http::node::nodes::register_services(self, cluster);
            crate::http::cluster::quorum_status::register_service(self, cluster);
        }
    }
}

impl FromRef<Admin> for Arc<Node> {
    fn from_ref(admin: &Admin) -> Self {
        Self::clone(&admin.node)
    }
}
