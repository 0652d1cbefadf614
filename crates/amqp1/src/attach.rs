//! Attaches links: from the client's source or target to a terminus of the shard, and back to the
//! broker's `attach`.

use menzil_amqp1_codec::{
    Address, Compound, Items, Selector, Value, code, read_composite, read_described, read_value,
    to_table, write_array, write_list, write_map, write_value,
};
use menzil_core::{Consume, DIRECT_REPLY_TO, LinkRequest, QueueBind, Terminus, forwarding};
use menzil_model::wire::{Reader, Writer as _};
use menzil_model::{Name, Table, text_of};

use crate::address::Node;
use crate::context::{Context, Place};
use crate::fault::{Fault, condition};
use crate::frame::{Frame, encoded};
use crate::incoming::{Incoming, Target};
use crate::management::ADDRESS as MANAGEMENT;
use crate::outgoing::Outgoing;
use crate::performative::{Attach, SETTLED};
use crate::session::{Link, Session, Slot};
use crate::wire::RELEASED;

/// The capability of a dynamic source that asks for direct replies.
const VOLATILE: &str = "rabbitmq:volatile-queue";

const OUTCOMES: [&str; 4] = [
    "amqp:accepted:list",
    "amqp:rejected:list",
    "amqp:released:list",
    "amqp:modified:list",
];
const STREAM_CAPABILITIES: [&str; 2] = ["AMQP_FILTEX_PROP_V1_0", "AMQP_FILTEX_SQL_V1_0"];

/// The most filters of one link.
const FILTERS_MAX: usize = 16;

const BARE_FILTER_TEXT: &str = "the value has no descriptor: add one, or set amqp1_bare_filters = \
    true (in rabbitmq.conf, deprecated_features.permit.amqp_filter_set_bug = true)";

/// An attach that awaits the shard's answer.
#[derive(Debug)]
pub(crate) struct Attaching {
    pub(crate) place: Place,
    /// The body of the client's frame.
    body: Vec<u8>,
    /// The encoded map of the filters that apply, or nothing.
    filters: Vec<u8>,
}

impl Attaching {
    fn read(&self) -> Option<Attach<'_>> {
        let (_, fields, _) = Frame {
            kind: 0,
            channel: 0,
            body: &self.body,
        }
        .read()
        .ok()?;
        Attach::read(fields).ok()
    }
}

/// The fields of the source or target at the broker's end.
struct End<'a> {
    fields: Items<'a>,
    address: Option<&'a [u8]>,
    is_dynamic: bool,
    is_volatile: bool,
    is_durable: bool,
}

impl<'a> End<'a> {
    fn of(attach: &Attach<'a>) -> Result<Self, Fault> {
        let (encoded, wanted) = if attach.is_receiver {
            (attach.source, code::SOURCE)
        } else {
            (attach.target, code::TARGET)
        };
        let found = (encoded != [0x40])
            .then(|| read_composite(encoded))
            .transpose()?;
        let fields = match found.map(|(code, fields, _)| (code, fields)) {
            Some((Some(code::COORDINATOR), _)) => {
                return Err(Fault::link(
                    condition::NOT_IMPLEMENTED,
                    "transactions are not supported",
                ));
            }
            _ if attach.resumes => {
                return Err(Fault::link(
                    condition::NOT_IMPLEMENTED,
                    "links cannot be resumed",
                ));
            }
            Some((code, fields)) if code == Some(wanted) => fields,
            _ => {
                return Err(Fault::link(
                    condition::INVALID_FIELD,
                    "a sender needs a target, and a receiver a source",
                ));
            }
        };
        let [address, durable, _, _, dynamic, _, _, _, _, _, capabilities] = fields.fields();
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
        self.address == Some(MANAGEMENT.as_bytes())
    }

    /// `None` for the management node and for an anonymous target.
    fn resolve(&self, cx: &Context, attach: &Attach<'_>) -> Result<Option<Node>, Fault> {
        let invalid = |why: String| Fault::link(condition::INVALID_FIELD, why);
        let node = match self.address {
            Some(_)
                if self.is_management()
                    && attach.properties.get(b"paired") == Value::Bool(true) =>
            {
                return Ok(None);
            }
            Some(_) if self.is_management() => {
                return Err(invalid(format!(
                    "a link to {MANAGEMENT} needs the property paired = true"
                )));
            }
            Some(text) => {
                Node::parse(text, attach.is_receiver, cx.features.address_v1).map_err(invalid)?
            }
            None if self.is_volatile && attach.sender_mode == Some(SETTLED) => {
                Node::Queue(Name::cut(DIRECT_REPLY_TO))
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

    /// The address that the link reports, which is of version 2 for a queue.
    fn address_of(&self, node: Option<&Node>) -> String {
        match node {
            Some(Node::Queue(name) | Node::DeclaredQueue(name))
                if self.address.and_then(Address::parse).is_none() =>
            {
                Address::queue(name.as_bytes()).to_string()
            }
            _ => self.address.map(text_of).unwrap_or_default(),
        }
    }

    /// Asks the shard to attach to `terminus`, which stands for `node`.
    fn request(&self, node: Option<Node>, terminus: Terminus) -> LinkRequest {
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

fn temporary_name(cx: &Context, prefix: &str) -> Name {
    Name::cut(format!("{prefix}-{:032x}", (cx.terms.entropy)()).as_bytes())
}

/// What the filters and the properties of a receiver ask for.
#[derive(Default)]
struct Wishes<'a> {
    arguments: Vec<(Value<'a>, Value<'a>)>,
    selector: Selector,
    /// The encoded map of the filters that are understood.
    effective: Vec<u8>,
    shown: Vec<(String, String)>,
}

impl<'a> Wishes<'a> {
    fn of(cx: &Context, end: &End<'a>, properties: Items<'a>) -> Result<Self, Fault> {
        let arguments = properties
            .pairs()
            .filter_map(|(key, value)| match key.text()? {
                b"rabbitmq:priority" => Some((Value::symbol("x-priority"), value)),
                b"rabbitmq:consumer-timeout" => Some((Value::symbol("x-consumer-timeout"), value)),
                name => name.starts_with(b"x-").then_some((key, value)),
            });
        let mut wishes = Self {
            arguments: arguments.collect(),
            ..Self::default()
        };
        let [.., Value::Map(filters)] = end.fields.fields::<8>() else {
            return Ok(wishes);
        };
        let map = Compound::map(&mut wishes.effective);
        for (key, filter) in filters.encoded_pairs() {
            let name = Name::cut(key.text().unwrap_or_default());
            let wrong =
                |why| Fault::link(condition::INVALID_FIELD, format!("filter '{name}': {why}"));
            let [descriptor, value] = match read_described(&mut Reader::new(filter)) {
                Ok(described) => described,
                Err(_) if stream_argument(key).is_none() => continue,
                Err(_) if cx.features.bare_filters => [key, read_value(&mut Reader::new(filter))?],
                Err(_) => return Err(wrong(BARE_FILTER_TEXT.to_owned())),
            };
            if wishes.add(descriptor, value).map_err(wrong)? {
                write_value(&mut wishes.effective, key);
                wishes.effective.put(filter);
                wishes.shown.push((name.to_string(), shown(value)));
            }
        }
        map.end(&mut wishes.effective, 2 * wishes.shown.len());
        Ok(wishes)
    }

    /// Returns false for an unknown filter, which the standard says to leave out of the reply.
    fn add(&mut self, descriptor: Value<'_>, value: Value<'a>) -> Result<bool, String> {
        if self.shown.len() >= FILTERS_MAX {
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

fn shown(value: Value<'_>) -> String {
    let text = value.text().map(|text| Name::cut(text).to_string());
    text.or_else(|| value.integer().map(|number| number.to_string()))
        .unwrap_or_default()
}

impl Session {
    pub(crate) fn attach(
        &mut self,
        cx: &mut Context,
        body: &[u8],
        attach: &Attach<'_>,
    ) -> Result<(), Fault> {
        let handle = attach.handle;
        if handle > self.handle_max {
            let why = format!(
                "handle {handle} exceeds the handle-max of {}: see amqp1_links_max",
                self.handle_max
            );
            return Err(Fault::session(condition::FRAMING_ERROR, why));
        }
        self.slots
            .resize_with(self.slots.len().max(handle as usize + 1), Slot::default);
        if matches!(
            self.slots.get(handle as usize),
            Some(Slot::Incoming(_) | Slot::Outgoing(_))
        ) {
            return Err(Fault::session(
                condition::HANDLE_IN_USE,
                format!("handle {handle} is in use"),
            ));
        }
        let place = (self.window.channel, handle);
        cx.attaching = Some(Attaching {
            place,
            body: body.to_vec(),
            filters: Vec::new(),
        });
        let opened = open(cx, place, attach)?;
        if let Some(slot) = self.slots.get_mut(handle as usize) {
            *slot = opened;
        }
        Ok(())
    }

    /// If the link is being attached, answers with a null terminus, as a `detach` is to follow.
    pub(crate) fn refuse_attach(&self, cx: &mut Context, handle: u32) {
        let attaching = cx
            .attaching
            .take_if(|one| one.place == (self.window.channel, handle));
        if let Some(attach) = attaching.as_ref().and_then(Attaching::read) {
            cx.wire.perform(
                self.window.channel,
                code::ATTACH,
                &reply(&attach, Value::Null),
            );
        }
    }

    /// The shard has attached the link.
    pub(crate) fn accept_attach(
        &mut self,
        cx: &mut Context,
        handle: u32,
        reply_name: Option<&Name>,
        is_stream: bool,
    ) -> Option<()> {
        let attaching = cx
            .attaching
            .take_if(|one| one.place == (self.window.channel, handle))?;
        let attach = attaching.read()?;
        let end = End::of(&attach).ok()?;
        let slot = self.slots.get_mut(handle as usize)?;
        let link = match slot {
            Slot::Incoming(incoming) => &mut incoming.link,
            Slot::Outgoing(outgoing) => &mut outgoing.link,
            _ => return None,
        };
        if let Some(name) = reply_name {
            link.address = Address::queue(name.as_bytes()).to_string();
        }
        let own = terminus(&attach, &end, &link.address, &attaching.filters, is_stream);
        let capabilities = encoded(|out| write_array(out, true, STREAM_CAPABILITIES));
        let mut fields = reply(&attach, Value::encoded(&own));
        if let Slot::Outgoing(outgoing) = slot {
            fields[3] = Value::U8(outgoing.sends_settled.into());
            fields[10] = attach.message_bytes_max.map(Value::U64).unwrap_or_default();
        } else {
            (fields[4], fields[10]) = (Value::U8(0), Value::U64(cx.terms.message_bytes_max));
        }
        if is_stream {
            fields[11] = Value::encoded(&capabilities);
        } else if end.is_management() {
            fields[13] = Value::Map(attach.properties);
        }
        cx.wire.perform(self.window.channel, code::ATTACH, &fields);
        if let Slot::Incoming(incoming) = slot {
            incoming.grant(cx, &mut self.window);
        }
        Some(())
    }
}

/// Asks the shard to attach a link.
fn open(cx: &mut Context, place: Place, attach: &Attach<'_>) -> Result<Slot, Fault> {
    let end = End::of(attach)?;
    let node = end.resolve(cx, attach)?;
    let wishes = if attach.is_receiver {
        Wishes::of(cx, &end, attach.properties)?
    } else {
        Wishes::default()
    };
    let id = cx.allocate(place)?;
    let name = Name::cut(attach.name);
    let link = Link {
        id,
        handle: attach.handle,
        name,
        address: end.address_of(node.as_ref()),
        delivery_count: 0,
        credit: 0,
    };
    if !attach.is_receiver {
        let (terminus, target) = target_of(node.as_ref(), end.is_management());
        cx.open_link(id, end.request(node, terminus));
        let link = Link {
            delivery_count: attach.delivery_count,
            ..link
        };
        return Ok(Slot::Incoming(Box::new(Incoming::new(
            cx,
            link,
            target,
            attach.sender_mode,
        ))));
    }
    let sends_settled = attach.sender_mode == Some(SETTLED) || end.is_management();
    let consume = |queue| Consume {
        queue,
        consumer_tag: link.name.clone(),
        no_local: false,
        no_ack: sends_settled,
        exclusive: false,
        nowait: true,
        arguments: to_table(wishes.arguments),
        entropy: (cx.terms.entropy)(),
        reply_entropy: if end.is_volatile {
            (cx.terms.entropy)()
        } else {
            0
        },
    };
    let queue = node.as_ref().map(|node| match node {
        Node::Queue(name) | Node::DeclaredQueue(name) => name.clone(),
        Node::Exchange(..) => temporary_name(cx, "amq.gen"),
    });
    let terminus = queue.map_or(Terminus::Unbound, |queue| {
        Terminus::Source(consume(queue), wishes.selector)
    });
    cx.open_link(id, end.request(node, terminus));
    if let Some(attaching) = &mut cx.attaching {
        attaching.filters = wishes.effective;
    }
    let mut outgoing = Outgoing::new(link, sends_settled, attach.message_bytes_max);
    outgoing.filters = wishes.shown;
    outgoing.has_ids = attach.properties.get(forwarding::ARGUMENT.as_bytes()) != Value::Null;
    Ok(Slot::Outgoing(Box::new(outgoing)))
}

fn target_of(node: Option<&Node>, is_management: bool) -> (Terminus, Target) {
    let fixed = |exchange: &Name, key: &Name| Target::Fixed {
        exchange: exchange.clone(),
        key: key.clone(),
    };
    match node {
        None if is_management => (Terminus::Unbound, Target::Management),
        None => (Terminus::Unbound, Target::Anonymous),
        Some(Node::Queue(name) | Node::DeclaredQueue(name)) => {
            (Terminus::Queue(name.clone()), fixed(&Name::empty(), name))
        }
        Some(Node::Exchange(name, key)) => {
            let by_subject = || Target::BySubject(name.clone());
            let target = key.as_ref().map_or_else(by_subject, |key| fixed(name, key));
            (Terminus::Exchange(name.clone()), target)
        }
    }
}

/// The fields of the broker's `attach` with `own` at its end.
fn reply<'a>(attach: &Attach<'a>, own: Value<'a>) -> [Value<'a>; 14] {
    let mode = |mode: Option<u32>| {
        mode.and_then(|mode| mode.try_into().ok())
            .map(Value::U8)
            .unwrap_or_default()
    };
    let mut fields = [Value::Null; 14];
    (fields[0], fields[1], fields[2]) = (
        Value::String(attach.name),
        Value::U32(attach.handle),
        Value::Bool(!attach.is_receiver),
    );
    (fields[3], fields[4]) = (mode(attach.sender_mode), mode(attach.receiver_mode));
    if attach.is_receiver {
        (fields[5], fields[6], fields[9]) = (own, Value::encoded(attach.target), Value::U32(0));
    } else {
        (fields[5], fields[6]) = (Value::encoded(attach.source), own);
    }
    fields
}

/// The encoded source or target of the broker's `attach`.
fn terminus(
    attach: &Attach<'_>,
    end: &End<'_>,
    address: &str,
    filters: &[u8],
    is_stream: bool,
) -> Vec<u8> {
    if end.is_management() || !attach.is_receiver && !end.is_dynamic {
        return if attach.is_receiver {
            attach.source
        } else {
            attach.target
        }
        .to_vec();
    }
    let lifetime = encoded(|out| write_list(out, code::DELETE_ON_CLOSE, &[]));
    let modes = encoded(|out| write_array(out, true, ["move"]));
    let node = [
        ("lifetime-policy", &lifetime),
        ("supported-dist-modes", &modes),
    ];
    let node = encoded(|out| {
        write_map(
            out,
            node.map(|(key, value)| (Value::symbol(key), Value::encoded(value))),
        );
    });
    let kind = encoded(|out| {
        write_array(
            out,
            true,
            [if end.is_volatile {
                VOLATILE
            } else {
                "temporary-queue"
            }],
        );
    });
    let outcomes = encoded(|out| write_array(out, true, OUTCOMES));
    let mut fields = [Value::Null; 11];
    if end.is_dynamic {
        (fields[0], fields[1], fields[2]) = (
            Value::string(address),
            Value::U32(0),
            Value::symbol("link-detach"),
        );
        (fields[3], fields[4], fields[5]) =
            (Value::U32(0), Value::Bool(true), Value::encoded(&node));
        *(if attach.is_receiver {
            &mut fields[10]
        } else {
            &mut fields[6]
        }) = Value::encoded(&kind);
    } else {
        [fields[0], fields[1], fields[2], fields[3], fields[4]] = end.fields.fields();
    }
    if attach.is_receiver {
        (fields[6], fields[7]) = (
            Value::symbol(if is_stream { "copy" } else { "move" }),
            Value::encoded(filters),
        );
    }
    if attach.is_receiver && !end.is_volatile {
        (fields[8], fields[9]) = (Value::encoded(&RELEASED), Value::encoded(&outcomes));
    }
    encoded(|out| {
        write_list(
            out,
            if attach.is_receiver {
                code::SOURCE
            } else {
                code::TARGET
            },
            &fields,
        );
    })
}
