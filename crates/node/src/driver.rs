//! Drives the pure parts: shards behind mutexes, links to clients, and the journal's threads.
//!
//! The task of a connection reads, decides under the shard's mutex, and writes the sockets of
//! everybody that the batch had something for (ADR 0001). Tasks are woken only by
//! sockets and timers, never by messages; what waits for the disk is sent by the journal's own
//! thread once it is there.

pub(crate) mod checkpointer;
mod chunks;
mod commit;
pub mod connection_view;
mod dispatch;
pub(crate) mod fetcher;
pub mod link;
pub mod outbound;
pub(crate) mod pause;
pub mod recovery;
pub mod shard_driver;
pub(crate) mod shards;

use std::cell::RefCell;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::meters::Metrics;
use menzil_base::clock::Clock;
use menzil_base::config::Settings;
use menzil_base::tls::Tls;
use menzil_core::{Command, Log};
use menzil_journal::{Journal, OsDisk, Space};
use menzil_model::fact::PublishedRef;
use menzil_model::{Class, ConnectionId, Fact, ShardId};
use parking_lot::{Condvar, Mutex};
use tokio::sync::{Notify, watch};

use crate::alarms::{Alarm, Alarms};
use crate::backends::Backends;
use crate::events::Events;
use crate::users::Users;
use fetcher::Fetches;
use link::Link;
use shard_driver::{ShardDriver, Touched};

pub(crate) use commit::commit_loop;

/// Room in prepared segments below which publishers wait.
const LOW_ROOM_BYTES: u64 = 256 << 10;

/// Segments of dead bytes that wait for evacuation, past which publishers wait for it.
const DEBT_SEGMENTS_MAX: u64 = 8;

const LOOK_EVERY: Duration = Duration::from_millis(100);

/// Times that one flush gives credit back and sends what that brings; see ADR 0001.
const ROUNDS_MAX: u32 = 4;

/// Everything that the tasks and threads of a server share.
pub struct Node {
    pub settings: Settings,
    pub tls: Tls,
    pub(crate) backends: Backends,
    pub clock: Clock,
    /// Does what SIGTERM does.
    pub stop_asked: Notify,
    pub maintenance: crate::maintenance::Maintenance,
    /// Of AMQP clients that are refused a virtual host or an object.
    pub refusals_logged: menzil_base::rate_limit::RateLimiter,
    pub users: Arc<Users>,
    pub catalog: Arc<crate::catalog::Store>,
    pub logins: crate::access::Logins,
    pub(crate) connection_counts: crate::connection_counts::ConnectionCounts,
    pub journal: Journal<OsDisk>,
    pub(crate) pause: pause::Pause,
    pub shards: shards::Shards,
    pub(crate) fetches: Fetches,
    pub pager: Arc<crate::pager::Pager>,
    pub links: Mutex<HashMap<ConnectionId, Arc<Link>>>,
    pub connections_accepted: AtomicU64,
    pub connections_refused: AtomicU64,
    /// Publishes of MQTT clients that were not theirs to publish.
    pub mqtt_denied: AtomicU64,
    /// Bytes read and written on connections that are gone.
    pub bytes_in: AtomicU64,
    pub bytes_out: AtomicU64,
    /// Bytes of half-received messages of all connections.
    pub assembling_bytes: AtomicU64,
    /// Publishers that wait until less is on its way to the disk.
    pub(crate) held_back: Mutex<Vec<Arc<Link>>>,
    /// One was entered in that list.
    pub(crate) publisher_waits: Notify,
    /// Notified after each commit.
    pub(crate) committed: Mutex<()>,
    pub(crate) commits: Condvar,
    pub alarms: Alarms,
    pub events: Events,
    pub discards: crate::discards::Discards,
    pub(crate) subscriber_memory: crate::subscriber_memory::SubscriberMemory,
    pub metrics: Metrics,
    /// Listeners, by the names that RabbitMQ has for their protocols.
    pub listening: Mutex<Vec<(&'static str, std::net::SocketAddr)>>,
    /// True once the server stops.
    pub stopping: watch::Sender<bool>,
}

impl Node {
    /// Flushes every link of the list, and tells shards of the room that deliveries left,
    /// until nobody has anything to send.
    pub fn flush(&self, touched: &mut Touched) {
        let mut rounds = 0;
        while let Some(link) = touched.pop() {
            link.flush(self);
            if link.take_has_requests() {
                self.ask_for(&link, touched);
            }
            if !link.has_drained(self.credit_step(&link)) {
                continue;
            }
            if rounds < ROUNDS_MAX {
                rounds += 1;
                self.give_back(&link, touched);
            } else {
                // A fast reader with a long backlog would keep this thread for ever: from here
                // on its own task goes on, and lets others run in between.
                link.wake.notify_one();
            }
        }
    }

    fn credit_step(&self, link: &Link) -> u64 {
        let usual = self.settings.delivery_credit_bytes.0 / 2;
        let reduced = self.subscriber_memory.credit_step();
        let reduced = reduced.filter(|_| link.protocol != link::Protocol::Amqp);
        reduced.map_or(usual, |step| step.min(usual))
    }

    /// Gives a link's credit back to its shard once half of it was used up.
    fn give_back(&self, link: &Link, touched: &mut Touched) {
        let bytes = link.take_drained(self.credit_step(link));
        if bytes == 0 {
            return;
        }
        if let Some(shard) = link.shard() {
            let connection = link.id;
            let drained = Command::Drained { connection, bytes };
            shard.batch(self).execute(drained, touched);
        }
    }

    /// Asks a link's shard for what its outbound wants.
    fn ask_for(&self, link: &Link, touched: &mut Touched) {
        let requests = link.outbound().take_requests();
        let Some(shard) = link.shard().filter(|_| !requests.is_empty()) else {
            return;
        };
        let connection = link.id;
        let mut batch = shard.batch(self);
        for request in requests {
            let command = Command::Session {
                connection,
                request,
            };
            batch.execute(command, touched);
        }
    }

    /// Waits until the index is on disk. Not for tasks.
    pub fn wait_committed(&self, shard: &ShardDriver, index: u64) {
        self.wait_for(&shard.marks, index);
    }

    /// The same, for all that was appended to a shard so far.
    pub fn wait_appended(&self, shard: ShardId) {
        let marks = self.journal.marks(shard);
        self.wait_for(&marks, marks.appended());
    }

    fn wait_for(&self, marks: &menzil_journal::Marks, index: u64) {
        let mut committed = self.committed.lock();
        while marks.committed() < index {
            self.commits.wait_for(&mut committed, LOOK_EVERY);
        }
    }

    /// True where the publisher is to wait until the journal has caught up; it will be woken.
    pub fn hold_back(&self, link: &Arc<Link>) -> bool {
        if !self.is_journal_behind() {
            return false;
        }
        if !link.flow.held_back.swap(true, Ordering::AcqRel) {
            self.held_back.lock().push(Arc::clone(link));
            self.publisher_waits.notify_one();
        }
        // It may have caught up before the link was in the list.
        self.is_journal_behind()
    }

    /// Encoded bytes that wait for a socket, past which its connection is not read: replies
    /// that nobody reads, on top of the deliveries that credit allows.
    pub fn outbox_bytes_max(&self) -> u64 {
        self.settings.outbox_bytes_max.0 + 2 * self.settings.delivery_credit_bytes.0
    }

    /// Whether so much waits in a link's outbox, with what is being sent.
    pub fn is_over(&self, pending_bytes: usize, link: &Link) -> bool {
        let sending = link.pending_bytes.load(Ordering::Acquire);
        pending_bytes as u64 + sending > self.outbox_bytes_max()
    }

    /// True where publishers should not be read: so much waits for the disk, or the segments
    /// that are ready are nearly used up and the next is not prepared yet, or dead bytes grow
    /// faster than what lives among them can be evacuated, or paged messages wait to be written.
    pub(crate) fn is_journal_behind(&self) -> bool {
        let settings = &self.settings;
        self.journal.pending_bytes() >= settings.journal_pending_bytes_max.0
            || !self
                .journal
                .has_room(LOW_ROOM_BYTES.min(settings.segment_bytes.0 / 4))
            || self.journal.evacuation_debt_bytes() > DEBT_SEGMENTS_MAX * settings.segment_bytes.0
            || self.pager.is_behind()
    }

    /// Writes paged messages until the server stops.
    pub(crate) fn write_paged(&self) {
        let is_disk_short = || self.alarms.is_disk_raised();
        (self.pager).run(is_disk_short, || self.let_publishers_go_on());
    }

    /// Wakes the publishers that wait for the journal, if it has caught up.
    pub(crate) fn let_publishers_go_on(&self) {
        let mut waiting = self.held_back.lock();
        if waiting.is_empty() || self.is_journal_behind() {
            return;
        }
        for link in waiting.drain(..) {
            link.flow.held_back.store(false, Ordering::Release);
            link.wake.notify_one();
        }
    }

    /// Why publishers are not read, as `connection.blocked` says it.
    pub(crate) fn why_blocked(&self) -> Option<&'static str> {
        self.alarms.reason()
    }

    /// Makes every connection's task check its state again.
    pub(crate) fn wake_connections(&self) {
        for link in self.links.lock().values() {
            link.wake.notify_one();
        }
    }

    /// Connections that have opened a virtual host; a probe of the port is not one.
    pub fn clients(&self) -> usize {
        let links = self.links.lock();
        links.values().filter(|link| link.shard().is_some()).count()
    }

    /// Each connection's own task does what the stage requires.
    pub fn enter_maintenance(&self, stage: crate::maintenance::Stage) {
        self.maintenance.set(stage);
        self.wake_connections();
    }

    /// Completes when the server begins to stop.
    pub async fn stopped(&self) {
        let _ = self
            .stopping
            .subscribe()
            .wait_for(|stopping| *stopping)
            .await;
    }

    /// The output of `work`, or `None` if the server begins to stop first.
    pub async fn until_stopped<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            output = work => Some(output),
            () = self.stopped() => None,
        }
    }

    /// Sleeps. Returns false if the server begins to stop first.
    pub async fn sleep(&self, time: Duration) -> bool {
        self.until_stopped(tokio::time::sleep(time)).await.is_some()
    }

    pub fn is_disk_full(&self) -> bool {
        self.alarms.is_raised(Alarm::DiskFull)
    }
}

/// A shard's way into the journal, for one batch: the journal's backlog is locked with the
/// first append and let go at the end, or where room runs short.
pub(crate) struct ShardLog<'a> {
    journal: &'a Journal<OsDisk>,
    shard: ShardId,
    batch: RefCell<Option<menzil_journal::Batch<'a>>>,
    /// The last index of this batch that somebody may wait for; 0 is none.
    awaited: u64,
    /// The caller has reserved the disk space for what it declares.
    is_reserved: bool,
}

impl<'a> ShardLog<'a> {
    pub(crate) fn new(journal: &'a Journal<OsDisk>, shard: ShardId) -> Self {
        Self {
            journal,
            shard,
            batch: RefCell::new(None),
            awaited: 0,
            is_reserved: false,
        }
    }

    fn batch(&mut self) -> &mut menzil_journal::Batch<'a> {
        self.batch
            .get_mut()
            .get_or_insert_with(|| self.journal.batch())
    }
}

/// More than envelope, entries and headers of a record take.
const RECORD_OVERHEAD_BYTES: u64 = 4096;

/// What a checkpoint says of an object beside what was asked for, about.
const OBJECT_BYTES: u64 = 128;

impl Log for ShardLog<'_> {
    fn append(&mut self, fact: &Fact, references: u32) -> u64 {
        let shard = self.shard;
        let encode = |bytes: &mut Vec<u8>| fact.encode(bytes);
        let position = self.batch().append(shard, fact.class(), references, encode);
        self.awaited = position.index;
        position.index
    }

    fn append_published(&mut self, published: &PublishedRef<'_>, references: u32) -> u64 {
        let shard = self.shard;
        let encode = |bytes: &mut Vec<u8>| published.encode(bytes);
        let position = self
            .batch()
            .append(shard, Class::Message, references, encode);
        self.awaited = position.index;
        position.index
    }

    fn append_lazy(&mut self, fact: &Fact) -> u64 {
        let shard = self.shard;
        let encode = |bytes: &mut Vec<u8>| fact.encode(bytes);
        self.batch().append_lazy(shard, fact.class(), encode).index
    }

    fn release(&mut self, index: u64, count: u32) {
        let shard = self.shard;
        self.batch().release(shard, index, count);
    }

    fn release_run(&mut self, first: u64, count: u64) {
        let shard = self.shard;
        self.batch().release_run(shard, first, count);
    }

    fn retain_run(&mut self, first: u64, count: u64) {
        let shard = self.shard;
        self.batch().retain_run(shard, first, count);
    }

    /// Room is counted, and made where there is too little: nobody holds back what the shard
    /// moves itself, and that the disk is full shows only when a segment is prepared.
    fn has_room(&self, bytes: u64) -> bool {
        let bytes = bytes.saturating_add(RECORD_OVERHEAD_BYTES);
        let mut batch = self.batch.borrow_mut();
        let uncounted = batch.as_ref().map_or(0, menzil_journal::Batch::bytes);
        let space = self.journal.space();
        if space == Space::Ample && self.journal.fits(bytes.saturating_add(uncounted)) {
            return true;
        }
        // The journal counts a batch when it ends, and whoever prepares may need its lock.
        *batch = None;
        match space {
            Space::Ample => self.journal.make_room(bytes),
            Space::Full => self.journal.has_room(bytes),
        }
    }

    fn has_room_for_record(&self, bytes: u64) -> bool {
        if !self.has_room(bytes) {
            return false;
        }
        if self.journal.is_longer_than_segment(bytes) {
            self.batch.take();
        }
        self.journal.make_room_for_record(self.shard, bytes)
    }

    fn may_grow(&self, bytes: u64) -> bool {
        if self.is_reserved {
            return true;
        }
        if !self.has_room(bytes) {
            return false;
        }
        let bytes = bytes + OBJECT_BYTES;
        self.journal.admit_checkpoint_bytes(bytes) || {
            self.batch.take();
            self.journal.grow_checkpoint_reserve(bytes)
        }
    }
}
