//! Implements RabbitMQ's management node, through which clients manage queues, exchanges and
//! bindings. A client sends HTTP-style requests on one link, and receives the responses on another
//! link with the same name.
//!
//! The *shard*, the state machine of the virtual host, executes the requests. A request can also
//! replace the client's authentication token, which is checked by the *driver*, the caller that
//! owns the socket.

mod request;

use menzil_amqp1_codec::{
    Compound, Sections, Value, code, escape, write_array, write_descriptor, write_list, write_map,
    write_table, write_value,
};
use menzil_core::{Object, QueueInfo, Refusal, Reply};
use menzil_model::table::{Fields, Value as Field};
use menzil_model::wire::Writer as _;
use menzil_model::{Name, Table, TableBuilder};

use self::request::{InvalidRequest, ParsedRequest};
use crate::context::{Action, Context, LinkLocation};
use crate::fault::{Fault, condition, reply_code};
use crate::frame::encode_to_vec;
use crate::outgoing::OutgoingLink;
use crate::session::{LinkSlot, Session};
use crate::window::{BLOCKED_BYTES_MAX, DeliveryHead};
use crate::wire::{NO_COMMIT, NO_CREDIT};

pub(crate) const ADDRESS: &str = "/management";

// The HTTP statuses of responses.
const OK: u16 = 200;
const CREATED: u16 = 201;
const NO_CONTENT: u16 = 204;
const BAD_REQUEST: u16 = 400;
const FORBIDDEN: u16 = 403;
const NOT_FOUND: u16 = 404;
const CONFLICT: u16 = 409;

/// A request that awaits its answer.
#[derive(Debug)]
pub(crate) struct PendingRequest {
    /// The link on which the request arrived.
    pub(crate) location: LinkLocation,
    /// The handle of the link for the response.
    response_handle: u32,
    /// The encoded `message-id` of the request.
    message_id: Vec<u8>,
    operation: Operation,
}

/// The kind of request. Only requests about bindings affect how the response is built, so all other
/// requests are `Other`.
#[derive(Debug)]
enum Operation {
    Other,
    Bind,
    Unbind,
    /// A request to list the bindings that have this source, destination and binding key.
    Bindings {
        source: Name,
        destination: Object,
        key: Name,
    },
}

/// The result of a request, from the shard or the driver.
pub(crate) enum ManagementResult<'a> {
    Reply(&'a Reply),
    Queue(&'a QueueInfo),
    Bindings(&'a [Table]),
    Refused(&'a Refusal),
    /// The driver has accepted the new token.
    Done,
    /// The request is invalid. The fields are the HTTP status and a description.
    Invalid(u16, &'a str),
}

impl Session {
    /// Handles a management request that has arrived on the link `handle`.
    #[inline(never)]
    pub(crate) fn handle_management_request(
        &mut self,
        cx: &mut Context,
        handle: u32,
        message: &Sections<'_>,
    ) -> Result<(), Fault> {
        let Some(LinkSlot::Incoming(incoming)) = self.slots.get(handle as usize) else {
            return Ok(());
        };
        let Some(response_link) = self.response_link(&incoming.link.name) else {
            let description =
                "a management request needs a receiver with the same link name, and credit on it";
            return Err(Fault::session(condition::PRECONDITION_FAILED, description));
        };
        if cx.blocked_bytes > BLOCKED_BYTES_MAX && !self.window.can_send_now() {
            return Err(Fault::session(
                condition::RESOURCE_LIMIT_EXCEEDED,
                "too many responses wait for the window of the session",
            ));
        }

        // The first property is the `message-id`, which becomes the response's `correlation-id`.
        let mut properties = message.properties;
        let message_id = properties.encoded_field()?.to_vec();
        let mut pending = PendingRequest {
            location: self.link_location(handle),
            response_handle: response_link.link.handle,
            message_id,
            operation: Operation::Other,
        };
        let parsed = request::read(message, &mut pending.operation);
        cx.management_request = Some(pending);
        match parsed {
            Ok(ParsedRequest::Request(request)) => cx.push_request(incoming.link.id, request),
            Ok(ParsedRequest::Token(token)) => cx.push_action(Action::Token(token)),
            Err(InvalidRequest {
                status,
                description,
            }) => return self.respond(cx, &ManagementResult::Invalid(status, &description)),
        }
        Ok(())
    }

    /// Returns the management link with this name on which the client receives, if it has credit.
    fn response_link(&self, name: &Name) -> Option<&OutgoingLink> {
        for slot in &self.slots {
            if let LinkSlot::Outgoing(outgoing) = slot
                && outgoing.link.address == ADDRESS
                && outgoing.link.name == *name
            {
                return (outgoing.link.credit > 0).then_some(outgoing);
            }
        }
        None
    }

    /// Sends the response to the pending request.
    pub(crate) fn respond(
        &mut self,
        cx: &mut Context,
        result: &ManagementResult<'_>,
    ) -> Result<(), Fault> {
        let Some(pending) = cx.management_request.take() else {
            return Ok(());
        };
        let Some(LinkSlot::Outgoing(response_link)) =
            self.slots.get_mut(pending.response_handle as usize)
        else {
            return Ok(());
        };
        let message = encode_response(cx, &pending, result);
        // The response is sent settled. It comes from no queue, so it waits for no journal commit
        // and does not count against the shard's limit of unsent deliveries.
        let head = DeliveryHead {
            handle: pending.response_handle,
            unsettled: None,
            after: NO_COMMIT,
            credit: NO_CREDIT,
        };
        let enqueue_result =
            response_link.enqueue(cx, &mut self.window, head, None, message.into());
        self.send_blocked(cx);
        self.detach_on_link_error(cx, pending.response_handle, enqueue_result)
    }
}

fn encode_response(
    cx: &Context,
    pending: &PendingRequest,
    result: &ManagementResult<'_>,
) -> Vec<u8> {
    let mut body = Vec::new();
    let status = write_body(cx, &pending.operation, result, &mut body).to_string();
    let properties = [
        Value::Null,                         // message-id
        Value::Null,                         // user-id
        Value::Null,                         // to
        Value::string(&status),              // subject
        Value::Null,                         // reply-to
        Value::encoded(&pending.message_id), // correlation-id
    ];

    let mut message = Vec::new();
    write_list(&mut message, code::PROPERTIES, &properties);
    write_descriptor(&mut message, code::APPLICATION_PROPERTIES);
    write_map(
        &mut message,
        [(Value::string("http:response"), Value::string("1.1"))],
    );
    write_descriptor(&mut message, code::AMQP_VALUE);
    message.put(&body);
    message
}

/// Appends the body of a response, and returns its HTTP status.
fn write_body(
    cx: &Context,
    operation: &Operation,
    result: &ManagementResult<'_>,
    out: &mut Vec<u8>,
) -> u16 {
    match (result, operation) {
        (ManagementResult::Invalid(status, description), _) => {
            write_value(out, Value::string(description));
            *status
        }
        // Deleting a binding succeeds even if its queue or exchange no longer exists.
        (ManagementResult::Refused(Refusal::NotFound(_)), Operation::Unbind) => {
            write_value(out, Value::Null);
            NO_CONTENT
        }
        (ManagementResult::Refused(refusal), _) => {
            let (code, text) = (cx.terms.describe)(refusal, &cx.terms.virtual_host);
            write_value(out, Value::string(&text));
            status_of(refusal, code, operation)
        }
        (
            ManagementResult::Reply(
                Reply::QueuePurgeOk { message_count } | Reply::QueueDeleteOk { message_count },
            ),
            _,
        ) => {
            write_entries(
                out,
                &[("message_count", Value::U64((*message_count).into()))],
            );
            OK
        }
        (ManagementResult::Queue(queue), _) => {
            write_queue(cx, queue, out);
            if queue.is_new { CREATED } else { OK }
        }
        (
            ManagementResult::Bindings(bindings),
            Operation::Bindings {
                source,
                destination,
                key,
            },
        ) => {
            let list = Compound::list(out);
            for arguments in *bindings {
                write_binding(source, destination, key, arguments, out);
            }
            list.end(out, bindings.len());
            OK
        }
        _ => {
            write_value(out, Value::Null);
            NO_CONTENT
        }
    }
}

/// Returns the HTTP status that RabbitMQ uses for a refusal. `code` is the refusal's reply code in
/// AMQP 0-9-1.
fn status_of(refusal: &Refusal, code: u16, operation: &Operation) -> u16 {
    let concerns_bindings = !matches!(operation, Operation::Other);
    match refusal {
        Refusal::QueueLimit { .. }
        | Refusal::ClusterLimit {
            object: Object::Queue(_),
            ..
        } => FORBIDDEN,
        _ if code == reply_code::ACCESS_REFUSED => FORBIDDEN,
        _ if concerns_bindings => BAD_REQUEST,
        Refusal::InvalidProperty { .. } | Refusal::UnknownExchangeType(_) => BAD_REQUEST,
        _ if code == reply_code::NOT_FOUND => NOT_FOUND,
        _ if code == reply_code::PRECONDITION_FAILED => CONFLICT,
        _ => BAD_REQUEST,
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
    // A classic queue reports its type as an argument even if it was declared without one.
    if queue.kind == "classic" && queue.arguments.find(b"x-queue-type").is_none() {
        let kind = TableBuilder::new().field("x-queue-type", Field::LongString(b"classic"));
        fields.put(kind.build().as_bytes());
    }

    let arguments = encode_to_vec(|out| write_table(out, Fields::of(&fields)));
    let is_symbol = false;
    let replicas = encode_to_vec(|out| write_array(out, is_symbol, [&cx.terms.node]));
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

/// Encodes a boolean in two bytes. RabbitMQ's JavaScript client recognizes only this encoding of
/// true.
fn wide_boolean(flag: bool) -> Value<'static> {
    const BOOLEAN: u8 = 0x56;
    Value::Other(BOOLEAN, if flag { &[1] } else { &[0] })
}

/// Appends the description of a binding. Its `location` is the path for deleting it, and includes
/// the encoded arguments so that the path alone identifies the binding.
fn write_binding(
    source: &Name,
    destination: &Object,
    key: &Name,
    arguments: &Table,
    out: &mut Vec<u8>,
) {
    let (field, destination_kind, name) = match destination {
        Object::Queue(name) => ("destination_queue", 'q', name),
        Object::Exchange(name) => ("destination_exchange", 'e', name),
    };
    let binding_path = format!(
        "/bindings/src={};dst{destination_kind}={};key={};args={}",
        escape(source.as_bytes()),
        escape(name.as_bytes()),
        escape(key.as_bytes()),
        escape(arguments.as_bytes())
    );
    let arguments = encode_to_vec(|out| write_table(out, arguments.fields()));
    let entries = [
        ("source", Value::String(source.as_bytes())),
        (field, Value::String(name.as_bytes())),
        ("binding_key", Value::String(key.as_bytes())),
        ("arguments", Value::encoded(&arguments)),
        ("location", Value::string(&binding_path)),
    ];
    write_entries(out, &entries);
}
