//! The state of one virtual host and everything that may be asked of it.
//!
//! Each file beside this one is a concern: `apply` is what facts do, the others decide. A
//! deciding function reads the state, makes facts, and hands them to [`Shard::record`], which
//! writes and applies them; volatile state (consumers, what is out with whom) it changes
//! itself. Invariant: between commands no queue has a ready entry and a consumer that could
//! take it, unless it waits for the journal to read the entry.

mod apply;
mod auto_delete;
mod checkpoint;
mod close;
mod consume;
mod dead_letter;
mod deduplicate;
mod define;
mod delays;
mod deleted_users;
mod deliver;
mod due;
mod effective;
mod exchange;
mod expire;
mod fairness;
mod fetch;
mod follow;
mod forwarded;
mod get;
mod groups;
mod ingest;
mod limit;
mod link;
mod outline;
mod pass;
mod peek;
mod permit;
mod policy;
mod publish;
mod queue;
mod replay;
mod replicated;
mod reply;
mod reroute;
mod returns;
mod route;
mod session;
mod settle;
mod store;
mod stream;
mod summary;
mod terms;
mod time_out;
mod transaction;
mod view;
mod watch;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hint::black_box;
use std::sync::Arc;

use menzil_model::{
    ChannelId, ConnectionId, DeliveryTag, ExchangeId, Fact, Map, Message, Name, QueueId,
};

use crate::api::{
    ChannelKey, Command, Context, Effects, LinkOutput, Log, Output, PublishRef, Refusal, Reply,
    Request,
};
use crate::budget::Budget;
use crate::delivery::{Channel, Consumer, ConsumerId, Mode, SettleBatch};
use crate::memory::{ContentMemory, MessagePool, Place, Releases, Scratch, Shelf, Slots};
use crate::policy::Policies;
use crate::queue::{Item, Queue};
use crate::retention::Replay;
use crate::routing::RouteCache;
use crate::statistics::Counters;
use crate::stream::Streams;
use crate::topology::{Targets, Topology};

pub use checkpoint::{Draft, Frozen, QUEUES_LOOKED_AT};
pub use define::{Definition, Definitions};
pub use delays::{Delay, DelaySummary, Stray};
pub use effective::{Effective, Setting, SettingOrigin, SettingValue};
pub use ingest::{BacklogView, CollectionRules, Receipt};
pub use outline::Outline;
pub use peek::{Holder, PeekedEntry, QueueHead, QueueSlice};
pub use reroute::{ReplayTarget, Stays};
pub use session::{
    Census, RetainedSlice, RetainedView, SessionLimit, SessionSettings, SessionSummary,
    SharedStrategy,
};
pub use session::{Permitted, SessionClient};
pub use stream::StreamOutcome;
pub use summary::{QUEUES_COUNTED, QueueSummary, Summary};
pub use terms::VirtualHostTerms;
pub use view::{ChannelView, ConsumerView, QueueView};
pub use watch::{
    CAPTURE_PREFIX, QueueFlow, UNROUTABLE_KEYS_MAX, UNROUTABLE_WINDOW_MS, UnroutableCounts,
    UnroutableExchange, UnroutableFate, UnroutableKey, UnroutableSample,
};
pub use watch::{
    ConsumerProgress, Discard, DiscardReason, DiscardSource, Notice, NoticeKind, RoutingCost,
};

/// What may be tuned of a shard.
#[derive(Clone, Debug)]
pub struct ShardSettings {
    /// Bytes of queued messages kept in memory; what is over is read from the journal or the
    /// [`crate::Pager`] again when it is due.
    pub content_bytes_max: u64,
    /// Entries of an index page: what a queue keeps at hand of a long backlog at each end, and
    /// packs together between.
    pub index_page_entries: usize,
    /// Bytes of packed pages that memory may hold; what is over goes to scratch space.
    pub index_bytes_max: u64,
    /// Where it goes; without any it stays in memory.
    pub scratch: Option<Arc<dyn Scratch>>,
    /// Bytes of deliveries that may wait in one connection's outbox.
    pub credit_bytes: u64,
    /// Bytes of messages that one transaction may hold.
    pub transaction_bytes_max: u64,
    /// Bodies up to this size are copied beside their envelope and journaled with it; larger
    /// ones go in chunks of this size.
    pub chunk_bytes: usize,
    /// Bytes of direct replies that may wait in one connection's outbox beyond those of
    /// deliveries; what is over is lost.
    pub reply_bytes_max: u64,
    /// The virtual host that has `amq.rabbitmq.event`. Without one no events are noted.
    pub event_virtual_host: Option<Name>,
    /// A clock for [`RoutingCost`]. No decision depends on it.
    pub nanoseconds: Option<fn() -> u64>,
    /// By how much `now` is ahead of the calendar, in which clients read and name times.
    pub clock_lead_ms: u64,
    /// Consumers of one channel.
    pub consumers_per_channel_max: usize,
    /// `x-death` headers that a client wrote go on counting, as before RabbitMQ 4.
    pub dead_letter_counts_client_headers: bool,
    /// What MQTT sessions may do.
    pub sessions: SessionSettings,
}

impl Default for ShardSettings {
    fn default() -> Self {
        Self {
            content_bytes_max: 64 << 20,
            index_page_entries: 256,
            index_bytes_max: 32 << 20,
            scratch: None,
            credit_bytes: 1 << 20,
            transaction_bytes_max: 64 << 20,
            chunk_bytes: 1 << 20,
            reply_bytes_max: 64 << 20,
            event_virtual_host: None,
            nanoseconds: None,
            clock_lead_ms: 0,
            consumers_per_channel_max: 65_535,
            dead_letter_counts_client_headers: false,
            sessions: SessionSettings::default(),
        }
    }
}

/// What a shard knows of a connection.
#[derive(Debug)]
struct Connection {
    user: Name,
    /// Its `user_id` properties may name anybody.
    is_impersonator: bool,
    cancel_notify: bool,
    /// See [`Shard::interrupt`].
    is_interrupted: bool,
    /// The node of the cluster that its client is connected to.
    node: u64,
    /// Bytes that deliveries may still add to its outbox; deliveries stop at zero or below.
    credit: i64,
    /// Turns that its consumers have had.
    turns: u64,
    channels: BTreeSet<ChannelId>,
    /// Exclusive queues that die with it.
    owned: BTreeSet<QueueId>,
    /// The session whose client it is.
    session: Option<(QueueId, Place)>,
}

impl Connection {
    /// Content on its way uses credit up.
    fn spend(&mut self, bytes: u64) {
        let bytes = i64::try_from(bytes).unwrap_or(i64::MAX);
        self.credit = self.credit.saturating_sub(bytes);
    }
}

/// See the module.
#[derive(Debug)]
pub struct Shard {
    settings: ShardSettings,
    name: Name,
    terms: VirtualHostTerms,
    topology: Topology,
    queues: Slots<QueueId, Queue>,
    content: ContentMemory,
    releases: Releases,
    shelf: Arc<Shelf>,
    connections: Slots<ConnectionId, Connection>,
    channels: Slots<ChannelKey, Channel>,
    /// Where the channel lies that was last asked for: a batch mostly speaks of one.
    last_channel: Option<(ChannelKey, Place)>,
    consumers: Slots<ConsumerId, Consumer>,
    next_exchange: u64,
    next_queue: u64,
    next_consumer: u64,
    next_route: u64,
    route_cache: RouteCache,
    settle_batch: SettleBatch,
    replays: BTreeMap<u64, Replay>,
    /// What came in this turn to stores that replays read from.
    arrived: Vec<(QueueId, Item, Arc<Message>)>,
    next_replay: u64,
    pool: MessagePool,
    /// Queues whose entries, consumers or deadlines changed in this turn.
    touched: VecDeque<(QueueId, Place)>,
    /// Stores and streams that messages came to since the last [`Shard::finish`].
    grown: Vec<QueueId>,
    /// Delayed messages that found no queue, for who looks.
    strays: Vec<Stray>,
    /// Who gets direct replies, by the name that they are published to.
    repliers: Map<Name, ChannelKey>,
    /// Channels that wait for the journal.
    parked: Vec<ChannelKey>,
    /// Room that queues keep on a connection while their messages are read.
    reservations: Map<QueueId, fairness::Reservation>,
    timers: BTreeSet<(u64, QueueId)>,
    /// When consumers are to be looked at that may not leave deliveries unsettled for ever.
    consumer_timers: BTreeSet<(u64, ConsumerId)>,
    /// The same of channels, for what `basic.get` took.
    channel_timers: BTreeSet<(u64, ChannelKey)>,
    /// Consumers that are to be in these timers at the end of the turn.
    unarmed: Vec<ConsumerId>,
    policies: Policies,
    sweep: policy::Sweep,
    watch: watch::Watch,
    letters: dead_letter::Letters,
    over: limit::OverLimit,
    /// The index of the last topology fact: what reveals topology waits for it.
    topology_index: u64,
    counters: Counters,
    targets: Targets,
    sessions: session::Sessions,
    ingest: ingest::Ingest,
    streams: Streams,
    /// Of the current turn.
    budget: Budget,
    links: link::Links,
    forwarded: forwarded::Forwarded,
    /// See [`Shard::set_replicated`].
    is_replicated: bool,
    /// See [`Shard::users_deleted_through`].
    users_deleted_through: u64,
    /// Durable auto-delete exchanges that have had a transient binding.
    once_bound: BTreeSet<ExchangeId>,
}

impl Shard {
    /// An empty shard, before recovery.
    pub fn new(settings: ShardSettings) -> Self {
        let content = ContentMemory::new(settings.content_bytes_max);
        let shelf = Shelf::new(settings.scratch.clone(), settings.index_bytes_max);
        Self {
            settings,
            name: Name::empty(),
            terms: VirtualHostTerms::default(),
            topology: Topology::default(),
            queues: Slots::default(),
            content,
            releases: Releases::default(),
            shelf,
            connections: Slots::default(),
            channels: Slots::default(),
            last_channel: None,
            consumers: Slots::default(),
            next_exchange: 1,
            next_queue: 1,
            next_consumer: 1,
            next_route: 0,
            route_cache: RouteCache::default(),
            settle_batch: SettleBatch::default(),
            replays: BTreeMap::new(),
            arrived: Vec::new(),
            next_replay: 1,
            pool: MessagePool::default(),
            touched: VecDeque::new(),
            grown: Vec::new(),
            strays: Vec::new(),
            repliers: Map::default(),
            parked: Vec::new(),
            reservations: Map::default(),
            timers: BTreeSet::new(),
            consumer_timers: BTreeSet::new(),
            channel_timers: BTreeSet::new(),
            unarmed: Vec::new(),
            policies: Policies::default(),
            sweep: policy::Sweep::default(),
            watch: watch::Watch::default(),
            letters: dead_letter::Letters::default(),
            over: limit::OverLimit::default(),
            topology_index: 0,
            counters: Counters::default(),
            targets: Targets::default(),
            sessions: session::Sessions::default(),
            ingest: ingest::Ingest::default(),
            streams: Streams::default(),
            budget: Budget::default(),
            links: link::Links::default(),
            forwarded: forwarded::Forwarded::default(),
            is_replicated: false,
            users_deleted_through: 0,
            once_bound: BTreeSet::new(),
        }
    }

    /// The virtual host's name; empty before the first fact.
    pub fn name(&self) -> &Name {
        &self.name
    }

    /// Carries out one command. Settles may gather until [`Shard::finish`].
    pub fn execute(
        &mut self,
        now: u64,
        command: Command,
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) {
        let mut cx = Context { now, log, effects };
        match command {
            Command::Request { channel, request } => self.request(&mut cx, channel, request),
            Command::Drained { connection, bytes } => self.drained(&mut cx, connection, bytes),
            Command::Fetched { queue, messages } => {
                self.fetched(&mut cx, queue, messages);
                self.use_reservation(&mut cx, queue);
            }
            Command::Session {
                connection,
                request,
            } => self.session_request(&mut cx, connection, request),
            Command::ConnectionOpened {
                connection,
                user,
                cancel_notify,
            } => {
                self.open_connection(connection, user, cancel_notify);
            }
            Command::ConnectionClosed { connection } => {
                self.close_connection(&mut cx, connection);
            }
            Command::ChannelOpened(key) => self.open_channel(&mut cx, key),
            Command::ChannelClosed(key) => {
                self.carry_out_behind(&mut cx, key);
                self.close_channel(&mut cx, key);
                let after = self.topology_index;
                cx.reply(key, false, after, Reply::ChannelClosed);
            }
        }
        self.settle_down(&mut cx);
    }

    /// As [`Shard::execute`] of [`Request::Publish`], for a message that lies somewhere else.
    pub fn publish_in_place(
        &mut self,
        now: u64,
        channel: ChannelKey,
        publish: &PublishRef<'_>,
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) {
        let mut cx = Context { now, log, effects };
        if let Some(place) = self.channel_place(channel)
            && (self.watch.wants_publishes()
                || !self.pass_again(&mut cx, (channel, place), publish))
        {
            self.publish_anew(&mut cx, (channel, place), publish);
        }
        self.settle_down(&mut cx);
    }

    /// What is not like the publish before it.
    #[inline(never)]
    fn publish_anew(
        &mut self,
        cx: &mut Context<'_>,
        (key, place): (ChannelKey, Place),
        publish: &PublishRef<'_>,
    ) {
        match self.channels.at(place, key) {
            None => {}
            Some(open) if open.parked.is_some() => {
                self.request(cx, key, Request::Publish(publish.to_owned()));
            }
            Some(_) => {
                if let Err(refusal) = self.publish(cx, (key, place), publish) {
                    self.refuse(cx, key, refusal, PUBLISH);
                }
            }
        }
    }

    /// Whether [`Shard::foresee`] is of use: where so many ways are taken in turn that no cache
    /// holds what is needed of them.
    pub fn has_foresight(&self) -> bool {
        self.route_cache.are_many()
    }

    /// Has the memory that publishes to come will need come from afar, for all of them at once.
    /// `keys` are exchange and routing key of each.
    pub fn foresee(&self, keys: &[(&[u8], &[u8])]) {
        let mut sum = 0;
        self.route_cache.touch(keys, |cached| {
            let queue = self.queues.at(cached.place, cached.queue);
            sum ^= queue.map_or(0, Queue::touch);
        });
        black_box(sum);
    }

    /// As [`Shard::execute`] of a [`Request::Ack`] of each delivery tag in order, but that
    /// consumers get more only when all are carried out.
    pub fn acknowledge_each(
        &mut self,
        now: u64,
        channel: ChannelKey,
        delivery_tags: &[DeliveryTag],
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) {
        let mut cx = Context { now, log, effects };
        match self.channel_mut(channel) {
            None => {}
            Some(open) if open.parked.is_some() => {
                for delivery_tag in delivery_tags {
                    let request = Request::Ack {
                        delivery_tag: *delivery_tag,
                        multiple: false,
                    };
                    self.request(&mut cx, channel, request);
                }
            }
            Some(_) => {
                let done = self.acknowledge_run(&mut cx, channel, delivery_tags);
                if let Err(refusal) = done {
                    self.refuse(&mut cx, channel, refusal, ACK);
                }
            }
        }
        self.settle_down(&mut cx);
    }

    /// Writes what gathered. The driver calls it at the end of each batch of commands.
    pub fn finish(&mut self, log: &mut dyn Log) {
        self.drop_over_limits(log);
        self.limit_qos0(log);
        self.settle_batch.write(log);
        self.releases.write(log, &self.shelf);
        self.streams.decompressed.end_turn();
        self.budget = Budget::default();
    }

    /// Whether the batch has done so much work that it should end before its next command.
    #[doc(hidden)]
    #[inline]
    pub fn is_overdrawn(&self) -> bool {
        self.budget.is_overdrawn()
    }

    fn request(&mut self, cx: &mut Context<'_>, key: ChannelKey, request: Request) {
        let Some(channel) = self.channel_mut(key) else {
            // The channel was refused; what the client sent before it knew is dropped.
            return;
        };
        if let Some(parked) = &mut channel.parked {
            if let Request::Publish(publish) = &request {
                let bytes: usize = publish.body.iter().map(bytes::Bytes::len).sum();
                parked.behind_bytes += bytes as u64;
            }
            parked.behind.push_back(request);
            return;
        }
        let method = method_of(&request);
        let before = self.watch.actor.replace(key.connection);
        if let Err(refusal) = self.decide(cx, key, request) {
            self.refuse(cx, key, refusal, method);
        }
        self.watch.actor = before;
    }

    fn decide(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        request: Request,
    ) -> Result<(), Refusal> {
        match request {
            Request::Publish(publish) => match self.channel_place(key) {
                None => Ok(()),
                Some(place) => self.publish(cx, (key, place), &publish.borrowed()),
            },
            Request::Ack {
                delivery_tag,
                multiple,
            } => self.acknowledge(cx, key, delivery_tag, multiple),
            Request::Reject {
                delivery_tag,
                multiple,
                requeue,
                method,
            } => self.reject(cx, key, delivery_tag, multiple, requeue, method),
            Request::Recover { requeue, reply } => self.recover(cx, key, requeue, reply),
            Request::Get { queue, no_ack } => self.get(cx, key, &queue, no_ack),
            Request::Consume(consume) => self.consume(cx, key, consume),
            Request::Cancel {
                consumer_tag,
                nowait,
            } => {
                self.cancel(cx, key, consumer_tag, nowait);
                Ok(())
            }
            Request::Qos {
                prefetch_size,
                prefetch_count,
                global,
            } => self.qos(cx, key, prefetch_size, prefetch_count, global),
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
            Request::QueuePurge { queue, nowait } => self.purge(cx, key, &queue, nowait),
            Request::QueueDelete {
                queue,
                if_unused,
                if_empty,
                nowait,
            } => self.delete_queue_by_name(cx, key, &queue, if_unused, if_empty, nowait),
            Request::ConfirmSelect { nowait } => self.select_confirm(cx, key, nowait),
            Request::TxSelect => self.select_transaction(cx, key),
            Request::TxCommit => self.commit_transaction(cx, key),
            Request::TxRollback => self.roll_back_transaction(cx, key),
            Request::Link(request) => self.link_request(cx, key, request),
            Request::Identify(identify) => self.identify(key, identify),
        }
    }

    /// Writes a fact, if it is durable, and applies it. Returns its index, 0 where it was not
    /// written.
    fn record(&mut self, cx: &mut Context<'_>, fact: Fact, durable: bool) -> u64 {
        retain(cx.log, &fact);
        let index = if durable {
            self.settle_batch.write(cx.log);
            cx.log.append(&fact, references(&fact))
        } else {
            0
        };
        if durable && fact.class() == menzil_model::Class::Topology {
            self.topology_index = index;
        }
        self.warn_of(&fact);
        if self.notes_events() {
            self.note_fact(&fact);
        }
        self.apply(index, fact);
        index
    }

    /// Notes that a queue may have something to do at the end of the turn.
    fn touch(&mut self, queue: QueueId) {
        if let Some(place) = self.queues.place(&queue) {
            self.touch_at(queue, place);
        }
    }

    /// As [`Shard::touch`], where its place is known.
    fn touch_at(&mut self, queue: QueueId, place: Place) {
        if self.touched.back() != Some(&(queue, place)) {
            self.touched.push_back((queue, place));
        }
    }

    /// Delivers and expires until nothing is left to do now.
    #[inline]
    fn settle_down(&mut self, cx: &mut Context<'_>) {
        self.allow_moves();
        // Mostly nothing is: a message that a consumer took as it came touches no queue.
        if !self.touched.is_empty() || !self.arrived.is_empty() || self.letters.is_behind() {
            self.note_arrivals(cx);
            self.settle_touched(cx);
        }
    }

    fn settle_touched(&mut self, cx: &mut Context<'_>) {
        loop {
            while let Some((id, place)) = self.touched.pop_front() {
                self.settle_queue(cx, id, place);
                if self.links.are_waiting() {
                    self.serve_links(cx, id);
                }
            }
            self.end_over_limit(cx);
            if !self.bury_refused(cx) && self.touched.is_empty() {
                return;
            }
        }
    }

    fn settle_queue(&mut self, cx: &mut Context<'_>, id: QueueId, place: Place) {
        self.end_delays(cx.now, id, place);
        if self.over.knows(id) && self.trim(cx, id, place) {
            self.over.forget(id);
            self.resume_parked(cx, id);
        }
        self.pump(cx, id, place);
        self.lend(cx, id, place);
        self.pump_session(cx, id, place);
        let Some(queue) = self.queues.at_mut(place, id) else {
            return self.end_stream_clients(cx, id);
        };
        if queue.stream.is_some() {
            return self.settle_stream(cx, id);
        }
        // A queue with groups keeps the entries that it is reading beside the requeued ones.
        if queue.groups.is_none() {
            queue.index.pack_returned();
        }
        queue.note_lag(cx.now);
        if id.is_store() && self.grown.last() != Some(&id) {
            self.grown.push(id);
        }
        if queue.has_deadlines() || queue.dead_letters() {
            if self.expire_now(cx, id) {
                self.pump(cx, id, place);
                self.lend(cx, id, place);
                self.pump_session(cx, id, place);
                if let Some(queue) = self.queues.at_mut(place, id) {
                    queue.note_lag(cx.now);
                }
            }
            if self.bury(cx, id, place) {
                self.resume_parked(cx, id);
                self.touch_at(id, place);
            }
            self.reset_timer(id);
        }
        self.note_content(id, place);
        if self.has_refused() {
            self.wake_refused(id);
        }
        self.arm_stopwatches();
    }

    /// Answers a request that failed and closes what the refusal says.
    fn refuse(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        refusal: Refusal,
        method: (u16, u16),
    ) {
        self.counters.refusals += 1;
        let is_link = self.is_link(key);
        if is_link && method == PUBLISH {
            return cx.send_link(
                key,
                self.topology_index,
                LinkOutput::PublishRefused(refusal),
            );
        }
        let hard = refusal.is_hard() && !is_link;
        cx.send(
            key,
            self.topology_index,
            Output::Refused { refusal, method },
        );
        if hard {
            self.drop_connection(cx, key.connection);
        } else {
            self.close_channel(cx, key);
        }
    }

    fn channel(&mut self, key: ChannelKey) -> Option<&mut Channel> {
        self.channels.get_mut(&key)
    }

    /// The channel, found by where it lay the last time if it is the same as then.
    fn channel_mut(&mut self, key: ChannelKey) -> Option<&mut Channel> {
        let place = self.channel_place(key)?;
        self.channels.at_mut(place, key)
    }

    fn channel_place(&mut self, key: ChannelKey) -> Option<Place> {
        if let Some((last, place)) = self.last_channel
            && last == key
        {
            return Some(place);
        }
        let place = self.channels.place(&key)?;
        self.last_channel = Some((key, place));
        Some(place)
    }

    fn select_confirm(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        nowait: bool,
    ) -> Result<(), Refusal> {
        let Some(channel) = self.channel(key) else {
            return Ok(());
        };
        match channel.mode {
            Mode::Transaction(_) => return Err(Refusal::ConfirmOnTransactional),
            Mode::Confirm { .. } => {}
            Mode::Plain => channel.mode = Mode::Confirm { last: 0 },
        }
        cx.reply(key, nowait, 0, Reply::ConfirmSelectOk);
        Ok(())
    }
}

/// Class and method number of `basic.publish`.
const PUBLISH: (u16, u16) = (60, 40);

/// Class and method number of `basic.ack`.
const ACK: (u16, u16) = (60, 80);

/// How many entries will need the record to read their message from it.
fn references(fact: &Fact) -> u32 {
    let mut entries = 0;
    for part in fact.parts() {
        if let Fact::Published(published) = part
            && published.entries.iter().any(|entry| entry.durable)
        {
            entries += published.entries.len();
        } else if let Fact::Retained { kept, .. } = part {
            let is_new = kept.is_some_and(|kept| kept.origin.index == 0);
            entries += usize::from(is_new);
        }
    }
    u32::try_from(entries).unwrap_or(u32::MAX)
}

/// Tells the journal of entries that need records which are there already.
fn retain(log: &mut dyn Log, fact: &Fact) {
    for part in fact.parts() {
        if let Fact::Copied { entries, .. } = part {
            entries.needs(&mut |first, count| log.retain_run(first, count));
        }
    }
}

/// Class and method number of a request, for the refusal that answers it.
fn method_of(request: &Request) -> (u16, u16) {
    use crate::api::Rejection;
    match request {
        Request::ExchangeDeclare(_) => (40, 10),
        Request::ExchangeDelete { .. } => (40, 20),
        Request::ExchangeBind(_) => (40, 30),
        Request::ExchangeUnbind(_) => (40, 40),
        Request::QueueDeclare(_) => (50, 10),
        Request::QueueBind(_) => (50, 20),
        Request::QueuePurge { .. } => (50, 30),
        Request::QueueDelete { .. } => (50, 40),
        Request::QueueUnbind(_) => (50, 50),
        Request::Qos { .. } => (60, 10),
        Request::Consume(_) => (60, 20),
        Request::Cancel { .. } => (60, 30),
        Request::Publish(_) => PUBLISH,
        Request::Get { .. } => (60, 70),
        Request::Ack { .. } => ACK,
        Request::Reject {
            method: Rejection::Reject,
            ..
        } => (60, 90),
        Request::Reject {
            method: Rejection::Nack,
            ..
        } => (60, 120),
        Request::Recover { reply: false, .. } => (60, 100),
        Request::Recover { reply: true, .. } => (60, 110),
        Request::ConfirmSelect { .. } => (85, 10),
        Request::Identify(_) => (85, 200),
        Request::TxSelect => (90, 10),
        Request::TxCommit => (90, 20),
        Request::TxRollback => (90, 30),
        Request::Link(_) => (0, 0),
    }
}
