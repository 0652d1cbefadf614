//! The queue of events for `amq.rabbitmq.event` and traces for `amq.rabbitmq.trace`.
//!
//! Any thread may add to it while holding any lock; one task publishes in order. Invariant: adding
//! never waits. What does not fit is dropped and counted.

pub mod recent;

use std::collections::VecDeque;
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::storage::commit_log::ShardCommitProgress;
use menzil_base::clock::system_ms;
use menzil_base::config::{Protocol, Settings};
use menzil_base::log::Field;
use menzil_core::{Notice, NoticeKind};
use menzil_model::{Name, Value};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The queue of events and traces that wait to be published.
pub struct Events {
    virtual_host: Option<Name>,
    queue: Mutex<EventQueue>,
    pub(crate) event_queued: Notify,
    pub events_dropped: AtomicU64,
    pub traces_dropped: AtomicU64,
}

#[derive(Default)]
struct EventQueue {
    events: VecDeque<PendingEvent>,
    bytes: usize,
}

struct PendingEvent {
    notice: Notice,
    virtual_host: Name,
    /// The shard's commit progress, and the index that must be committed before the event is
    /// published. It is `None` if the event need not wait.
    awaited_commit: Option<(ShardCommitProgress, u64)>,
}

impl PendingEvent {
    /// Whether the wait is over, because the commit has either succeeded or failed.
    fn is_due(&self) -> bool {
        self.awaited_commit
            .as_ref()
            .is_none_or(|(progress, index)| progress.commit_result(*index).is_some())
    }

    /// Whether the reported change was committed, and not lost in a change of leader.
    fn is_committed(&self) -> bool {
        self.awaited_commit
            .as_ref()
            .is_none_or(|(progress, index)| progress.committed() >= *index)
    }
}

/// The virtual host to which events are published, if one is configured.
pub fn virtual_host(settings: &Settings) -> Option<Name> {
    Name::new(settings.event_virtual_host.as_bytes()).filter(|name| !name.is_empty())
}

impl Events {
    pub(crate) fn new(settings: &Settings) -> Self {
        Self {
            virtual_host: virtual_host(settings),
            queue: Mutex::default(),
            event_queued: Notify::new(),
            events_dropped: AtomicU64::new(0),
            traces_dropped: AtomicU64::new(0),
        }
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.virtual_host.is_some()
    }

    /// Queues an event. The fields become string headers.
    pub(crate) fn raise(&self, routing_key: &str, fields: &[Field<'_>]) {
        if self.is_enabled() {
            let mut notice = Notice::event(routing_key);
            for (name, value) in fields {
                notice = notice.text(name, value.text().as_bytes());
            }
            self.enqueue_event(notice, None);
        }
    }

    /// Queues a login event. For HTTP, where every request is a login, only failures are reported.
    pub(crate) fn raise_login_event(
        &self,
        user: &Name,
        peer_address: IpAddr,
        protocol: Protocol,
        has_succeeded: bool,
    ) {
        let routing_key = match (has_succeeded, protocol) {
            (true, Protocol::Http) => return,
            (true, _) => "user.authentication.success",
            (false, _) => "user.authentication.failure",
        };
        self.raise(
            routing_key,
            &[("name", user), ("peer_host", &peer_address.to_string())],
        );
    }

    /// Queues an event or trace from a shard. An event waits until `commit_index` is committed.
    pub(crate) fn queue_from_shard(
        &self,
        vhost: &Name,
        notice: Notice,
        progress: &ShardCommitProgress,
        commit_index: u64,
    ) {
        let notice = notice.text("vhost", vhost.as_bytes());
        match notice.kind {
            NoticeKind::Event => self.enqueue_event(notice, Some((progress.clone(), commit_index))),
            NoticeKind::Trace => self.enqueue(PendingEvent {
                notice,
                virtual_host: vhost.clone(),
                awaited_commit: None,
            }),
        }
    }

    fn enqueue_event(&self, notice: Notice, awaited_commit: Option<(ShardCommitProgress, u64)>) {
        if let Some(virtual_host) = self.virtual_host.clone() {
            let notice = notice.with("timestamp_in_ms", Value::I64(system_ms().cast_signed()));
            self.enqueue(PendingEvent {
                notice,
                virtual_host,
                awaited_commit,
            });
        }
    }

    fn enqueue(&self, event: PendingEvent) {
        // Traces may fill only half of the queue, so that they cannot displace events.
        let bytes_max = match event.notice.kind {
            NoticeKind::Event => QUEUE_BYTES_MAX,
            NoticeKind::Trace => QUEUE_BYTES_MAX / 2,
        };
        let mut queue = self.queue.lock();
        if queue.bytes >= bytes_max {
            return self.count_dropped(event.notice.kind);
        }
        queue.bytes += event.notice.bytes();
        queue.events.push_back(event);
        self.event_queued.notify_one();
    }

    pub(crate) fn count_dropped(&self, kind: NoticeKind) {
        let count = match kind {
            NoticeKind::Event => &self.events_dropped,
            NoticeKind::Trace => &self.traces_dropped,
        };
        count.fetch_add(1, Ordering::Relaxed);
    }

    /// Takes the leading events and traces that are ready and go to the same virtual host. `None`
    /// if the queue is empty. The list is empty if the first event still waits for its commit.
    pub(crate) fn take_ready(&self) -> Option<(Name, Vec<Notice>)> {
        let mut queue = self.queue.lock();
        let vhost = queue.events.front()?.virtual_host.clone();
        let count = queue
            .events
            .iter()
            .take(BATCH_EVENTS_MAX)
            .take_while(|event| event.virtual_host == vhost && event.is_due())
            .count();
        let due: Vec<PendingEvent> = queue.events.drain(..count).collect();
        queue.bytes -= due.iter().map(|event| event.notice.bytes()).sum::<usize>();
        let committed = due.into_iter().filter(PendingEvent::is_committed);
        Some((vhost, committed.map(|event| event.notice).collect()))
    }
}

const QUEUE_BYTES_MAX: usize = 64 << 20;
const BATCH_EVENTS_MAX: usize = 256;
