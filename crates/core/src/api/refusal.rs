//! Why a request failed, independent of the protocol. Each protocol maps refusals to its own codes
//! and texts in one table.

use std::sync::Arc;

use menzil_model::{ChannelId, DeliveryTag, Name};

use super::permission::Right;
use super::transfer::TransferError;

/// A queue or an exchange, by name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Object {
    /// A queue by name.
    Queue(Name),
    /// An exchange by name.
    Exchange(Name),
}

/// The requested or current value of a property or argument.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ArgumentValue {
    /// The argument is absent.
    Absent,
    /// A boolean field of the AMQP method, such as `durable`.
    Flag(bool),
    /// An exchange type, or a field value as RabbitMQ prints it.
    Value {
        /// The value.
        text: String,
        /// The field type's name, such as `long`.
        kind: &'static str,
    },
}

/// Why a request failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// No queue or exchange has this name.
    NotFound(Object),
    /// The queue name is empty, and no queue was declared on the channel.
    NoQueueDeclared,
    /// The default exchange cannot be declared, deleted, bound or unbound.
    DefaultExchange,
    /// A new object's name starts with `amq.`, or a queue's name has a prefix that is reserved for
    /// MQTT.
    ReservedPrefix(Object),
    /// A predeclared exchange cannot be deleted.
    SystemExchange(Name),
    /// An internal exchange takes no publishes.
    InternalExchange(Name),
    /// The queue has an exclusive consumer, or exclusive access was requested while it has
    /// consumers.
    ExclusiveUse(Name),
    /// `basic.get` on a quorum queue with a single active consumer.
    SingleActiveConsumer(Name),
    /// The queue is exclusive to another connection.
    Locked(Name),
    /// An object was redeclared with different properties or arguments.
    Inequivalent {
        /// The declared object.
        object: Object,
        /// The property or argument.
        argument: Name,
        /// The requested value.
        received: ArgumentValue,
        /// The current value.
        current: ArgumentValue,
    },
    /// A delete with `if-unused` was refused because the object is in use.
    InUse(Object),
    /// A delete with `if-empty` was refused because the queue has messages.
    NotEmpty(Name),
    /// No such delivery is outstanding on the channel.
    UnknownDeliveryTag(DeliveryTag),
    /// No such exchange type.
    UnknownExchangeType(Name),
    /// An exchange type that other brokers have but Menzil does not implement.
    UnsupportedExchangeType(Name),
    /// An argument has an invalid value.
    InvalidArgument {
        /// The declared object.
        object: Object,
        /// The argument.
        argument: Name,
        /// The reason, in RabbitMQ's wording.
        reason: String,
    },
    /// `x-delayed-type` is missing or not a string.
    DelayedType,
    /// `x-delayed-type` is `x-delayed-message`, but it must name the type by which the exchange
    /// routes.
    DelayedTwice,
    /// `x-recent-history-length` is not a positive integer.
    InvalidHistoryLength {
        /// The value, formatted as an Erlang term to match RabbitMQ's error text.
        value: String,
    },
    /// An argument that other brokers have but Menzil does not implement.
    UnsupportedArgument {
        /// The object that was declared, bound or consumed from.
        object: Object,
        /// The argument.
        argument: Name,
    },
    /// An unknown argument that has the prefix of Menzil's own arguments.
    UnknownArgument {
        /// The object that was declared, bound or consumed from.
        object: Object,
        /// The argument.
        argument: Name,
        /// A description of the valid arguments for each kind of object.
        known: &'static str,
    },
    /// The queue type does not allow this property.
    InvalidProperty {
        /// The declared object.
        object: Object,
        /// The property, as RabbitMQ names it.
        property: &'static str,
    },
    /// An argument's value has the wrong type.
    InvalidType {
        /// The declared object.
        object: Object,
        /// The argument.
        argument: Name,
        /// The field type's name.
        kind: &'static str,
    },
    /// An argument that queues of this type do not have.
    ArgumentOfOtherType {
        /// The declared object.
        object: Object,
        /// The argument.
        argument: Name,
        /// The queue's type.
        kind: &'static str,
    },
    /// A queue of this type cannot have a server-generated name.
    ServerNamed {
        /// The queue's type.
        kind: &'static str,
    },
    /// The `x-name-prefix` for a server-generated name is longer than 64 bytes.
    NamePrefixTooLong(Name),
    /// The user lacks a permission.
    Access {
        /// The missing permission.
        right: Right,
        /// The queue or exchange.
        object: Object,
        /// The routing or binding key, for a topic permission.
        topic: Option<Name>,
        /// The authenticated user.
        user: Name,
    },
    /// The virtual host has reached its queue limit.
    QueueLimit {
        /// The queue that was refused.
        queue: Name,
        /// The `max-queues` limit of the virtual host.
        limit: u64,
    },
    /// All virtual hosts together have reached the limit of queues or exchanges.
    #[doc(hidden)]
    ClusterLimit {
        /// The object that was refused.
        object: Object,
        /// The limit.
        limit: u64,
    },
    /// The channel has reached this limit of consumers. Closes the connection.
    #[doc(hidden)]
    ConsumerLimit(u64),
    /// An operator moved or imported a message with this `user_id` property, but may not
    /// impersonate the user that it names.
    #[doc(hidden)]
    Impersonation(Name),
    /// An imported message is invalid, for this reason.
    #[doc(hidden)]
    InvalidImport(&'static str),
    /// The destination of an import cannot take the message.
    #[doc(hidden)]
    Destination {
        /// The queue that the message was to be imported into.
        queue: Name,
        /// The reason.
        error: TransferError,
    },
    /// The `user_id` property differs from the authenticated user.
    UserId {
        /// The value of the `user_id` property.
        given: Name,
        /// The authenticated user.
        user: Name,
    },
    /// A binding's `x-match` is not one of the four valid values.
    InvalidMatch {
        /// The value as RabbitMQ prints it.
        value: String,
    },
    /// A binding's `x-match` is not a string.
    InvalidMatchType {
        /// The field type's name.
        kind: &'static str,
        /// The value as RabbitMQ prints it.
        value: String,
    },
    /// The binding key of a consistent hash exchange is not a number.
    WeightText {
        /// The key as RabbitMQ prints it.
        key: String,
    },
    /// The binding key of a consistent hash exchange is zero or less.
    WeightTooLow,
    /// The binding key of a consistent hash exchange is too large a number.
    WeightTooHigh {
        /// The largest weight.
        weight_max: u16,
    },
    /// A consistent hash exchange was declared with both `hash-header` and `hash-property`.
    HashTwice,
    /// `hash-property` names a message property that cannot be hashed.
    HashProperty(Name),
    /// A binding key was given where none is allowed.
    BindingKey(Name),
    /// The binding's destination is an exchange, but its source accepts only queues.
    NoQueue,
    /// The `expiration` property is not a number of milliseconds in the valid range.
    InvalidExpiration {
        /// The value.
        value: Name,
        /// The reason, in RabbitMQ's wording.
        reason: String,
    },
    /// A `CC` or `BCC` header is not an array.
    InvalidHeader {
        /// `CC` or `BCC`.
        header: &'static str,
        /// The field type's name.
        kind: &'static str,
        /// The value as RabbitMQ prints it.
        value: String,
    },
    /// `confirm.select` on a transactional channel.
    ConfirmOnTransactional,
    /// `tx.select` on a confirm channel.
    TransactionOnConfirm,
    /// Commit or rollback without `tx.select`.
    NotTransactional,
    /// A queue refused a message of the transaction; nothing of it was stored.
    TransactionRefused,
    /// The transaction's uncommitted messages exceed the configured size limit.
    TransactionTooLarge {
        /// The size that the transaction would reach.
        bytes: u64,
        /// The configured limit.
        bytes_max: u64,
    },
    /// The channel already has a consumer with this tag. Closes the connection.
    ConsumerTagInUse(Name),
    /// `prefetch-size` is not implemented. Closes the connection.
    PrefetchSize(u32),
    /// `basic.recover` with `requeue=false` is not implemented. Closes the connection.
    RecoverWithoutRequeue,
    /// The channel already has a direct reply-to consumer.
    ReplyConsumerExists,
    /// A direct reply-to consumer did not set `no-ack`.
    ReplyConsumerAcknowledges,
    /// Only the owning channel may consume from a direct reply-to address.
    ReplyQueueConsumer(Name),
    /// `basic.get` on a direct reply-to address. Closes the connection.
    ReplyQueueGet(Name),
    /// A direct reply-to address cannot be bound.
    ReplyQueueBinding,
    /// A delivery exceeded the acknowledgement timeout, and the client does not support consumer
    /// cancel notifications.
    ConsumerTimeout {
        /// The channel.
        channel: ChannelId,
        /// The timeout in milliseconds.
        timeout: u64,
    },
    /// A publish uses direct reply-to, but its channel has no direct reply-to consumer.
    NoReplyConsumer,
    /// A consumer of a stream has no prefetch limit.
    StreamPrefetch(Name),
    /// A stream consumer set `no-ack`. Closes the connection.
    StreamNoAck(Name),
    /// `basic.get` on a stream. Closes the connection.
    StreamGet(Name),
    /// `queue.purge` on a stream. Closes the connection.
    StreamPurge(Name),
    /// The disk is full: nothing durable can be declared or bound.
    NoRoom,
    /// A new binding would replay many messages into a blocked backlog, beyond `max-bytes`, or with too
    /// little space left. The text is the reason.
    #[doc(hidden)]
    BlockedReplay(Arc<str>),
    /// A limit of the broker was reached.
    LimitReached {
        /// The name of the limited resource.
        what: &'static str,
        /// The limit.
        limit: u64,
    },
}

impl Refusal {
    /// Whether an otherwise valid request was refused by one of Menzil's own limits, which RabbitMQ
    /// does not have.
    pub(crate) fn is_menzil_specific_limit(&self) -> bool {
        matches!(
            self,
            Self::NoRoom
                | Self::BlockedReplay(_)
                | Self::LimitReached { .. }
                | Self::TransactionTooLarge { .. }
                | Self::WeightTooHigh { .. }
        )
    }

    /// Returns whether the error closes the whole connection instead of only the channel.
    pub fn is_hard(&self) -> bool {
        matches!(
            self,
            Self::ConsumerTagInUse(_)
                | Self::ConsumerLimit(_)
                | Self::PrefetchSize(_)
                | Self::RecoverWithoutRequeue
                | Self::ReplyQueueGet(_)
                | Self::StreamNoAck(_)
                | Self::StreamGet(_)
                | Self::StreamPurge(_)
        )
    }
}
