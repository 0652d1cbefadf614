//! A simulated client's AMQP channel, from `channel.open` to its close. It checks that every
//! request and publish gets exactly one answer, even if the leader changes. The relay is the part
//! of the broker that holds the connection meanwhile, and the ledger records what clients know
//! about each message.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use menzil_amqp::frame::{METHOD, write_frame};
use menzil_amqp::methods::{BasicGet, ChannelClose, ChannelCloseOk, Method, TxCommit, TxRollback};
use menzil_cluster::GroupId;

use super::application::Content;
use super::requests::{Request, method_frame};
use super::roles::{Role, Style};
use crate::body::MessageNumber;
use crate::cluster::resume::ledger::{Holder, PublishOutcome, Queue, Route};
use crate::cluster::world::Env;
use crate::cluster::{CheckResult, ensure};

pub(super) struct Channel {
    /// The channel's identifier in the ledger. Unlike `number`, it is never reused.
    pub(super) id: u64,
    pub(super) group: GroupId,
    pub(super) number: u16,
    pub(super) role: Role,
    pub(super) style: Style,
    /// Whether the channel sends requests and publishes behind an unanswered request.
    pub(super) uses_pipelining: bool,
    /// Whether the channel was opened after the faults ended, and so consumes quickly.
    pub(super) opened_after_faults: bool,
    /// Frames that are not written yet.
    pub(super) frames: VecDeque<Vec<u8>>,
    /// The requests that are planned but not sent yet.
    pub(super) planned_requests: VecDeque<Request>,
    /// The requests that await a reply, oldest first.
    pub(super) pending_requests: VecDeque<Request>,
    /// The sequence number of the last publish in confirm mode.
    pub(super) sequence: u64,
    pub(super) unconfirmed: BTreeMap<u64, MessageNumber>,
    /// The messages published without confirms since the last request or commit.
    pub(super) published: Vec<MessageNumber>,
    /// The messages acknowledged in the open transaction.
    pub(super) acknowledged: Vec<MessageNumber>,
    last_tag: u64,
    pub(super) prefetch: u16,
    /// Deliveries up to this tag do not count against the prefetch count, because they preceded a
    /// leader's crash or the cancellation of the consumer.
    last_uncounted_tag: u64,
    pub(super) unsettled: VecDeque<(u64, MessageNumber)>,

    /// The transient messages that the channel has sent to itself. It must receive them unless a
    /// leader crashes.
    pub(super) expected_messages: BTreeSet<MessageNumber>,
    /// Direct reply-to addresses that are due a reply.
    pub(super) reply_to: Vec<Vec<u8>>,
    /// The number of leader crashes since the channel was opened.
    crashes: u64,
    pub(super) has_sent_close: bool,
    is_closed_by_broker: bool,
    /// Whether the closing handshake is complete.
    pub(super) is_closed: bool,
}

#[derive(Clone, Copy)]
enum Confirm {
    Ack,
    Nack,
}

impl Channel {
    pub(super) fn new(group: GroupId, number: u16, role: Role, env: &mut Env) -> Self {
        let mut channel = Self {
            id: env.ledger.new_id(),
            group,
            number,
            role,
            style: Style::random(role, env),
            uses_pipelining: role != Role::Echo && env.prng.one_in(3),
            opened_after_faults: env.is_recovering,
            frames: VecDeque::new(),
            planned_requests: VecDeque::new(),
            pending_requests: VecDeque::new(),
            sequence: 0,
            unconfirmed: BTreeMap::new(),
            published: Vec::new(),
            acknowledged: Vec::new(),
            last_tag: 0,
            prefetch: 0,
            last_uncounted_tag: 0,
            unsettled: VecDeque::new(),
            expected_messages: BTreeSet::new(),
            reply_to: Vec::new(),
            crashes: 0,
            has_sent_close: false,
            is_closed_by_broker: false,
            is_closed: false,
        };
        channel.queue_setup_requests(env);
        channel
    }

    pub(super) fn is_closing(&self) -> bool {
        self.has_sent_close || self.is_closed_by_broker
    }

    pub(super) fn send(&mut self, mut request: Request) {
        let mut frame = Vec::new();
        write_frame(&mut frame, METHOD, self.number, |out| {
            out.append(&mut request.payload);
        });
        self.frames.push_back(frame);
        self.has_sent_close |= request.id == ChannelClose::ID;
        if request.has_reply {
            if self.role == Role::Plain {
                request.stored_messages = std::mem::take(&mut self.published);
            }
            self.pending_requests.push_back(request);
        }
    }

    /// Records a leader's crash, once the client has read all the output that preceded it.
    pub(super) fn on_leader_crash(&mut self) {
        self.crashes += 1;
        self.last_uncounted_tag = self.last_tag;
        self.expected_messages.clear();
    }

    /// Handles a method from the broker. `is_reopened` is set if the client has already sent the
    /// next `channel.open` for this channel number.
    pub(super) fn receive(
        &mut self,
        method: Method<'_>,
        content: Option<Content>,
        is_reopened: bool,
        env: &mut Env,
    ) -> CheckResult {
        match (method, content) {
            (Method::BasicDeliver(fields), Some(content)) => {
                self.on_delivery(fields.delivery_tag, fields.redelivered, content, env)
            }
            (Method::BasicGetOk(fields), Some(content)) => {
                self.on_delivery(fields.delivery_tag, fields.redelivered, content, env)?;
                self.on_reply(&method, env)
            }
            (Method::BasicReturn(_), Some(content)) => self.on_return(content.number, env),
            (Method::BasicAck(fields), _) => {
                self.on_confirm(fields.delivery_tag, fields.multiple, Confirm::Ack, env)
            }
            (Method::BasicNack(fields), _) => {
                self.on_confirm(fields.delivery_tag, fields.multiple, Confirm::Nack, env)
            }
            // An ordered queue cancels a consumer that keeps deliveries from before a crash too long.
            (Method::BasicCancel(_), _) if self.role.queue().is_ordered() && self.crashes > 0 => {
                Ok(())
            }
            // The old leader may have executed the client's `channel.close`, and so deleted an
            // auto-delete queue. The new leader then cannot restore the consumer, and cancels it.
            (Method::BasicCancel(_), _) => {
                ensure(self.has_sent_close, || "a consumer is cancelled".into())
            }
            (Method::ChannelClose(close), _) => {
                self.check_close_reason(&String::from_utf8_lossy(close.reply_text), env)?;
                self.is_closed_by_broker = true;
                self.is_closed = !self.has_sent_close;
                if !is_reopened {
                    let close_ok = Method::ChannelCloseOk(ChannelCloseOk {});
                    self.frames.push_back(method_frame(self.number, &close_ok));
                }
                Ok(())
            }
            (Method::ChannelCloseOk(_), _) if self.is_closed_by_broker => {
                self.is_closed = true;
                Ok(())
            }
            _ => self.on_reply(&method, env),
        }
    }

    fn on_reply(&mut self, reply: &Method<'_>, env: &mut Env) -> CheckResult {
        let id = reply.id();
        // A close drops a `basic.get` that waits for its message.
        let is_get_reply = matches!(reply, Method::BasicGetOk(_) | Method::BasicGetEmpty(_));
        if self.has_sent_close && !is_get_reply {
            while let Some(request) = self.pending_requests.front()
                && request.id == BasicGet::ID
            {
                self.pending_requests.pop_front();
            }
        }

        let request = self
            .pending_requests
            .pop_front()
            .ok_or_else(|| format!("{id} answers no request"))?;
        // A reply's method number is the request's number plus 1. The exception is
        // `basic.get-empty`, which is numbered after `basic.get-ok`.
        let method_offset = if matches!(reply, Method::BasicGetEmpty(_)) {
            2
        } else {
            1
        };
        let is_its_reply =
            id.class == request.id.class && id.method == request.id.method + method_offset;
        ensure(is_its_reply, || format!("{id} answers {}", request.id))?;
        match reply {
            Method::QueueDeclareOk(fields)
                if request.declares_consumed_queue && fields.consumer_count == 0 =>
            {
                return Err("a consumer is lost".into());
            }
            Method::BasicCancelOk(_) => self.last_uncounted_tag = self.last_tag,
            _ => {}
        }
        self.record_outcomes(&request, env)?;
        env.report
            .increment("commits", (request.id == TxCommit::ID).into());
        self.is_closed = request.id == ChannelClose::ID;
        ensure(!self.is_closed || self.unconfirmed.is_empty(), || {
            format!(
                "a channel is closed before {:?} are confirmed",
                self.unconfirmed
            )
        })
    }

    /// Records in the ledger what the reply to `request` proves about earlier messages.
    fn record_outcomes(&self, request: &Request, env: &mut Env) -> CheckResult {
        // The reply proves that the preceding publishes are stored. After a full disk only a commit
        // proves it, because other publishes may have been dropped.
        let is_certain = request.id == TxCommit::ID || !env.ledger.has_had_full_disk;
        for &number in &request.stored_messages {
            if request.id == TxRollback::ID {
                env.ledger.set_outcome(number, PublishOutcome::NotStored)?;
            } else if is_certain {
                env.ledger.set_outcome(number, PublishOutcome::Stored)?;
            }
        }
        for &number in &request.removed_messages {
            env.ledger.queued_copy(number, self.role.queue()).is_removed = true;
        }
        Ok(())
    }

    fn on_delivery(
        &mut self,
        tag: u64,
        is_redelivered: bool,
        content: Content,
        env: &mut Env,
    ) -> CheckResult {
        self.last_tag += 1;
        ensure(tag == self.last_tag, || {
            format!("delivery {} has tag {tag}", self.last_tag)
        })?;
        let number = content.number;
        let queue = self.role.queue();
        let holder = Holder {
            channel: self.id,
            crashes: self.crashes,
        };
        env.ledger
            .record_delivery(number, queue, holder, is_redelivered)?;
        if queue.is_ordered() && !self.is_closing() {
            env.ledger
                .workers
                .record_delivery(self.group, queue, self.id, tag)?;
        }
        env.report.increment("redeliveries", is_redelivered.into());
        self.expected_messages.remove(&number);
        // Direct replies are consumed without acknowledgements.
        let is_direct_reply = queue == Queue::Own && content.reply_to.is_none();
        if !is_direct_reply {
            self.unsettled.push_back((tag, number));
        }
        self.reply_to.extend(content.reply_to);
        let counted = self
            .unsettled
            .iter()
            .filter(|(tag, _)| *tag > self.last_uncounted_tag);
        let is_within_prefetch =
            self.style == Style::Polls || counted.count() <= self.prefetch.into();
        ensure(is_within_prefetch, || {
            format!("the prefetch count of {} is exceeded", self.prefetch)
        })
    }

    fn on_return(&mut self, number: MessageNumber, env: &mut Env) -> CheckResult {
        let is_unconfirmed = self.unconfirmed.values().any(|other| *other == number);
        let sent = env.ledger.message(number);
        let is_first = !sent.is_returned;
        sent.is_returned = true;
        ensure(
            sent.route == Route::Nowhere && is_first && is_unconfirmed,
            || format!("message {number} to {:?} is returned wrongly", sent.route),
        )
    }

    fn on_confirm(
        &mut self,
        sequence: u64,
        multiple: bool,
        confirm: Confirm,
        env: &mut Env,
    ) -> CheckResult {
        let is_ack = matches!(confirm, Confirm::Ack);
        ensure(self.unconfirmed.contains_key(&sequence), || {
            format!("publish {sequence} gets a second confirm")
        })?;
        let first = if multiple { 0 } else { sequence };
        let covered: Vec<_> = self
            .unconfirmed
            .range(first..=sequence)
            .map(|(sequence, number)| (*sequence, *number))
            .collect();
        for (sequence, number) in covered {
            self.unconfirmed.remove(&sequence);
            let has_had_full_disk = env.ledger.has_had_full_disk;
            let sent = env.ledger.message(number);
            let route = sent.route;
            // An unroutable message must be returned before its ack. A nack can come from a full
            // queue, a full disk, or the relay, which refuses the publishes that are pipelined
            // behind a request that closes the channel.
            let is_expected = if is_ack {
                sent.is_returned == (route == Route::Nowhere)
            } else {
                route == Route::Limited || has_had_full_disk || self.uses_pipelining
            };
            ensure(is_expected, || {
                format!("message {number} to {route:?} gets a wrong confirm; an ack: {is_ack}")
            })?;
            if is_ack {
                env.ledger.set_outcome(number, PublishOutcome::Stored)?;
            } else if !has_had_full_disk {
                env.ledger.set_outcome(number, PublishOutcome::NotStored)?;
            }
            let counter = if is_ack {
                "messages confirmed"
            } else {
                "messages refused"
            };
            env.report.increment(counter, 1);
        }
        Ok(())
    }

    /// Checks that `reason`, with which the broker closed the channel, is justified by what the
    /// client was doing.
    fn check_close_reason(&self, reason: &str, env: &mut Env) -> CheckResult {
        let is_from_relay = reason.contains("the leader of the virtual host changed");
        let mut unanswered = self.pending_requests.iter();
        let is_expected = if reason.ends_with("were requeued") {
            matches!(self.role, Role::TransactionalConsumer(_))
        } else if reason.ends_with("rolled back") {
            self.style == Style::OnOldLeader
        } else if reason.ends_with("request was lost") {
            self.uses_pipelining
                && (unanswered.len() > 1 || unanswered.all(|request| request.id != BasicGet::ID))
        } else {
            !is_from_relay && env.ledger.has_had_full_disk
        };
        env.report
            .increment("channels closed by a relay", is_from_relay.into());
        let role = self.role;
        let count = self.unconfirmed.len();
        ensure(is_expected, || {
            format!("a channel of {role:?} is closed: {reason}")
        })?;
        ensure(count == 0 || self.uses_pipelining || !is_from_relay, || {
            format!("{count} publishes get no confirm: {reason}")
        })
    }

    pub(super) fn check_done(&self) -> CheckResult {
        let counts = [
            self.frames.len() + self.planned_requests.len(),
            self.pending_requests.len(),
            self.unconfirmed.len() + self.published.len(),
            self.unsettled.len() + self.acknowledged.len(),
            self.expected_messages.len() + self.reply_to.len(),
        ];
        ensure(counts == [0; 5] && self.opened_after_faults, || {
            let role = self.role;
            format!(
                "{role:?} waits: {counts:?} unsent, unanswered, unconfirmed, unsettled, awaited"
            )
        })
    }
}
