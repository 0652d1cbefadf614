//! The way of events to `amq.rabbitmq.event` and of traces to `amq.rabbitmq.trace`.
//!
//! Who has one puts it into a mailbox, under whatever lock; one task publishes them in order.
//! Nobody ever waits for that: what does not fit is dropped and counted.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use menzil_core::{Notice, NoticeKind};
use menzil_journal::Marks;
use menzil_model::{Name, Value};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::access::Door;
use crate::clock::system_ms;
use crate::config::Settings;
use crate::driver::Node;
use crate::driver::link::Link;
use crate::driver::shard_driver::{ShardDriver, Touched};
use crate::host;
use crate::log::Field;
use crate::views::{ConnectionView, Terms};

/// See the module.
pub(crate) struct Events {
    virtual_host: Option<Name>,
    mailbox: Mutex<Mailbox>,
    posted: Notify,
    pub(crate) events_dropped: AtomicU64,
    pub(crate) traces_dropped: AtomicU64,
}

#[derive(Default)]
struct Mailbox {
    letters: VecDeque<Letter>,
    bytes: usize,
}

struct Letter {
    notice: Notice,
    virtual_host: Name,
    /// It tells of what is true only once that index is committed.
    after: Option<(Arc<Marks>, u64)>,
}

impl Letter {
    fn is_due(&self) -> bool {
        self.after
            .as_ref()
            .is_none_or(|(marks, index)| marks.committed() >= *index)
    }
}

/// Where events go, if anywhere.
pub(crate) fn virtual_host(settings: &Settings) -> Option<Name> {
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

    /// Tells of something that has happened; the fields become headers, as texts.
    pub(crate) fn raise(&self, routing_key: &str, fields: &[Field<'_>]) {
        if self.are_wanted() {
            let add = |notice: Notice, (name, value): &Field<'_>| {
                notice.text(name, value.text().as_bytes())
            };
            self.post_event(fields.iter().fold(Notice::event(routing_key), add), None);
        }
    }

    /// Tells of a login; over HTTP, where each request is one, only if it failed.
    pub(crate) fn raise_of_login(&self, user: &Name, from: IpAddr, door: Door, has_passed: bool) {
        let routing_key = match (has_passed, door) {
            (true, Door::Http) => return,
            (true, _) => "user.authentication.success",
            (false, _) => "user.authentication.failure",
        };
        self.raise(
            routing_key,
            &[("name", user), ("peer_host", &from.to_string())],
        );
    }

    /// Tells of a connection, if it was let in.
    pub(crate) fn raise_of_connection(&self, routing_key: &str, link: &Arc<Link>) {
        let wanted = self.are_wanted().then(|| Arc::clone(link));
        let Some(connection) = wanted.and_then(ConnectionView::of) else {
            return;
        };
        let notice = signed(Notice::event(routing_key), &connection)
            .text("name", connection.name().as_bytes())
            .text("protocol", connection.protocol().as_bytes())
            .text("peer_host", link.peer.ip().to_string().as_bytes())
            .with("peer_port", Value::I32(link.peer.port().into()))
            .with(
                "connected_at",
                Value::I64(connection.opened.at_ms.cast_signed()),
            );
        let notice = match &connection.opened.terms {
            Terms::Amqp(terms) => notice.with(
                "client_properties",
                Value::Table(terms.client_properties.fields()),
            ),
            Terms::Mqtt { client_id, .. } => notice.text("client_id", client_id),
        };
        self.pass_on(&connection.shard, notice, 0);
    }

    /// Takes a notice of that shard, which waits for that index if it is an event.
    pub(crate) fn pass_on(&self, shard: &ShardDriver, notice: Notice, after: u64) {
        let notice = notice.text("vhost", shard.name.as_bytes());
        match notice.kind {
            NoticeKind::Event => self.post_event(notice, Some((Arc::clone(&shard.marks), after))),
            NoticeKind::Trace => self.post(Letter {
                notice,
                virtual_host: shard.name.clone(),
                after: None,
            }),
        }
    }

    fn post_event(&self, notice: Notice, after: Option<(Arc<Marks>, u64)>) {
        if let Some(virtual_host) = self.virtual_host.clone() {
            let notice = notice.with("timestamp_in_ms", Value::I64(system_ms().cast_signed()));
            self.post(Letter {
                notice,
                virtual_host,
                after,
            });
        }
    }

    fn post(&self, letter: Letter) {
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

    fn count_dropped(&self, kind: NoticeKind) {
        let count = match kind {
            NoticeKind::Event => &self.events_dropped,
            NoticeKind::Trace => &self.traces_dropped,
        };
        count.fetch_add(1, Ordering::Relaxed);
    }

    /// The first that are due and go to one virtual host. `None` where there are none at all.
    fn take_due(&self) -> Option<(Name, Vec<Notice>)> {
        let mut mailbox = self.mailbox.lock();
        let host = mailbox.letters.front()?.virtual_host.clone();
        let first = mailbox.letters.iter().take(AT_ONCE);
        let count = first
            .take_while(|letter| letter.virtual_host == host && letter.is_due())
            .count();
        let due: Vec<_> = mailbox
            .letters
            .drain(..count)
            .map(|letter| letter.notice)
            .collect();
        mailbox.bytes -= due.iter().map(Notice::bytes).sum::<usize>();
        Some((host, due))
    }
}

/// With the node and the user of that connection.
pub(crate) fn signed(notice: Notice, connection: &ConnectionView) -> Notice {
    let user = connection.opened.user.as_bytes();
    let notice = notice
        .text("node", host::node_name().as_bytes())
        .text("user", user);
    match notice.kind {
        NoticeKind::Event => notice.text("user_who_performed_action", user),
        NoticeKind::Trace => notice,
    }
}

/// Empties the mailbox until the server stops.
pub(crate) async fn announce_loop(node: Arc<Node>) {
    let mut stopping = node.stopping.subscribe();
    let rounds = async {
        loop {
            match node.events.take_due() {
                None => node.events.posted.notified().await,
                Some((_, due)) if due.is_empty() => tokio::time::sleep(LOOK_EVERY).await,
                Some((host, due)) => {
                    announce(&node, &host, due);
                    tokio::task::yield_now().await;
                }
            }
        }
    };
    tokio::select! {
        () = rounds => {}
        _ = stopping.wait_for(|stopping| *stopping) => {}
    }
}

fn announce(node: &Node, virtual_host: &Name, notices: Vec<Notice>) {
    let shard = node.shards.get(virtual_host.as_bytes());
    let mut batch = shard.as_ref().map(|shard| shard.batch(node));
    let mut touched = Touched::new();
    for notice in notices {
        let kind = notice.kind;
        // Consumers could not end an alarm if each delivery left a copy behind.
        let has_room = kind == NoticeKind::Event || !node.alarms.is_past_watermark();
        let batch = batch.as_mut().filter(|_| has_room);
        if !batch.is_some_and(|batch| batch.announce(notice, &mut touched)) {
            node.events.count_dropped(kind);
        }
    }
    drop(batch);
    node.flush(&mut touched);
}

const MAILBOX_BYTES_MAX: usize = 64 << 20;
const AT_ONCE: usize = 256;
const LOOK_EVERY: Duration = Duration::from_millis(2);
