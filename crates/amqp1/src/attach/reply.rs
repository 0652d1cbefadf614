//! Encodes the broker's reply to a client's `attach` frame (AMQP 1.0 §2.7.3).
//!
//! The reply describes the *terminus* at the broker's end of the link. That is the source if the
//! client receives, and the target if the client sends.

use menzil_amqp1_codec::{Value, code, write_list, write_map};

use super::{RequestedTerminus, VOLATILE};
use crate::frame::{encode_to_vec, write_symbols};
use crate::performative::Attach;
use crate::wire::RELEASED;

const OUTCOMES: [&str; 4] = [
    "amqp:accepted:list",
    "amqp:rejected:list",
    "amqp:released:list",
    "amqp:modified:list",
];

/// The fields of the broker's `attach`. Those that are not set are null.
#[derive(Default)]
pub(super) struct AttachReply<'a> {
    name: Value<'a>,
    handle: Value<'a>,
    role: Value<'a>,
    pub(super) sender_mode: Value<'a>,
    pub(super) receiver_mode: Value<'a>,
    source: Value<'a>,
    target: Value<'a>,
    initial_delivery_count: Value<'a>,
    pub(super) max_message_size: Value<'a>,
    pub(super) offered_capabilities: Value<'a>,
    pub(super) properties: Value<'a>,
}

impl<'a> AttachReply<'a> {
    /// Creates a reply that repeats the client's `attach`, with `terminus` at the broker's end.
    pub(super) fn new(attach: &Attach<'a>, terminus: Value<'a>) -> Self {
        let mut reply = Self {
            name: Value::String(attach.name),
            handle: Value::U32(attach.handle),
            role: Value::Bool(!attach.is_receiver),
            sender_mode: settle_mode(attach.sender_mode),
            receiver_mode: settle_mode(attach.receiver_mode),
            ..Self::default()
        };
        if attach.is_receiver {
            reply.source = terminus;
            reply.target = Value::encoded(attach.target);
            reply.initial_delivery_count = Value::U32(0);
        } else {
            reply.source = Value::encoded(attach.source);
            reply.target = terminus;
        }
        reply
    }

    /// Returns the fields in their order on the wire.
    pub(super) fn fields(&self) -> [Value<'a>; 14] {
        [
            self.name,
            self.handle,
            self.role,
            self.sender_mode,
            self.receiver_mode,
            self.source,
            self.target,
            Value::Null, // unsettled
            Value::Null, // incomplete-unsettled
            self.initial_delivery_count,
            self.max_message_size,
            self.offered_capabilities,
            Value::Null, // desired-capabilities
            self.properties,
        ]
    }
}

fn settle_mode(mode: Option<u32>) -> Value<'static> {
    mode.and_then(|mode| mode.try_into().ok())
        .map_or(Value::Null, Value::U8)
}

/// The positions of the fields of a source and a target (AMQP 1.0 §3.5.3, §3.5.4).
mod field {
    pub(super) const ADDRESS: usize = 0;
    pub(super) const DURABLE: usize = 1;
    pub(super) const EXPIRY_POLICY: usize = 2;
    pub(super) const TIMEOUT: usize = 3;
    pub(super) const DYNAMIC: usize = 4;
    pub(super) const NODE_PROPERTIES: usize = 5;

    pub(super) const TARGET_CAPABILITIES: usize = 6;

    pub(super) const DISTRIBUTION_MODE: usize = 6;
    pub(super) const FILTER: usize = 7;
    pub(super) const DEFAULT_OUTCOME: usize = 8;
    pub(super) const OUTCOMES: usize = 9;
    pub(super) const SOURCE_CAPABILITIES: usize = 10;

    pub(super) const COUNT: usize = 11;
}

/// Encodes the source or target at the broker's end of the link.
pub(super) fn encode_terminus(
    attach: &Attach<'_>,
    requested: &RequestedTerminus<'_>,
    address: &str,
    filters: &[u8],
    is_stream: bool,
) -> Vec<u8> {
    // The broker has nothing to add to a management link or to a target that is not dynamic, so it
    // repeats the requested terminus unchanged.
    if attach.is_receiver && requested.is_management() {
        return attach.source.to_vec();
    }
    if !attach.is_receiver && (requested.is_management() || !requested.is_dynamic) {
        return attach.target.to_vec();
    }

    let node_properties = dynamic_node_properties();
    // A *volatile* source receives direct replies, which are not stored and have no outcomes.
    let capability = if requested.is_volatile {
        VOLATILE
    } else {
        "temporary-queue"
    };
    let capabilities = encode_to_vec(|out| write_symbols(out, &[capability]));
    let outcomes = encode_to_vec(|out| write_symbols(out, &OUTCOMES));

    let mut fields = [Value::Null; field::COUNT];
    if requested.is_dynamic {
        fields[field::ADDRESS] = Value::string(address);
        fields[field::DURABLE] = Value::U32(0);
        fields[field::EXPIRY_POLICY] = Value::symbol("link-detach");
        fields[field::TIMEOUT] = Value::U32(0);
        fields[field::DYNAMIC] = Value::Bool(true);
        fields[field::NODE_PROPERTIES] = Value::encoded(&node_properties);
        if attach.is_receiver {
            fields[field::SOURCE_CAPABILITIES] = Value::encoded(&capabilities);
        } else {
            fields[field::TARGET_CAPABILITIES] = Value::encoded(&capabilities);
        }
    } else {
        // Copy the fields from `address` to `dynamic` from the client's request.
        let repeated: [_; field::DYNAMIC + 1] = requested.fields.fields();
        fields[..=field::DYNAMIC].copy_from_slice(&repeated);
    }
    if !attach.is_receiver {
        return encode_to_vec(|out| write_list(out, code::TARGET, &fields));
    }

    // Consuming from a stream leaves the message in place, and consuming from a queue removes it.
    fields[field::DISTRIBUTION_MODE] = Value::symbol(if is_stream { "copy" } else { "move" });
    fields[field::FILTER] = Value::encoded(filters);
    if !requested.is_volatile {
        fields[field::DEFAULT_OUTCOME] = Value::encoded(&RELEASED);
        fields[field::OUTCOMES] = Value::encoded(&outcomes);
    }
    encode_to_vec(|out| write_list(out, code::SOURCE, &fields))
}

fn dynamic_node_properties() -> Vec<u8> {
    let lifetime = encode_to_vec(|out| write_list(out, code::DELETE_ON_CLOSE, &[]));
    let modes = encode_to_vec(|out| write_symbols(out, &["move"]));
    let entries = [
        (Value::symbol("lifetime-policy"), Value::encoded(&lifetime)),
        (
            Value::symbol("supported-dist-modes"),
            Value::encoded(&modes),
        ),
    ];
    encode_to_vec(|out| write_map(out, entries))
}
