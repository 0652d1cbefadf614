//! The parsed description of a link, which is a shovel or a federation link. In federation, the
//! *upstream* is the broker that messages come from, and the *downstream* is this one.

use std::time::Duration;

use menzil_core::{ExchangeDeclare, QueueDeclare};
use menzil_model::fact::{ExchangeDefinition, QueueDefinition};
use menzil_model::{Name, Table};

use crate::keys::DefinitionReader;
use crate::rewrite::Rewrite;
use crate::uri::{Protocol, Uri};
use crate::webhook::Webhook;

pub(crate) const DEFAULT_PREFETCH: u32 = 1000;
const DEFAULT_RECONNECT_DELAY: Duration = Duration::from_secs(5);
/// The values of `ack-mode`, each with its value of [`Options::acks_on_publish`].
const ACK_MODES: [(&str, bool); 3] = [
    ("on-confirm", false),
    ("on-publish", true),
    ("no-ack", true),
];

/// The source, destination and options of a link. The link restarts when they change.
#[derive(Clone, PartialEq)]
pub(crate) struct Spec {
    pub(crate) source_uris: Vec<Uri>,
    pub(crate) source: Source,
    pub(crate) consumer: Consumer,
    pub(crate) destination_uris: Vec<Uri>,
    pub(crate) destination: Destination,
    pub(crate) rewrite: Rewrite,
    pub(crate) options: Options,
    pub(crate) lifetime: DeleteAfter,
    /// Keys that changed messages before RabbitMQ 4.2. The link logs that they have no effect.
    pub(crate) ignored_keys: Vec<&'static str>,
}

impl Spec {
    /// Whether the link is a shovel with `dest-import` whose source is on another broker.
    pub(crate) fn imports_from_remote_source(&self) -> bool {
        self.rewrite.import_into.is_some()
            && self
                .source_uris
                .iter()
                .all(|uri| uri.protocol != Protocol::Local)
    }

    /// The destination, if it is an HTTP server.
    pub(crate) fn webhook(&self) -> Option<&Webhook> {
        self.destination_uris.first()?.webhook.as_deref()
    }

    /// How long an importing shovel waits for other consumers to leave its source queue.
    pub(crate) fn consumer_wait(&self) -> Option<Duration> {
        self.rewrite.import_into.as_ref()?.consumer_wait
    }
}

#[derive(Clone, PartialEq)]
pub(crate) enum Source {
    /// A queue, or an AMQP 1.0 address.
    Queue(Queue),
    /// The link's own queue, with one binding.
    Exchange {
        queue: Queue,
        exchange: Name,
        key: Name,
    },
    /// The link's own queue, with the bindings of a federated exchange.
    Upstream(Box<Upstream>),
}

/// The source of an exchange federation link.
#[derive(Clone, PartialEq)]
pub(crate) struct Upstream {
    pub(crate) exchange: ExchangeDefinition,
    pub(crate) queue_arguments: Table,
    /// The federated exchange.
    pub(crate) downstream: Downstream,
    /// The text that identifies this broker in the name of the upstream queue.
    pub(crate) downstream_label: String,
    /// Whether the link's queue on the upstream is deleted when the link is removed.
    pub(crate) deletes_queue_on_removal: bool,
    /// Whether `max-hops` is reduced, because loops cannot be detected without a cluster name.
    pub(crate) is_limited_to_one_hop: bool,
}

#[derive(Clone, PartialEq)]
pub(crate) struct Downstream {
    pub(crate) cluster: Name,
    /// Whether a cluster name has been set. Other brokers may share the default name.
    pub(crate) has_cluster_name: bool,
    pub(crate) vhost: Name,
    pub(crate) exchange: Name,
    pub(crate) hops_max: u32,
}

#[derive(Clone, PartialEq)]
pub(crate) struct Queue {
    pub(crate) name: Name,
    pub(crate) arguments: Table,
    pub(crate) durable: bool,
    pub(crate) auto_delete: bool,
    /// Whether a missing queue is an error, instead of being declared.
    pub(crate) is_predeclared: bool,
}

#[derive(Clone, PartialEq)]
pub(crate) struct Consumer {
    pub(crate) tag: Name,
    /// The name under which a source stream stores the link's offset. It includes the link's
    /// identifier, so that links of other brokers do not share it.
    pub(crate) name: Name,
    pub(crate) arguments: Table,
    /// The federated queue, if the link consumes only while that queue has an idle consumer.
    pub(crate) federated_queue: Option<Name>,
}

#[derive(Clone, PartialEq)]
pub(crate) struct Destination {
    /// A queue to declare, or an AMQP 1.0 address.
    pub(crate) queue: Option<Queue>,
    pub(crate) unroutable: UnroutableAction,
}

/// What happens to a message that the destination cannot route.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum UnroutableAction {
    /// The message stays at the source, and the link tries again.
    Retry,
    /// The destination returns the message, and the link drops and counts it.
    Drop,
    /// The destination drops it without telling the link.
    Ignore,
}

#[derive(Clone, Copy, PartialEq)]
pub(crate) struct Options {
    pub(crate) prefetch: u16,
    /// The longest pause between two connection attempts. If it is zero, the link does not
    /// reconnect.
    pub(crate) reconnect_delay: Duration,
    /// The source is acknowledged when a message is sent, not when it is confirmed.
    pub(crate) acks_on_publish: bool,
    /// The limit in messages per second, if there is one.
    pub(crate) rate_limit: Option<u32>,
}

/// When a shovel deletes itself.
#[derive(Clone, Copy, Default, PartialEq)]
pub(crate) struct DeleteAfter {
    pub(crate) messages: Option<MessageLimit>,
    pub(crate) duration: Option<Duration>,
}

/// The number of messages after which a shovel deletes itself.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum MessageLimit {
    /// As many messages as the source queue has when the shovel connects.
    QueueLength,
    Exactly(u64),
}

impl Options {
    pub(crate) fn parse(
        keys: &mut DefinitionReader,
        prefetch_key: &str,
        default_prefetch: u32,
    ) -> Result<Self, String> {
        let prefetch = keys
            .take_number(prefetch_key, 0, u32::MAX)?
            .unwrap_or(default_prefetch);
        let delay = keys.take_seconds("reconnect-delay")?;
        Ok(Self {
            // A count of 0 means no limit, and becomes the largest count that AMQP allows.
            prefetch: prefetch
                .try_into()
                .ok()
                .filter(|count| *count > 0)
                .unwrap_or(u16::MAX),
            reconnect_delay: delay.unwrap_or(DEFAULT_RECONNECT_DELAY),
            acks_on_publish: keys.take_choice("ack-mode", &ACK_MODES)?.unwrap_or(false),
            rate_limit: keys.take_number("rate-limit", 1, u32::MAX)?,
        })
    }
}

impl Source {
    pub(crate) fn is_limited_to_one_hop(&self) -> bool {
        matches!(self, Self::Upstream(upstream) if upstream.is_limited_to_one_hop)
    }

    /// The queue that the link consumes from in the given virtual host.
    pub(crate) fn queue(&self, vhost: &Name) -> Queue {
        match self {
            Self::Queue(queue) | Self::Exchange { queue, .. } => queue.clone(),
            Self::Upstream(upstream) => upstream.queue(vhost),
        }
    }
}

impl Spec {
    /// The queue that exists only for this link, and is deleted with it.
    pub(crate) fn owned_queue(&self, vhost: &Name) -> Option<Name> {
        let is_owned = match &self.source {
            Source::Queue(_) => false,
            Source::Exchange { .. } => true,
            Source::Upstream(upstream) => upstream.deletes_queue_on_removal,
        };
        is_owned.then(|| self.source.queue(vhost).name)
    }
}

impl Upstream {
    /// Returns the link's queue in the upstream's virtual host `vhost`. It is named as in RabbitMQ,
    /// so that the link takes over the messages that a RabbitMQ link has left.
    fn queue(&self, vhost: &Name) -> Queue {
        let source = &self.exchange.name;
        let downstream = &self.downstream;
        let mut name = [
            b"federation: ",
            source.as_bytes(),
            b" -> ",
            self.downstream_label.as_bytes(),
        ]
        .concat();
        if *vhost != downstream.vhost {
            name.extend([b":", downstream.vhost.as_bytes()].concat());
        }
        if *vhost != downstream.vhost || *source != downstream.exchange {
            name.extend([b":", downstream.exchange.as_bytes()].concat());
        }
        Queue::new(shorten_name(&name), self.queue_arguments.clone())
    }

    pub(crate) fn declare_request(&self, passive: bool) -> ExchangeDeclare {
        let exchange = &self.exchange;
        ExchangeDeclare {
            exchange: exchange.name.clone(),
            kind: exchange.kind.name().into(),
            passive,
            durable: exchange.durable,
            auto_delete: exchange.auto_delete,
            internal: exchange.internal,
            nowait: false,
            arguments: exchange.arguments.clone(),
        }
    }
}

/// Shortens a name to 253 bytes, which leaves room for federation's two-byte suffix. The end of a
/// longer name is replaced by a 16-digit hash of the whole name.
pub(crate) fn shorten_name(name: &[u8]) -> Name {
    const BYTES_MAX: usize = 253;
    if name.len() <= BYTES_MAX {
        return Name::truncated_from(name);
    }
    let text = String::from_utf8_lossy(name);
    let (start, _) = text.split_at(text.floor_char_boundary(BYTES_MAX - 16));
    Name::truncated_from(format!("{start}{:016x}", stable_hash(name)).as_bytes())
}

/// FNV-1a, which is the same in every release.
pub(crate) fn stable_hash(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3)
    })
}

impl Queue {
    pub(crate) fn new(name: Name, arguments: Table) -> Self {
        Self {
            name,
            arguments,
            durable: true,
            auto_delete: false,
            is_predeclared: false,
        }
    }

    /// Creates a queue with this name, and with the flags and arguments of `queue`.
    pub(crate) fn from_template(name: Name, queue: &QueueDefinition) -> Self {
        Self {
            durable: queue.durable,
            auto_delete: queue.auto_delete,
            ..Self::new(name, queue.arguments.clone())
        }
    }

    pub(crate) fn passive_declare_request(&self) -> QueueDeclare {
        self.declare_request(true)
    }

    pub(crate) fn declare_request(&self, passive: bool) -> QueueDeclare {
        QueueDeclare {
            queue: self.name.clone(),
            passive,
            durable: self.durable,
            exclusive: false,
            auto_delete: self.auto_delete,
            nowait: false,
            arguments: self.arguments.clone(),
            // Randomness is needed only for a server-named queue.
            entropy: 0,
        }
    }
}
