//! Attaches links: from the client's source or target to a terminus of the shard, and back to the
//! broker's `attach`.

use menzil_amqp1_codec::{
    Address, Compound, Items, Selector, Value, code, read_composite, read_described, to_table,
    write_array, write_list, write_map, write_value,
};
use menzil_core::{Consume, DIRECT_REPLY_TO, Terminus, forwarding};
use menzil_model::wire::{Reader, Writer as _};
use menzil_model::{Name, text_of};

use crate::context::{Context, Place};
use crate::envelope::bad_address;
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
        let [address, _, _, _, dynamic, _, _, _, _, _, capabilities] = fields.fields();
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
        })
    }

    fn is_management(&self) -> bool {
        self.address == Some(MANAGEMENT.as_bytes())
    }

    /// `None` for the management node and for an anonymous target.
    fn resolve(&self, cx: &Context, attach: &Attach<'_>) -> Result<Option<Address<'a>>, Fault> {
        let invalid = |why: String| Fault::link(condition::INVALID_FIELD, why);
        let address = match self.address {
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
            Some(text) => Address::parse(text).ok_or_else(|| invalid(bad_address(text)))?,
            None if self.is_volatile && attach.sender_mode == Some(SETTLED) => {
                Address::queue(DIRECT_REPLY_TO)
            }
            None if self.is_volatile => {
                return Err(invalid(
                    "a link for direct replies needs the snd-settle-mode settled".to_owned(),
                ));
            }
            None if self.is_dynamic => {
                let name = format!("amq.dyn-{:032x}", (cx.terms.entropy)());
                Address {
                    key: name.into_bytes().into(),
                    ..Address::queue(b"")
                }
            }
            None if attach.is_receiver => {
                return Err(invalid(
                    "a source needs an address, or must be dynamic".to_owned(),
                ));
            }
            None => return Ok(None),
        };
        if attach.is_receiver && !address.exchange.is_empty() {
            return Err(invalid(
                "a source must be a queue: bind one to the exchange, and use /queues/QUEUE"
                    .to_owned(),
            ));
        }
        Ok(Some(address))
    }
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
    fn of(end: &End<'a>, properties: Items<'a>) -> Result<Self, Fault> {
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
            let Ok([descriptor, value]) = read_described(&mut Reader::new(filter)) else {
                continue;
            };
            let wrong =
                |why| Fault::link(condition::INVALID_FIELD, format!("filter '{name}': {why}"));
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
        let argument = match descriptor.text() {
            Some(b"rabbitmq:stream-offset-spec") => "x-stream-offset",
            Some(b"rabbitmq:stream-filter") => "x-stream-filter",
            Some(b"rabbitmq:stream-match-unfiltered") => "x-stream-match-unfiltered",
            _ => return self.selector.add(descriptor, value),
        };
        self.arguments.push((Value::symbol(argument), value));
        Ok(true)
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
        let (end, slot) = (End::of(&attach).ok()?, self.slots.get_mut(handle as usize)?);
        let link = match slot {
            Slot::Incoming(incoming) => &mut incoming.link,
            Slot::Outgoing(outgoing) => &mut outgoing.link,
            _ => return None,
        };
        if let Some(name) = reply_name {
            link.address = Address::queue(name.as_bytes()).to_string();
        }
        let own = terminus(
            &attach,
            &end,
            (&link.address, &attaching.filters),
            is_stream,
        );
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
    let address = end.resolve(cx, attach)?;
    let wishes = if attach.is_receiver {
        Wishes::of(&end, attach.properties)?
    } else {
        Wishes::default()
    };
    let text = end
        .address
        .map(text_of)
        .or_else(|| address.as_ref().map(Address::to_string));
    let (id, name) = (cx.allocate(place)?, Name::cut(attach.name));
    let link = Link {
        id,
        handle: attach.handle,
        name,
        address: text.unwrap_or_default(),
        delivery_count: 0,
        credit: 0,
    };
    let is_temporary = end.is_dynamic && !end.is_volatile;
    let names = address.map(|address| (Name::cut(&address.exchange), Name::cut(&address.key)));
    if !attach.is_receiver {
        let (terminus, target) = target_of(names, end.is_management());
        cx.open_link(id, terminus, is_temporary);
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
    let terminus = names.map_or(Terminus::Unbound, |(_, queue)| {
        Terminus::Source(consume(queue), wishes.selector)
    });
    cx.open_link(id, terminus, is_temporary);
    if let Some(attaching) = &mut cx.attaching {
        attaching.filters = wishes.effective;
    }
    let mut outgoing = Outgoing::new(link, sends_settled, attach.message_bytes_max);
    outgoing.filters = wishes.shown;
    outgoing.has_ids = attach.properties.get(forwarding::ARGUMENT.as_bytes()) != Value::Null;
    Ok(Slot::Outgoing(Box::new(outgoing)))
}

fn target_of(names: Option<(Name, Name)>, is_management: bool) -> (Terminus, Target) {
    let Some((exchange, key)) = names else {
        return (
            Terminus::Unbound,
            if is_management {
                Target::Management
            } else {
                Target::Anonymous
            },
        );
    };
    let terminus = if exchange.is_empty() {
        Terminus::Queue(key.clone())
    } else {
        Terminus::Exchange(exchange.clone())
    };
    (terminus, Target::Fixed { exchange, key })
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
    (address, filters): (&str, &[u8]),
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
