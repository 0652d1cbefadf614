//! Handles a client's `attach`: resolves its source or target, asks the shard to attach the link,
//! and answers the client when the shard has done so.
//!
//! The *shard* is the state machine of the virtual host. A *terminus* is a source or a target, and
//! a *node* is the queue or exchange that its address names. A *slot* holds the state of one link
//! handle of a session.
//!
//! A link is *incoming* if the client sends on it, and *outgoing* if the client receives. The
//! *management node* is the address at which clients manage queues, exchanges and bindings. An
//! *anonymous target* has no address, so each message names its own destination.

mod reply;

use menzil_amqp1_codec::{
    Address, Compound, Items, Selector, Value, code, read_composite, read_described, read_value,
    to_table, write_value,
};
use menzil_core::{Consume, DIRECT_REPLY_TO, LinkRequest, QueueBind, Terminus, forwarding};
use menzil_model::wire::{Reader, Writer as _};
use menzil_model::{Name, Table, text_of};

use self::reply::{AttachReply, encode_terminus};
use crate::address::Node;
use crate::context::{Context, LinkLocation};
use crate::fault::{Fault, condition};
use crate::frame::{AMQP_FRAME_TYPE, Frame, encode_to_vec, write_symbols};
use crate::incoming::{IncomingLink, Target};
use crate::management::ADDRESS as MANAGEMENT_ADDRESS;
use crate::outgoing::OutgoingLink;
use crate::performative::{Attach, SETTLED};
use crate::session::{Link, LinkSlot, Session};

/// The capability of a dynamic source that asks for *direct replies* (RabbitMQ's Direct Reply-To),
/// which reach the requester without being stored in a queue.
const VOLATILE: &str = "rabbitmq:volatile-queue";

/// The number of fields of a source (AMQP 1.0 §3.5.3). A target starts with the same six fields.
const SOURCE_FIELD_COUNT: usize = 11;

const ENCODED_NULL: [u8; 1] = [0x40];

/// The `rcv-settle-mode` of a receiver that settles without waiting for the sender.
const SETTLE_FIRST: u8 = 0;

/// The filter expressions that a stream supports: property filters and SQL.
const STREAM_CAPABILITIES: [&str; 2] = ["AMQP_FILTEX_PROP_V1_0", "AMQP_FILTEX_SQL_V1_0"];

/// The maximum number of filters on one link.
const FILTERS_MAX: usize = 16;

const BARE_FILTER_TEXT: &str = "the value has no descriptor: add one, or set amqp1_bare_filters = \
    true (in rabbitmq.conf, deprecated_features.permit.amqp_filter_set_bug = true)";

/// An attach that awaits the shard's answer.
#[derive(Debug)]
pub(crate) struct PendingAttach {
    pub(crate) location: LinkLocation,
    /// The body of the client's frame.
    body: Vec<u8>,
    /// The encoded map of the filters that the broker applies. It is empty if none was requested.
    filters: Vec<u8>,
}

impl PendingAttach {
    /// Parses the stored `attach` again. The frame's channel is unused, so it is given as 0.
    fn read(&self) -> Option<Attach<'_>> {
        let frame = Frame {
            kind: AMQP_FRAME_TYPE,
            channel: 0,
            body: &self.body,
        };
        let (_, fields, _) = frame.read().ok()?;
        Attach::read(fields).ok()
    }
}

/// The source or target that the client requests for the broker's end of a link.
struct RequestedTerminus<'a> {
    fields: Items<'a>,
    address: Option<&'a [u8]>,
    /// Whether the client asks the broker to create a temporary queue and choose its name.
    is_dynamic: bool,
    /// Whether the dynamic source is for direct replies, which are not stored in a queue.
    is_volatile: bool,
    is_durable: bool,
}

impl<'a> RequestedTerminus<'a> {
    fn parse(attach: &Attach<'a>) -> Result<Self, Fault> {
        let fields = read_terminus_fields(attach)?;
        let [
            address,
            durable,
            _expiry_policy,
            _timeout,
            dynamic,
            ..,
            capabilities,
        ] = fields.fields::<SOURCE_FIELD_COUNT>();
        if address.text().is_none() && address != Value::Null {
            return Err(Fault::link(
                condition::INVALID_FIELD,
                "an address must be a string",
            ));
        }

        let is_dynamic = dynamic == Value::Bool(true);
        if is_dynamic && address != Value::Null {
            return Err(Fault::link(
                condition::INVALID_FIELD,
                "a dynamic source or target must have no address",
            ));
        }

        Ok(Self {
            fields,
            address: address.text(),
            is_dynamic,
            is_volatile: is_dynamic && capabilities.has_symbol(VOLATILE),
            is_durable: durable.integer().is_some_and(|level| level > 0),
        })
    }

    fn is_management(&self) -> bool {
        self.address == Some(MANAGEMENT_ADDRESS.as_bytes())
    }

    /// Resolves the address to a node. Returns `None` for the management node and for an anonymous
    /// target.
    fn resolve(&self, cx: &Context, attach: &Attach<'_>) -> Result<Option<Node>, Fault> {
        let invalid = |description: String| Fault::link(condition::INVALID_FIELD, description);
        let node = match self.address {
            Some(_) if self.is_management() => {
                if attach.properties.get(b"paired") == Value::Bool(true) {
                    return Ok(None);
                }
                return Err(invalid(format!(
                    "a link to {MANAGEMENT_ADDRESS} needs the property paired = true"
                )));
            }
            Some(text) => {
                Node::parse(text, attach.is_receiver, cx.features.address_v1).map_err(invalid)?
            }
            None if self.is_volatile && attach.sender_mode == Some(SETTLED) => {
                Node::Queue(Name::truncated_from(DIRECT_REPLY_TO))
            }
            None if self.is_volatile => {
                return Err(invalid(
                    "a link for direct replies needs the snd-settle-mode settled".to_owned(),
                ));
            }
            None if self.is_dynamic => Node::Queue(temporary_name(cx, "amq.dyn")),
            None if attach.is_receiver => {
                return Err(invalid(
                    "a source needs an address, or must be dynamic".to_owned(),
                ));
            }
            None => return Ok(None),
        };
        Ok(Some(node))
    }

    /// Returns the address that the link reports. A queue is always reported as `/queues/NAME`, in
    /// version 2 of RabbitMQ's address format.
    fn reported_address(&self, node: Option<&Node>) -> String {
        match node {
            Some(Node::Queue(name) | Node::DeclaredQueue(name))
                if self.address.and_then(Address::parse).is_none() =>
            {
                Address::queue(name.as_bytes()).to_string()
            }
            _ => self.address.map_or_default(text_of),
        }
    }

    /// Builds the shard request that attaches to `terminus`, and declares or binds a queue if
    /// `node` needs that.
    fn build_request(&self, node: Option<Node>, terminus: Terminus) -> LinkRequest {
        let terminus = Box::new(terminus);
        match (node, &*terminus) {
            (Some(Node::DeclaredQueue(queue)), _) => LinkRequest::DeclareAndAttach {
                terminus,
                queue,
                is_durable: self.is_durable,
            },
            (Some(Node::Exchange(exchange, key)), Terminus::Source(consume, _)) => {
                let bind = Box::new(QueueBind {
                    queue: consume.queue.clone(),
                    exchange,
                    routing_key: key.unwrap_or_else(Name::empty),
                    nowait: true,
                    arguments: Table::empty(),
                });
                LinkRequest::AttachAndBind { terminus, bind }
            }
            _ => LinkRequest::Attach {
                terminus,
                is_temporary: self.is_dynamic && !self.is_volatile,
            },
        }
    }
}

/// Returns the fields of a receiver's source or a sender's target. Fails if the link needs
/// transactions or resumption, which are not supported.
fn read_terminus_fields<'a>(attach: &Attach<'a>) -> Result<Items<'a>, Fault> {
    let (encoded, expected_code) = if attach.is_receiver {
        (attach.source, code::SOURCE)
    } else {
        (attach.target, code::TARGET)
    };
    let composite = if encoded == ENCODED_NULL {
        None
    } else {
        let (code, fields, _) = read_composite(encoded)?;
        Some((code, fields))
    };

    match composite {
        Some((Some(code::COORDINATOR), _)) => Err(Fault::link(
            condition::NOT_IMPLEMENTED,
            "transactions are not supported",
        )),
        _ if attach.is_resuming => Err(Fault::link(
            condition::NOT_IMPLEMENTED,
            "links cannot be resumed",
        )),
        Some((code, fields)) if code == Some(expected_code) => Ok(fields),
        _ => Err(Fault::link(
            condition::INVALID_FIELD,
            "a sender needs a target, and a receiver a source",
        )),
    }
}

fn temporary_name(cx: &Context, prefix: &str) -> Name {
    Name::truncated_from(format!("{prefix}-{:032x}", (cx.terms.entropy)()).as_bytes())
}

/// The consumer options that a receiver sets through its filters and link properties.
#[derive(Default)]
struct ReceiverOptions<'a> {
    arguments: Vec<(Value<'a>, Value<'a>)>,
    selector: Selector,
    /// The encoded map of the filters that are understood.
    applied_filters: Vec<u8>,
    /// The name and value of each of those filters, for the management API.
    filter_texts: Vec<(String, String)>,
}

impl<'a> ReceiverOptions<'a> {
    fn parse(
        cx: &Context,
        requested: &RequestedTerminus<'a>,
        properties: Items<'a>,
    ) -> Result<Self, Fault> {
        let arguments = properties
            .pairs()
            .filter_map(|(key, value)| match key.text()? {
                b"rabbitmq:priority" => Some((Value::symbol("x-priority"), value)),
                b"rabbitmq:consumer-timeout" => Some((Value::symbol("x-consumer-timeout"), value)),
                name => name.starts_with(b"x-").then_some((key, value)),
            });
        let mut options = Self {
            arguments: arguments.collect(),
            ..Self::default()
        };
        let [.., filter_set, _default_outcome, _outcomes, _capabilities] =
            requested.fields.fields::<SOURCE_FIELD_COUNT>();
        let Value::Map(filters) = filter_set else {
            return Ok(options);
        };

        options.add_filters(cx, filters)?;
        Ok(options)
    }

    fn add_filters(&mut self, cx: &Context, filters: Items<'a>) -> Result<(), Fault> {
        let map = Compound::map(&mut self.applied_filters);
        for (key, filter) in filters.encoded_pairs() {
            let name = Name::truncated_from(key.text().unwrap_or_default());
            let invalid = |description| {
                Fault::link(
                    condition::INVALID_FIELD,
                    format!("filter '{name}': {description}"),
                )
            };
            // A filter must have a descriptor. If the settings permit it, a stream filter may omit
            // the descriptor, and its key takes that role.
            let [descriptor, value] = match read_described(&mut Reader::new(filter)) {
                Ok(described) => described,
                Err(_) if stream_argument(key).is_none() => continue,
                Err(_) if cx.features.bare_filters => [key, read_value(&mut Reader::new(filter))?],
                Err(_) => return Err(invalid(BARE_FILTER_TEXT.to_owned())),
            };

            let is_known = self.add_filter(descriptor, value).map_err(invalid)?;
            if is_known {
                write_value(&mut self.applied_filters, key);
                self.applied_filters.put(filter);
                self.filter_texts
                    .push((name.to_string(), filter_text(value)));
            }
        }

        // The element count of a map includes both keys and values.
        map.end(&mut self.applied_filters, 2 * self.filter_texts.len());
        Ok(())
    }

    /// Adds a filter. Returns false for an unknown filter, which the standard says to leave out of
    /// the reply.
    fn add_filter(&mut self, descriptor: Value<'_>, value: Value<'a>) -> Result<bool, String> {
        if self.filter_texts.len() >= FILTERS_MAX {
            return Err(format!("a link may have at most {FILTERS_MAX} filters"));
        }
        let Some(argument) = stream_argument(descriptor) else {
            return self.selector.add(descriptor, value);
        };
        self.arguments.push((Value::symbol(argument), value));
        Ok(true)
    }
}

/// The consumer argument for one of RabbitMQ's stream filters.
fn stream_argument(descriptor: Value<'_>) -> Option<&'static str> {
    match descriptor.text()? {
        b"rabbitmq:stream-offset-spec" => Some("x-stream-offset"),
        b"rabbitmq:stream-filter" => Some("x-stream-filter"),
        b"rabbitmq:stream-match-unfiltered" => Some("x-stream-match-unfiltered"),
        _ => None,
    }
}

/// Formats a filter's value for the management API. Only texts and integers are shown.
fn filter_text(value: Value<'_>) -> String {
    if let Some(text) = value.text() {
        Name::truncated_from(text).to_string()
    } else if let Some(number) = value.integer() {
        number.to_string()
    } else {
        String::new()
    }
}

impl Session {
    /// Handles an `attach` frame. The reply follows when the shard has answered.
    pub(crate) fn attach(
        &mut self,
        cx: &mut Context,
        body: &[u8],
        attach: &Attach<'_>,
    ) -> Result<(), Fault> {
        let handle = attach.handle;
        if handle > self.handle_max {
            let description = format!(
                "handle {handle} exceeds the handle-max of {}: see amqp1_links_max",
                self.handle_max
            );
            return Err(Fault::session(condition::FRAMING_ERROR, description));
        }

        self.slots
            .resize_with(self.slots.len().max(handle as usize + 1), LinkSlot::default);
        if matches!(
            self.slots.get(handle as usize),
            Some(LinkSlot::Incoming(_) | LinkSlot::Outgoing(_))
        ) {
            return Err(Fault::session(
                condition::HANDLE_IN_USE,
                format!("handle {handle} is in use"),
            ));
        }

        let location = self.link_location(handle);
        cx.pending_attach = Some(PendingAttach {
            location,
            body: body.to_vec(),
            filters: Vec::new(),
        });
        let opened = open_link(cx, location, attach)?;
        if let Some(slot) = self.slots.get_mut(handle as usize) {
            *slot = opened;
        }
        Ok(())
    }

    /// Refuses a pending `attach` by answering with a null terminus. The standard requires this
    /// reply before the `detach` that carries the error.
    pub(crate) fn refuse_attach(&self, cx: &mut Context, handle: u32) {
        let pending = self.take_pending_attach(cx, handle);
        if let Some(attach) = pending.as_ref().and_then(PendingAttach::read) {
            cx.output.send_performative(
                self.window.channel,
                code::ATTACH,
                &AttachReply::new(&attach, Value::Null).fields(),
            );
        }
    }

    /// Answers the client's `attach` after the shard has attached the link. Does nothing if no such
    /// attach is pending. `reply_name` is the generated queue name of a direct reply link.
    pub(crate) fn accept_attach(
        &mut self,
        cx: &mut Context,
        handle: u32,
        reply_name: Option<&Name>,
        is_stream: bool,
    ) {
        let Some(pending) = self.take_pending_attach(cx, handle) else {
            return;
        };
        let Some(attach) = pending.read() else {
            return;
        };
        let Ok(requested) = RequestedTerminus::parse(&attach) else {
            return;
        };
        let Some(slot) = self.slots.get_mut(handle as usize) else {
            return;
        };
        let link = match slot {
            LinkSlot::Incoming(incoming) => &mut incoming.link,
            LinkSlot::Outgoing(outgoing) => &mut outgoing.link,
            _ => return,
        };
        if let Some(name) = reply_name {
            link.address = Address::queue(name.as_bytes()).to_string();
        }

        let terminus = encode_terminus(
            &attach,
            &requested,
            &link.address,
            &pending.filters,
            is_stream,
        );
        let channel = self.window.channel;
        send_acceptance(cx, channel, &attach, &requested, slot, &terminus, is_stream);
        if let LinkSlot::Incoming(incoming) = slot {
            // Give the client its initial link credit, so that it can start to send.
            incoming.grant_credit(cx, &mut self.window, cx.credit_bytes_max);
        }
    }

    fn take_pending_attach(&self, cx: &mut Context, handle: u32) -> Option<PendingAttach> {
        cx.pending_attach
            .take_if(|pending| pending.location == self.link_location(handle))
    }
}

/// Sends the `attach` that accepts a link. `terminus` is the encoded source or target.
fn send_acceptance(
    cx: &mut Context,
    channel: u16,
    attach: &Attach<'_>,
    requested: &RequestedTerminus<'_>,
    slot: &LinkSlot,
    terminus: &[u8],
    is_stream: bool,
) {
    let capabilities = encode_to_vec(|out| write_symbols(out, &STREAM_CAPABILITIES));
    let mut reply = AttachReply::new(attach, Value::encoded(terminus));
    if let LinkSlot::Outgoing(outgoing) = slot {
        // The `snd-settle-mode` is 0 for unsettled deliveries, and 1 for settled deliveries.
        reply.sender_mode = Value::U8(outgoing.sends_settled.into());
        reply.max_message_size = attach.message_bytes_max.map_or(Value::Null, Value::U64);
    } else {
        reply.receiver_mode = Value::U8(SETTLE_FIRST);
        reply.max_message_size = Value::U64(cx.terms.message_bytes_max);
    }

    if is_stream {
        reply.offered_capabilities = Value::encoded(&capabilities);
    } else if requested.is_management() {
        reply.properties = Value::Map(attach.properties);
    }
    cx.output
        .send_performative(channel, code::ATTACH, &reply.fields());
}

/// Asks the shard to attach a link.
fn open_link(
    cx: &mut Context,
    location: LinkLocation,
    attach: &Attach<'_>,
) -> Result<LinkSlot, Fault> {
    let requested = RequestedTerminus::parse(attach)?;
    let node = requested.resolve(cx, attach)?;
    let options = if attach.is_receiver {
        ReceiverOptions::parse(cx, &requested, attach.properties)?
    } else {
        ReceiverOptions::default()
    };
    let mut link = Link {
        id: cx.allocate_channel(location)?,
        handle: attach.handle,
        name: Name::truncated_from(attach.name),
        address: requested.reported_address(node.as_ref()),
        delivery_count: 0,
        credit: 0,
    };
    if attach.is_receiver {
        return Ok(open_outgoing(cx, link, attach, &requested, node, options));
    }

    let (terminus, target) = resolve_target(node.as_ref(), requested.is_management());
    cx.open_link(link.id, requested.build_request(node, terminus));
    link.delivery_count = attach.delivery_count;
    let incoming = IncomingLink::new(cx, link, target, attach.sender_mode);
    Ok(LinkSlot::Incoming(Box::new(incoming)))
}

/// Asks the shard to attach a link on which the client receives.
fn open_outgoing(
    cx: &mut Context,
    link: Link,
    attach: &Attach<'_>,
    requested: &RequestedTerminus<'_>,
    node: Option<Node>,
    options: ReceiverOptions<'_>,
) -> LinkSlot {
    let sends_settled = attach.sender_mode == Some(SETTLED) || requested.is_management();
    let terminus = if let Some(node) = &node {
        let queue = match node {
            Node::Queue(name) | Node::DeclaredQueue(name) => name.clone(),
            // A receiver on an exchange consumes from a new queue that is bound to the exchange.
            Node::Exchange(..) => temporary_name(cx, "amq.gen"),
        };
        let consume = Consume {
            queue,
            consumer_tag: link.name.clone(),
            no_local: false,
            no_ack: sends_settled,
            exclusive: false,
            nowait: true,
            arguments: to_table(options.arguments),
            entropy: (cx.terms.entropy)(),
            // Only a link for direct replies needs random bits for its reply address.
            reply_entropy: if requested.is_volatile {
                (cx.terms.entropy)()
            } else {
                0
            },
        };
        Terminus::Source(consume, options.selector)
    } else {
        // The management node has no queue to consume from.
        Terminus::Unbound
    };

    cx.open_link(link.id, requested.build_request(node, terminus));
    if let Some(pending) = &mut cx.pending_attach {
        pending.filters = options.applied_filters;
    }
    let mut outgoing = OutgoingLink::new(link, sends_settled, attach.message_bytes_max);
    outgoing.filters = options.filter_texts;
    // This link property, a Menzil extension, asks for message identifiers as delivery tags.
    outgoing.tags_have_message_ids =
        attach.properties.get(forwarding::ARGUMENT.as_bytes()) != Value::Null;
    LinkSlot::Outgoing(Box::new(outgoing))
}

/// Returns the shard's terminus and the publish target for a link on which the client sends.
fn resolve_target(node: Option<&Node>, is_management: bool) -> (Terminus, Target) {
    let fixed_target = |exchange: &Name, key: &Name| Target::Fixed {
        exchange: exchange.clone(),
        key: key.clone(),
    };
    match node {
        None if is_management => (Terminus::Unbound, Target::Management),
        None => (Terminus::Unbound, Target::Anonymous),
        Some(Node::Queue(name) | Node::DeclaredQueue(name)) => (
            Terminus::Queue(name.clone()),
            // The default exchange, whose name is empty, routes by queue name.
            fixed_target(&Name::empty(), name),
        ),
        Some(Node::Exchange(name, key)) => {
            let target = match key {
                Some(key) => fixed_target(name, key),
                None => Target::BySubject(name.clone()),
            };
            (Terminus::Exchange(name.clone()), target)
        }
    }
}
