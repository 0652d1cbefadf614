//! Builds a node from its settings and data directory.
//!
//! Invariant: the files that the settings name are read before the data directory is touched.

mod data_dir;
mod default_user;
mod member;
mod refounding;
mod reset;
mod shards;
mod threads;

use std::sync::atomic::AtomicU64;
use std::sync::{Arc, mpsc};

use crate::driver::reloads::VhostSettings;
use crate::driver::shards::Shards;
use menzil_base::clock::Clock;
use menzil_base::config::Settings;
use menzil_base::log;
use menzil_base::tls::Tls;
use menzil_core::ShardSettings;
use menzil_journal::{Journal, OsDisk};
use tokio::sync::watch;

pub use data_dir::{LockedDirectory, format_advice, lock_directory};
pub use member::prepare_first_member;
pub use refounding::ForcedRecovery;
pub use reset::reset;
pub use threads::Threads;

use crate::auth::access;
use crate::auth::backends::Backends;
use crate::auth::sessions::{TopicRules, anonymous, review};
use crate::auth::users::Users;
use crate::connections::counts::ConnectionCounts;
use crate::driver::move_state::MoveState;
use crate::driver::pause::ReservePause;
use crate::driver::recovery::{RecoveredShard, Recovery};
use crate::driver::{Node, fetcher};
use crate::metadata::catalog::Catalog;
use crate::monitoring::events::Events;
use crate::monitoring::meters::Metrics;
use crate::resources::alarms::Alarms;
use crate::resources::monitor;
use crate::resources::subscriber_memory::SubscriberMemory;
use crate::storage::commit_log::CommitLog;
use crate::storage::pager::Pager;
use crate::storage::stored_clock;

/// The parts of a node that come from its settings. Making them does not touch the data directory.
pub struct Startup {
    pub settings: Settings,
    pub users: Arc<Users>,
    /// The catalog with which an empty data directory starts.
    initial_catalog: Option<Catalog>,
    /// The connections to other nodes and the runtime for their tasks, if this node is a cluster
    /// member.
    pub member: Option<(Arc<menzil_peers::Peers>, tokio::runtime::Handle)>,
    /// The MQTT topic access rules. They are needed at startup, because a cluster member may become
    /// a leader and check the permissions of stored sessions before it has listeners.
    pub topic_rules: Option<Arc<TopicRules>>,
    pub clock: Clock,
    backends: Backends,
    tls: Tls,
}

impl Startup {
    /// Reads the files that the settings name.
    pub fn new(settings: Settings) -> Result<Self, String> {
        let clock = Clock::start();
        let users = Arc::new(Users::new(&settings)?);
        let initial_catalog = default_user::initial_catalog(&settings, &users)?;
        if let Some(catalog) = &initial_catalog {
            // Imported definitions are validated before recovery, against this catalog.
            users.catalog.install_recovered(catalog.clone());
        }
        Ok(Self {
            initial_catalog,
            member: None,
            topic_rules: None,
            backends: Backends::new(&settings, &users)?,
            tls: Tls::new(&settings)?,
            settings,
            users,
            clock,
        })
    }

    /// Recovers the data directory and starts the storage threads. `check` sees the recovered
    /// virtual hosts before anything is written, and may refuse the start.
    pub fn open(
        self,
        check: impl FnOnce(&Settings, &Users, &[RecoveredShard]) -> Result<(), String>,
    ) -> Result<(Arc<Node>, Threads), String> {
        let Self {
            settings,
            users,
            initial_catalog,
            member,
            topic_rules,
            mut clock,
            backends,
            tls,
        } = self;
        *users.topic_access.rules.lock() = topic_rules;
        let pager = Pager::new(settings.data_dir.clone(), settings.paging_bytes_max.0);
        let shard_settings = shards::shard_settings(&settings, &pager, &users.topic_access)?;
        let vhost_settings = watch::Sender::new(VhostSettings::new(&settings));

        let (journal, shards, cluster) = if let Some((peers, runtime)) = member {
            // A member starts without shards, and adds one whenever it becomes a leader.
            let shards = Shards::new(
                Vec::new(),
                std::collections::BTreeSet::new(),
                shard_settings.clone(),
            );
            let (journal, cluster) = member::open(
                &settings,
                &clock,
                peers,
                runtime,
                shard_settings,
                &users.catalog,
            )?;
            (journal, shards, Some(cluster))
        } else {
            let (journal, shards) = recover_single_node(
                &settings,
                &users,
                &mut clock,
                shard_settings,
                initial_catalog,
                check,
            )?;
            (journal, shards, None)
        };

        let log = CommitLog::new(&journal);
        let (stopping, _) = watch::channel(false);
        let (checkpoint_sender, checkpoint_requests) = mpsc::channel();
        let node = Arc::new_cyclic(|weak_self| Node {
            weak_self: weak_self.clone(),
            cluster,
            clock,
            stop_requested: tokio::sync::Notify::new(),
            reloads: crate::driver::reloads::Reloads::default(),
            refusal_log_limiter: menzil_base::rate_limit::RateLimiter::default(),
            maintenance: crate::connections::maintenance::Maintenance::new(settings.mqtt_redirect),
            catalog: Arc::clone(&users.catalog),
            topic_rules: Arc::clone(&users.topic_access.rules),
            logins: access::LoginTracker::default(),
            connection_counts: ConnectionCounts::default(),
            users,
            journal,
            reserve_pause: ReservePause::new(checkpoint_sender.clone()),
            shards,
            moves: MoveState::new(settings.cluster_move_bytes_max.0),
            fetch_queue: fetcher::FetchQueue::default(),
            pager,
            connections: parking_lot::Mutex::default(),
            connections_accepted: AtomicU64::new(0),
            connections_refused: AtomicU64::new(0),
            mqtt_denied: AtomicU64::new(0),
            bytes_in: AtomicU64::new(0),
            bytes_out: AtomicU64::new(0),
            http_connections: watch::Sender::new(()),
            assembling_bytes: AtomicU64::new(0),
            paused_publishers: parking_lot::Mutex::default(),
            publisher_paused: tokio::sync::Notify::new(),
            log,
            alarms: Alarms::new(&settings),
            events: Events::new(&settings),
            audit: crate::audit::state::AuditState::default(),
            discards: crate::monitoring::discards::DiscardLog::default(),
            ingest_changed: tokio::sync::Notify::new(),
            catalog_changed: tokio::sync::Notify::new(),
            unapplied_configuration: parking_lot::Mutex::default(),
            vhost_settings,
            link_sources: parking_lot::Mutex::default(),
            subscriber_memory: SubscriberMemory::default(),
            metrics: Metrics::default(),
            endpoints: parking_lot::Mutex::default(),
            backends,
            tls,
            stopping,
            settings,
        });

        monitor::watermarks::check_now(&node);
        wake_publishers_on_journal_space(&node);
        let threads = Threads::start(&node, checkpoint_sender, checkpoint_requests)
            .map_err(|error| format!("cannot start threads: {error}"))?;
        if node.cluster.is_none() {
            commit_new_vhosts(&node);
            stored_clock::renew(&node);
            anonymous::upgrade_session_owners(&node);
        }
        Ok((node, threads))
    }
}

/// Returns the memory used by recovery to the system, adjusts the watermarks, and rechecks the
/// permissions of stored sessions. Call it after importing definitions and before accepting
/// clients.
pub fn finish(node: &Node, rules: Option<&TopicRules>) {
    menzil_heap::trim();
    monitor::watermarks::adjust_limits(node);
    monitor::block_abandoned(node, node.shards.all());
    review::after_reload(node, rules);
}

/// Replays the journal of a node that is not in a cluster, and starts its shards.
fn recover_single_node(
    settings: &Settings,
    users: &Arc<Users>,
    clock: &mut Clock,
    shard_settings: ShardSettings,
    initial_catalog: Option<Catalog>,
    check: impl FnOnce(&Settings, &Users, &[RecoveredShard]) -> Result<(), String>,
) -> Result<(Arc<Journal<OsDisk>>, Shards), String> {
    let mut recovery = Recovery::new(shard_settings);
    let journal = Arc::new(data_dir::open_journal(settings, &mut recovery)?);
    let log = CommitLog::new(&journal);
    if let Some(catalog) = initial_catalog {
        default_user::install(settings, catalog, &mut recovery, &log);
    }
    stored_clock::resume(clock, &mut recovery, journal.report().last_seconds);
    users.catalog.install_recovered(recovery.catalog.clone());

    let check = |recovered: &[RecoveredShard]| check(settings, users, recovered);
    let rule_checker = crate::metadata::ingest_rules::RuleChecker {
        settings,
        users,
        has_topic_rules: users.topic_access.has_rules(),
    };
    let shards = shards::start_shards(&rule_checker, clock, &journal, &log, recovery, check)?;
    Ok((journal, shards))
}

/// Makes the journal wake the task that resumes paused publishers when it has space again.
fn wake_publishers_on_journal_space(node: &Arc<Node>) {
    let weak_node = Arc::downgrade(node);
    node.journal.on_room(move || {
        if let Some(node) = weak_node.upgrade() {
            node.publisher_paused.notify_one();
        }
    });
}

/// Commits the first facts of new virtual hosts, which exist only once those are on disk.
fn commit_new_vhosts(node: &Node) {
    if node.journal.is_reserve_exhausted() {
        log::warn(
            "the disk is full: if startup stalls here, free some space",
            &[],
        );
    }
    for shard in node.shards.all() {
        node.log.sync_journal(shard.id);
    }
}
