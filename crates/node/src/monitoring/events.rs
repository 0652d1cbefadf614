//! The queue of events for `amq.rabbitmq.event` and traces for `amq.rabbitmq.trace`.
//!
//! Any thread may add to it while holding any lock; one task publishes in order. Invariant: adding
//! never waits. What does not fit is dropped and counted.

#[doc(hidden)]
pub mod recent;

use std::collections::VecDeque;
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::storage::commit_log::CommitMarks;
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
    mailbox: Mutex<Mailbox>,
    pub(crate) posted: Notify,
    pub events_dropped: AtomicU64,
    pub traces_dropped: AtomicU64,
}

#[derive(Default)]
struct Mailbox {
    letters: VecDeque<PendingEvent>,
    bytes: usize,
}

struct PendingEvent {
    notice: Notice,
    virtual_host: Name,
    /// The commit that must complete before the event is published.
    after: Option<(CommitMarks, u64)>,
}

impl PendingEvent {
    fn is_due(&self) -> bool {
        self.after
            .as_ref()
            .is_none_or(|(marks, index)| marks.outcome(*index).is_some())
    }

    /// Whether the reported change was committed, and not lost in a change of leader.
    fn is_committed(&self) -> bool {
        self.after
            .as_ref()
            .is_none_or(|(marks, index)| marks.committed() >= *index)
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
            mailbox: Mutex::default(),
            posted: Notify::new(),
            events_dropped: AtomicU64::new(0),
            traces_dropped: AtomicU64::new(0),
        }
    }

    pub(crate) fn are_wanted(&self) -> bool {
        self.virtual_host.is_some()
    }

    /// Queues an event. The fields become string headers.
    pub(crate) fn raise(&self, routing_key: &str, fields: &[Field<'_>]) {
        if self.are_wanted() {
            let add = |notice: Notice, (name, value): &Field<'_>| {
                notice.text(name, value.text().as_bytes())
            };
            self.post_event(fields.iter().fold(Notice::event(routing_key), add), None);
        }
    }

    /// Queues a login event. For HTTP, where every request is a login, only failures are reported.
    pub(crate) fn raise_login_event(
        &self,
        user: &Name,
        from: IpAddr,
        protocol: Protocol,
        has_passed: bool,
    ) {
        let routing_key = match (has_passed, protocol) {
            (true, Protocol::Http) => return,
            (true, _) => "user.authentication.success",
            (false, _) => "user.authentication.failure",
        };
        self.raise(
            routing_key,
            &[("name", user), ("peer_host", &from.to_string())],
        );
    }

    /// Queues an event or trace from a shard. An event waits until `after` is committed.
    pub(crate) fn queue_from_shard(
        &self,
        vhost: &Name,
        notice: Notice,
        marks: &CommitMarks,
        after: u64,
    ) {
        let notice = notice.text("vhost", vhost.as_bytes());
        match notice.kind {
            NoticeKind::Event => self.post_event(notice, Some((marks.clone(), after))),
            NoticeKind::Trace => self.post(PendingEvent {
                notice,
                virtual_host: vhost.clone(),
                after: None,
            }),
        }
    }

    fn post_event(&self, notice: Notice, after: Option<(CommitMarks, u64)>) {
        if let Some(virtual_host) = self.virtual_host.clone() {
            let notice = notice.with("timestamp_in_ms", Value::I64(system_ms().cast_signed()));
            self.post(PendingEvent {
                notice,
                virtual_host,
                after,
            });
        }
    }

    fn post(&self, letter: PendingEvent) {
        // Traces leave room for events.
        let bytes_max = match letter.notice.kind {
            NoticeKind::Event => MAILBOX_BYTES_MAX,
            NoticeKind::Trace => MAILBOX_BYTES_MAX / 2,
        };
        let mut mailbox = self.mailbox.lock();
        if mailbox.bytes >= bytes_max {
            return self.count_dropped(letter.notice.kind);
        }
        mailbox.bytes += letter.notice.bytes();
        mailbox.letters.push_back(letter);
        self.posted.notify_one();
    }

    pub(crate) fn count_dropped(&self, kind: NoticeKind) {
        let count = match kind {
            NoticeKind::Event => &self.events_dropped,
            NoticeKind::Trace => &self.traces_dropped,
        };
        count.fetch_add(1, Ordering::Relaxed);
    }

    /// Takes the leading events and traces that are ready and go to the same virtual host. `None`
    /// if the queue is empty.
    pub(crate) fn take_due(&self) -> Option<(Name, Vec<Notice>)> {
        let mut mailbox = self.mailbox.lock();
        let host = mailbox.letters.front()?.virtual_host.clone();
        let first = mailbox.letters.iter().take(AT_ONCE);
        let count = first
            .take_while(|letter| letter.virtual_host == host && letter.is_due())
            .count();
        let due: Vec<PendingEvent> = mailbox.letters.drain(..count).collect();
        mailbox.bytes -= due.iter().map(|one| one.notice.bytes()).sum::<usize>();
        let due = due.into_iter().filter(PendingEvent::is_committed);
        Some((host, due.map(|letter| letter.notice).collect()))
    }
}

const MAILBOX_BYTES_MAX: usize = 64 << 20;
const AT_ONCE: usize = 256;
