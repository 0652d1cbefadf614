//! RabbitMQ's management node: requests in the style of HTTP on a pair of links with one name.

mod request;

use menzil_amqp1_codec::{
    Compound, Sections, Value, code, escape, write_array, write_descriptor, write_list, write_map,
    write_table,
};
use menzil_core::{Object, QueueInfo, Refusal, Reply};
use menzil_model::table::{Fields, Value as Field};
use menzil_model::wire::Writer as _;
use menzil_model::{Name, Table, TableBuilder};

use self::request::Asked;
use crate::context::{Action, Context, Place};
use crate::fault::{Fault, condition};
use crate::frame::encoded;
use crate::outgoing::Outgoing;
use crate::session::{Session, Slot};
use crate::window::{BLOCKED_BYTES_MAX, Head};

pub(crate) const ADDRESS: &str = "/management";

/// A request that awaits its answer.
#[derive(Debug)]
pub(crate) struct Pending {
    /// Of the link that it came on.
    pub(crate) place: Place,
    /// The handle of the link for the response.
    partner: u32,
    /// The encoded identifier of its message.
    id: Vec<u8>,
    subject: Subject,
}

/// What the answer depends on.
#[derive(Debug)]
enum Subject {
    Other,
    Bind,
    Unbind,
    Bindings {
        source: Name,
        destination: Object,
        key: Name,
    },
}

/// What the shard or the driver has answered.
pub(crate) enum Answer<'a> {
    Reply(&'a Reply),
    Queue(&'a QueueInfo),
    Bindings(&'a [Table]),
    Refused(&'a Refusal),
    Done,
    Invalid(u16, &'a str),
}

impl Session {
    /// Takes a request from the link with that handle.
    #[inline(never)]
    pub(crate) fn manage(
        &mut self,
        cx: &mut Context,
        handle: u32,
        message: &Sections<'_>,
    ) -> Result<(), Fault> {
        let Some(Slot::Incoming(incoming)) = self.slots.get(handle as usize) else {
            return Ok(());
        };
        let is_partner =
            |one: &&Outgoing| one.link.address == ADDRESS && one.link.name == incoming.link.name;
        let Some(partner) = self
            .slots
            .iter()
            .filter_map(|slot| {
                if let Slot::Outgoing(one) = slot {
                    Some(&**one)
                } else {
                    None
                }
            })
            .find(is_partner)
            .filter(|one| one.link.credit > 0)
        else {
            let why =
                "a management request needs a receiver with the same link name, and credit on it";
            return Err(Fault::session(condition::PRECONDITION_FAILED, why));
        };
        if cx.blocked_bytes > BLOCKED_BYTES_MAX && !self.window.is_clear() {
            return Err(Fault::session(
                condition::RESOURCE_LIMIT_EXCEEDED,
                "too many responses wait for the window of the session",
            ));
        }
        let id = { message.properties }.encoded_field()?.to_vec();
        let mut pending = Pending {
            place: (self.window.channel, handle),
            partner: partner.link.handle,
            id,
            subject: Subject::Other,
        };
        let asked = request::read(message, &mut pending.subject);
        cx.request = Some(pending);
        match asked {
            Ok(Asked::Request(request)) => cx.ask(incoming.link.id, request),
            Ok(Asked::Token(token)) => cx.act(Action::Token(token)),
            Err((status, why)) => return self.respond(cx, &Answer::Invalid(status, &why)),
        }
        Ok(())
    }

    /// Sends the response to the pending request.
    pub(crate) fn respond(&mut self, cx: &mut Context, answer: &Answer<'_>) -> Result<(), Fault> {
        let Some(pending) = cx.request.take() else {
            return Ok(());
        };
        let Some(Slot::Outgoing(partner)) = self.slots.get_mut(pending.partner as usize) else {
            return Ok(());
        };
        let mut body = Vec::new();
        let status = write_body(cx, &pending.subject, answer, &mut body).to_string();
        let mut message = Vec::new();
        let mut properties = [Value::Null; 6];
        (properties[3], properties[5]) = (Value::string(&status), Value::encoded(&pending.id));
        write_list(&mut message, code::PROPERTIES, &properties);
        write_descriptor(&mut message, code::APPLICATION_PROPERTIES);
        write_map(
            &mut message,
            [(Value::string("http:response"), Value::string("1.1"))],
        );
        write_descriptor(&mut message, code::AMQP_VALUE);
        message.put(&body);
        let head = Head {
            handle: pending.partner,
            unsettled: None,
            after: 0,
            credit: 0,
        };
        let queued = partner.queue(cx, &mut self.window, head, None, message);
        self.send_blocked(cx);
        self.contain(cx, pending.partner, queued)
    }
}

/// Returns the status.
fn write_body(cx: &Context, subject: &Subject, answer: &Answer<'_>, out: &mut Vec<u8>) -> u16 {
    let mut plain = |status, value| {
        menzil_amqp1_codec::write_value(out, value);
        status
    };
    match (answer, subject) {
        (Answer::Invalid(status, why), _) => plain(*status, Value::string(why)),
        (Answer::Refused(Refusal::NotFound(_)), Subject::Unbind) => plain(204, Value::Null),
        (Answer::Refused(refusal), _) => {
            let (code, text) = (cx.terms.describe)(refusal, &cx.terms.virtual_host);
            menzil_amqp1_codec::write_value(out, Value::string(&text));
            status_of(refusal, code, subject)
        }
        (
            Answer::Reply(
                Reply::QueuePurgeOk { message_count } | Reply::QueueDeleteOk { message_count },
            ),
            _,
        ) => {
            write_entries(
                out,
                &[("message_count", Value::U64((*message_count).into()))],
            );
            200
        }
        (Answer::Queue(queue), _) => {
            write_queue(cx, queue, out);
            200 + u16::from(queue.is_new)
        }
        (
            Answer::Bindings(all),
            Subject::Bindings {
                source,
                destination,
                key,
            },
        ) => {
            let list = Compound::list(out);
            all.iter()
                .for_each(|arguments| write_binding(source, destination, key, arguments, out));
            list.end(out, all.len());
            200
        }
        _ => plain(204, Value::Null),
    }
}

/// RabbitMQ's status for a refusal with that reply code of AMQP 0-9-1.
fn status_of(refusal: &Refusal, code: u16, subject: &Subject) -> u16 {
    match (refusal, code) {
        (
            Refusal::QueueLimit { .. }
            | Refusal::ClusterLimit {
                object: Object::Queue(_),
                ..
            },
            _,
        )
        | (_, 403) => 403,
        _ if !matches!(subject, Subject::Other) => 400,
        (Refusal::InvalidProperty { .. } | Refusal::UnknownExchangeType(_), _) => 400,
        (_, 404) => 404,
        (_, 406) => 409,
        _ => 400,
    }
}

fn write_entries(out: &mut Vec<u8>, entries: &[(&str, Value<'_>)]) {
    write_map(
        out,
        entries
            .iter()
            .map(|(key, value)| (Value::string(key), *value)),
    );
}

fn write_queue(cx: &Context, queue: &QueueInfo, out: &mut Vec<u8>) {
    let mut fields = queue.arguments.as_bytes().to_vec();
    if queue.kind == "classic" && queue.arguments.find(b"x-queue-type").is_none() {
        let kind = TableBuilder::new().field("x-queue-type", Field::LongString(b"classic"));
        fields.put(kind.build().as_bytes());
    }
    let arguments = encoded(|out| write_table(out, Fields::of(&fields)));
    let replicas = encoded(|out| write_array(out, false, [&cx.terms.node]));
    let entries = [
        ("leader", Value::string(&cx.terms.node)),
        ("message_count", Value::U64(queue.messages)),
        (
            "consumer_count",
            Value::U32(queue.consumers.try_into().unwrap_or(u32::MAX)),
        ),
        ("name", Value::String(queue.name.as_bytes())),
        ("vhost", Value::String(cx.terms.virtual_host.as_bytes())),
        ("durable", wide_boolean(queue.is_durable)),
        ("auto_delete", wide_boolean(queue.is_auto_delete)),
        ("exclusive", wide_boolean(queue.is_exclusive)),
        ("type", Value::string(queue.kind)),
        ("arguments", Value::encoded(&arguments)),
        ("replicas", Value::encoded(&replicas)),
    ];
    write_entries(out, &entries);
}

/// RabbitMQ's JavaScript client recognizes only this encoding of true.
fn wide_boolean(flag: bool) -> Value<'static> {
    Value::Other(0x56, if flag { &[1] } else { &[0] })
}

/// The location holds the encoded arguments, so that it names the binding without a search.
fn write_binding(
    source: &Name,
    destination: &Object,
    key: &Name,
    arguments: &Table,
    out: &mut Vec<u8>,
) {
    let (field, letter, name) = match destination {
        Object::Queue(name) => ("destination_queue", 'q', name),
        Object::Exchange(name) => ("destination_exchange", 'e', name),
    };
    let [from, to, by, with] = [
        source.as_bytes(),
        name.as_bytes(),
        key.as_bytes(),
        arguments.as_bytes(),
    ]
    .map(escape);
    let location = format!("/bindings/src={from};dst{letter}={to};key={by};args={with}");
    let arguments = encoded(|out| write_table(out, arguments.fields()));
    let entries = [
        ("source", Value::String(source.as_bytes())),
        (field, Value::String(name.as_bytes())),
        ("binding_key", Value::String(key.as_bytes())),
        ("arguments", Value::encoded(&arguments)),
        ("location", Value::string(&location)),
    ];
    write_entries(out, &entries);
}
