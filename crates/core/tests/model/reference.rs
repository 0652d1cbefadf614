//! The reference model of a virtual host: plain lists, simple and slow.
//!
//! The model checks the shard's output delivery by delivery. Where the shard has a choice, such as
//! which of several eligible consumers is next, the model accepts any permitted result.

mod controls;
mod delays;
mod letter;
mod policies;
mod retry;
mod stuck;
mod timeout;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use self::delays::Waiting;
use self::letter::{Letter, Reason};
use self::policies::Settings;
use crate::plan::{Arguments, CHANNELS, Exchange, Input, Overflow, Policy, Step, Verdict};

/// The maximum number of intermediate states explored in one step.
const ORDERS_MAX: usize = 2000;

/// An output of the shard, reduced to the parts that are compared.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Event {
    Delivered {
        channel: u16,
        consumer: String,
        tag: u64,
        redelivered: bool,
        body: String,
    },
    Got {
        channel: u16,
        tag: u64,
        redelivered: bool,
        body: String,
        left: u64,
    },
    /// Any other output, as text.
    Said { channel: u16, what: String },
}

/// A message in a queue.
#[derive(Clone, Debug)]
pub(crate) struct Entry {
    letter: Letter,
    durable: bool,
    expires_at: Option<u64>,
    /// The expected `redelivered` flag; `None` if either value is allowed.
    redelivered: Option<bool>,
    /// The number of failed deliveries, if the queue counts them.
    failed: u64,
    /// The number of requeues, if the queue counts them.
    acquired: u64,
    /// The consumer that holds the entry unacknowledged, if any.
    holder: Option<u64>,
}

/// A position in a queue: highest priority first, then by arrival.
type Place = (u8, u64);

#[derive(Clone, Debug)]
struct Consumer {
    number: u64,
    channel: u16,
    tag: String,
    no_ack: bool,
    prefetch: u16,
    priority: i8,
    /// The consumer timeout in milliseconds.
    timeout: Option<u64>,
    unsettled: u64,
}

#[derive(Clone, Debug)]
pub(crate) struct Queue {
    pub(crate) number: u64,
    pub(crate) durable: bool,
    pub(crate) arguments: Arguments,
    /// The effective settings, from arguments and policies.
    settings: Settings,
    pub(crate) ready: BTreeMap<Place, Entry>,
    pub(crate) out: BTreeMap<Place, Entry>,
    /// Entries awaiting a delayed retry, each with its due time.
    resting: BTreeMap<Place, (u64, Entry)>,
    consumers: Vec<Consumer>,
    /// The active consumer of a single-active-consumer queue.
    active: Option<u64>,
    /// Deduplication keys, each with its time and whether it is durable.
    seen: Vec<(u8, u64, bool)>,
    used_at: u64,
    /// Whether `x-expires` has passed, and the deletion waits for dead letters.
    is_ending: bool,
    is_paused: bool,
    /// When the last delivery was due according to the rate.
    last_due: u64,
    dying: VecDeque<(Entry, Reason)>,
    /// Dead letters that no queue accepts yet.
    stuck: Vec<(Entry, Reason)>,
}

#[derive(Clone, Debug)]
struct Out {
    queue: u8,
    number: u64,
    place: Place,
    consumer: Option<u64>,
    since: u64,
}

#[derive(Clone, Debug, Default)]
struct Channel {
    last_tag: u64,
    confirms: Option<u64>,
    prefetch: u16,
    prefetch_each: u16,
    out: BTreeMap<u64, Out>,
}

/// One possible state of the modelled virtual host.
#[derive(Clone, Debug)]
pub(crate) struct Host {
    pub(crate) now: u64,
    pub(crate) queues: BTreeMap<u8, Queue>,
    /// Exchange, key, queue.
    bindings: BTreeSet<(Exchange, u8, u8)>,
    channels: BTreeMap<u16, Channel>,
    next: u64,
    /// The number of messages and queues created so far, equal in all candidate states.
    made: u64,
    /// The shard's outputs for the current step that are not matched yet.
    events: VecDeque<Event>,
    /// Queues with pending dead letters, in the order in which they got their first.
    dying: VecDeque<u8>,
    /// Messages that a queue refused and dead-letters.
    refused: VecDeque<(u8, Letter)>,
    waiting: Vec<Waiting>,
    policies: Vec<Policy>,
    /// Queues with newly requeued messages.
    back: BTreeSet<u8>,
}

/// A source of pending work within a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Source {
    /// A queue with a pending dead letter.
    Queue(u8),
    /// A refused message that must be dead-lettered.
    Refused,
    /// A delayed exchange with a due message.
    Delay(Exchange),
    /// A queue with a due retry.
    Rest(u8),
    /// Consumers that have timed out.
    Late,
    /// A queue expired by `x-expires`. Due messages may arrive before or after its deletion.
    Lease(u8),
}

type Checked = Result<(), String>;

impl Host {
    pub(crate) fn new(now: u64) -> Self {
        let mut host = Self {
            now,
            queues: BTreeMap::new(),
            bindings: BTreeSet::new(),
            channels: BTreeMap::new(),
            next: 1,
            made: 0,
            events: VecDeque::new(),
            dying: VecDeque::new(),
            refused: VecDeque::new(),
            waiting: Vec::new(),
            policies: Vec::new(),
            back: BTreeSet::new(),
        };
        host.open_channels();
        host
    }

    fn open_channels(&mut self) {
        self.channels = (1..=CHANNELS)
            .map(|number| (number, Channel::default()))
            .collect();
        self.channel(1).confirms = Some(0);
    }

    fn channel(&mut self, number: u16) -> &mut Channel {
        self.channels.get_mut(&number).unwrap()
    }

    fn number(&mut self) -> u64 {
        self.next += 1;
        self.next
    }

    /// The body of the message that is published next.
    pub(crate) fn next_body(&self, padding: u8) -> String {
        format!("{}:{}", self.made + 1, "x".repeat(padding.into()))
    }

    /// Returns [`Host::next_body`] and advances the message counter.
    pub(crate) fn take_body(&mut self, padding: u8) -> String {
        let body = self.next_body(padding);
        self.made += 1;
        body
    }

    /// Returns the channel and tag of consumer `nth`, modulo the number of consumers.
    pub(crate) fn nth_consumer(&self, nth: u64) -> Option<(u16, String)> {
        let all: Vec<_> = self
            .queues
            .values()
            .flat_map(|queue| &queue.consumers)
            .collect();
        let at = nth.checked_rem(all.len() as u64)?;
        all.get(at as usize)
            .map(|one| (one.channel, one.tag.clone()))
    }

    /// Returns the channel's unacknowledged delivery tag `nth`, modulo their number.
    pub(crate) fn nth_tag(&self, channel: u16, nth: u64) -> Option<u64> {
        let out = &self.channels[&channel].out;
        let at = nth.checked_rem(out.len() as u64)?;
        out.keys().nth(at as usize).copied()
    }

    /// Whether the step is valid in the current state.
    pub(crate) fn can(&self, step: &Step) -> bool {
        let is_there = |queue: &u8| self.queues.contains_key(queue);
        match step {
            Step::Declare { queue, .. } => !is_there(queue),
            Step::ClearPolicy { name, is_operator } => {
                let is_it = |one: &Policy| (one.name, one.is_operator) == (*name, *is_operator);
                self.policies.iter().any(is_it)
            }
            Step::Delete { queue } | Step::Purge { queue } | Step::Get { queue, .. } => {
                is_there(queue)
            }
            Step::Bind { queue, .. } => is_there(queue) && !self.queues[queue].is_ending,
            Step::Unbind { queue, .. } | Step::SetPaused { queue, .. } => is_there(queue),
            Step::Consume { queue, tag, .. } => {
                let is_known = |one: &Consumer| one.tag == tag.to_string();
                is_there(queue)
                    && !self
                        .queues
                        .values()
                        .flat_map(|queue| &queue.consumers)
                        .any(is_known)
            }
            Step::Cancel { nth } => self.nth_consumer(*nth).is_some(),
            Step::CancelDelay { .. } => !self.waiting.is_empty(),
            Step::Settle { channel, nth, .. } => self.nth_tag(*channel, *nth).is_some(),
            Step::Publish { .. }
            | Step::Transaction { .. }
            | Step::SetPolicy(_)
            | Step::Qos { .. }
            | Step::Recover { .. }
            | Step::Reopen { .. }
            | Step::Wait { .. }
            | Step::Checkpoint
            | Step::Crash { .. }
            | Step::Stop => true,
        }
    }

    /// Applies a step and returns every resulting state that is consistent with `events`; the order
    /// of dead-lettering is unspecified. Returns `None` if there are too many states to explore.
    pub(crate) fn outcomes(
        &self,
        step: &Step,
        events: &[Event],
    ) -> Result<Option<Vec<Self>>, String> {
        let mut start = self.clone();
        start.events = events.to_vec().into();
        start.apply_step(step)?;
        let mut open = vec![start];
        let mut done = Vec::new();
        let mut known = BTreeSet::new();
        let mut why = String::new();
        let mut begun = BTreeSet::new();
        while let Some(mut host) = open.pop() {
            if !begun.insert(host.signature()) {
                continue;
            }
            if begun.len() > 2 * ORDERS_MAX {
                return Ok(None);
            }
            // A blocked message may be retried at any time.
            open.extend(host.retry_blocked());
            // Other messages may be dead-lettered while a delivery waits for a disk read.
            let reads = host
                .events
                .iter()
                .any(|event| matches!(event, Event::Delivered { .. }));
            let early = if reads { host.pending() } else { Vec::new() };
            // With groups, messages over the limit may also be dropped during that read.
            let may_shed = |queue: &Queue| queue.arguments.groups && queue.settings.dead.is_some();
            if reads && host.queues.values().any(may_shed) {
                let mut next = host.clone();
                next.expire();
                if next.signature() != host.signature() {
                    open.push(next);
                }
            }
            // Messages may also expire in queues that have no further deliveries.
            if reads {
                let mut next = host.clone();
                for queue in next.idle() {
                    next.expire_in(queue);
                }
                if next.signature() != host.signature() {
                    open.push(next);
                }
            }
            for source in early {
                open.extend(host.waiting_behind(source));
                let mut next = host.clone();
                match next.process(source) {
                    Ok(()) => open.push(next),
                    Err(text) => why = text,
                }
            }
            let pending = host.advance();
            if !known.insert(host.signature()) {
                continue;
            }
            open.extend(host.retry_blocked());
            if pending.is_empty() {
                match host.finish() {
                    Ok(()) => done.push(host),
                    Err(text) => why = text,
                }
                continue;
            }
            if known.len() > ORDERS_MAX {
                return Ok(None);
            }
            for source in pending {
                open.extend(host.waiting_behind(source));
                let mut next = host.clone();
                match next.process(source) {
                    Ok(()) => open.push(next),
                    Err(text) => why = text,
                }
            }
        }
        if done.is_empty() {
            Err(why)
        } else {
            Ok(Some(done))
        }
    }

    fn apply_step(&mut self, step: &Step) -> Checked {
        match step {
            Step::Declare {
                queue,
                durable,
                arguments,
            } => {
                self.made += 1;
                let new = Queue {
                    number: self.made,
                    durable: *durable,
                    arguments: arguments.clone(),
                    settings: self.settings_of(*queue, arguments),
                    ready: BTreeMap::new(),
                    out: BTreeMap::new(),
                    resting: BTreeMap::new(),
                    consumers: Vec::new(),
                    active: None,
                    seen: Vec::new(),
                    used_at: self.now,
                    is_ending: false,
                    is_paused: false,
                    last_due: 0,
                    dying: VecDeque::new(),
                    stuck: Vec::new(),
                };
                self.queues.insert(*queue, new);
                self.said(1, &format!("QueueDeclareOk q{queue} 0 0"))
            }
            Step::Delete { queue } => {
                let ready = self.queues[queue].ready.len();
                self.delete(*queue)?;
                self.said(1, &format!("QueueDeleteOk {ready}"))
            }
            Step::Purge { queue } => {
                let ready = std::mem::take(&mut self.queue(*queue).ready).len();
                self.said(1, &format!("QueuePurgeOk {ready}"))
            }
            Step::Bind {
                queue,
                exchange,
                key,
            } => {
                self.bindings.insert((*exchange, *key, *queue));
                self.said(1, "QueueBindOk")
            }
            Step::Unbind {
                queue,
                exchange,
                key,
            } => {
                self.bindings.remove(&(*exchange, *key, *queue));
                self.said(1, "QueueUnbindOk")
            }
            Step::Publish { channel, input } => self.publish(*channel, input),
            Step::Transaction { inputs, commit } => self.transaction(inputs, *commit),
            Step::Consume {
                channel,
                queue,
                tag,
                no_ack,
                priority,
                timeout,
            } => {
                let of_queue = self.queues[queue].settings.timeout;
                let timeout = timeout.or(of_queue).filter(|time| *time > 0 && !no_ack);
                let consumer = Consumer {
                    number: self.number(),
                    channel: *channel,
                    tag: tag.to_string(),
                    no_ack: *no_ack,
                    prefetch: self.channel(*channel).prefetch_each,
                    priority: *priority,
                    timeout,
                    unsettled: 0,
                };
                let queue = self.queue(*queue);
                queue.consumers.push(consumer);
                queue.choose_active();
                self.said(*channel, &format!("ConsumeOk {tag}"))
            }
            Step::Cancel { nth } => {
                let (channel, tag) = self.nth_consumer(*nth).unwrap();
                self.remove_consumers(|one| one.tag == tag);
                self.said(channel, &format!("CancelOk {tag}"))
            }
            Step::Qos {
                channel,
                count,
                global: false,
            } => {
                self.channel(*channel).prefetch_each = *count;
                let all = self
                    .queues
                    .values_mut()
                    .flat_map(|queue| &mut queue.consumers);
                for one in all.filter(|one| one.channel == *channel && one.prefetch != 0) {
                    one.prefetch = if *count == 0 {
                        0
                    } else {
                        one.prefetch.max(*count)
                    };
                }
                self.said(*channel, "QosOk")
            }
            Step::Qos {
                channel,
                count,
                global: true,
            } => {
                self.channel(*channel).prefetch = *count;
                self.said(*channel, "QosOk")
            }
            Step::Get {
                channel,
                queue,
                no_ack,
            } => self.get(*channel, *queue, *no_ack),
            Step::Settle {
                channel,
                nth,
                multiple,
                verdict,
            } => {
                let tag = self.nth_tag(*channel, *nth).unwrap();
                let of = &mut self.channel(*channel).out;
                let tags: Vec<u64> = if *multiple && *verdict != Verdict::Fail {
                    of.range(..=tag).map(|(tag, _)| *tag).collect()
                } else {
                    vec![tag]
                };
                for tag in tags {
                    self.settle(*channel, tag, *verdict);
                }
                self.trim();
                Ok(())
            }
            Step::Recover { channel } => {
                self.requeue_all(*channel, Verdict::Requeue);
                self.said(*channel, "RecoverOk")
            }
            Step::Reopen { channel } => {
                let number = *channel;
                self.remove_consumers(|one| one.channel == number);
                self.requeue_all(number, Verdict::Fail);
                let confirms = self.channel(number).confirms.map(|_| 0);
                *self.channel(number) = Channel {
                    confirms,
                    ..Channel::default()
                };
                self.said(number, "ChannelClosed")?;
                self.said(number, "ChannelOpened")?;
                match confirms {
                    Some(_) => self.said(number, "ConfirmSelectOk"),
                    None => Ok(()),
                }
            }
            Step::Wait { milliseconds } => {
                self.now += milliseconds;
                self.expire();
                Ok(())
            }
            Step::CancelDelay { nth } => {
                self.cancel_delay(*nth);
                Ok(())
            }
            Step::SetPolicy(policy) => {
                self.policies = self.with_policy(policy).policies;
                self.apply_policies();
                Ok(())
            }
            Step::ClearPolicy { name, is_operator } => {
                self.policies = self.without_policy(*name, *is_operator).policies;
                self.apply_policies();
                Ok(())
            }
            Step::SetPaused { queue, is_paused } => {
                let now = self.now;
                let queue = self.queue(*queue);
                if queue.is_paused != *is_paused {
                    queue.is_paused = *is_paused;
                    queue.used_at = now;
                }
                Ok(())
            }
            Step::Checkpoint => Ok(()),
            Step::Crash { .. } | Step::Stop => {
                self.restart();
                Ok(())
            }
        }
    }

    fn queue(&mut self, queue: u8) -> &mut Queue {
        self.queues.get_mut(&queue).unwrap()
    }

    fn said(&mut self, channel: u16, what: &str) -> Checked {
        let said = Event::Said {
            channel,
            what: what.to_owned(),
        };
        self.see(|event| *event == said, || format!("{said:?}"))
            .map(drop)
    }

    /// Removes and returns the first matching event.
    fn see(
        &mut self,
        is_it: impl Fn(&Event) -> bool,
        wanted: impl Fn() -> String,
    ) -> Result<Event, String> {
        match self.events.iter().position(is_it) {
            Some(at) => Ok(self.events.remove(at).unwrap()),
            None => Err(format!("missing: {}; came: {:?}", wanted(), self.events)),
        }
    }

    fn delete(&mut self, queue: u8) -> Checked {
        let gone = self.queues.remove(&queue).unwrap();
        self.bindings.retain(|(_, _, to)| *to != queue);
        for one in gone.consumers {
            self.said(one.channel, &format!("Cancelled {}", one.tag))?;
        }
        Ok(())
    }

    fn route(&self, exchange: Exchange, key: &str) -> Vec<u8> {
        let is_open = |queue: &u8| !self.queues[queue].is_ending;
        let bound = |to: Exchange, any_key: bool| {
            let all: BTreeSet<u8> = self
                .bindings
                .iter()
                .filter(move |one| one.0 == to)
                .filter(|one| any_key || one.1.to_string() == key)
                .map(|one| one.2)
                .filter(is_open)
                .collect();
            all.into_iter().collect::<Vec<u8>>()
        };
        match exchange {
            Exchange::Default => self
                .queues
                .keys()
                .copied()
                .filter(|one| format!("q{one}") == key)
                .filter(is_open)
                .collect(),
            Exchange::Fanout | Exchange::Slow => bound(exchange, true),
            Exchange::Direct => bound(exchange, false),
            Exchange::Later => {
                let own = bound(exchange, false);
                if own.is_empty() {
                    bound(Exchange::Fanout, true)
                } else {
                    own
                }
            }
            Exchange::Missing => Vec::new(),
        }
    }

    fn publish(&mut self, channel: u16, input: &Input) -> Checked {
        let body = self.take_body(input.padding);
        let letter = Letter::new(input, &body);
        let exchange = Exchange::of(input.to);
        let targets = self.route(exchange, &letter.key);
        let is_returned = targets.is_empty() && input.mandatory;
        if is_returned {
            self.said(channel, &format!("Return {body}"))?;
        }
        let accepted = if is_returned {
            true
        } else if letter.waits_in(exchange) {
            self.keep(exchange, letter);
            true
        } else {
            self.put(&targets, &letter)
        };
        let Some(last) = &mut self.channel(channel).confirms else {
            return Ok(());
        };
        *last += 1;
        let text = format!("Confirm {last} {accepted}");
        self.said(channel, &text)
    }

    /// Enqueues a message in the target queues. Returns false if any refuses it.
    fn put(&mut self, targets: &[u8], letter: &Letter) -> bool {
        let verdicts: Vec<_> = targets
            .iter()
            .map(|queue| (*queue, self.verdict(*queue, letter, &[])))
            .collect();
        let mut accepted = true;
        for (queue, verdict) in verdicts {
            match verdict {
                Admission::Duplicate => {}
                Admission::Refused => {
                    accepted = false;
                    let settings = &self.queues[&queue].settings;
                    if settings.overflow == Overflow::RejectDead && settings.dead.is_some() {
                        self.refused.push_back((queue, letter.clone()));
                    }
                }
                Admission::Stored => self.enter(queue, vec![letter.clone()]),
            }
        }
        accepted
    }

    /// Decides how the queue handles a message that follows `before` in the same transaction.
    fn verdict(&self, queue: u8, letter: &Letter, before: &[Letter]) -> Admission {
        let input = &letter.input;
        let body = &letter.body;
        let of = &self.queues[&queue];
        let durable = |letter: &Letter| letter.persists() && of.durable;
        if let (Some((size, age)), Some(id), true) =
            (of.arguments.once, input.id, letter.deaths.is_empty())
        {
            let before = before
                .iter()
                .filter_map(|one| Some((one.input.id?, self.now, durable(one))));
            let seen: Vec<_> = of.seen.iter().copied().chain(before).collect();
            let known = |kind: bool| {
                let kind = seen.iter().rev().filter(|one| one.2 == kind);
                let mut last = kind.take(size as usize);
                last.any(|one| one.0 == id && self.now < one.1 + age)
            };
            if known(true) || (!durable(letter) && known(false)) {
                return Admission::Duplicate;
            }
        }
        if of.settings.overflow != Overflow::DropHead {
            let all = before.iter().map(|one| one.body.len()).sum::<usize>() + body.len();
            let count = before.len() as u64 + 1;
            let is_over = of.is_over(of.ready.len() as u64 + count, of.bytes() + all as u64);
            if is_over && self.capacity(queue) < count {
                return Admission::Refused;
            }
        }
        Admission::Stored
    }

    /// Returns how many more messages the queue's consumers can accept now.
    fn capacity(&self, queue: u8) -> u64 {
        let queue = &self.queues[&queue];
        if !queue.ready.is_empty() {
            return 0;
        }
        let room = |one: &Consumer| {
            let own = match one.prefetch {
                0 => u64::MAX,
                count => u64::from(count).saturating_sub(one.unsettled),
            };
            own.min(self.room_of_channel(one.channel))
        };
        queue
            .consumers
            .iter()
            .filter(|one| queue.may_be_active(one))
            .map(room)
            .fold(0, u64::saturating_add)
            .min(queue.allowance(self.now))
    }

    fn room_of_channel(&self, channel: u16) -> u64 {
        let channel = &self.channels[&channel];
        let out = channel
            .out
            .values()
            .filter(|out| out.consumer.is_some())
            .count() as u64;
        match channel.prefetch {
            0 => u64::MAX,
            count => u64::from(count).saturating_sub(out),
        }
    }

    /// Enqueues messages together, then drops the excess from the head. Messages that consumers
    /// accept at once do not count against the limit.
    fn enter(&mut self, queue: u8, letters: Vec<Letter>) {
        let capacity = self.capacity(queue);
        let now = self.now;
        let mut places = BTreeSet::new();
        for mut letter in letters {
            let input = letter.input;
            let is_new = letter.deaths.is_empty();
            let number = self.number();
            let of = self.queue(queue);
            let expiration = if is_new { input.expiration } else { None };
            let ttl = [expiration, of.settings.ttl].into_iter().flatten().min();
            let durable = letter.persists() && of.durable;
            letter.is_stored = durable;
            if let (Some(_), Some(id), true) = (of.arguments.once, input.id, is_new) {
                of.seen.push((id, now, durable));
            }
            let entry = Entry {
                letter,
                durable,
                expires_at: ttl.map(|ttl| now + ttl),
                redelivered: Some(false),
                failed: 0,
                acquired: 0,
                holder: None,
            };
            let highest = of.arguments.priorities.unwrap_or(0);
            let place = (255 - input.priority.unwrap_or(0).min(highest), number);
            of.ready.insert(place, entry);
            places.insert(place);
        }
        // A queue with a dead-letter exchange drops its excess later, after dispatch.
        if self.queue(queue).settings.dead.is_none() {
            let taken: BTreeSet<Place> = places
                .into_iter()
                .take(capacity.min(1 << 20) as usize)
                .collect();
            self.queue(queue).drop_head(&taken);
        }
    }

    fn transaction(&mut self, inputs: &[Input], commit: bool) -> Checked {
        let channel = CHANNELS;
        let mut entering: BTreeMap<u8, Vec<Letter>> = BTreeMap::new();
        let mut kept: Vec<(Exchange, Letter)> = Vec::new();
        let mut returned = Vec::new();
        let mut refused = false;
        for input in inputs {
            let body = self.take_body(input.padding);
            let letter = Letter::new(input, &body);
            let exchange = Exchange::of(input.to);
            let targets = self.route(exchange, &letter.key);
            if targets.is_empty() && input.mandatory {
                returned.push(format!("Return {body}"));
                continue;
            }
            if letter.waits_in(exchange) {
                kept.push((exchange, letter));
                continue;
            }
            for queue in targets {
                let before = entering.entry(queue).or_default();
                match self.verdict(queue, &letter, before) {
                    Admission::Duplicate => {}
                    Admission::Refused => refused = true,
                    Admission::Stored => before.push(letter.clone()),
                }
            }
        }
        entering.retain(|_, letters| !letters.is_empty());
        if !commit {
            return self.said(channel, "TxRollbackOk");
        }
        if refused {
            self.said(channel, "Refused TransactionRefused")?;
            self.said(channel, "ChannelOpened")?;
            return self.said(channel, "TxSelectOk");
        }
        for (queue, letters) in entering {
            self.enter(queue, letters);
        }
        for (exchange, letter) in kept {
            self.keep(exchange, letter);
        }
        for returned in returned {
            self.said(channel, &returned)?;
        }
        self.said(channel, "TxCommitOk")
    }

    fn get(&mut self, channel: u16, queue: u8, no_ack: bool) -> Checked {
        let now = self.now;
        let of = self.queue(queue);
        of.used_at = now;
        if of.allowance(now) == 0 {
            return self.said(channel, "GetEmpty");
        }
        let free = of.ready.iter().find(|(_, entry)| of.held(entry).is_none());
        let Some(place) = free.map(|(place, _)| *place) else {
            return self.said(channel, "GetEmpty");
        };
        let mut entry = of.ready.remove(&place).unwrap();
        of.charge_rate(now);
        let left = of.ready.len() as u64;
        let number = of.number;
        let state = self.channel(channel);
        state.last_tag += 1;
        let tag = state.last_tag;
        let is_it = |event: &Event| match event {
            Event::Got {
                channel: to,
                tag: with,
                body,
                redelivered,
                left: behind,
            } => {
                (*to, *with, body, *behind) == (channel, tag, &entry.text(), left)
                    && entry.redelivered.is_none_or(|known| known == *redelivered)
            }
            _ => false,
        };
        self.see(is_it, || {
            format!("get {tag} on {channel}: {entry:?}, {left} left")
        })?;
        if !no_ack {
            let out = Out {
                queue,
                number,
                place,
                consumer: None,
                since: now,
            };
            self.channel(channel).out.insert(tag, out);
            entry.redelivered = Some(true);
            entry.holder = None;
            self.queue(queue).out.insert(place, entry);
        }
        Ok(())
    }

    fn settle(&mut self, channel: u16, tag: u64, verdict: Verdict) {
        let out = self.channel(channel).out.remove(&tag).unwrap();
        let Some(queue) = self
            .queues
            .get_mut(&out.queue)
            .filter(|queue| queue.number == out.number)
        else {
            return;
        };
        let by = queue
            .consumers
            .iter_mut()
            .find(|one| Some(one.number) == out.consumer);
        if let Some(consumer) = by {
            consumer.unsettled -= 1;
        }
        let entry = queue.out.remove(&out.place).unwrap();
        queue.choose_active();
        match verdict {
            Verdict::Acknowledge => {}
            Verdict::Reject => self.end(out.queue, vec![entry], Reason::Rejected),
            Verdict::Requeue => self.requeue_entry(out.queue, out.place, entry, false),
            Verdict::Fail => self.requeue_entry(out.queue, out.place, entry, true),
        }
    }

    /// Dead-letters removed entries, or drops them if the queue has no dead-letter exchange.
    fn end(&mut self, queue: u8, entries: Vec<Entry>, reason: Reason) {
        let of = self.queue(queue);
        if of.settings.dead.is_none() || entries.is_empty() {
            return;
        }
        of.dying
            .extend(entries.into_iter().map(|entry| (entry, reason)));
        if !self.dying.contains(&queue) {
            self.dying.push_back(queue);
        }
    }

    fn requeue_all(&mut self, channel: u16, verdict: Verdict) {
        let tags: Vec<u64> = self.channel(channel).out.keys().copied().collect();
        for tag in tags {
            self.settle(channel, tag, verdict);
        }
        self.trim();
    }

    /// Enforces length limits after a requeue. Expired messages are removed first.
    fn trim(&mut self) {
        for queue in std::mem::take(&mut self.back) {
            let of = self.queue(queue);
            let sheds = of.settings.overflow == Overflow::DropHead;
            if sheds && of.is_over(of.ready.len() as u64, of.bytes()) {
                self.expire_in(queue);
            }
            let of = self.queue(queue);
            if of.settings.dead.is_none() {
                of.drop_head(&BTreeSet::new());
            } else {
                self.drop_excess(queue);
            }
        }
    }

    /// Dead-letters messages from the head while the queue is over its limit.
    fn drop_excess(&mut self, queue: u8) {
        let of = self.queue(queue);
        let mut over = Vec::new();
        while of.settings.overflow == Overflow::DropHead
            && of.settings.dead.is_some()
            && of.is_over(of.ready.len() as u64, of.bytes())
            && let Some((_, head)) = of.ready.pop_first()
        {
            over.push(head);
        }
        self.end(queue, over, Reason::MaxLength);
    }

    fn remove_consumers(&mut self, is_it: impl Fn(&Consumer) -> bool) {
        let now = self.now;
        for queue in self.queues.values_mut() {
            let before = queue.consumers.len();
            queue.consumers.retain(|one| !is_it(one));
            if queue.consumers.is_empty() && before > 0 {
                queue.used_at = now;
            }
            queue.choose_active();
        }
    }

    /// Removes expired messages, and dead-letters those over a length limit.
    fn expire(&mut self) {
        let queues: Vec<u8> = self.queues.keys().copied().collect();
        for queue in queues {
            self.expire_in(queue);
        }
    }

    fn expire_in(&mut self, queue: u8) {
        let now = self.now;
        let of = self.queue(queue);
        let is_over = |entry: &Entry| entry.expires_at.is_some_and(|at| at <= now);
        let ended: Vec<Place> = of
            .ready
            .iter()
            .filter(|(_, one)| is_over(one))
            .map(|(place, _)| *place)
            .collect();
        let ended = ended
            .iter()
            .map(|place| of.ready.remove(place).unwrap())
            .collect();
        self.end(queue, ended, Reason::Expired);
        self.expire_retrying(queue);
        self.drop_excess(queue);
    }

    /// Returns the queues with no unmatched deliveries in this step.
    fn idle(&self) -> Vec<u8> {
        let gets = |one: &Consumer| {
            self.events.iter().any(|event| match event {
                Event::Delivered {
                    channel, consumer, ..
                } => (*channel, consumer) == (one.channel, &one.tag),
                _ => false,
            })
        };
        let is_idle = |(_, queue): &(&u8, &Queue)| !queue.consumers.iter().any(gets);
        self.queues
            .iter()
            .filter(is_idle)
            .map(|(id, _)| *id)
            .collect()
    }

    /// Performs one item of pending work from `source`.
    fn process(&mut self, source: Source) -> Checked {
        match source {
            Source::Refused => {
                let (queue, letter) = self.refused.pop_front().unwrap();
                self.dead_letter(queue, letter, Reason::MaxLength, false);
            }
            Source::Queue(queue) => {
                let (entry, reason) = self.queue(queue).dying.pop_front().unwrap();
                if !self.dead_letter(queue, entry.letter.clone(), reason, true) {
                    self.queue(queue).stuck.push((entry, reason));
                }
            }
            Source::Delay(exchange) => self.send_due(exchange),
            Source::Rest(queue) => self.end_retry(queue),
            Source::Late => return self.time_out(),
            Source::Lease(queue) => self.expire_queue(queue),
        }
        Ok(())
    }

    /// Returns the queues whose expiry can begin or finish, and reopens those that were used again.
    fn expired_queues(&mut self) -> Vec<u8> {
        let mut expired = Vec::new();
        for (id, queue) in &mut self.queues {
            let lease = queue.settings.expires;
            let has_expired = !queue.is_paused
                && queue.consumers.is_empty()
                && lease.is_some_and(|time| queue.used_at + time <= self.now);
            queue.is_ending &= has_expired;
            let has_letters = !queue.dying.is_empty() || !queue.stuck.is_empty();
            if has_expired && !(queue.is_ending && has_letters) {
                expired.push(*id);
            }
        }
        expired
    }

    fn expire_queue(&mut self, id: u8) {
        let queue = self.queue(id);
        if queue.dying.is_empty() && queue.stuck.is_empty() {
            self.queues.remove(&id);
            self.bindings.retain(|(_, _, to)| *to != id);
        } else {
            queue.is_ending = true;
        }
    }

    /// Matches deliveries and expires messages, then returns the sources of pending work.
    fn advance(&mut self) -> Vec<Source> {
        self.deliver_all();
        self.expire();
        self.pending()
    }

    /// Returns the sources of pending work.
    fn pending(&mut self) -> Vec<Source> {
        let leases = self.expired_queues().into_iter().map(Source::Lease);
        let queues = &self.queues;
        self.dying
            .retain(|queue| queues.get(queue).is_some_and(|of| !of.dying.is_empty()));
        let dying = self.dying.iter().copied().map(Source::Queue);
        let refused = (!self.refused.is_empty()).then_some(Source::Refused);
        let due = self.due().into_iter().map(Source::Delay);
        let due_retries = self.due_retries().into_iter().map(Source::Rest);
        let late = (!self.late().is_empty()).then_some(Source::Late);
        dying
            .chain(refused)
            .chain(due)
            .chain(due_retries)
            .chain(late)
            .chain(leases)
            .collect()
    }

    /// Checks that no event is unexpected and no delivery is missing.
    fn finish(&mut self) -> Checked {
        self.all_delivered()?;
        match self.events.pop_front() {
            None => Ok(()),
            Some(more) => Err(format!("more than expected: {more:?}")),
        }
    }

    fn all_delivered(&mut self) -> Checked {
        let mut left = self.events.iter();
        if let Some(event) = left.find(|event| matches!(event, Event::Delivered { .. })) {
            let event = event.clone();
            return self.deliver(&event);
        }
        let stuck = self.queues.iter().find(|(_, queue)| {
            queue
                .ready
                .values()
                .any(|entry| !self.takers(queue, entry).is_empty())
        });
        match stuck {
            None => Ok(()),
            Some((id, queue)) => Err(format!("queue {id} has an entry and a taker: {queue:?}")),
        }
    }

    /// Whether the consumer can accept another message.
    fn has_room(&self, queue: &Queue, one: &Consumer) -> bool {
        let own = one.prefetch == 0 || one.unsettled < one.prefetch.into();
        own && self.room_of_channel(one.channel) > 0
            && queue.may_be_active(one)
            && queue.allowance(self.now) > 0
    }

    /// Returns the consumers eligible for the entry: those of the highest priority with free
    /// prefetch. If the entry's group is held, only its holder is eligible.
    fn takers<'a>(&self, queue: &'a Queue, entry: &Entry) -> Vec<&'a Consumer> {
        let held = queue.held(entry);
        let is_free = |one: &&Consumer| held.is_none_or(|other| other.holder == Some(one.number));
        let all: Vec<_> = queue
            .consumers
            .iter()
            .filter(|one| self.has_room(queue, one))
            .filter(is_free)
            .collect();
        let highest = all.iter().map(|one| one.priority).max();
        all.into_iter()
            .filter(|one| Some(one.priority) == highest)
            .collect()
    }

    /// Matches, in order, all deliveries that are valid in the current state.
    fn deliver_all(&mut self) {
        let mut at = 0;
        while let Some(event) = self.events.get(at).cloned() {
            let is_delivered = matches!(event, Event::Delivered { .. });
            if is_delivered && self.deliver(&event).is_ok() {
                self.events.remove(at);
            } else {
                at += 1;
            }
        }
    }

    /// Applies one delivery, or returns why it is invalid and changes nothing.
    fn deliver(&mut self, event: &Event) -> Checked {
        let Event::Delivered {
            channel,
            consumer,
            tag,
            redelivered,
            body,
        } = event
        else {
            return Ok(());
        };
        let now = self.now;
        let is_target = |one: &Consumer| one.tag == *consumer && one.channel == *channel;
        let found = self.queues.iter().find_map(|(id, queue)| {
            Some((
                *id,
                queue,
                queue.consumers.iter().find(|one| is_target(one))?,
            ))
        });
        let Some((id, queue, one)) = found else {
            return Err(format!("{event:?}: to nobody"));
        };
        if self.channels[channel].last_tag + 1 != *tag {
            return Err(format!(
                "{event:?}: the last tag was {}",
                self.channels[channel].last_tag
            ));
        }
        // A message requeued at or after its expiry time is never delivered. One that expires
        // exactly now may be gone already.
        let is_it = |entry: &Entry| {
            entry.text() == *body
                && entry.redelivered.is_none_or(|known| known == *redelivered)
                && !(entry.expires_at == Some(now) && entry.redelivered == Some(true))
        };
        let is_before = |entry: &Entry| match entry.expires_at {
            Some(at) => at < now || (at == now && !is_it(entry)),
            None => false,
        };
        let mut before: Vec<Place> = Vec::new();
        let mut found = None;
        for (place, entry) in &queue.ready {
            if is_before(entry) {
                before.push(*place);
                continue;
            }
            let takers = self.takers(queue, entry);
            if takers.is_empty() {
                continue;
            }
            if is_it(entry) && takers.iter().any(|one| is_target(one)) {
                found = Some(*place);
                break;
            }
            return Err(format!("{event:?}: first is {entry:?} for {takers:?}"));
        }
        let Some(place) = found else {
            return Err(format!("{event:?}: nobody may take more of {queue:?}"));
        };
        let no_ack = one.no_ack;
        let number = queue.number;
        let chosen = one.number;
        let queue = self.queue(id);
        let ended = before
            .iter()
            .map(|place| queue.ready.remove(place).unwrap())
            .collect();
        let mut entry = queue.ready.remove(&place).unwrap();
        queue.charge_rate(now);
        if !no_ack {
            entry.redelivered = Some(true);
            entry.holder = Some(chosen);
            queue.out.insert(place, entry);
            queue
                .consumers
                .iter_mut()
                .find(|one| is_target(one))
                .unwrap()
                .unsettled += 1;
        }
        self.end(id, ended, Reason::Expired);
        let state = self.channel(*channel);
        state.last_tag = *tag;
        if !no_ack {
            let out = Out {
                queue: id,
                number,
                place,
                consumer: Some(chosen),
                since: now,
            };
            state.out.insert(*tag, out);
        }
        Ok(())
    }

    /// Discards the state that does not survive a restart.
    fn restart(&mut self) {
        let now = self.now;
        self.queues.retain(|_, queue| queue.durable);
        self.forget_refusals();
        let queues = &self.queues;
        self.bindings.retain(|(_, _, to)| queues.contains_key(to));
        for queue in self.queues.values_mut() {
            let out = std::mem::take(&mut queue.out);
            queue.ready.extend(out);
            queue.ready.retain(|_, entry| entry.durable);
            queue.resting.retain(|_, (_, entry)| entry.durable);
            queue.stuck.retain(|(entry, _)| entry.durable);
            for entry in queue.ready.values_mut() {
                // Delivered messages are marked redelivered; others may be.
                entry.redelivered = entry.redelivered.filter(|went_out| *went_out);
            }
            queue.consumers.clear();
            queue.active = None;
            queue.last_due = now;
            queue.seen.retain(|one| one.2);
            if !queue.is_ending {
                queue.used_at = now;
            }
        }
        // Requeued messages count against the limits again, unless they have expired.
        for queue in self.due_retries() {
            self.end_retry(queue);
        }
        self.expire();
        for queue in self.queues.values_mut() {
            if queue.settings.dead.is_none() {
                queue.drop_head(&BTreeSet::new());
            }
        }
        self.open_channels();
    }

    /// Returns a string that distinguishes candidate states which matched the same events.
    pub(crate) fn signature(&self) -> String {
        let entry = |entry: &Entry| {
            (
                entry.text(),
                entry.redelivered,
                entry.expires_at,
                entry.failed,
            )
        };
        let all = self.queues.iter().map(|(id, queue)| {
            let ready: Vec<_> = queue
                .ready
                .iter()
                .map(|(place, one)| (place.0, entry(one)))
                .collect();
            let out: Vec<_> = queue.out.values().map(entry).collect();
            let resting: Vec<_> = queue
                .resting
                .iter()
                .map(|(place, (at, one))| (place.0, *at, entry(one)))
                .collect();
            let dying: Vec<_> = queue
                .dying
                .iter()
                .map(|(one, why)| (one.letter.text(), *why))
                .collect();
            // Sorted, because blocked dead letters may be retried in any order.
            let mut stuck: Vec<_> = queue
                .stuck
                .iter()
                .map(|(one, why)| format!("{} {why:?}", one.letter.text()))
                .collect();
            stuck.sort_unstable();
            format!(
                "{id} {stuck:?} {ready:?} {out:?} {resting:?} {:?} {dying:?} {}\n",
                queue.seen, queue.is_ending
            )
        });
        let refused: Vec<_> = self
            .refused
            .iter()
            .map(|(queue, letter)| (*queue, letter.text()))
            .collect();
        let dying: BTreeSet<_> = self.dying.iter().collect();
        let waiting = self.waiting_texts();
        all.collect::<String>() + &format!("{refused:?} {dying:?} {waiting:?} {:?}", self.events)
    }

    /// Returns the queues that allow `basic.get`.
    pub(crate) fn drained(&self) -> Vec<u8> {
        self.queues
            .iter()
            .filter(|(_, queue)| !queue.arguments.single_active)
            .filter(|(_, queue)| queue.allowance(self.now) > 0 && queue.settings.interval.is_none())
            .map(|(id, _)| *id)
            .collect()
    }

    /// Whether the drained bodies match the ready ones. Blocked messages may arrive between them.
    pub(crate) fn is_left(&self, left: &BTreeMap<u8, Vec<String>>) -> bool {
        let is_stuck =
            self.queues.values().any(|queue| !queue.stuck.is_empty()) || self.has_overdue();
        self.all_ready().into_iter().all(|(id, ready)| {
            let mut ready = ready.into_iter().peekable();
            for body in &left[&id] {
                let _came = ready.next_if_eq(body);
            }
            ready.peek().is_none() && (is_stuck || left[&id].len() == self.queues[&id].ready.len())
        })
    }

    /// Returns the ready bodies, in order, of the queues that allow `basic.get`.
    pub(crate) fn all_ready(&self) -> BTreeMap<u8, Vec<String>> {
        let ready = |queue: &Queue| {
            queue
                .ready
                .values()
                .map(|entry| entry.letter.body.clone())
                .collect()
        };
        self.drained()
            .into_iter()
            .map(|id| (id, ready(&self.queues[&id])))
            .collect()
    }

    /// Returns each queue's number and its counts of ready messages, other messages and consumers.
    pub(crate) fn counts(&self) -> Vec<(u8, u64, u64, u64)> {
        let counts = self.queues.iter().map(|(id, queue)| {
            let ready = queue.ready.len();
            let out = queue.out.len() + queue.resting.len();
            let out = out + queue.stuck.len();
            let ready = ready as u64;
            let out = out as u64;
            (*id, ready, out, queue.consumers.len() as u64)
        });
        counts.collect()
    }
}

/// How a queue handles a published message.
enum Admission {
    Stored,
    Duplicate,
    Refused,
}

impl Queue {
    /// Returns an entry of the same group that is unacknowledged or awaits a retry.
    fn held(&self, entry: &Entry) -> Option<&Entry> {
        if !self.arguments.groups {
            return None;
        }
        let group = entry.letter.input.group?;
        let resting = self.resting.values().map(|(_, other)| other);
        self.out
            .values()
            .chain(resting)
            .find(|other| other.letter.input.group == Some(group))
    }

    fn bytes(&self) -> u64 {
        self.ready
            .values()
            .map(|entry| entry.letter.body.len() as u64)
            .sum()
    }

    fn is_over(&self, count: u64, bytes: u64) -> bool {
        let over = |max: Option<u64>, is: u64| max.is_some_and(|max| is > max);
        over(self.settings.length, count) || over(self.settings.bytes, bytes)
    }

    /// Drops messages from the head while the queue is over its limit, ignoring those in `apart`.
    fn drop_head(&mut self, apart: &BTreeSet<Place>) {
        if self.settings.overflow != Overflow::DropHead {
            return;
        }
        loop {
            let counted: Vec<_> = self
                .ready
                .iter()
                .filter(|(place, _)| !apart.contains(place))
                .map(|(place, entry)| (*place, entry.letter.body.len() as u64))
                .collect();
            let bytes = counted.iter().map(|one| one.1).sum();
            if !self.is_over(counted.len() as u64, bytes) {
                return;
            }
            let Some((head, _)) = counted.first() else {
                return;
            };
            self.ready.remove(head);
        }
    }

    /// Whether the single-active-consumer rule lets this consumer receive messages.
    fn may_be_active(&self, one: &Consumer) -> bool {
        let a_higher_waits = self
            .consumers
            .iter()
            .any(|other| other.priority > one.priority);
        let is_active = self.active == Some(one.number) && !a_higher_waits;
        !self.arguments.single_active || is_active
    }

    /// Chooses the single active consumer. The oldest consumer of the highest priority takes over
    /// when the active one is gone, or has a lower priority and no unacknowledged messages.
    fn choose_active(&mut self) {
        let current = self
            .consumers
            .iter()
            .find(|one| Some(one.number) == self.active);
        let mut best: Option<&Consumer> = None;
        for one in &self.consumers {
            if best.is_none_or(|best| one.priority > best.priority) {
                best = Some(one);
            }
        }
        let Some(best) = best else {
            self.active = None;
            return;
        };
        self.active = match current {
            Some(current) if current.priority >= best.priority || current.unsettled > 0 => {
                Some(current.number)
            }
            _ => Some(best.number),
        };
    }
}
