//! What a shard knows of one open channel.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use menzil_model::{DeliveryTag, Message, Name, QueueId};

use super::consumer::ConsumerId;
use super::deliveries::{Deliveries, Delivery};
use super::get_timeouts::GetTimeouts;
use super::ids::Announced;
use crate::api::Request;
use crate::memory::Place;
use crate::mqtt::SessionTarget;
use crate::routing::Route;
use crate::statistics::{Consumed, Manners, Publishes};

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Channel {
    pub(crate) consumers: BTreeMap<Name, ConsumerId>,
    pub(crate) deliveries: Deliveries,
    /// The last delivery tag given out.
    pub(crate) last_tag: u64,
    /// Prefetch of new consumers, and the least that a running one has; 0 is without limit.
    pub(crate) prefetch_next: u64,
    /// Prefetch of the whole channel; 0 is without limit.
    pub(crate) prefetch_channel: u64,
    /// Deliveries to consumers that are out; `basic.get` does not count.
    pub(crate) consumed_unsettled: u64,
    /// Queues that each hold one place of the channel's prefetch while a message is read.
    pub(crate) reserved: Vec<QueueId>,
    pub(crate) mode: Mode,
    /// `Some` if it is an AMQP 1.0 link.
    pub(crate) link: Option<Box<Link>>,
    /// `Some` once it has sent [`Request::Identify`].
    pub(crate) announced: Option<Box<Announced>>,
    /// It has had the consumer of a shovel or a federation link. Its end is no failed delivery.
    pub(crate) forwards: bool,
    /// It has had a consumer of a stream.
    pub(crate) reads_streams: bool,
    /// What an empty queue name means.
    pub(crate) last_queue: Option<Name>,
    /// The way that the last publish took; most publishers repeat it.
    pub(crate) route: Option<Box<Route>>,
    /// Its consumer of direct replies.
    pub(crate) replies: Option<Box<Replies>>,
    /// How long what `basic.get` took is out, where that has a limit.
    pub(crate) get_timeouts: Option<Box<GetTimeouts>>,
    /// A request that waits for the journal.
    pub(crate) parked: Option<Parked>,
    pub(crate) publishes: Publishes,
    pub(crate) manners: Manners,
    /// Deliveries that its client acknowledged.
    pub(crate) acknowledged: u64,
}

/// What a channel has in addition as an AMQP 1.0 link.
#[derive(Debug, Default)]
pub(crate) struct Link {
    /// The last delivery tag that its credit covers.
    pub(crate) tag_max: u64,
    /// The queue that it is attached to.
    pub(crate) queue: Option<(QueueId, Name)>,
    pub(crate) is_temporary: bool,
    /// See [`crate::LinkRequest::Release`].
    pub(crate) releases: bool,
    /// A request for credit that is not answered yet.
    pub(crate) drains: bool,
    pub(crate) echoes: bool,
    /// Whether it was last told that it is the single active consumer.
    pub(crate) is_active: Option<bool>,
}

/// A consumer of direct replies.
#[derive(Debug)]
pub(crate) struct Replies {
    pub(crate) consumer_tag: Name,
    /// What replies are published to.
    pub(crate) name: Name,
}

/// How publishes and acknowledgements are answered.
#[derive(Debug, Default)]
pub(crate) enum Mode {
    /// Not at all.
    #[default]
    Plain,
    /// Each publish with a confirm; the last sequence given out.
    Confirm { last: u64 },
    /// Together, at commit.
    Transaction(Transaction),
}

/// What a transaction holds back.
#[derive(Debug, Default)]
pub(crate) struct Transaction {
    pub(crate) publishes: Vec<HeldPublish>,
    pub(crate) settles: Vec<HeldSettle>,
    /// Bytes of the held messages.
    pub(crate) bytes: u64,
}

/// A routed publish of a transaction.
#[derive(Debug)]
pub(crate) struct HeldPublish {
    pub(crate) message: Arc<Message>,
    pub(crate) persistent: bool,
    pub(crate) ttl: Option<u64>,
    pub(crate) priority: u8,
    /// How long it is to wait in the stores of delays that are among the targets.
    pub(crate) delay: u64,
    pub(crate) targets: Vec<QueueId>,
    /// Sessions that get it, of MQTT.
    pub(crate) sessions: Vec<SessionTarget>,
    /// Queues of groups of sessions that get it.
    pub(crate) groups: Vec<(QueueId, Place)>,
    /// It is retained as the last of its topic where these say so.
    pub(crate) retain: bool,
    /// Those who wait for it as a reply.
    pub(crate) replies: Vec<Name>,
    /// Return it at commit.
    pub(crate) unroutable: bool,
    /// The broker moves it, and it is no duplicate of what it was before.
    pub(crate) is_moved: bool,
}

impl HeldPublish {
    pub(crate) fn is_for_nobody(&self) -> bool {
        self.targets.is_empty() && self.sessions.is_empty() && self.groups.is_empty()
    }
}

/// An acknowledgement or rejection of a transaction.
#[derive(Debug)]
pub(crate) struct HeldSettle {
    pub(crate) delivery: Delivery,
    pub(crate) verdict: Verdict,
}

/// What a consumer says of a delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Verdict {
    /// Done.
    Acknowledge,
    /// Dropped.
    Reject,
    /// Back to its place.
    Requeue,
    /// Back to its place, and a failure.
    Fail,
}

/// What a parked channel waits for.
#[derive(Debug)]
pub(crate) enum Waiting {
    /// The message of a `basic.get`.
    Get { queue: QueueId, no_ack: bool },
    /// The replay of that number.
    Replay(u64),
}

/// A request under way, and the requests of the channel that came after it.
#[derive(Debug)]
pub(crate) struct Parked {
    pub(crate) waiting: Waiting,
    pub(crate) behind: VecDeque<Request>,
    /// Bytes of the publishes among them.
    pub(crate) behind_bytes: u64,
}

impl Channel {
    /// Deliveries and acknowledgements by kind.
    pub(crate) fn consumed(&self) -> Consumed {
        Consumed {
            ack: self.acknowledged,
            ..self.manners.consumed(self.last_tag, 0)
        }
    }

    /// Gives out the next delivery tag (AMQP 0-9-1 §1.8.3.13: from 1, per channel).
    pub(crate) fn next_tag(&mut self) -> DeliveryTag {
        self.last_tag += 1;
        DeliveryTag(self.last_tag)
    }

    /// Whether the channel-wide prefetch has room for one more.
    pub(crate) fn has_room(&self) -> bool {
        self.room() > 0
    }

    /// How many more deliveries the channel-wide prefetch, or the credit of a link, allows.
    #[inline]
    pub(crate) fn room(&self) -> u64 {
        match self.prefetch_channel {
            0 => (self.link.as_ref())
                .map_or(u64::MAX, |link| link.tag_max.saturating_sub(self.last_tag)),
            limit => limit.saturating_sub(self.consumed_unsettled + self.reserved.len() as u64),
        }
    }
}
