//! Keeps one task running for each link of the virtual hosts that this node leads.
//!
//! Invariant: a link's task starts only after its previous one has ended.
//!
//! A *link* is a shovel, a federation link or an MQTT bridge, and its *plan* is everything that its
//! task starts from. The supervisor derives the plans again when their inputs change, and restarts
//! the links whose plans differ. A *report* tells other nodes which of the cluster's queues a
//! virtual host's federation links read.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use menzil_base::trial;
use menzil_model::Name;
use menzil_model::fact::PolicyDefinition;
use menzil_node::auth::sessions::TopicRules;
use menzil_node::auth::users::UserTable;
use menzil_node::driver::Node;
use menzil_node::driver::shard_driver::ShardDriver;
use menzil_node::feature_level;
use menzil_node::metadata::catalog::link::{BRIDGE, CAPTURE, INGEST_RULE, SHOVEL};
use menzil_node::metadata::catalog::{CLUSTER_NAME, Catalog};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::cause::ErrorCause;
use crate::end::ConnectContext;
use crate::endpoints::Endpoints;
use crate::federation::Bindings;
use crate::plan::{Plan, Planner, Plans, ShardInstance};
use crate::settings::StaticLink;
use crate::sources::Sources;
use crate::sources::report::{self, Reports};
use crate::spec::Source;
use crate::status::{Kind, Link, LinkKey, State};
use crate::task::{self, TaskCommand};

/// How often leaderships, policies and bindings are compared while any link is defined. A
/// comparison that takes long is repeated less often.
const POLL_PAUSE_MIN: Duration = Duration::from_millis(100);
/// The pause after a comparison is this many times its duration.
const POLL_PAUSE_FACTOR: u32 = 20;
/// The longest pause. The pause needs this limit, because a comparison also seems long if the
/// process was suspended during it.
const POLL_PAUSE_MAX: Duration = Duration::from_secs(5);
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
const REPORT_SERVICE: &str = "federation-sources";
/// Reports are sent when they change, and repeated for nodes that have missed them.
const REPORT_PERIOD: Duration = Duration::from_secs(1);

/// The links of a node.
pub struct Links {
    node: Arc<Node>,
    /// The links of the settings file.
    static_links: Vec<StaticLink>,
    /// The inputs of the current plans. The lock is held throughout planning, which blocks a
    /// thread.
    planning: Mutex<PlanningState>,
    running: Mutex<BTreeMap<LinkKey, RunningLink>>,
    /// The reports of the virtual hosts that this node leads.
    reports: watch::Sender<Reports>,
}

#[derive(Default)]
struct PlanningState {
    inputs: BTreeMap<Name, Inputs>,
    sources: Sources,
    is_stopped: bool,
}

/// What the plans of a virtual host were made from.
struct Inputs {
    catalog: Arc<Catalog>,
    users: Arc<UserTable>,
    topic_rules: Option<Arc<TopicRules>>,
    shard: ShardInstance,
    /// The topology's change counter, and the policies, if there are upstreams.
    federation_inputs: Option<(u64, Vec<PolicyDefinition>)>,
}

struct RunningLink {
    link: Arc<Link>,
    /// The link's plan, or `None` if the link was removed and its task may still be ending.
    plan: Option<Plan>,
    command: watch::Sender<TaskCommand>,
    bindings: watch::Sender<Bindings>,
    task: JoinHandle<()>,
}

impl Links {
    /// Creates the supervisor. No link starts before [`Links::run`] or [`Links::refresh`] is
    /// called.
    pub fn new(node: &Arc<Node>, static_links: Vec<StaticLink>) -> Arc<Self> {
        let mut planning = PlanningState::default();
        planning
            .sources
            .update_shovels(node, &node.catalog.read(), &static_links);
        let node = Arc::clone(node);
        Arc::new(Self {
            node,
            static_links,
            planning: Mutex::new(planning),
            running: Mutex::default(),
            reports: watch::Sender::new(Reports::new()),
        })
    }

    /// Starts and stops links until the server stops.
    pub async fn run(self: Arc<Self>) {
        crate::end::serve_tunnels(&self.node);
        tokio::spawn(Arc::clone(&self).exchange_reports());
        let clock = &self.node.clock;
        loop {
            let started_ms = clock.now_ms();
            let may_have_links = self.may_have_links();
            if may_have_links {
                // The guard tells a test that controls the clock that timed work is in progress.
                let _timer_guard = clock.begin_timer_work();
                self.refresh().await;
            }
            let pause = (POLL_PAUSE_FACTOR * clock.elapsed_since(started_ms))
                .clamp(POLL_PAUSE_MIN, POLL_PAUSE_MAX);
            let changed = async {
                tokio::select! {
                    () = self.node.catalog_changed.notified() => {}
                    _ = clock.sleep(pause), if may_have_links => {}
                }
            };
            if self.node.until_stopped(changed).await.is_none() {
                return;
            }
        }
    }

    /// Sends this node's reports and accepts those of other nodes, until the server stops.
    async fn exchange_reports(self: Arc<Self>) {
        let Some(cluster) = &self.node.cluster else {
            return;
        };
        let links = Arc::downgrade(&self);
        cluster.peers.answer(
            REPORT_SERVICE,
            move |sender, encoded: report::EncodedReports| {
                let links = links.upgrade();
                async move {
                    if let Some(links) = links {
                        let accept = move || links.accept_reports(sender, report::decode(encoded));
                        let _ = tokio::task::spawn_blocking(accept).await;
                    }
                }
            },
        );
        let mut reports = self.reports.subscribe();
        loop {
            let encoded = report::encode(&reports.borrow_and_update());
            if !encoded.is_empty() && self.node.has_feature_level(feature_level::RELEASE_0_4) {
                let view = cluster.view();
                cluster
                    .query_nodes::<()>(&view.live_nodes, REPORT_SERVICE, &encoded, REPORT_PERIOD)
                    .await;
            }
            let next_report = tokio::time::timeout(REPORT_PERIOD, reports.changed());
            if self.node.until_stopped(next_report).await.is_none() {
                return;
            }
        }
    }

    /// Stores another node's reports, except for virtual hosts that it no longer leads. This blocks
    /// the thread.
    fn accept_reports(&self, sender: u64, mut reports: Reports) {
        let mut planning = self.planning.lock();
        if let Some(cluster) = &self.node.cluster
            && !planning.is_stopped
        {
            reports.retain(|vhost, _| {
                cluster
                    .leader_of(vhost.as_bytes())
                    .is_ok_and(|leader| leader == sender)
            });
            planning.sources.add_reports(&self.node, reports);
        }
    }

    /// Whether any link may be defined, running or in need of cleanup. If not, nothing is polled.
    fn may_have_links(&self) -> bool {
        self.node.catalog.read().parameters.iter().len() > 0
            || !self.static_links.is_empty()
            || !self.running.lock().is_empty()
            || !self.node.link_sources.lock().is_empty()
    }

    /// Whether the settings have the link with that virtual host, component and name.
    pub fn is_configured(&self, key: [&str; 3]) -> bool {
        self.static_links.iter().any(|link| {
            let component = if link.is_bridge { BRIDGE } else { SHOVEL };
            [
                link.vhost.as_bytes(),
                component.as_bytes(),
                link.name.as_bytes(),
            ] == key.map(str::as_bytes)
        })
    }

    /// Returns the virtual host and the name of each link in the settings file whose virtual host
    /// does not exist.
    pub fn links_with_missing_vhost(&self) -> impl Iterator<Item = (&Name, &Name)> {
        let names = self
            .static_links
            .iter()
            .map(|link| (&link.vhost, &link.name));
        names.filter(|(vhost, _)| !self.node.has_vhost(vhost.as_bytes()))
    }

    /// Describes the defined links that are not paused, on whichever node they run.
    pub fn describe_enabled(&self) -> Vec<String> {
        crate::summary::describe_enabled(&self.node.catalog.read(), &self.static_links)
    }

    /// Returns once the links reflect all earlier changes.
    pub async fn refresh(self: &Arc<Self>) {
        let links = Arc::clone(self);
        // The result can be ignored, because a panic in the task stops the node.
        let _ = tokio::task::spawn_blocking(move || links.reconcile()).await;
    }

    /// Applies the permission changes since the catalog `before`. When this returns, no link takes
    /// messages with a permission that it has lost.
    pub async fn apply_permission_changes(self: &Arc<Self>, before: &Catalog) {
        if self.may_have_links() && !self.node.catalog.read().has_same_rights(before) {
            self.refresh().await;
        }
    }

    /// The links on this node, ordered by their keys.
    pub fn list(&self) -> Vec<Arc<Link>> {
        let running = self.running.lock();
        running
            .values()
            .filter(|entry| entry.plan.is_some())
            .map(|entry| Arc::clone(&entry.link))
            .collect()
    }

    /// Lets the links settle what they have sent, for a bounded time. Call it while the node still
    /// accepts publishes and acknowledgements.
    pub async fn stop(&self) {
        self.planning.lock().is_stopped = true;
        let running = std::mem::take(&mut *self.running.lock());
        for entry in running.values().filter(|entry| entry.plan.is_some()) {
            entry.link.stops_with_node.store(true, Ordering::Release);
            entry.command.send_replace(TaskCommand::Stop);
        }
        let deadline = Instant::now() + STOP_TIMEOUT;
        for entry in running.into_values() {
            let _ = tokio::time::timeout_at(deadline, entry.task).await;
        }
    }

    /// Plans the virtual hosts whose inputs have changed, and starts and stops tasks to match.
    fn reconcile(&self) {
        let mut planning = self.planning.lock();
        if planning.is_stopped {
            return;
        }
        let node = &self.node;
        let catalog = self.node.catalog.read();
        // A queue that a link consumes from is protected from automatic deletion. The protection is
        // updated before tasks stop, so that a deleted shovel's auto-delete queue is deleted when
        // its consumer ends.
        planning
            .sources
            .update_shovels(node, &catalog, &self.static_links);

        let lost_vhosts = self.update_plans(&mut planning, &catalog);
        for vhost in lost_vhosts.keys() {
            // The links' queues are removed only if the virtual host was deleted.
            let has_moved = node.has_vhost(vhost.as_bytes());
            let command = if has_moved {
                TaskCommand::Stop
            } else {
                TaskCommand::StopAndDeleteQueue
            };
            self.apply_plans(vhost, None, Plans::new(), command);
        }

        let mut running = self.running.lock();
        running.retain(|_, entry| entry.plan.is_some() || !entry.task.is_finished());
        drop(running);
        self.report_sources(&mut planning);
    }

    /// Updates the links of the virtual hosts that this node leads. Returns the virtual hosts that
    /// it no longer leads, with their last inputs.
    fn update_plans(
        &self,
        planning: &mut PlanningState,
        catalog: &Arc<Catalog>,
    ) -> BTreeMap<Name, Inputs> {
        let node = &self.node;
        let mut old_inputs = std::mem::take(&mut planning.inputs);
        for shard in node
            .shards
            .all()
            .filter(|shard| !shard.commit_progress.has_ended())
        {
            let planner = Planner {
                node,
                catalog,
                shard: &shard,
            };
            let inputs = Inputs::capture(node, catalog, &shard, planner.has_upstreams());
            let old = old_inputs.remove(&shard.name);
            if old.as_ref().is_none_or(|old| old.shard != inputs.shard) {
                shard.apply_link_sources(node);
            }
            // `None` means that all links of the virtual host must be planned again.
            let shovels = old.and_then(|old| inputs.changed_shovels(&old));
            if shovels.as_ref().is_none_or(|names| !names.is_empty()) {
                let plans = match &shovels {
                    Some(names) => planner.shovel_plans(names),
                    None => planner.plans(&self.static_links),
                };
                // A shard that was replaced during planning looks empty, so its plans must not be
                // applied. The caller stops its links instead.
                if shard.is_deleted() || shard.commit_progress.has_ended() {
                    old_inputs.insert(shard.name.clone(), inputs);
                    continue;
                }
                self.apply_plans(
                    &shard.name,
                    shovels.as_ref(),
                    plans,
                    TaskCommand::StopAndDeleteQueue,
                );
            }
            planning.inputs.insert(shard.name.clone(), inputs);
        }

        old_inputs
    }

    fn report_sources(&self, planning: &mut PlanningState) {
        let mut reports: Reports = planning
            .inputs
            .keys()
            .filter(|vhost| planning.sources.has_local_upstreams(vhost))
            .map(|vhost| (vhost.clone(), Vec::new()))
            .collect();
        for (key, entry) in &*self.running.lock() {
            if let Some(plan) = &entry.plan
                && let Some(sources) = reports.get_mut(&key.vhost)
            {
                sources.extend(report::local_sources(key, plan));
            }
        }
        if *self.reports.borrow() != reports {
            self.reports.send_replace(reports.clone());
        }
        planning.sources.add_reports(&self.node, reports);
    }

    /// Makes the running links of a virtual host match `plans`. A link without a plan is sent
    /// `command`. If `shovels` is given, only the dynamic shovels with those names are affected.
    fn apply_plans(
        &self,
        vhost: &Name,
        shovels: Option<&BTreeSet<Name>>,
        plans: Plans,
        command: TaskCommand,
    ) {
        let mut running = self.running.lock();
        for (key, entry) in &mut *running {
            let is_selected = |names: &BTreeSet<Name>| {
                key.kind == Kind::DynamicShovel && names.contains(&key.name)
            };
            let is_affected = shovels.is_none_or(is_selected) && key.vhost == *vhost;
            if is_affected && !plans.contains_key(key) && entry.plan.is_some() {
                entry.plan = None;
                entry.command.send_replace(command);
            }
        }

        for (key, (plan, bindings)) in plans {
            if let Some(entry) = running
                .get(&key)
                .filter(|entry| entry.plan.as_ref() == Some(&plan))
            {
                entry.bindings.send_if_modified(|current| {
                    let is_changed = **current != *bindings;
                    *current = Arc::clone(&bindings);
                    is_changed
                });
            } else {
                let previous = running.remove(&key);
                running.insert(key.clone(), self.start_link(key, plan, bindings, previous));
            }
        }
    }

    /// Spawns a link's task, which first waits for the `previous` task to end. A link that was only
    /// changed keeps its status and counters.
    fn start_link(
        &self,
        key: LinkKey,
        plan: Plan,
        bindings: Bindings,
        previous: Option<RunningLink>,
    ) -> RunningLink {
        let mut link = Arc::new(Link::new(key));
        if let Some(RunningLink {
            link: existing,
            plan: Some(old),
            command,
            ..
        }) = &previous
        {
            command.send_replace(match (old.spec(), plan.spec()) {
                (Some(old), Some(new)) => {
                    command_for_old_task(&old.source, &new.source, &existing.key.vhost)
                }
                _ => TaskCommand::Stop,
            });
            link = Arc::clone(existing);
        }
        link.route.lock().clone_from(&plan.route);
        *link.endpoints.lock() = Arc::new(Endpoints::from_plan(&self.node, &plan));

        let command = watch::Sender::new(TaskCommand::Run);
        let bindings = watch::Sender::new(bindings);
        let command_receiver = command.subscribe();
        let bindings_receiver = bindings.subscribe();
        let connect_context = ConnectContext {
            node: Arc::clone(&self.node),
            creator: plan.creator.clone(),
            connection_name: link.key.connection_name(),
        };
        if previous.is_none() {
            set_initial_status(&link, &plan);
        }

        let task_link = Arc::clone(&link);
        let task_plan = plan.clone();
        let task = tokio::spawn(async move {
            if let Some(previous) = previous {
                let _ = previous.task.await;
                set_initial_status(&task_link, &task_plan);
            }
            task::run(
                task_link,
                task_plan,
                connect_context,
                command_receiver,
                bindings_receiver,
            )
            .await;
        });
        RunningLink {
            link,
            plan: Some(plan),
            command,
            bindings,
            task,
        }
    }
}

/// Returns the command that stops a changed link's old task. It says what happens to the queue that
/// the link had created on its source.
fn command_for_old_task(old: &Source, new: &Source, vhost: &Name) -> TaskCommand {
    match old {
        _ if old.queue(vhost).name != new.queue(vhost).name => TaskCommand::StopAndAbandonQueue,
        Source::Exchange { .. } if old != new => TaskCommand::StopAndUnbind,
        _ => TaskCommand::Stop,
    }
}

/// Sets the status with which a plan begins.
fn set_initial_status(link: &Link, plan: &Plan) {
    if let Some(spec) = plan.spec() {
        let first_uri =
            |uris: &[crate::uri::Uri]| uris.first().map_or_default(|uri| uri.redacted.clone());
        let mut status = link.status.lock();
        status.is_limited_to_one_hop = spec.source.is_limited_to_one_hop();
        status.source_uri = first_uri(&spec.source_uris);
        status.destination_uri = first_uri(&spec.destination_uris);
    }
    match (&plan.task_kind, &plan.suspension_reason) {
        _ if plan.is_paused => link.set_state(State::Paused),
        _ if trial::is_active() => link.fail(ErrorCause::Trial, trial::REFUSAL),
        (Err(reason), _) => link.fail(ErrorCause::Other, reason),
        (Ok(_), Some(reason)) => link.fail(ErrorCause::Suspended, reason),
        (Ok(_), None) => link.set_state(State::Starting),
    }
}

impl Inputs {
    fn capture(
        node: &Node,
        catalog: &Arc<Catalog>,
        shard: &Arc<ShardDriver>,
        has_upstreams: bool,
    ) -> Self {
        Self {
            catalog: Arc::clone(catalog),
            users: node.users.table(),
            topic_rules: node.topic_rules.lock().clone(),
            shard: ShardInstance(Arc::clone(shard)),
            federation_inputs: has_upstreams.then(|| {
                (
                    shard.inspect(|shard| shard.topology().generation()),
                    shard.policies(),
                )
            }),
        }
    }

    /// Whether the inputs on which all links of the virtual host depend are unchanged.
    fn has_same_shared_inputs(&self, old: &Self) -> bool {
        let catalog = &self.catalog;
        Arc::ptr_eq(&self.users, &old.users)
            && self.topic_rules.as_ref().map(Arc::as_ptr)
                == old.topic_rules.as_ref().map(Arc::as_ptr)
            && self.shard == old.shard
            && self.federation_inputs == old.federation_inputs
            && catalog.has_same_rights(&old.catalog)
            && catalog.feature_level() == old.catalog.feature_level()
            && catalog.global_parameters.get([CLUSTER_NAME])
                == old.catalog.global_parameters.get([CLUSTER_NAME])
    }

    /// The dynamic shovels that have changed since `old`, or `None` if any other input has changed.
    fn changed_shovels(&self, old: &Self) -> Option<BTreeSet<Name>> {
        let catalog = &self.catalog;
        let vhost = self.shard.0.name.as_bytes();
        if !self.has_same_shared_inputs(old) {
            return None;
        }

        let mut keys = catalog
            .parameters
            .changed_since(&old.catalog.parameters, vhost);
        keys.extend(catalog.links.changed_since(&old.catalog.links, vhost));
        let mut shovels = BTreeSet::new();
        for [_, component, name] in keys {
            let component = component.as_bytes();
            if component == SHOVEL.as_bytes() {
                shovels.insert(name.clone());
                continue;
            }
            // Ingest rules and captures are parameters too, but do not affect links.
            let affects_links =
                component != INGEST_RULE.as_bytes() && component != CAPTURE.as_bytes();
            if affects_links {
                return None;
            }
        }
        Some(shovels)
    }
}
