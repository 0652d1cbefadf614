//! Exchanges, queues and bindings that are declared on every new channel.

use menzil_amqp_codec::methods::{ExchangeDeclare, Method, QueueBind, QueueDeclare};

use crate::{Error, FieldValue, ShortString, Table};

/// Something to declare: see [`ConnectOptions::declare`](crate::ConnectOptions::declare).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Declaration {
    /// An exchange.
    Exchange(Exchange),
    /// A queue.
    Queue(Queue),
    /// A binding of a queue to an exchange.
    Binding(Binding),
}

/// An exchange.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Exchange {
    /// The name.
    pub name: ShortString,
    /// The type, such as `direct`, `fanout`, `topic` or `headers`.
    pub kind: ShortString,
    /// Whether the exchange survives a restart of the broker.
    pub durable: bool,
    /// Whether the exchange is deleted when its last binding is removed.
    pub auto_delete: bool,
    /// Whether only other exchanges may publish to it.
    pub internal: bool,
    /// Optional arguments.
    pub arguments: Table,
}

/// A queue.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Queue {
    /// The name.
    pub name: ShortString,
    /// Whether the queue survives a restart of the broker.
    pub durable: bool,
    /// Whether only the declaring connection may use the queue, which is deleted when that closes.
    pub exclusive: bool,
    /// Whether the queue is deleted when its last consumer is cancelled.
    pub auto_delete: bool,
    /// Optional arguments.
    pub arguments: Table,
}

/// A binding of a queue to an exchange.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Binding {
    /// The source.
    pub exchange: ShortString,
    /// The destination.
    pub queue: ShortString,
    /// The binding key.
    pub binding_key: ShortString,
    /// Optional arguments.
    pub arguments: Table,
}

impl Exchange {
    /// Describes a durable exchange of the type `kind`.
    pub fn new(name: impl Into<ShortString>, kind: impl Into<ShortString>) -> Self {
        Self {
            name: name.into(),
            kind: kind.into(),
            durable: true,
            auto_delete: false,
            internal: false,
            arguments: Table::new(),
        }
    }
}

impl Queue {
    /// A durable queue.
    pub fn new(name: impl Into<ShortString>) -> Self {
        Self {
            name: name.into(),
            durable: true,
            exclusive: false,
            auto_delete: false,
            arguments: Table::new(),
        }
    }

    /// Sets an argument, such as `x-queue-type`.
    #[must_use]
    pub fn with_argument(mut self, name: &str, value: impl Into<FieldValue>) -> Self {
        self.arguments.insert(name, value);
        self
    }
}

impl Binding {
    /// A binding without arguments.
    pub fn new(
        exchange: impl Into<ShortString>,
        queue: impl Into<ShortString>,
        binding_key: impl Into<ShortString>,
    ) -> Self {
        Self {
            exchange: exchange.into(),
            queue: queue.into(),
            binding_key: binding_key.into(),
            arguments: Table::new(),
        }
    }
}

impl Declaration {
    /// Returns the AMQP method for this declaration. Fails if a name or the arguments cannot be
    /// encoded.
    pub(crate) fn method(&self) -> Result<Method<'_>, Error> {
        Ok(match self {
            Self::Exchange(exchange) => Method::ExchangeDeclare(ExchangeDeclare {
                ticket: 0,
                exchange: exchange.name.validated_bytes("the exchange name")?,
                kind: exchange.kind.validated_bytes("the exchange type")?,
                passive: false,
                durable: exchange.durable,
                auto_delete: exchange.auto_delete,
                internal: exchange.internal,
                nowait: false,
                arguments: exchange.arguments.validated_bytes("arguments")?,
            }),
            Self::Queue(queue) => Method::QueueDeclare(QueueDeclare {
                ticket: 0,
                queue: queue.name.validated_bytes("the queue name")?,
                passive: false,
                durable: queue.durable,
                exclusive: queue.exclusive,
                auto_delete: queue.auto_delete,
                nowait: false,
                arguments: queue.arguments.validated_bytes("arguments")?,
            }),
            Self::Binding(binding) => Method::QueueBind(QueueBind {
                ticket: 0,
                queue: binding.queue.validated_bytes("the queue name")?,
                exchange: binding.exchange.validated_bytes("the exchange name")?,
                routing_key: binding.binding_key.validated_bytes("the binding key")?,
                nowait: false,
                arguments: binding.arguments.validated_bytes("arguments")?,
            }),
        })
    }
}

impl From<Exchange> for Declaration {
    fn from(exchange: Exchange) -> Self {
        Self::Exchange(exchange)
    }
}

impl From<Queue> for Declaration {
    fn from(queue: Queue) -> Self {
        Self::Queue(queue)
    }
}

impl From<Binding> for Declaration {
    fn from(binding: Binding) -> Self {
        Self::Binding(binding)
    }
}
