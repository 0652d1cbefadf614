//! The state of one virtual host, and the commands that change it.
//!
//! | Module | Contents |
//! |---|---|
//! | `apply`, `checkpoint` | Applying facts, and writing the durable state as facts |
//! | `startup` | Starting a shard after recovery |
//! | `clients` | Connections, channels, permissions and transactions |
//! | `declare` | Exchanges, queues, bindings and policies |
//! | `publish`, `deliver` | The path of a message into a queue and out to a consumer |
//! | `queues`, `timers` | The queue table, disk reads, length limits and expiry |
//! | `pending_work` | Delivering, expiring and dead-lettering at the end of a command |
//! | `dead_letter` | Moving messages to dead-letter exchanges |
//! | `exchange_store` | Messages that exchanges delay or retain |
//! | `session`, `stream`, `ingest` | MQTT sessions, streams, and the backlogs of collections |
//! | `operator`, `monitoring` | Operators' actions on messages; statistics, events and traces |
//! | `replication` | The roles in a cluster, and changes of leader |
//! | `settings` | Configuration, limits and defaults |
//!
//! A fact is one change of state, as the journal records it. The `apply` module applies facts; the
//! other modules make decisions. A deciding function reads the state, creates facts, and passes
//! them to [`Shard::journal_and_apply`], which writes and applies them. It changes volatile state,
//! such as consumers and unacknowledged deliveries, directly.
//!
//! Invariant: between commands no queue has both a ready entry and a consumer with capacity, unless
//! the entry's message is being read from disk.
//!
//! An *entry* is a message's place in a queue. The *driver* is the code that calls the shard and
//! performs its I/O. A command *schedules* the queues that it affects, and they are processed
//! before the call returns.

mod apply;
mod checkpoint;
mod clients;
mod dead_letter;
mod declare;
mod deliver;
mod exchange_store;
mod ingest;
mod monitoring;
mod operator;
mod pending_work;
mod publish;
mod queues;
mod replication;
mod session;
mod settings;
mod startup;
mod stream;
mod timers;

use std::collections::BTreeSet;
use std::hint::black_box;

use menzil_model::{DeliveryTag, ExchangeId, Fact, Name};

use self::clients::method_ids::{ACK, MethodId, PUBLISH, amqp_method_id_of};
use self::clients::{Clients, Connection};
use self::deliver::fairness::saturating_i64;
use self::queues::Queues;
use crate::api::{
    ChannelKey, Command, Context, Effects, LinkOutput, Log, Output, PublishRef, Refusal, Reply,
    Request,
};
use crate::budget::CpuBudget;
use crate::delivery::Settlement;
use crate::memory::SlotIndex;
use crate::mqtt::Viewers;
use crate::policy::Policies;
use crate::queue::Queue;
use crate::routing::RouteCache;
use crate::stream::Streams;
use crate::topology::{Targets, Topology};

pub use checkpoint::{Draft, Frozen, QUEUES_PER_SCAN};
pub use clients::lockout::users::QueueUser;
pub use declare::definitions::{Definition, Definitions};
pub use declare::effective_settings::{Effective, Setting, SettingOrigin, SettingValue};
pub use declare::export::Outline;
pub use deliver::pause::PauseError;
pub use deliver::unacked_limits::{UnackedLimits, UnackedUsage};
pub use exchange_store::delays::{Delay, DelaySummary, UnroutableDelayed};
pub use ingest::{BacklogView, CollectionRules, Receipt};
pub use monitoring::PublishBlock;
pub use monitoring::summary::{QUEUES_COUNTED, QueueSummary, Summary};
pub use monitoring::view::{ChannelView, ConsumerView, QueueView};
pub use monitoring::{
    AbandonedSessions, BacklogKind, BacklogName, BacklogReview, BlockReason, BlockedBacklog,
    CollectionSize, IndirectCause, PerResource, Pressure, QUEUE_MEMORY_BYTES, QuotaBlock,
    QuotaUsage, Resource, Stage, Survey, Weights,
};
pub use monitoring::{
    CAPTURE_PREFIX, QueueFlow, UNROUTABLE_KEYS_MAX, UNROUTABLE_WINDOW_MS, UnroutableCounts,
    UnroutableExchange, UnroutableFate, UnroutableKey, UnroutableSample,
};
pub use monitoring::{
    ConsumerProgress, Discard, DiscardReason, DiscardSource, Notice, NoticeKind, RoutingCost,
};
pub use operator::destination::{ActionStep, DryRunTotals, FullTargets, TransferTarget};
pub use operator::import::{ImportTarget, ImportedLine};
pub use operator::peek::{Holder, PeekedEntry, QueueHead, QueueSlice};
pub use operator::reroute::{
    MoveError, ReplayError, ReplayOptions, ReplayTarget, ReplayedEntry, ReplayedMessage,
};
pub use operator::transfer::{TransferOutcome, TransferSource};
pub use publish::blocked::PendingPublish;
pub use queues::age::OldestEntriesView;
pub use replication::handoff::{
    Handoff, HandoffCopy, HandoffDecoder, HandoffExport, HandoffGrowth, TemporaryQueue,
    TransientIdentity,
};
pub use replication::resume::{batch_split_fact, is_resume_fact};
pub use session::{DepartureReason, EventSubscriber, PresenceEvent, ReceiveLimits};
pub use session::{Permitted, ResumedSessionClient, SessionClient, SessionQueueLimits};
pub use session::{
    RetainedLevel, RetainedSlice, RetainedView, SessionLimit, SessionSettings, SessionStats,
    SessionSummary, SharedStrategy,
};
pub use settings::ShardSettings;
pub use settings::object_limits::{ObjectLimit, ObjectLimits};
pub use settings::server::{InterceptorMode, PublishInterceptors, ShardRules};
pub use settings::vhost::VirtualHostOptions;
pub use stream::StreamOutcome;

/// The journal index of output that can be sent without waiting for a commit.
const NO_COMMIT_WAIT: u64 = 0;

/// The state machine of one virtual host: its exchanges, queues, sessions and connections.
#[derive(Debug)]
pub struct Shard {
    settings: ShardSettings,
    name: Name,
    options: VirtualHostOptions,
    /// This shard's share of the server-wide counts of queues and exchanges.
    counted_objects: Option<settings::object_limits::ShardObjectCounts>,
    topology: Topology,
    queues: Queues,
    clients: Clients,
    next_exchange: u64,
    next_queue: u64,
    /// A counter that gives each route of a publish a unique number, for use as a cache key.
    next_route: u64,
    route_cache: RouteCache,
    replays: exchange_store::replay::Replays,
    delays: exchange_store::delays::DelayedMessageState,

    policies: Policies,
    policy_refresh: declare::policy::PolicyRefresh,
    monitoring: monitoring::Monitoring,
    dead_letter_state: dead_letter::DeadLetterState,
    /// The journal index of the last topology change. Replies that reveal topology wait for its
    /// commit.
    topology_index: u64,
    /// A reusable buffer for the results of routing.
    targets: Targets,
    sessions: session::Sessions,
    /// The subscriptions of the HTTP API, which get copies of published messages.
    viewers: Viewers,
    ingest: ingest::DatabaseIngestState,
    streams: Streams,
    /// The CPU time budget of the current batch of commands.
    budget: CpuBudget,
    links: clients::amqp1_link::Amqp1Links,
    /// The identifiers of messages from shovels and federation links, by which resends are
    /// detected.
    forwarded_ids: publish::forwarded::ForwardedIds,
    transient_identity: Option<TransientIdentity>,
    /// The bytes that operators' moves, copies, replays and imports have stored in streams.
    action_stream_bytes: operator::destination::ActionStreamBytes,
    /// Deletions of users are numbered. The shard has ended the MQTT sessions of all deleted users
    /// up to this number.
    users_deleted_through: u64,
    /// Durable auto-delete exchanges that have had a transient binding. The binding itself does not
    /// survive a restart, so this is recorded separately.
    transiently_bound_exchanges: BTreeSet<ExchangeId>,
    /// The state that keeps queues from expiring while the broker refuses their clients.
    lockout: clients::lockout::Lockout,
    loss_counter: replication::handoff::LossCounter,
    /// The state that lets connections continue on the next leader of a cluster.
    resumption: replication::resume::ResumeState,
    audit: operator::audit::AuditOutbox,
}

impl Shard {
    /// Creates an empty shard, ready for recovery.
    pub fn new(settings: ShardSettings) -> Self {
        Self {
            queues: Queues::new(&settings),
            topology: Topology::with_disposer(settings.rules.disposer),
            settings,
            name: Name::empty(),
            options: VirtualHostOptions::default(),
            counted_objects: None,
            clients: Clients::new(),
            next_exchange: 1,
            next_queue: 1,
            next_route: 0,
            route_cache: RouteCache::default(),
            replays: exchange_store::replay::Replays::default(),
            delays: exchange_store::delays::DelayedMessageState::default(),

            policies: Policies::default(),
            policy_refresh: declare::policy::PolicyRefresh::default(),
            monitoring: monitoring::Monitoring::default(),
            dead_letter_state: dead_letter::DeadLetterState::default(),
            topology_index: 0,
            targets: Targets::default(),
            sessions: session::Sessions::default(),
            viewers: Viewers::default(),
            ingest: ingest::DatabaseIngestState::default(),
            streams: Streams::default(),
            budget: CpuBudget::default(),
            links: clients::amqp1_link::Amqp1Links::default(),
            forwarded_ids: publish::forwarded::ForwardedIds::default(),
            transient_identity: None,
            action_stream_bytes: operator::destination::ActionStreamBytes::default(),
            users_deleted_through: 0,
            transiently_bound_exchanges: BTreeSet::new(),
            lockout: clients::lockout::Lockout::default(),
            loss_counter: replication::handoff::LossCounter::default(),
            resumption: replication::resume::ResumeState::default(),
            audit: operator::audit::AuditOutbox::default(),
        }
    }

    /// The virtual host's name; empty until the journal fact that creates the virtual host is
    /// applied.
    pub fn name(&self) -> &Name {
        &self.name
    }

    /// Executes one command. Acknowledgements may not be written to the journal until
    /// [`Shard::finish`].
    pub fn execute(
        &mut self,
        now: u64,
        command: Command,
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) {
        let mut cx = Context { now, log, effects };
        match command {
            Command::Request { channel, request } => {
                self.execute_or_defer_request(&mut cx, channel, request);
            }
            Command::Drained { connection, bytes } => {
                self.add_flow_credit(&mut cx, connection, saturating_i64(bytes));
            }
            Command::Fetched { queue, messages } => {
                self.handle_fetched_messages(&mut cx, queue, messages);
                self.dispatch_with_reserved_credit(&mut cx, queue);
            }
            Command::Session {
                connection,
                request,
            } => self.handle_session_request(&mut cx, connection, request),
            Command::ConnectionOpened {
                connection,
                user,
                cancel_notify,
            } => {
                self.clients
                    .open_connection(&self.settings, connection, user, cancel_notify);
            }
            Command::ConnectionClosed { connection } => {
                self.close_connection(&mut cx, connection);
            }
            Command::ChannelOpened(key) => self.open_channel(&mut cx, key),
            Command::ChannelClosed(key) => {
                self.flush_blocked_channel_requests(&mut cx, key);
                self.close_channel(&mut cx, key);
                cx.send_to_channel(
                    key,
                    self.topology_index,
                    Output::Reply(Reply::ChannelClosed),
                );
            }
        }
        self.process_pending_work(&mut cx);
    }

    /// Like [`Shard::execute`] with [`Request::Publish`], for a borrowed message.
    pub fn publish_in_place(
        &mut self,
        now: u64,
        channel: ChannelKey,
        publish: &PublishRef<'_>,
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) {
        let mut cx = Context { now, log, effects };
        if let Some(slot) = self.clients.channel_slot(channel) {
            // The fast path neither observes publishes nor lets interceptors change them.
            let needs_slow_path = self.monitoring.must_observe_publishes()
                || self.settings.rules.publish_interceptors.is_some();
            if needs_slow_path
                || !self.try_publish_via_cached_route(&mut cx, channel, slot, publish)
            {
                self.publish_on_slow_path(&mut cx, channel, slot, publish);
            }
        }
        self.process_pending_work(&mut cx);
    }

    /// Handles a publish that could not take the fast path with a cached route.
    #[inline(never)]
    fn publish_on_slow_path(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        slot: SlotIndex,
        publish: &PublishRef<'_>,
    ) {
        match self.clients.channels.get_by_slot(slot, key) {
            None => {}
            Some(state) if state.blocked_requests.is_some() => {
                self.execute_or_defer_request(cx, key, Request::Publish(publish.to_owned()));
            }
            Some(_) => {
                if let Err(refusal) = self.publish(cx, key, slot, publish) {
                    self.refuse_request(cx, key, refusal, PUBLISH);
                }
            }
        }
    }

    /// Whether [`Shard::prefetch_routes`] is worthwhile: so many routes are in use that their data
    /// does not fit in the CPU cache.
    pub fn should_prefetch(&self) -> bool {
        self.route_cache.exceeds_cpu_cache()
    }

    /// Prefetches the routes and queues of upcoming publishes into the CPU cache. `keys` holds the
    /// exchange and routing key of each publish.
    pub fn prefetch_routes(&self, keys: &[(&[u8], &[u8])]) {
        // Using the loaded values keeps the compiler from removing the loads.
        let mut loaded_values = 0;
        self.route_cache.prefetch_into_cpu_cache(keys, |cached| {
            let queue = self.queues.by_id.get_by_slot(cached.slot, cached.queue);
            loaded_values ^= queue.map_or(0, Queue::prefetch_cache_lines);
        });
        black_box(loaded_values);
    }

    /// Like [`Shard::execute`] with a [`Request::Ack`] for each delivery tag in order, but
    /// dispatches to consumers only after the last one.
    pub fn acknowledge_each(
        &mut self,
        now: u64,
        channel: ChannelKey,
        delivery_tags: &[DeliveryTag],
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) {
        let mut cx = Context { now, log, effects };
        match self.clients.channel_mut(channel) {
            None => {}
            Some(state) if state.blocked_requests.is_some() => {
                for delivery_tag in delivery_tags {
                    let request = Request::Ack {
                        delivery_tag: *delivery_tag,
                        multiple: false,
                    };
                    self.execute_or_defer_request(&mut cx, channel, request);
                }
            }
            Some(_) => {
                let result = self.delivery_settler().acknowledge_delivery_tags(
                    &mut cx,
                    channel,
                    delivery_tags,
                );
                if let Err(refusal) = result {
                    self.refuse_request(&mut cx, channel, refusal, ACK);
                }
            }
        }
        self.process_pending_work(&mut cx);
    }

    /// Writes buffered acknowledgements, and tells the journal which records are no longer needed.
    /// The I/O driver calls it at the end of each batch of commands.
    pub fn finish(&mut self, log: &mut dyn Log) {
        self.enforce_retention_limits(log);
        self.enforce_qos0_memory_limit(log);
        self.queues.settle_batch.write_to_journal(log);
        let tracks_client_progress = self.clients.progress_tracker.is_some();
        if tracks_client_progress {
            self.finish_resumable_batch(log);
        }
        self.queues
            .pending_releases
            .release_next_batch(log, &self.queues.page_budget);
        self.streams.decompression_cache.evict_unused_batches();
        self.update_object_counts();
        self.budget = CpuBudget::default();
        self.queues.content_memory.finish_batch();
    }

    /// Whether the current batch of commands has used so much CPU time that it should end now.
    #[doc(hidden)]
    #[inline]
    pub fn is_over_budget(&self) -> bool {
        self.budget.should_end_command_batch()
            || self.queues.content_memory.should_end_command_batch()
    }

    /// Executes a request, or queues it if its channel is blocked.
    fn execute_or_defer_request(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        request: Request,
    ) {
        if let Request::QueueDeclare(declare) = &request {
            self.block_until_deleted(key, &declare.queue);
        }
        let Some(channel) = self.clients.channel_mut(key) else {
            // The channel was closed by an error. Drop requests that the client sent before it
            // knew.
            return;
        };
        if let Some(blocked) = &mut channel.blocked_requests {
            if let Request::Publish(publish) = &request {
                let bytes: usize = publish.body.iter().map(bytes::Bytes::len).sum();
                blocked.queued_bytes += bytes as u64;
            }
            blocked.queued.push_back(request);
            return;
        }

        let method = amqp_method_id_of(&request);
        // The events that the request causes are attributed to this connection. Requests can nest
        // when a blocked channel resumes, so the previous value is restored afterwards.
        let previous_actor = self
            .monitoring
            .replace_acting_connection(Some(key.connection));
        if let Err(refusal) = self.handle_request(cx, key, request) {
            self.refuse_request(cx, key, refusal, method);
        } else if self.clients.progress_tracker.is_some() {
            // After a change of leader, the count of executed requests determines where the client
            // continues.
            self.count_request(cx.log, key, method);
        }
        self.monitoring.replace_acting_connection(previous_actor);
    }

    fn handle_request(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        request: Request,
    ) -> Result<(), Refusal> {
        match request {
            Request::Publish(publish) => match self.clients.channel_slot(key) {
                None => Ok(()),
                Some(slot) => self.publish(cx, key, slot, &publish.borrowed()),
            },
            Request::Ack {
                delivery_tag,
                multiple,
            } => self.delivery_settler().settle_delivery_tags(
                cx,
                key,
                delivery_tag,
                multiple,
                Settlement::Acknowledge,
            ),
            Request::Reject {
                delivery_tag,
                multiple,
                requeue,
                method,
            } => self.delivery_settler().reject_deliveries(
                cx,
                key,
                delivery_tag,
                multiple,
                requeue,
                method,
            ),
            Request::Recover { requeue, reply } => self
                .delivery_settler()
                .handle_basic_recover(cx, key, requeue, reply),
            Request::Get { queue, no_ack } => self.handle_basic_get(cx, key, &queue, no_ack),
            Request::Consume(consume) => self.handle_basic_consume(cx, key, consume),
            Request::Cancel {
                consumer_tag,
                nowait,
            } => {
                self.handle_basic_cancel(cx, key, consumer_tag, nowait);
                Ok(())
            }
            Request::Qos {
                prefetch_size,
                prefetch_count,
                global,
            } => self.clients.set_qos(
                cx,
                &mut self.queues,
                key,
                prefetch_size,
                prefetch_count,
                global && !self.settings.rules.is_feature_disabled("global_qos"),
            ),
            Request::ExchangeDeclare(declare) => self.declare_exchange(cx, key, &declare),
            Request::ExchangeDelete {
                exchange,
                if_unused,
                nowait,
            } => self.delete_exchange(cx, key, &exchange, if_unused, nowait),
            Request::ExchangeBind(bind) => self.bind_exchange(cx, key, &bind),
            Request::ExchangeUnbind(bind) => self.unbind_exchange(cx, key, &bind),
            Request::QueueDeclare(declare) => self.declare_queue(cx, key, declare),
            Request::QueueBind(bind) => self.bind_queue(cx, key, &bind),
            Request::QueueUnbind(bind) => self.unbind_queue(cx, key, &bind),
            Request::QueuePurge { queue, nowait } => self.purge_queue(cx, key, &queue, nowait),
            Request::QueueDelete {
                queue,
                if_unused,
                if_empty,
                nowait,
            } => self.delete_queue_by_name(cx, key, &queue, if_unused, if_empty, nowait),
            Request::ConfirmSelect { nowait } => {
                self.clients.enable_publisher_confirms(cx, key, nowait)
            }
            Request::TxSelect => self.clients.enable_transactions(cx, key),
            Request::TxCommit => self.commit_transaction(cx, key),
            Request::TxRollback => {
                if let Some(recorder) = self.monitoring.recorder_mut() {
                    recorder.record_rollback(key, "tx.rollback");
                }
                self.clients.roll_back_transaction(cx, key)
            }
            Request::Link(request) => self.handle_link_request(cx, key, request),
            Request::Identify(identify) => self.clients.set_announced_message_ids(key, identify),
        }
    }

    /// Applies a state change (a fact), after writing it to the journal if `durable`. Returns its
    /// journal index, or 0 if it was not written.
    ///
    /// If connections can continue on the next leader, changes to transient objects are replicated
    /// too. The result is then the index of the record that replicates the change.
    fn journal_and_apply(&mut self, cx: &mut Context<'_>, fact: Fact, durable: bool) -> u64 {
        add_journal_record_references(cx.log, &fact);
        let index = if durable {
            // Buffered acknowledgements were applied earlier, so they must precede this fact in the
            // journal.
            self.queues.settle_batch.write_to_journal(cx.log);
            cx.log.append(&fact, count_journal_references(&fact))
        } else if self.resumption.is_active() {
            self.record_transient_fact(cx.log, &fact)
        } else {
            0
        };
        if durable && fact.class() == menzil_model::Class::Topology {
            self.topology_index = index;
        }

        self.monitoring.warn_of_ignored_arguments(&fact);
        if self.settings.emits_events() {
            self.monitoring
                .emit_fact_events(&self.queues, &self.topology, &fact);
        }
        self.apply(if durable { index } else { 0 }, fact);
        index
    }

    /// Reports a failed request and closes the channel, or the connection for a hard error.
    fn refuse_request(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        refusal: Refusal,
        method: MethodId,
    ) {
        self.queues.counters.refusals += 1;
        let is_amqp1_link = self.clients.is_amqp1_link(key);
        // On an AMQP 1.0 link, the protocol session decides what a refused publish leads to.
        if is_amqp1_link && method == PUBLISH {
            return cx.send_to_amqp1_link(
                key,
                self.topology_index,
                LinkOutput::PublishRefused(refusal),
            );
        }

        // While a limit keeps a client from using its queues, the queues must not expire. The limit
        // on the number of queues is an exception, because expiring a queue brings the count back
        // under that limit.
        if refusal.is_menzil_specific_limit() || matches!(refusal, Refusal::ConsumerLimit(_)) {
            self.record_refusal(cx.now, key.connection);
        }
        if refusal.is_menzil_specific_limit() {
            self.hold_queues_of_channel(key, cx.log);
        }

        let closes_connection = refusal.is_hard() && !is_amqp1_link;
        cx.send_to_channel(
            key,
            self.topology_index,
            Output::Refused { refusal, method },
        );
        if closes_connection {
            self.drop_connection(cx, key.connection);
        } else {
            self.close_channel(cx, key);
        }
    }
}

/// Counts the queue entries and retained MQTT messages that will refer to the fact's journal
/// record.
fn count_journal_references(fact: &Fact) -> u32 {
    let mut references = 0;
    for part in fact.parts() {
        if let Fact::Published(published) = part
            && published.entries.iter().any(|entry| entry.durable)
        {
            references += published.entries.len();
        } else if let Fact::Retained {
            kept: Some(retained),
            ..
        } = part
            && retained.origin.index == 0
        {
            // A retained message without an origin is stored in this record.
            references += 1;
        }
    }
    u32::try_from(references).unwrap_or(u32::MAX)
}

/// Increments the reference counts of the existing journal records that the fact's entries refer
/// to.
fn add_journal_record_references(log: &mut dyn Log, fact: &Fact) {
    for part in fact.parts() {
        if let Fact::Copied { entries, .. } = part {
            entries.for_each_reference(&mut |first, count| log.retain_run(first, count));
        }
    }
}
