//! Maps the core's refusals to AMQP reply codes and texts; no other module does. The texts match
//! RabbitMQ 4.3 exactly wherever it has the same error.
//!
//! A *refusal* is the protocol-independent reason for which the broker rejected a request.

use menzil_core::{ArgumentValue, Object, Refusal};
use menzil_model::Name;

use crate::violation::{Code, Violation};

/// Returns the reply code and text for a refusal in `vhost`.
pub fn violation(refusal: &Refusal, vhost: &[u8]) -> Violation {
    let queue = |name: &Name| format_resource(&Object::Queue(name.clone()), vhost);
    let exchange = |name: &Name| format_resource(&Object::Exchange(name.clone()), vhost);
    let (code, text) = match refusal {
        Refusal::NotFound(object) => (
            Code::NotFound,
            join(&[b"no ", &format_resource(object, vhost)]),
        ),
        Refusal::NoQueueDeclared => (Code::NotFound, b"no previously declared queue".to_vec()),
        Refusal::DefaultExchange => (
            Code::AccessRefused,
            b"operation not permitted on the default exchange".to_vec(),
        ),
        Refusal::ReservedPrefix(object) => (Code::AccessRefused, reserved_prefix_text(object)),
        Refusal::Access {
            right,
            object,
            topic,
            user,
        } => {
            let topic = topic
                .as_ref()
                .map(|key| join(&[b"topic '", key.as_bytes(), b"' in "]));
            let subject = join(&[
                right.name().as_bytes(),
                b" access to ",
                &topic.unwrap_or_default(),
            ]);
            // Shovels and federation links in released versions of Menzil depend on this wording.
            let refused_for = join(&[b" refused for user '", user.as_bytes(), b"'"]);
            let hint = match object {
                // The hint explains a refusal that concerns the queue of an MQTT shared
                // subscription.
                Object::Queue(name) => menzil_core::shared_queue_hint(name.as_bytes()),
                Object::Exchange(_) => "",
            };
            (
                Code::AccessRefused,
                join(&[
                    &subject,
                    &format_resource(object, vhost),
                    &refused_for,
                    hint.as_bytes(),
                ]),
            )
        }
        Refusal::QueueLimit { queue, limit } => {
            let subject = join(&[b"cannot declare queue '", queue.as_bytes(), b"': "]);
            let limit = format!("' ({limit}) is reached");
            (
                Code::PreconditionFailed,
                join(&[&subject, b"queue limit in vhost '", vhost, limit.as_bytes()]),
            )
        }
        Refusal::ClusterLimit { object, limit } => {
            let detail = match object {
                Object::Queue(name) => join(&[
                    b"queue '",
                    name.as_bytes(),
                    format!("': queue limit in cluster ({limit})").as_bytes(),
                ]),
                Object::Exchange(name) => join(&[
                    &exchange(name),
                    format!(": exchange limit of {limit}").as_bytes(),
                ]),
            };
            (
                Code::PreconditionFailed,
                join(&[b"cannot declare ", &detail, b" is reached"]),
            )
        }
        Refusal::ConsumerLimit(limit) => (
            Code::NotAllowed,
            format!("reached maximum ({limit}) of consumers per channel").into_bytes(),
        ),
        Refusal::SystemExchange(name) => (
            Code::AccessRefused,
            join(&[b"deletion of system ", &exchange(name), b" not allowed"]),
        ),
        Refusal::InternalExchange(name) => (
            Code::AccessRefused,
            join(&[b"cannot publish to internal ", &exchange(name)]),
        ),
        Refusal::ExclusiveUse(name) => (
            Code::AccessRefused,
            join(&[&queue(name), b" in exclusive use"]),
        ),
        Refusal::SingleActiveConsumer(name) => (
            Code::ResourceLocked,
            join(&[
                b"cannot obtain access to locked ",
                &queue(name),
                GET_UNSUPPORTED_SUFFIX,
            ]),
        ),
        Refusal::Locked(name) => (
            Code::ResourceLocked,
            join(&[LOCKED_PREFIX, &queue(name), LOCKED_SUFFIX]),
        ),
        Refusal::Inequivalent {
            object,
            argument,
            received,
            current,
        } => {
            let subject = format_argument(argument, object, vhost);
            let received_text = format_argument_value(received, current);
            let current_text = format_argument_value(current, received);
            (
                Code::PreconditionFailed,
                join(&[
                    b"inequivalent arg ",
                    &subject,
                    b": received ",
                    received_text.as_bytes(),
                    b" but current is ",
                    current_text.as_bytes(),
                ]),
            )
        }
        Refusal::InUse(object) => (
            Code::PreconditionFailed,
            join(&[&format_resource(object, vhost), b" in use"]),
        ),
        Refusal::NotEmpty(name) => (
            Code::PreconditionFailed,
            join(&[&queue(name), b" not empty"]),
        ),
        Refusal::UnknownDeliveryTag(tag) => {
            precondition_failed(format!("unknown delivery tag {tag}"))
        }
        Refusal::UnknownExchangeType(kind) if kind.is_empty() => {
            precondition_failed("invalid exchange type ''".to_owned())
        }
        Refusal::UnknownExchangeType(kind) => (
            Code::PreconditionFailed,
            join(&[b"unknown exchange type '", kind.as_bytes(), b"'"]),
        ),
        Refusal::UnsupportedExchangeType(kind) => (
            Code::PreconditionFailed,
            join(&[
                b"exchange type '",
                kind.as_bytes(),
                b"' is not supported: use another type, such as topic",
            ]),
        ),
        Refusal::InvalidArgument {
            object,
            argument,
            reason,
        } => {
            let subject = format_argument(argument, object, vhost);
            (
                Code::PreconditionFailed,
                join(&[b"invalid arg ", &subject, b": ", reason.as_bytes()]),
            )
        }
        Refusal::UnsupportedArgument { object, argument } => {
            let subject = format_argument(argument, object, vhost);
            (
                Code::PreconditionFailed,
                join(&[
                    b"argument ",
                    &subject,
                    b" is not supported by this broker: use a classic or quorum queue",
                ]),
            )
        }
        Refusal::UnknownArgument {
            object,
            argument,
            known,
        } => {
            let subject = format_argument(argument, object, vhost);
            (
                Code::PreconditionFailed,
                join(&[b"unknown argument ", &subject, b": ", known.as_bytes()]),
            )
        }
        Refusal::InvalidProperty { object, property } => (
            Code::PreconditionFailed,
            join(&[
                b"invalid property '",
                property.as_bytes(),
                b"' for ",
                &format_resource(object, vhost),
            ]),
        ),
        Refusal::InvalidType {
            object,
            argument,
            kind,
        } => {
            let subject = join(&[
                b"'",
                argument.as_bytes(),
                b"' in ",
                &format_resource(object, vhost),
            ]);
            (
                Code::PreconditionFailed,
                join(&[b"invalid type '", kind.as_bytes(), b"' for arg ", &subject]),
            )
        }
        Refusal::ArgumentOfOtherType {
            object,
            argument,
            kind,
        } => {
            let subject = format_argument(argument, object, vhost);
            let kind = format!(" of queue type rabbit_{kind}_queue");
            (
                Code::PreconditionFailed,
                join(&[b"invalid arg ", &subject, kind.as_bytes()]),
            )
        }
        Refusal::DelayedType => precondition_failed(
            "Invalid argument, 'x-delayed-type' must be an existing exchange type".to_owned(),
        ),
        Refusal::DelayedTwice => precondition_failed(
            "Invalid argument, 'x-delayed-message' can't be used for 'x-delayed-type'".to_owned(),
        ),
        Refusal::InvalidHistoryLength { value } => precondition_failed(format!(
            "Invalid argument {value}, 'x-recent-history-length' must be a positive integer"
        )),
        Refusal::ServerNamed { kind } => precondition_failed(format!(
            "Cannot declare a server-named queue for type rabbit_{kind}_queue"
        )),
        Refusal::NamePrefixTooLong(prefix) => (
            Code::PreconditionFailed,
            join(&[
                b"Queue name prefix '",
                prefix.as_bytes(),
                b"' exceeds the 64-byte limit",
            ]),
        ),
        Refusal::Impersonation(given) => (
            Code::PreconditionFailed,
            join(&[
                b"the message has the user_id '",
                given.as_bytes(),
                b"', which needs the impersonator tag",
            ]),
        ),
        Refusal::InvalidImport(reason) => (
            Code::PreconditionFailed,
            join(&[b"cannot import the message: ", reason.as_bytes()]),
        ),
        Refusal::Destination { queue, error } => (
            destination_code(*error),
            error.describe(queue.as_bytes()).into_bytes(),
        ),
        Refusal::UserId { given, user } => (
            Code::PreconditionFailed,
            join(&[
                // Shovels and federation links in released versions of Menzil depend on this
                // wording.
                b"user_id property set to '",
                given.as_bytes(),
                b"' but authenticated user was '",
                user.as_bytes(),
                b"'",
            ]),
        ),
        Refusal::InvalidMatchType { kind, value } => precondition_failed(format!(
            "Invalid x-match field type {kind} (value {value}); expected longstr"
        )),
        Refusal::InvalidMatch { value } => precondition_failed(format!(
            "Invalid x-match field value {value}; expected all, any, all-with-x, or any-with-x"
        )),
        Refusal::WeightText { key } => {
            precondition_failed(format!("The binding key must be an integer: {key}"))
        }
        Refusal::WeightTooLow => {
            precondition_failed("The binding key must be greater than 0".to_owned())
        }
        Refusal::WeightTooHigh { weight_max } => {
            precondition_failed(format!("The binding key must not exceed {weight_max}"))
        }
        Refusal::HashTwice => {
            precondition_failed("hash-header and hash-property are mutually exclusive".to_owned())
        }
        Refusal::HashProperty(property) => (
            Code::PreconditionFailed,
            join(&[b"Unsupported property: ", property.as_bytes()]),
        ),
        Refusal::BindingKey(key) => (
            Code::PreconditionFailed,
            join(&[
                b"Non empty binding '",
                key.as_bytes(),
                b"' key not permitted",
            ]),
        ),
        Refusal::NoQueue => precondition_failed("Destination not found".to_owned()),
        Refusal::InvalidExpiration { value, reason } => (
            Code::PreconditionFailed,
            join(&[
                b"invalid expiration '",
                value.as_bytes(),
                b"': ",
                reason.as_bytes(),
            ]),
        ),
        Refusal::InvalidHeader { header, kind, .. } => precondition_failed(format!(
            "invalid message: {{unacceptable_type_in_header,\"{header}\",{kind}}}"
        )),
        Refusal::ConfirmOnTransactional => {
            precondition_failed("cannot switch from tx to confirm mode".to_owned())
        }
        Refusal::TransactionOnConfirm => {
            precondition_failed("cannot switch from confirm to tx mode".to_owned())
        }
        Refusal::NotTransactional => precondition_failed("channel is not transactional".to_owned()),
        Refusal::TransactionRefused => precondition_failed("partial tx completion".to_owned()),
        Refusal::TransactionTooLarge { bytes, bytes_max } => precondition_failed(format!(
            "transaction of {bytes} bytes is larger than configured max size {bytes_max}: commit \
             more often"
        )),
        Refusal::ConsumerTagInUse(tag) => (
            Code::NotAllowed,
            join(&[b"attempt to reuse consumer tag '", tag.as_bytes(), b"'"]),
        ),
        Refusal::PrefetchSize(size) => (
            Code::NotImplemented,
            format!("prefetch_size!=0 ({size})").into_bytes(),
        ),
        Refusal::RecoverWithoutRequeue => (Code::NotImplemented, b"requeue=false".to_vec()),
        Refusal::ReplyConsumerExists => {
            precondition_failed("reply consumer already set".to_owned())
        }
        Refusal::ReplyConsumerAcknowledges => {
            precondition_failed("reply consumer cannot acknowledge".to_owned())
        }
        Refusal::ReplyQueueConsumer(name) => (
            Code::PreconditionFailed,
            join(&[b"only creator channel may consume from ", &queue(name)]),
        ),
        Refusal::ReplyQueueGet(name) => (
            Code::NotImplemented,
            join(&[b"basic.get not supported by volatile ", &queue(name)]),
        ),
        Refusal::StreamPrefetch(name) => (
            Code::PreconditionFailed,
            join(&[
                b"consumer prefetch count is not set for stream ",
                &queue(name),
            ]),
        ),
        Refusal::StreamNoAck(name) => (
            Code::NotImplemented,
            join(&[
                b"automatic acknowledgement not supported by stream ",
                &queue(name),
            ]),
        ),
        Refusal::StreamGet(name) => (
            Code::NotImplemented,
            join(&[b"basic.get not supported by stream queues ", &queue(name)]),
        ),
        Refusal::StreamPurge(name) => (
            Code::NotImplemented,
            join(&[b"queue.purge not supported by stream queues ", &queue(name)]),
        ),
        Refusal::ReplyQueueBinding => (
            Code::AccessRefused,
            b"cannot bind or unbind to a volatile (direct reply-to) queue".to_vec(),
        ),
        Refusal::ConsumerTimeout { channel, timeout } => precondition_failed(format!(
            "delivery acknowledgement on channel {} timed out. Timeout value used: {timeout} ms. \
             This timeout value can be configured, see consumers doc guide to learn more",
            channel.number()
        )),
        Refusal::NoReplyConsumer => {
            precondition_failed("fast reply consumer does not exist".to_owned())
        }
        Refusal::NoRoom => precondition_failed(
            "the disk is full: free some space, or let consumers drain their queues".to_owned(),
        ),
        Refusal::BlockedReplay(reason) => precondition_failed(format!(
            "{reason}; bind again later, or replay fewer messages"
        )),
        Refusal::LimitReached { what, limit } => precondition_failed(format!(
            "number of {what} has reached the maximum ({limit})"
        )),
    };
    Violation::new(code, text)
}

/// Returns the reply code for an imported message that its destination queue refused.
/// `ResourceLocked` tells the client that later messages must wait too, and `PreconditionFailed`
/// that it may continue with them.
fn destination_code(error: menzil_core::TransferError) -> Code {
    if error.is_temporary() || error == menzil_core::TransferError::StreamFull {
        Code::ResourceLocked
    } else {
        Code::PreconditionFailed
    }
}

fn reserved_prefix_text(object: &Object) -> Vec<u8> {
    let (kind, name) = kind_and_name(object);
    let prefix: &[u8] = if name.starts_with(b"amq.") {
        b"amq.*"
    } else {
        b"mqtt.share/*"
    };
    join(&[
        kind,
        b" name '",
        name,
        b"' contains reserved prefix '",
        prefix,
        b"'",
    ])
}

fn precondition_failed(text: String) -> (Code, Vec<u8>) {
    (Code::PreconditionFailed, text.into_bytes())
}

/// Formats a resource name for an error text, such as `queue 'q' in vhost '/'`.
fn format_resource(object: &Object, vhost: &[u8]) -> Vec<u8> {
    let (kind, name) = kind_and_name(object);
    join(&[kind, b" '", name, b"' in vhost '", vhost, b"'"])
}

/// Formats an argument with its resource, such as `'durable' for queue 'q' in vhost '/'`.
fn format_argument(argument: &Name, object: &Object, vhost: &[u8]) -> Vec<u8> {
    join(&[
        b"'",
        argument.as_bytes(),
        b"' for ",
        &format_resource(object, vhost),
    ])
}

fn kind_and_name(object: &Object) -> (&'static [u8], &[u8]) {
    match object {
        Object::Queue(name) => (b"queue", name.as_bytes()),
        Object::Exchange(name) => (b"exchange", name.as_bytes()),
    }
}

/// Formats one value of an "inequivalent arg" error. RabbitMQ names the type only if the other
/// value is absent.
fn format_argument_value(value: &ArgumentValue, other: &ArgumentValue) -> String {
    match value {
        ArgumentValue::Flag(flag) => format!("'{flag}'"),
        ArgumentValue::Value { text, kind } if *other == ArgumentValue::Absent => {
            format!("the value '{text}' of type '{kind}'")
        }
        // RabbitMQ prints `none` for an absent argument, and for a void compared with a value.
        ArgumentValue::Absent | ArgumentValue::Value { kind: "void", .. } => "none".to_owned(),
        ArgumentValue::Value { text, .. } => format!("'{text}'"),
    }
}

/// Joins the parts of a reply text. They are bytes, because names need not be UTF-8.
fn join(parts: &[&[u8]]) -> Vec<u8> {
    parts.concat()
}

/// The end of the error text for `basic.get` on a queue with a single active consumer. It shows the
/// queue type as an Erlang term, as RabbitMQ does.
const GET_UNSUPPORTED_SUFFIX: &[u8] =
    b". basic.get operations are not supported by <<\"quorum\">> queues with \
single active consumer";
const LOCKED_PREFIX: &[u8] = b"cannot obtain exclusive access to locked ";
const LOCKED_SUFFIX: &[u8] = b". It could be originally declared on another connection or the \
exclusive property value does not match that of the original declaration.";

#[cfg(test)]
mod tests {
    use super::*;
    use menzil_model::{ChannelId, DeliveryTag};

    fn text(refusal: &Refusal) -> String {
        let violation = violation(refusal, b"/");
        assert_eq!(violation.code.is_hard(), refusal.is_hard(), "{refusal:?}");
        let text = String::from_utf8(violation.text()).unwrap();
        format!("{} {text}", violation.code.number())
    }

    fn queue() -> Object {
        Object::Queue(Name::from("q"))
    }

    #[test]
    fn each_refusal_has_the_expected_code_and_text() {
        let value = |text: &str| ArgumentValue::Value {
            text: text.to_owned(),
            kind: "long",
        };
        let inequivalent =
            |argument: &'static str, received: ArgumentValue, current: ArgumentValue| {
                Refusal::Inequivalent {
                    object: queue(),
                    argument: Name::from(argument),
                    received,
                    current,
                }
            };
        let exchange = || Object::Exchange(Name::from("x"));
        let table = [
            (
                Refusal::NotFound(queue()),
                "404 NOT_FOUND - no queue 'q' in vhost '/'",
            ),
            (
                Refusal::NotFound(exchange()),
                "404 NOT_FOUND - no exchange 'x' in vhost '/'",
            ),
            (
                Refusal::NoQueueDeclared,
                "404 NOT_FOUND - no previously declared queue",
            ),
            (
                Refusal::DefaultExchange,
                "403 ACCESS_REFUSED - operation not permitted on the default exchange",
            ),
            (
                Refusal::ReservedPrefix(Object::Exchange(Name::from("amq.x"))),
                "403 ACCESS_REFUSED - exchange name 'amq.x' contains reserved prefix 'amq.*'",
            ),
            (
                Refusal::SystemExchange(Name::from("amq.direct")),
                "403 ACCESS_REFUSED - deletion of system exchange 'amq.direct' in vhost '/' not \
                 allowed",
            ),
            (
                Refusal::InternalExchange(Name::from("x")),
                "403 ACCESS_REFUSED - cannot publish to internal exchange 'x' in vhost '/'",
            ),
            (
                Refusal::ExclusiveUse(Name::from("q")),
                "403 ACCESS_REFUSED - queue 'q' in vhost '/' in exclusive use",
            ),
            (
                Refusal::SingleActiveConsumer(Name::from("q")),
                "405 RESOURCE_LOCKED - cannot obtain access to locked queue 'q' in vhost '/'. \
                 basic.get operations are not supported by <<\"quorum\">> queues with single \
                 active consumer",
            ),
            (
                Refusal::Locked(Name::from("q")),
                "405 RESOURCE_LOCKED - cannot obtain exclusive access to locked queue 'q' in vhost \
                 '/'. It could be originally declared on another connection or the exclusive \
                 property value does not match that of the original declaration.",
            ),
            (
                inequivalent(
                    "durable",
                    ArgumentValue::Flag(true),
                    ArgumentValue::Flag(false),
                ),
                "406 PRECONDITION_FAILED - inequivalent arg 'durable' for queue 'q' in vhost '/': \
                 received 'true' but current is 'false'",
            ),
            (
                inequivalent("x-max-length", value("5"), value("6")),
                "406 PRECONDITION_FAILED - inequivalent arg 'x-max-length' for queue 'q' in vhost \
                 '/': received '5' but current is '6'",
            ),
            (
                inequivalent("x-max-length", ArgumentValue::Absent, value("5")),
                "406 PRECONDITION_FAILED - inequivalent arg 'x-max-length' for queue 'q' in vhost \
                 '/': received none but current is the value '5' of type 'long'",
            ),
            (
                Refusal::InUse(queue()),
                "406 PRECONDITION_FAILED - queue 'q' in vhost '/' in use",
            ),
            (
                Refusal::NotEmpty(Name::from("q")),
                "406 PRECONDITION_FAILED - queue 'q' in vhost '/' not empty",
            ),
            (
                Refusal::UnknownDeliveryTag(DeliveryTag(7)),
                "406 PRECONDITION_FAILED - unknown delivery tag 7",
            ),
            (
                Refusal::UnknownExchangeType(Name::from("t")),
                "406 PRECONDITION_FAILED - unknown exchange type 't'",
            ),
            (
                Refusal::UnsupportedExchangeType(Name::from("x-jms-topic")),
                "406 PRECONDITION_FAILED - exchange type 'x-jms-topic' is not supported: use \
                 another type, such as topic",
            ),
            (
                Refusal::InvalidArgument {
                    object: queue(),
                    argument: Name::from("x-message-ttl"),
                    reason: "{value_negative,-1}".to_owned(),
                },
                "406 PRECONDITION_FAILED - invalid arg 'x-message-ttl' for queue 'q' in vhost '/': \
                 {value_negative,-1}",
            ),
            (
                Refusal::UnknownArgument {
                    object: exchange(),
                    argument: Name::from("x-retain-mesages"),
                    known: "exchanges accept x-retain-messages",
                },
                "406 PRECONDITION_FAILED - unknown argument 'x-retain-mesages' for exchange 'x' \
                 in vhost '/': exchanges accept x-retain-messages",
            ),
            (
                Refusal::InvalidType {
                    object: exchange(),
                    argument: Name::from("alternate-exchange"),
                    kind: "signedint",
                },
                "406 PRECONDITION_FAILED - invalid type 'signedint' for arg 'alternate-exchange' \
                 in exchange 'x' in vhost '/'",
            ),
            (
                Refusal::InvalidProperty {
                    object: queue(),
                    property: "auto-delete",
                },
                "406 PRECONDITION_FAILED - invalid property 'auto-delete' for queue 'q' in vhost \
                 '/'",
            ),
            (
                Refusal::ArgumentOfOtherType {
                    object: queue(),
                    argument: Name::from("x-max-age"),
                    kind: "classic",
                },
                "406 PRECONDITION_FAILED - invalid arg 'x-max-age' for queue 'q' in vhost '/' of \
                 queue type rabbit_classic_queue",
            ),
            (
                Refusal::ServerNamed { kind: "quorum" },
                "406 PRECONDITION_FAILED - Cannot declare a server-named queue for type \
                 rabbit_quorum_queue",
            ),
            (
                Refusal::NamePrefixTooLong(Name::from("long")),
                "406 PRECONDITION_FAILED - Queue name prefix 'long' exceeds the 64-byte limit",
            ),
            (
                Refusal::UserId {
                    given: Name::from("a"),
                    user: Name::from("b"),
                },
                "406 PRECONDITION_FAILED - user_id property set to 'a' but authenticated user was \
                 'b'",
            ),
            (
                Refusal::InvalidMatchType {
                    kind: "signedint",
                    value: "5".to_owned(),
                },
                "406 PRECONDITION_FAILED - Invalid x-match field type signedint (value 5); \
                 expected longstr",
            ),
            (
                Refusal::UnknownExchangeType(Name::empty()),
                "406 PRECONDITION_FAILED - invalid exchange type ''",
            ),
            (
                Refusal::UnsupportedArgument {
                    object: queue(),
                    argument: Name::from("x-queue-type=stream"),
                },
                "406 PRECONDITION_FAILED - argument 'x-queue-type=stream' for queue 'q' in vhost \
                 '/' is not supported by this broker: use a classic or quorum queue",
            ),
            (
                Refusal::InvalidMatch {
                    value: "<<\"some\">>".to_owned(),
                },
                "406 PRECONDITION_FAILED - Invalid x-match field value <<\"some\">>; expected all, \
                 any, all-with-x, or any-with-x",
            ),
            (
                Refusal::WeightText {
                    key: "<<\"abc\">>".to_owned(),
                },
                "406 PRECONDITION_FAILED - The binding key must be an integer: <<\"abc\">>",
            ),
            (
                Refusal::WeightTooLow,
                "406 PRECONDITION_FAILED - The binding key must be greater than 0",
            ),
            (
                Refusal::WeightTooHigh { weight_max: 10_000 },
                "406 PRECONDITION_FAILED - The binding key must not exceed 10000",
            ),
            (
                Refusal::HashTwice,
                "406 PRECONDITION_FAILED - hash-header and hash-property are mutually exclusive",
            ),
            (
                Refusal::HashProperty(Name::from("app_id")),
                "406 PRECONDITION_FAILED - Unsupported property: app_id",
            ),
            (
                Refusal::BindingKey(Name::from("k")),
                "406 PRECONDITION_FAILED - Non empty binding 'k' key not permitted",
            ),
            (
                Refusal::NoQueue,
                "406 PRECONDITION_FAILED - Destination not found",
            ),
            (
                Refusal::InvalidExpiration {
                    value: Name::from("abc"),
                    reason: "no_integer".to_owned(),
                },
                "406 PRECONDITION_FAILED - invalid expiration 'abc': no_integer",
            ),
            (
                Refusal::InvalidHeader {
                    header: "CC",
                    kind: "longstr",
                    value: "<<\"q\">>".to_owned(),
                },
                "406 PRECONDITION_FAILED - invalid message: \
                 {unacceptable_type_in_header,\"CC\",longstr}",
            ),
            (
                Refusal::ConfirmOnTransactional,
                "406 PRECONDITION_FAILED - cannot switch from tx to confirm mode",
            ),
            (
                Refusal::TransactionOnConfirm,
                "406 PRECONDITION_FAILED - cannot switch from confirm to tx mode",
            ),
            (
                Refusal::NotTransactional,
                "406 PRECONDITION_FAILED - channel is not transactional",
            ),
            (
                Refusal::TransactionRefused,
                "406 PRECONDITION_FAILED - partial tx completion",
            ),
            (
                Refusal::TransactionTooLarge {
                    bytes: 9,
                    bytes_max: 8,
                },
                "406 PRECONDITION_FAILED - transaction of 9 bytes is larger than configured max \
                 size 8: commit more often",
            ),
            (
                Refusal::ConsumerTagInUse(Name::from("t")),
                "530 NOT_ALLOWED - attempt to reuse consumer tag 't'",
            ),
            (
                Refusal::PrefetchSize(3),
                "540 NOT_IMPLEMENTED - prefetch_size!=0 (3)",
            ),
            (
                Refusal::RecoverWithoutRequeue,
                "540 NOT_IMPLEMENTED - requeue=false",
            ),
            (
                Refusal::NoReplyConsumer,
                "406 PRECONDITION_FAILED - fast reply consumer does not exist",
            ),
            (
                Refusal::ReplyConsumerExists,
                "406 PRECONDITION_FAILED - reply consumer already set",
            ),
            (
                Refusal::ReplyConsumerAcknowledges,
                "406 PRECONDITION_FAILED - reply consumer cannot acknowledge",
            ),
            (
                Refusal::ReplyQueueConsumer(Name::from("r")),
                "406 PRECONDITION_FAILED - only creator channel may consume from queue 'r' in \
                 vhost '/'",
            ),
            (
                Refusal::ReplyQueueGet(Name::from("r")),
                "540 NOT_IMPLEMENTED - basic.get not supported by volatile queue 'r' in vhost '/'",
            ),
            (
                Refusal::ReplyQueueBinding,
                "403 ACCESS_REFUSED - cannot bind or unbind to a volatile (direct reply-to) queue",
            ),
            (
                Refusal::ConsumerTimeout {
                    channel: ChannelId::new(3).unwrap(),
                    timeout: 60_000,
                },
                "406 PRECONDITION_FAILED - delivery acknowledgement on channel 3 timed out. \
                 Timeout value used: 60000 ms. This timeout value can be configured, see consumers \
                 doc guide to learn more",
            ),
            (
                Refusal::LimitReached {
                    what: "bindings",
                    limit: 5,
                },
                "406 PRECONDITION_FAILED - number of bindings has reached the maximum (5)",
            ),
        ];
        for (refusal, expected) in &table {
            assert_eq!(text(refusal), *expected);
        }
    }
}
