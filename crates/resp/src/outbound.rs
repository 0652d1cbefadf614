//! The sending half of a Redis connection, which encodes replies and published messages.
//!
//! Each Redis channel maps to an MQTT topic. The connection receives its messages through an MQTT
//! *session* in the *core*, the broker's state machine. The core's outputs are called *effects*,
//! and its types call the delivery of a message to a session a *copy*.
//!
//! Output is sent in the order in which it was produced. Each item has a journal index, `after`,
//! and waits until the journal has committed that index. There is one exception to the order: the
//! reply to `EXEC` is an array of replies, and messages are deferred until the array is complete.
//!
//! The core limits the bytes that it delivers to a connection. Each delivery uses some of this
//! *credit*, which the connection returns when it has sent or dropped the message.
//!
//! This type also tracks the subscriptions, so that it sends a message only between the
//! confirmations of `SUBSCRIBE` and `UNSUBSCRIBE`.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use menzil_core::{
    Body, CopyContent, Effect, Glob, Outbox, OwnedTopicDelivery, SendBuffer, SessionOutput,
    TopicDelivery, TopicRights, Verdict,
};
use menzil_model::ConnectionId;
use menzil_model::mqtt::topic_to_channel;

use crate::reply::{Reply, Version, begin_message};
use crate::request::Argument;
use crate::subscriptions::{Kind, Subscription, Subscriptions};

/// The sending half of one connection.
#[derive(Debug, Default)]
pub struct Outbound {
    /// The protocol version. A change does not affect output that is already waiting.
    pub version: Version,
    /// The user's topic permissions, if any. Messages that the user may not read are dropped.
    pub rights: Option<Arc<TopicRights>>,
    /// The subscriber count with which the next `PUBLISH` is answered if the core accepts it.
    pub subscribers: u64,
    subscriptions: Subscriptions,
    /// The encoded output that is ready for the socket.
    outbox: Outbox,
    /// The highest journal index that is known to be committed.
    committed: u64,
    /// Pending output, each item with the journal index that it depends on.
    waiting: VecDeque<(u64, Waiting)>,
    waiting_reply_bytes: usize,
    /// The number of replies that the array of `EXEC` still lacks.
    exec_replies_missing: usize,
    /// The messages that move to `waiting` when the reply to `EXEC` is complete.
    deferred_messages: Vec<(u64, Waiting)>,
    /// The flow-control credit of messages that were dropped instead of sent.
    credit_to_return: u64,
    /// Whether the session has ended, after which all new output is dropped.
    is_closed: bool,
}

#[derive(Debug)]
enum Waiting {
    Reply(Vec<u8>),
    Message(OwnedTopicDelivery, Recipient),
}

/// The protocol version and the subscriptions at the time that a message arrived. They may change
/// before the message is encoded.
#[derive(Debug)]
struct Recipient {
    version: Version,
    /// Whether the client was subscribed to the message's channel by name.
    has_channel: bool,
    patterns: Arc<[Arc<Glob>]>,
}

impl Outbound {
    /// The current subscriptions.
    pub fn subscriptions(&self) -> &Subscriptions {
        &self.subscriptions
    }

    /// Whether the connection is in the subscribed mode of RESP2. In that mode, only a few commands
    /// are allowed.
    pub fn is_restricted(&self) -> bool {
        self.version == Version::Resp2 && self.subscriptions.count() > 0
    }

    /// Sends a reply, after all earlier ones.
    pub fn reply(&mut self, reply: Reply<'_>) {
        self.reply_after(NO_COMMIT_NEEDED, reply);
    }

    /// Makes the next `count` replies one array, with no message between them.
    pub fn begin_array(&mut self, count: usize) {
        self.reply(Reply::ArrayHeader(count));
        self.exec_replies_missing = count;
    }

    /// Adds a subscription and confirms it.
    pub fn subscribe(&mut self, subscription: &Subscription) {
        self.subscriptions.insert(subscription);
        match subscription {
            Subscription::Channel(topic) => {
                self.confirm_subscription_change(
                    b"subscribe",
                    Reply::Bulk(&topic_to_channel(topic)),
                );
            }
            Subscription::Pattern(glob) => {
                self.confirm_subscription_change(b"psubscribe", Reply::Bulk(glob.text()));
            }
        }
    }

    /// Ends the named subscriptions, or all subscriptions of `kind` if `names` is empty, and
    /// confirms each removal. Returns the topic filters that the session no longer needs.
    pub fn unsubscribe(&mut self, kind: Kind, names: &[Argument<'_>]) -> Vec<Bytes> {
        let command: &[u8] = match kind {
            Kind::Channel => b"unsubscribe",
            Kind::Pattern => b"punsubscribe",
        };
        let names = match names {
            [] => self.subscriptions.names(kind),
            _ => names.iter().map(|name| name.to_vec().into()).collect(),
        };
        if names.is_empty() {
            // Redis replies once, with a null name, even if there was no subscription to end.
            self.confirm_subscription_change(command, Reply::Null);
        }
        let mut filters = Vec::new();
        for name in names {
            filters.extend(self.subscriptions.remove(kind, &name));
            self.confirm_subscription_change(command, Reply::Bulk(&name));
        }
        filters
    }

    /// Switches to RESP2, removes all subscriptions, and returns their topic filters.
    pub fn reset(&mut self) -> Vec<Bytes> {
        self.version = Version::Resp2;
        let old = std::mem::take(&mut self.subscriptions);
        let mut filters: Vec<_> = old.channels.iter().cloned().collect();
        filters.extend(old.patterns().iter().map(|glob| glob.filter().clone()));
        filters
    }

    /// Handles an effect addressed to this connection.
    pub fn handle(&mut self, effect: Effect) {
        let Effect::Session { to, after, output } = effect else {
            return;
        };
        match output {
            SessionOutput::Copy(copy) => self.deliver_copy(&copy.borrowed(to, after)),
            SessionOutput::Published { verdict, .. } => {
                let reply = match verdict {
                    Verdict::Accepted | Verdict::NoMatch => Reply::Integer(self.subscribers),
                    Verdict::Full => Reply::Error(REFUSED),
                };
                self.reply_after(after, reply);
            }
            // The core ignores publishes after the session has ended, so they get no reply. All
            // further output is dropped, because otherwise the client would match replies to the
            // wrong commands.
            SessionOutput::Ended(_) => self.is_closed = true,
            SessionOutput::Opened { .. }
            | SessionOutput::Release { .. }
            | SessionOutput::Completed { .. }
            | SessionOutput::RetainedMark(_)
            | SessionOutput::Subscribed { .. }
            | SessionOutput::Unsubscribed { .. } => {}
        }
    }

    /// Sends or buffers a message of the session. Such messages have QoS 0.
    pub fn deliver_copy(&mut self, copy: &TopicDelivery<'_>) {
        let topic = copy.notes().topic;
        if self.is_closed || !self.may_read(topic) {
            self.credit_to_return += copy.credit_bytes();
            return;
        }
        let recipient = Recipient {
            version: self.version,
            has_channel: self.subscriptions.channels.contains(topic),
            patterns: Arc::clone(self.subscriptions.patterns()),
        };
        if self.exec_replies_missing > 0 {
            let message = Waiting::Message(copy.to_owned(), recipient);
            self.deferred_messages.push((copy.after, message));
        } else if self.waiting.is_empty() && self.can_encode_now(copy.after) {
            self.write_message(copy, &recipient);
        } else {
            let message = Waiting::Message(copy.to_owned(), recipient);
            self.waiting.push_back((copy.after, message));
        }
    }

    /// Records that the journal has committed up to `index`.
    pub fn committed(&mut self, index: u64) {
        self.committed = self.committed.max(index);
    }

    /// Drops the waiting output. Call this when nothing more will be committed.
    pub fn discard_waiting(&mut self) {
        self.waiting.clear();
        self.deferred_messages.clear();
        self.waiting_reply_bytes = 0;
        self.exec_replies_missing = 0;
    }

    /// Encodes the output that is ready. Call this before [`Outbound::hand_over`].
    pub fn flush(&mut self) {
        while let Some((after, _)) = self.waiting.front()
            && self.can_encode_now(*after)
        {
            match self.waiting.pop_front() {
                Some((_, Waiting::Reply(bytes))) => {
                    self.waiting_reply_bytes -= bytes.len();
                    self.outbox.share(bytes.into());
                }
                Some((after, Waiting::Message(copy, recipient))) => {
                    // The connection ID is a placeholder, which `write_message` does not read.
                    self.write_message(&copy.borrowed(ConnectionId(0), after), &recipient);
                }
                None => {}
            }
        }
    }

    /// The journal index that the oldest waiting output needs.
    pub fn waits_for(&self) -> Option<u64> {
        let (after, _) = self.waiting.front()?;
        (*after > self.committed).then_some(*after)
    }

    /// Moves the encoded output to the socket's buffer `sending`, if that buffer is empty.
    pub fn hand_over(&mut self, sending: &mut SendBuffer) {
        sending.take_over(&mut self.outbox);
    }

    /// Takes the flow-control credit of messages that were dropped instead of sent.
    pub fn take_credit(&mut self) -> u64 {
        std::mem::take(&mut self.credit_to_return)
    }

    /// Bytes that are encoded and not handed over, including replies that wait for a commit.
    pub fn pending_bytes(&self) -> usize {
        self.outbox.pending_bytes() + self.waiting_reply_bytes
    }

    /// Frees the buffers of an idle connection.
    pub fn rest(&mut self) {
        self.outbox.shrink();
        self.waiting.shrink_to_fit();
    }

    fn may_read(&self, topic: &[u8]) -> bool {
        self.rights
            .as_ref()
            .is_none_or(|rights| rights.may_read(topic))
    }

    fn can_encode_now(&self, after: u64) -> bool {
        after <= self.committed && self.outbox.pending_bytes() < ENCODED_BYTES_MAX
    }

    /// Confirms a change to a subscription, with the number of subscriptions that remain.
    fn confirm_subscription_change(&mut self, command: &[u8], name: Reply<'_>) {
        let count = Reply::Integer(self.subscriptions.count() as u64);
        self.reply(Reply::Push(&[Reply::Bulk(command), name, count]));
    }

    fn reply_after(&mut self, after: u64, reply: Reply<'_>) {
        if self.is_closed {
            return;
        }
        let version = self.version;
        if self.waiting.is_empty() && after <= self.committed {
            self.outbox.write(|out| reply.encode(version, out));
        } else {
            let mut bytes = Vec::new();
            reply.encode(version, &mut bytes);
            self.waiting_reply_bytes += bytes.len();
            self.waiting.push_back((after, Waiting::Reply(bytes)));
        }
        if self.exec_replies_missing > 0 {
            self.exec_replies_missing -= 1;
            if self.exec_replies_missing == 0 {
                self.waiting
                    .extend(std::mem::take(&mut self.deferred_messages));
            }
        }
    }

    /// Writes one `message` for the channel, and one `pmessage` for each matching pattern.
    fn write_message(&mut self, copy: &TopicDelivery<'_>, recipient: &Recipient) {
        let channel = topic_to_channel(copy.notes().topic);
        let start = self.outbox.end();
        // The payload is copied only if a subscription matches, and at most once.
        let mut payload = None;
        if recipient.has_channel {
            let parts = payload.get_or_insert_with(|| payload_of(copy));
            self.write_push(recipient.version, &[b"message", &channel], parts);
        }
        for glob in recipient.patterns.iter() {
            if glob.matches(&channel) {
                let parts = payload.get_or_insert_with(|| payload_of(copy));
                self.write_push(
                    recipient.version,
                    &[b"pmessage", glob.text(), &channel],
                    parts,
                );
            }
        }

        // The flow-control credit is returned at once if no subscription matched, and otherwise
        // when the bytes have been sent.
        if self.outbox.end() == start {
            self.credit_to_return += copy.credit_bytes();
        } else {
            self.outbox.mark(start, copy.credit_bytes());
        }
    }

    /// Writes a push that consists of `words` and the payload.
    fn write_push(&mut self, version: Version, words: &[&[u8]], payload: &[Bytes]) {
        let payload_bytes = payload.iter().map(|part| part.len() as u64).sum();
        self.outbox
            .write(|out| begin_message(version, words, payload_bytes, out));
        for part in payload {
            self.outbox.share(part.clone());
        }
        self.outbox.write(|out| out.extend_from_slice(b"\r\n"));
    }
}

fn payload_of(copy: &TopicDelivery<'_>) -> Vec<Bytes> {
    match copy.content {
        CopyContent::Stored(message) => message.body_parts().collect(),
        // A *passing* message comes straight from its publisher, without being stored.
        CopyContent::Passing { publish, .. } => match publish.payload {
            Body::Whole(body) => vec![Bytes::copy_from_slice(body)],
            Body::Parts(parts) => parts.to_vec(),
        },
    }
}

/// The `after` index of output that does not depend on the journal. Real indexes start at 1.
const NO_COMMIT_NEEDED: u64 = 0;
/// Encoding pauses while this much output is pending. Credit alone does not limit the output,
/// because a message takes its credit once but is encoded once for each matching pattern.
const ENCODED_BYTES_MAX: usize = 256 << 10;
const REFUSED: &str = "ERR message refused: a queue, a collection's backlog or the disk is full";
