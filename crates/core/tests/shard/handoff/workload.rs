//! A random workload on two shards, of which one moves now and then. Clients must see no difference.
//!
//! The two read from disk at different times. So each channel consumes from only one queue, and
//! each queue has its own dead-letter queue; otherwise the reads would decide the order. For the same
//! reason stream consumers share no prefetch limit, and sessions have short backlogs.

use std::collections::BTreeMap;
use std::sync::Arc;

use menzil_core::{
    Command, Consume, DIRECT_REPLY_TO, Effect, ExchangeDeclare, Output, QueueBind, QueueDeclare,
    Rejection, Request, SessionOpen, SessionOutput, SessionRequest, SessionSettings, ShardSettings,
    TopicNotes, TopicPublish,
};
use menzil_model::fact::Will;
use menzil_model::{DeliveryTag, Message, Properties, Table, Value};

use super::leader::{
    CHUNK_BYTES, Leader, consume, declare, publish, session, subscribe, topic_publish,
};
use crate::pager::paging_scratch;
use crate::support::{arguments, body_of, name};

type Arguments = &'static [(&'static str, Value<'static>)];

const TO_DEFAULT: (&str, Value<'_>) = ("x-dead-letter-exchange", Value::LongString(b""));

/// Each queue's name, whether it is durable, and its arguments. Channel `n + 1` uses queue `n`.
const QUEUES: [(&str, bool, Arguments); 14] = [
    ("plain", true, &[]),
    (
        "transient",
        false,
        &[("x-consumer-timeout", Value::I32(4_000))],
    ),
    ("priority", true, &[("x-max-priority", Value::I32(3))]),
    (
        "groups",
        true,
        &[("x-group-header", Value::LongString(b"group"))],
    ),
    ("unique", true, &[("x-deduplication", Value::Bool(true))]),
    (
        "single",
        false,
        &[("x-single-active-consumer", Value::Bool(true))],
    ),
    (
        "stream",
        true,
        &[("x-queue-type", Value::LongString(b"stream"))],
    ),
    (
        "quorum",
        true,
        &[
            ("x-queue-type", Value::LongString(b"quorum")),
            ("x-delivery-limit", Value::I32(2)),
            ("x-delayed-retry-type", Value::LongString(b"failed")),
            ("x-delayed-retry-min", Value::I32(300)),
            ("x-group-header", Value::LongString(b"group")),
        ],
    ),
    (
        "expiring",
        true,
        &[
            ("x-message-ttl", Value::I32(700)),
            ("x-overflow", Value::LongString(b"reject-publish")),
            TO_DEFAULT,
            ("x-dead-letter-routing-key", Value::LongString(b"dead")),
        ],
    ),
    (
        "dead",
        true,
        &[
            ("x-max-length", Value::I32(1)),
            ("x-overflow", Value::LongString(b"reject-publish")),
        ],
    ),
    ("delayed", true, &[]),
    ("limited", false, &[("x-max-length", Value::I32(4))]),
    ("bridged", false, &[]),
    ("exclusive", false, &[]),
];

/// Which member gets a QoS 0 message depends on disk reads. So `t/b` has none, and only one client
/// uses the last filter.
const FILTERS: [&str; 4] = ["t/a", "t/+", "$share/h/t/b", "$share/g/t/#"];

/// A connection's number and a channel, which is 0 for MQTT.
type Client = (u64, u16);

pub(super) struct Workload {
    seed: u64,
    random: u64,
    stayed: Leader,
    pub(super) moved: Leader,
    steps: u64,
    /// The unsettled delivery tags of each channel.
    tags: BTreeMap<Client, Vec<u64>>,
    /// What each MQTT connection has yet to send.
    answers: BTreeMap<u64, Vec<SessionRequest>>,
    /// The connection of each MQTT client that has one.
    sessions: BTreeMap<u64, u64>,
    reply_address: Option<String>,
    pub(super) deliveries: usize,
}

impl Workload {
    pub(super) fn new(seed: u64) -> Self {
        let settings = || ShardSettings {
            content_bytes_max: if seed.is_multiple_of(2) {
                2_000
            } else {
                1 << 20
            },
            index_page_entries: 3,
            chunk_bytes: CHUNK_BYTES,
            credit_bytes: 1 << 30,
            scratch: Some(paging_scratch()),
            sessions: SessionSettings {
                queue_qos0: true,
                messages_max: 24,
                ..SessionSettings::default()
            },
            ..ShardSettings::default()
        };
        let mut workload = Self {
            seed,
            random: seed,
            stayed: Leader::new(settings()),
            moved: Leader::new(settings()),
            steps: 0,
            tags: BTreeMap::new(),
            answers: BTreeMap::new(),
            sessions: BTreeMap::new(),
            reply_address: None,
            deliveries: 0,
        };
        workload.both("prepare", prepare);
        workload
    }

    /// A number below `limit`, from `SplitMix64`.
    fn below(&mut self, limit: u64) -> u64 {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.random ^ self.random >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ mixed >> 31) % limit
    }

    /// Takes one random step. A seed uses only some queues, so that each of them gets many steps.
    pub(super) fn step(&mut self) {
        self.steps += 1;
        if self.steps.is_multiple_of(20) {
            // About half of the moves follow a copy, since which the shard has changed.
            self.moved.copy_part(true).unwrap();
        }
        let queue = (self.seed * 3 + self.below(3)) % QUEUES.len() as u64;
        let client = (1 + self.below(2), queue as u16 + 1);
        match self.below(100) {
            0..25 => self.publish(client),
            25..52 => self.use_channel(client),
            52..90 => self.use_session(),
            90..92 => self.use_direct_replies(),
            92..95 => {
                let time = self.below(600);
                self.both("wait", |leader| {
                    leader.now += time;
                    leader.settle(Vec::new())
                });
            }
            _ => {
                let all = self.moved.connections.clone();
                let has_restarted = self.below(3) == 0;
                let effects = self.moved.move_with(&all, has_restarted);
                assert_eq!(self.moved.shard.pending_clients(), []);
                self.compare("move", &[], &effects);
            }
        }
    }

    fn both(&mut self, what: &str, act: impl Fn(&mut Leader) -> Vec<Effect>) {
        let expected = act(&mut self.stayed);
        let actual = act(&mut self.moved);
        self.compare(what, &expected, &actual);
        for effect in &expected {
            self.receive(effect);
        }
    }

    fn compare(&self, what: &str, expected: &[Effect], actual: &[Effect]) {
        let at = format!("HANDOFF_SEED={} step {}: {what}", self.seed, self.steps);
        assert_eq!(
            seen(&self.moved, actual),
            seen(&self.stayed, expected),
            "{at}"
        );
        assert_eq!(depths(&self.moved), depths(&self.stayed), "{at}");
        if what == "move" {
            for connection in self.stayed.connections.iter().copied() {
                let state = |one: &Leader| one.shard.describe_client(one.id(connection));
                assert_eq!(state(&self.moved), state(&self.stayed), "{at}");
            }
        }
    }

    fn receive(&mut self, effect: &Effect) {
        match effect {
            Effect::Channel { to, output, .. } => {
                let tags = self
                    .tags
                    .entry((to.connection.0, to.channel.number()))
                    .or_default();
                if let Output::Deliver {
                    delivery_tag,
                    message,
                    ..
                }
                | Output::GetOk {
                    delivery_tag,
                    message,
                    ..
                } = output
                {
                    self.deliveries += 1;
                    tags.push(delivery_tag.0);
                    let properties = Properties::parse(Properties::split(message.properties()).1);
                    if let Some(address) = properties.unwrap().reply_to {
                        self.reply_address = Some(String::from_utf8_lossy(address).into_owned());
                    }
                }
            }
            Effect::Session { to, output, .. } => {
                self.deliveries += usize::from(matches!(output, SessionOutput::Copy(_)));
                self.answers
                    .entry(to.0)
                    .or_default()
                    .extend(answer_to(output));
            }
            _ => {}
        }
    }

    fn request(&mut self, client: Client, request: &Request) {
        let what = format!("{client:?} {request:?}");
        self.both(&what, |leader| leader.request(client, request.clone()));
    }

    fn body(&mut self) -> String {
        let copies = if self.below(8) == 0 { 200 } else { 1 };
        format!("{} ", self.steps).repeat(copies)
    }

    fn publish(&mut self, client: Client) {
        let queue = QUEUES[usize::from(client.1) - 1].0;
        let delay = Value::I32(self.below(900) as i32);
        let group = Value::U8(self.below(3) as u8);
        let headers = arguments(&[("group", group), ("x-delay", delay)]);
        let id = self.below(12).to_string();
        let properties = Properties {
            delivery_mode: Some(1 + self.below(2) as u8),
            priority: Some(self.below(4) as u8),
            message_id: Some(id.as_bytes()),
            headers: Some(headers.as_bytes()),
            expiration: (self.below(8) == 0).then_some(b"1500"),
            ..Properties::default()
        };
        let to = match queue {
            "delayed" => ("later", ""),
            "bridged" => ("amq.topic", "t.a"),
            _ if self.below(4) == 0 => ("all", ""),
            _ => ("", queue),
        };
        let (exchange, routing_key) = to;
        let request = publish(exchange, routing_key, &self.body(), &properties);
        self.request(client, &request);
    }

    fn use_channel(&mut self, client: Client) {
        let queue = QUEUES[usize::from(client.1) - 1].0;
        let tag = format!("c{}", self.below(2));
        let request = match self.below(40) {
            0..16 => match self.settlement(client) {
                Some(request) => request,
                None => return,
            },
            16..24 => {
                let priority = ("x-priority", Value::I32(i32::from(self.below(3) == 0)));
                let mut fields = vec![priority];
                if queue == "stream" {
                    fields.push(("x-stream-offset", Value::LongString(b"first")));
                    fields.push(("x-stream-consumer-name", Value::LongString(tag.as_bytes())));
                }
                let consumer_tag = format!("{tag}.{}", self.below(2));
                let cancel = Request::Cancel {
                    consumer_tag: name(&consumer_tag),
                    nowait: false,
                };
                self.request(client, &cancel);
                Request::Consume(Consume {
                    arguments: arguments(&fields),
                    ..consume(queue, &consumer_tag)
                })
            }
            24..28 => Request::Cancel {
                consumer_tag: name(&format!("{tag}.{}", self.below(2))),
                nowait: false,
            },
            28..31 if queue != "stream" => Request::Get {
                queue: name(queue),
                no_ack: false,
            },
            31..37 if client.0 == 2 => Request::TxCommit,
            37 if client.0 == 2 => Request::TxRollback,
            38 => return self.reopen(client),
            _ => Request::QueueDeclare(QueueDeclare {
                passive: true,
                ..declare(queue, false, &[])
            }),
        };
        self.request(client, &request);
        if !self
            .stayed
            .shard
            .view_channels(0)
            .unwrap()
            .iter()
            .any(|one| one.key == self.stayed.key(client))
        {
            self.reopen(client);
        }
    }

    fn settlement(&mut self, client: Client) -> Option<Request> {
        let count = self.tags.get(&client)?.len() as u64;
        let at = self.below(count.max(1)) as usize;
        if count == 0 {
            return None;
        }
        let tags = self.tags.get_mut(&client)?;
        let delivery_tag = DeliveryTag(tags.remove(at));
        let reject = |requeue, method| Request::Reject {
            delivery_tag,
            multiple: false,
            requeue,
            method,
        };
        Some(match self.below(6) {
            0 => reject(true, Rejection::Nack),
            1 => reject(true, Rejection::Reject),
            2 => reject(false, Rejection::Reject),
            _ => Request::Ack {
                delivery_tag,
                multiple: false,
            },
        })
    }

    fn reopen(&mut self, client: Client) {
        self.tags.remove(&client);
        self.both("reopen", |leader| {
            let mut effects = leader.execute(Command::ChannelClosed(leader.key(client)));
            effects.extend(leader.execute(Command::ChannelOpened(leader.key(client))));
            effects.extend(prepare_channel(leader, client));
            effects
        });
    }

    /// Connection 3 sends requests to a queue, and gets replies from connection 1.
    fn use_direct_replies(&mut self) {
        let queue = QUEUES[(self.seed * 3) as usize % QUEUES.len()].0;
        let properties = Properties {
            reply_to: Some(DIRECT_REPLY_TO),
            ..Properties::default()
        };
        self.request((3, 1), &publish("", queue, "request", &properties));
        if let Some(address) = self.reply_address.clone() {
            self.request(
                (1, 1),
                &publish("", &address, "reply", &Properties::default()),
            );
        }
    }

    fn use_session(&mut self) {
        let client = self.below(3);
        let Some(connection) = self.sessions.get(&client).copied() else {
            return self.connect_session(client);
        };
        let filter = FILTERS[self.below(3 + u64::from(client == self.seed % 3)) as usize];
        let answers = self.answers.entry(connection).or_default().len() as u64;
        let request = match self.below(40) {
            0..12 => return self.publish_topic(connection),
            12..33 if answers > 0 => {
                let at = self.below(answers.min(2)) as usize;
                self.answers.get_mut(&connection).unwrap().remove(at)
            }
            12..33 => return,
            33..38 => subscribe(filter, self.below(3) as u8, self.below(3) as u32),
            38 => SessionRequest::Unsubscribe {
                packet_id: 2,
                filters: vec![filter.into()],
            },
            _ => {
                self.sessions.remove(&client);
                SessionRequest::Leave {
                    with_will: true,
                    expiry: None,
                }
            }
        };
        let what = format!("{connection} {request:?}");
        self.both(&what, |leader| leader.session(connection, request.clone()));
    }

    fn connect_session(&mut self, client: u64) {
        let connection = 10 + self.steps;
        self.sessions.insert(client, connection);
        let open = SessionOpen {
            will: (self.below(2) == 0).then(|| Box::new(will("t/a"))),
            ..session(&format!("m{client}"), if client == 0 { 0 } else { 1_000 })
        };
        self.both("connect", |leader| {
            leader.open_session(connection, open.clone())
        });
    }

    fn publish_topic(&mut self, connection: u64) {
        let topic = ["t/a", "t/b"][self.below(2) as usize];
        let body = self.steps.to_string();
        let qos = (self.below(3) as u8).max(u8::from(topic == "t/b"));
        let publish = TopicPublish {
            qos,
            packet_id: u16::from(qos) * (1 + self.below(3) as u16),
            retain: self.below(6) == 0,
            ..topic_publish(topic, &body)
        };
        let what = format!("{connection} {publish:?}");
        self.both(&what, |leader| leader.publish_topic(connection, &publish));
    }
}

pub(super) fn will(topic: &str) -> Will {
    let mut notes = Vec::new();
    let of_will = TopicNotes {
        qos: 1,
        topic: topic.as_bytes(),
        others: b"",
        properties: b"",
    };
    of_will.write(&mut notes);
    Will {
        message: Arc::new(Message::copied(b"", b"", b"", b"will").with_notes(&notes)),
        qos: 1,
        retain: false,
        delay: 0,
        expiry: None,
    }
}

fn prepare(leader: &mut Leader) -> Vec<Effect> {
    let mut effects = Vec::new();
    for connection in 1..=2 {
        leader.connect(connection, QUEUES.len() as u16);
        for channel in 1..=QUEUES.len() as u16 {
            prepare_channel(leader, (connection, channel));
        }
    }
    leader.connect(3, 1);
    let replies = Consume {
        no_ack: true,
        ..consume("amq.rabbitmq.reply-to", "replies")
    };
    effects.extend(leader.request((3, 1), Request::Consume(replies)));
    let delays = arguments(&[("x-delayed", Value::Bool(true))]);
    for (exchange, arguments) in [("all", Table::empty()), ("later", delays)] {
        let declare = ExchangeDeclare {
            exchange: name(exchange),
            kind: name("fanout"),
            passive: false,
            durable: false,
            auto_delete: false,
            internal: false,
            nowait: false,
            arguments,
        };
        effects.extend(leader.request((1, 1), Request::ExchangeDeclare(declare)));
    }
    for (queue, durable, fields) in QUEUES {
        let declare = QueueDeclare {
            exclusive: queue == "exclusive",
            ..declare(queue, durable, fields)
        };
        effects.extend(leader.request((1, 1), Request::QueueDeclare(declare)));
        let (exchange, key) = match queue {
            "delayed" => ("later", ""),
            "bridged" => ("amq.topic", "t.a"),
            "dead" | "stream" | "quorum" => continue,
            _ => ("all", ""),
        };
        effects.extend(leader.request((1, 1), bind(queue, exchange, key)));
    }
    let is_refusal = |effect: &Effect| {
        matches!(
            effect,
            Effect::Channel {
                output: Output::Refused { .. },
                ..
            }
        )
    };
    assert!(!effects.iter().any(is_refusal), "{effects:?}");
    effects
}

pub(super) fn bind(queue: &str, exchange: &str, key: &str) -> Request {
    Request::QueueBind(QueueBind {
        queue: name(queue),
        exchange: name(exchange),
        routing_key: name(key),
        nowait: false,
        arguments: Table::empty(),
    })
}

/// Connection 1 uses confirms, and connection 2 transactions and a channel-wide prefetch.
fn prepare_channel(leader: &mut Leader, client: Client) -> Vec<Effect> {
    let qos = |prefetch_count, global| Request::Qos {
        prefetch_size: 0,
        prefetch_count,
        global,
    };
    let mut requests = vec![qos(2, false)];
    match client.0 {
        1 => requests.push(Request::ConfirmSelect { nowait: false }),
        _ if QUEUES[usize::from(client.1) - 1].0 == "stream" => requests.push(Request::TxSelect),
        _ => requests.extend([qos(3, true), Request::TxSelect]),
    }
    requests
        .into_iter()
        .flat_map(|request| leader.request(client, request))
        .collect()
}

fn answer_to(output: &SessionOutput) -> Option<SessionRequest> {
    Some(match *output {
        SessionOutput::Copy(ref copy) if copy.qos == 1 => SessionRequest::Acknowledge {
            packet_id: copy.packet_id,
        },
        SessionOutput::Copy(ref copy) if copy.qos == 2 => SessionRequest::Received {
            packet_id: copy.packet_id,
            is_refused: false,
        },
        SessionOutput::Published {
            packet_id, qos: 2, ..
        } => SessionRequest::Release { packet_id },
        SessionOutput::Release { packet_id, .. } => SessionRequest::Complete { packet_id },
        _ => return None,
    })
}

/// The output for each client, with its deliveries apart from the rest.
fn seen(leader: &Leader, effects: &[Effect]) -> BTreeMap<(Client, bool), Vec<String>> {
    let mut all: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for effect in effects {
        let (to, channel, text, message) = match effect {
            Effect::Channel { to, output, .. } => {
                let message = match output {
                    Output::Deliver { message, .. } | Output::GetOk { message, .. } => {
                        Some(message)
                    }
                    _ => None,
                };
                (
                    to.connection,
                    to.channel.number(),
                    format!("{output:?}"),
                    message,
                )
            }
            Effect::Session { to, output, .. } => {
                let message = match output {
                    SessionOutput::Copy(copy) => Some(&copy.message),
                    _ => None,
                };
                (*to, 0, format!("{output:?}"), message)
            }
            other => panic!("{other:?}"),
        };
        let content = message.map(|one| (body_of(one), one.properties(), one.notes()));
        let lane = ((to.0 - leader.offset, channel), message.is_some());
        all.entry(lane)
            .or_default()
            .push(format!("{text} {content:?}"));
    }
    all
}

/// The ready and unsettled messages and the consumers of each queue, and of the shared ones.
fn depths(leader: &Leader) -> Vec<(&'static str, u64, u64, u64)> {
    QUEUES
        .iter()
        .map(|(queue, ..)| *queue)
        .chain(["mqtt.share/g/t/#", "mqtt.share/h/t/b"])
        .filter_map(|queue| {
            let view = leader.shard.view_queue(queue.as_bytes())?;
            Some((queue, view.ready, view.unsettled, view.consumers))
        })
        .collect()
}
