//! Finds problems in a running node, for `GET /api/doctor`.
//!
//! An [`Examination`] runs in the background every [`SAMPLE_SECONDS`], and stores its *findings*,
//! which are problems with suggested fixes, in a [`Report`]. Requests only filter that report. Each
//! submodule checks one kind of object, and keeps what it needs from earlier samples.
//!
//! In these modules, a *host* is a virtual host, and its *shard* holds its state.

mod alarms;
mod alert_fields;
mod alert_urls;
mod backup;
mod backup_history;
mod blocks;
mod bridges;
mod certificates;
mod churn;
mod cluster;
mod collections;
mod configuration;
mod consumers;
mod discards;
mod episode;
mod exchanges;
mod holds;
mod limits;
mod links;
mod lock;
mod owners;
mod paths;
mod progress;
mod queues;
mod readings;
mod remedies;
mod report;
mod transient_loss;
mod trend;
mod trial;
mod unroutable;
pub(crate) mod words;

use std::sync::Arc;
use std::time::Duration;

use menzil_core::ConsumerProgress;
use menzil_ingest::Ingest;
use menzil_links::Links;
use menzil_model::{Map, QueueId, ShardId};
use menzil_node::driver::Node;
use menzil_node::driver::shard_driver::ShardDriver;
use parking_lot::{Mutex, MutexGuard, RwLock};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::finding;
pub(crate) use alert_urls::RouteProblems;
pub(crate) use backup::BackupSample;
pub(crate) use cluster::{findings as cluster_findings, group_names};
pub(crate) use progress::{ConsumerActivity, ConsumerState};
use queues::PageReading;
#[cfg(test)]
pub(crate) use report::Diagnosis;
pub(crate) use report::{DESCRIBED_MAX, Report};

/// The time between examinations, which the thresholds assume.
pub(crate) const SAMPLE_SECONDS: u64 = 5;
/// How long a request waits for the first examination after a start.
const FIRST_REPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a move or a stop waits for a running examination.
const EXAMINATION_TIMEOUT: Duration = Duration::from_secs(1);

/// The latest report, and what the checks remember between examinations.
#[derive(Default)]
pub(crate) struct Doctor {
    state: Mutex<State>,
    report: watch::Sender<Option<Arc<Report>>>,
    /// The recent progress of each consumer. It has its own lock, so that listing consumers does
    /// not wait for an examination.
    consumers: RwLock<Map<ShardId, consumers::ProgressTrackers>>,
    /// The finding about `alert_url`, while requests to it fail.
    delivery_finding: Mutex<Option<finding::Finding>>,
    route_problems: Mutex<RouteProblems>,
}

#[derive(Default)]
struct State {
    hosts: Map<ShardId, HostState>,
    alarms: alarms::AlarmCheck,
    churn: churn::Churn,
    cluster: cluster::ClusterCheck,
    discards: discards::DiscardCheck,
    limits: limits::LimitCheck,
    transient_losses: transient_loss::TransientLossCheck,
}

/// The state that is kept between examinations for one virtual host.
#[derive(Default)]
struct HostState {
    queues: queues::QueueCheck,
    exchanges: exchanges::ExchangeCheck,
    unroutable: unroutable::UnroutableCheck,
    churn: churn::TopologyChurn,
    lock: lock::LockCheck,
}

/// One run of all checks on a node.
pub(crate) struct Examination<'a> {
    doctor: &'a Doctor,
    node: &'a Node,
    state: MutexGuard<'a, State>,
    /// Seconds since the node started.
    now: u64,
    /// The queues that use the most memory and disk space, which findings about alarms name.
    largest_queues: alarms::LargestQueues,
    /// Whether the caller needs the queues that have not changed too.
    pub(crate) reads_all_queues: bool,
}

/// The virtual host that is being examined.
struct Host<'a> {
    node: &'a Node,
    shard: &'a ShardDriver,
    now: u64,
}

impl Doctor {
    pub(crate) fn examine<'a>(&'a self, node: &'a Node) -> Examination<'a> {
        Examination {
            doctor: self,
            node,
            state: self.state.lock(),
            now: uptime_seconds(node),
            largest_queues: alarms::LargestQueues::new(node),
            reads_all_queues: false,
        }
    }

    /// Reports only dropped messages. Their counters end with the shards, so this precedes a move or
    /// a stop. Blocks the thread.
    pub(crate) fn examine_losses(&self, node: &Node, shards: &[&ShardDriver]) -> Report {
        let mut report = Report::default();
        let Some(mut state) = self.state.try_lock_for(EXAMINATION_TIMEOUT) else {
            return report;
        };
        let now = uptime_seconds(node);
        for shard in shards {
            let check = &mut state.hosts.entry(shard.id).or_default().unroutable;
            check.examine(&Host { node, shard, now }, &mut report);
        }
        state.discards.examine(node, now, &mut report);
        report
    }

    /// The latest report, or `None` if the first examination does not finish in time.
    pub(crate) async fn report(&self) -> Option<Arc<Report>> {
        let mut reports = self.report.subscribe();
        let _ = timeout(FIRST_REPORT_TIMEOUT, reports.wait_for(Option::is_some)).await;
        self.report.borrow().clone()
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<Option<Arc<Report>>> {
        self.report.subscribe()
    }

    pub(crate) fn set_delivery_finding(&self, finding: Option<finding::Finding>) {
        *self.delivery_finding.lock() = finding;
    }

    pub(crate) fn set_route_problems(&self, problems: RouteProblems) {
        *self.route_problems.lock() = problems;
    }

    /// What a consumer is doing, from its samples and its current counters.
    pub(crate) fn consumer_activity(
        &self,
        node: &Node,
        shard: ShardId,
        progress: &ConsumerProgress,
    ) -> ConsumerActivity {
        let hosts = self.consumers.read();
        let tracker = hosts
            .get(&shard)
            .and_then(|trackers| trackers.get(&progress.id));
        let now = uptime_seconds(node);
        progress::ProgressTracker::with_sample(tracker, progress, now).activity(now)
    }
}

impl Examination<'_> {
    /// The pages of a virtual host's queues, which are examined as the caller iterates over them.
    pub(crate) fn queues(&mut self, shard: &ShardDriver) -> impl Iterator<Item = PageReading> {
        let queues = &mut self.state.hosts.entry(shard.id).or_default().queues;
        let largest_queues = &mut self.largest_queues;
        let needs_whole = self.reads_all_queues || largest_queues.is_collecting;
        let node = self.node;
        let now = self.now;
        queues.begin(shard, shard.now_ms(node));
        (0..).map_while(move |index| {
            let host = Host { node, shard, now };
            let page = queues.observe_page(&host, index, needs_whole)?;
            for queue in &page.queues {
                largest_queues.observe(&shard.name, queue);
            }
            Some(page)
        })
    }

    /// Runs the remaining checks and stores the report. Call [`Examination::queues`] for each
    /// virtual host first. `growth` returns a queue's growth in messages per minute, so that
    /// findings show the same rate as the API.
    pub(crate) fn finish(
        mut self,
        ingest: &Ingest,
        links: &Links,
        backup: &BackupSample,
        growth: impl Fn(ShardId, QueueId) -> Option<u64>,
    ) {
        let node = self.node;
        let now = self.now;
        let state = &mut *self.state;
        let mut report = Report::default();
        // These maps are rebuilt, which drops the state of deleted virtual hosts.
        let mut hosts = Map::default();
        let mut consumers = Map::default();
        for shard in node.shards.all() {
            let shard = &*shard;
            let host = Host { node, shard, now };
            let mut host_state = state.hosts.remove(&shard.id).unwrap_or_default();
            let previous_trackers = self.doctor.consumers.read();
            let (trackers, stuck_queues) =
                consumers::examine(&host, previous_trackers.get(&shard.id), &mut report);
            // Captures are queues that collect the unroutable messages of an exchange.
            let captures = host_state
                .exchanges
                .examine(&host, &host_state.queues, &mut report);
            let causes = queues::KnownCauses {
                exchanges: &host_state.exchanges,
                capture_queues: &captures,
                stuck_queues: &stuck_queues,
                growth_per_minute: &|queue| growth(shard.id, queue),
            };
            host_state.queues.examine(&host, &causes, &mut report);
            host_state.unroutable.examine(&host, &mut report);
            host_state.churn.examine(&host, &mut report);
            host_state.lock.examine(&host, &mut report);
            run_stateless_checks(&host, ingest, &mut report);
            consumers.insert(shard.id, trackers);
            hosts.insert(shard.id, host_state);
        }

        state.hosts = hosts;
        self.largest_queues.observe_collections(ingest);
        state
            .alarms
            .examine(node, now, &self.largest_queues, &mut report);
        state.churn.examine_connections(node, now, &mut report);
        state.cluster.examine(node, &mut report);
        state.discards.examine(node, now, &mut report);
        state.limits.examine(node, &mut report);
        certificates::examine(node, &mut report);
        state.transient_losses.examine(node, now, &mut report);
        collections::examine_files(node, ingest, &mut report);
        links::examine(links, &mut report);
        configuration::examine(node, &mut report);
        trial::examine(&mut report);
        alert_urls::examine(&self.doctor.route_problems.lock(), &mut report);
        if let Some(finding) = self.doctor.delivery_finding.lock().clone() {
            report.add(report::Audience::MonitoringUsers, finding);
        }
        backup.examine(node, now, &mut report);
        *self.doctor.consumers.write() = consumers;
        self.doctor.report.send_replace(Some(Arc::new(report)));
    }
}

/// Runs the checks of a virtual host that need no earlier samples.
fn run_stateless_checks(host: &Host<'_>, ingest: &Ingest, report: &mut Report) {
    collections::examine(host, ingest, report);
    readings::examine(host, ingest, report);
    alert_fields::examine(host, ingest, report);
    links::examine_upstream_references(host, report);
    blocks::examine(host, report);
    bridges::examine(host, report);
    holds::examine(host, report);
    owners::examine(host, report);
}

fn uptime_seconds(node: &Node) -> u64 {
    node.clock.uptime_ms() / 1000
}
