//! Turns a management request into a request of the shard.

use menzil_amqp1_codec::{Items, Sections, Value, to_table, unescape};
use menzil_core::{
    ExchangeBind, ExchangeDeclare, LinkRequest, Object, QueueBind, QueueDeclare, Request,
};
use menzil_model::{Name, Table};
use percent_encoding::percent_decode_str;

use super::Subject;

pub(super) enum Asked {
    Request(Request),
    Token(Vec<u8>),
}

/// A status and what is wrong.
type Invalid = (u16, String);

fn bad(why: impl Into<String>) -> Invalid {
    (400, why.into())
}

pub(super) fn read(message: &Sections<'_>, subject: &mut Subject) -> Result<Asked, Invalid> {
    let [_, _, to, method] = message
        .properties
        .fields()
        .map(|field| str::from_utf8(field.text()?).ok());
    let (to, method) = to
        .zip(method)
        .ok_or_else(|| bad("a request needs its path in to, and its method in subject"))?;
    let (path, query) = to.split_once('?').unwrap_or((to, ""));
    let body = message.value().unwrap_or_default();
    let segments: Vec<_> = path.splitn(5, '/').collect();
    Ok(Asked::Request(match (method, segments.as_slice(), body) {
        ("GET", ["", "queues", queue], _) => declare_queue(name(queue)?, None)?,
        ("PUT", ["", "queues", queue], _) => declare_queue(name(queue)?, Some(body))?,
        ("DELETE", ["", "queues", queue], _) => Request::QueueDelete {
            queue: name(queue)?,
            if_unused: false,
            if_empty: false,
            nowait: false,
        },
        ("DELETE", ["", "queues", queue, "messages"], _) => Request::QueuePurge {
            queue: name(queue)?,
            nowait: false,
        },
        ("PUT" | "DELETE", ["", "exchanges", ""], _) => {
            return Err((
                403,
                "operation not permitted on the default exchange".to_owned(),
            ));
        }
        ("PUT", ["", "exchanges", exchange], _) => declare_exchange(name(exchange)?, body)?,
        ("DELETE", ["", "exchanges", exchange], _) => Request::ExchangeDelete {
            exchange: name(exchange)?,
            if_unused: false,
            nowait: false,
        },
        ("POST", ["", "bindings"], _) => {
            *subject = Subject::Bind;
            Binding::of_body(body)?.request(Request::QueueBind, Request::ExchangeBind)
        }
        ("DELETE", ["", "bindings", location], _) => {
            *subject = Subject::Unbind;
            Binding::of_pairs(location, ';')?.request(Request::QueueUnbind, Request::ExchangeUnbind)
        }
        ("GET", ["", "bindings"], _) => {
            let Binding {
                source,
                destination,
                key,
                ..
            } = Binding::of_pairs(&query.replace('+', " "), '&')?;
            *subject = Subject::Bindings {
                source: source.clone(),
                destination: destination.clone(),
                key: key.clone(),
            };
            Request::Link(LinkRequest::ListBindings {
                source,
                destination,
                key,
            })
        }
        ("PUT", ["", "auth", "tokens"], Value::Binary(token) | Value::String(token)) => {
            return Ok(Asked::Token(token.to_vec()));
        }
        _ => {
            return Err(bad(format!(
                "there is no management operation {} {}",
                Name::cut(method.as_bytes()),
                Name::cut(to.as_bytes())
            )));
        }
    }))
}

fn name(segment: &str) -> Result<Name, Invalid> {
    checked(unescape(segment.as_bytes()).as_deref())
}

fn checked(name: Option<&[u8]>) -> Result<Name, Invalid> {
    let name =
        name.filter(|name| !name.is_empty() && !name.contains(&b'\n') && !name.contains(&b'\r'));
    name.and_then(Name::new)
        .ok_or_else(|| bad("a name must have 1 to 255 bytes and no line break"))
}

/// The map in the body of a request.
struct Entries<'a>(Items<'a>);

impl<'a> Entries<'a> {
    fn of(body: Value<'a>, known: &[&str]) -> Result<Self, Invalid> {
        let is_known = |key: Value<'_>| known.iter().any(|one| key.text() == Some(one.as_bytes()));
        match body {
            Value::Map(entries)
                if entries.check().is_ok() && entries.pairs().all(|(key, _)| is_known(key)) =>
            {
                Ok(Self(entries))
            }
            _ => Err(bad(format!(
                "the body must be a map with no other keys than {}",
                known.join(", ")
            ))),
        }
    }

    fn flag(&self, key: &str, default: bool) -> Result<bool, Invalid> {
        match self.0.get(key.as_bytes()) {
            Value::Null => Ok(default),
            Value::Bool(flag) => Ok(flag),
            _ => Err(bad(format!("{key} must be a boolean"))),
        }
    }

    fn text(&self, key: &str) -> Result<Option<&'a [u8]>, Invalid> {
        match self.0.get(key.as_bytes()) {
            Value::Null => Ok(None),
            value => value
                .text()
                .filter(|text| text.len() <= Name::BYTES_MAX)
                .map(Some)
                .ok_or_else(|| bad(format!("{key} must be a string of at most 255 bytes"))),
        }
    }

    fn arguments(&self) -> Result<Table, Invalid> {
        let table = match self.0.get(b"arguments") {
            Value::Null => Table::empty(),
            Value::Map(entries) => to_table(entries.pairs()),
            _ => return Err(bad("arguments must be a map")),
        };
        if table.as_bytes().len() > ARGUMENTS_BYTES_MAX {
            return Err(bad(format!(
                "the arguments exceed {ARGUMENTS_BYTES_MAX} bytes"
            )));
        }
        Ok(table)
    }
}

/// What fits into a frame of AMQP 0-9-1.
const ARGUMENTS_BYTES_MAX: usize = 120 << 10;

/// Without a body the queue is only looked up.
fn declare_queue(queue: Name, body: Option<Value<'_>>) -> Result<Request, Invalid> {
    let entries = Entries::of(
        body.unwrap_or_else(|| Value::Map(Items::default())),
        &["durable", "exclusive", "auto_delete", "arguments"],
    )?;
    Ok(Request::Link(LinkRequest::DeclareQueue(Box::new(
        QueueDeclare {
            queue,
            passive: body.is_none(),
            durable: entries.flag("durable", true)?,
            exclusive: entries.flag("exclusive", false)?,
            auto_delete: entries.flag("auto_delete", false)?,
            nowait: true,
            arguments: entries.arguments()?,
            entropy: 0,
        },
    ))))
}

fn declare_exchange(exchange: Name, body: Value<'_>) -> Result<Request, Invalid> {
    let entries = Entries::of(
        body,
        &["type", "durable", "auto_delete", "internal", "arguments"],
    )?;
    Ok(Request::ExchangeDeclare(ExchangeDeclare {
        exchange,
        kind: Name::cut(entries.text("type")?.unwrap_or(b"direct")),
        passive: false,
        durable: entries.flag("durable", true)?,
        auto_delete: entries.flag("auto_delete", false)?,
        internal: entries.flag("internal", false)?,
        nowait: false,
        arguments: entries.arguments()?,
    }))
}

struct Binding {
    source: Name,
    destination: Object,
    key: Name,
    arguments: Table,
}

impl Binding {
    fn new(
        [source, queue, exchange, key]: [Option<&[u8]>; 4],
        arguments: Table,
    ) -> Result<Self, Invalid> {
        let destination = match (queue, exchange) {
            (Some(_), None) => Object::Queue(checked(queue)?),
            (None, Some(name)) => Object::Exchange(Name::cut(name)),
            _ => {
                return Err(bad(
                    "a binding needs either a queue or an exchange as its destination",
                ));
            }
        };
        let source = Name::cut(source.ok_or_else(|| bad("a binding needs a source"))?);
        Ok(Self {
            source,
            destination,
            key: Name::cut(key.unwrap_or_default()),
            arguments,
        })
    }

    fn of_body(body: Value<'_>) -> Result<Self, Invalid> {
        let keys = [
            "source",
            "destination_queue",
            "destination_exchange",
            "binding_key",
            "arguments",
        ];
        let entries = Entries::of(body, &keys)?;
        let [source, queue, exchange, key, _] = keys.map(|key| entries.text(key));
        Self::new([source?, queue?, exchange?, key?], entries.arguments()?)
    }

    /// From a query or a location.
    fn of_pairs(text: &str, separator: char) -> Result<Self, Invalid> {
        let find = |wanted: &str| {
            text.split(separator)
                .filter_map(|pair| pair.split_once('='))
                .find(|(key, _)| *key == wanted)
                .map(|(_, value)| percent_decode_str(value).collect::<Vec<u8>>())
        };
        let names = ["src", "dstq", "dste", "key"].map(find);
        let arguments = Table::copy_from(&find("args").unwrap_or_default())
            .ok()
            .filter(|_| {
                names
                    .iter()
                    .flatten()
                    .all(|name| name.len() <= Name::BYTES_MAX)
            })
            .ok_or_else(|| bad("no binding has that location: take it from GET /bindings"))?;
        Self::new(names.each_ref().map(Option::as_deref), arguments)
    }

    fn request(
        self,
        to_queue: fn(QueueBind) -> Request,
        to_exchange: fn(ExchangeBind) -> Request,
    ) -> Request {
        let Self {
            source,
            key: routing_key,
            arguments,
            ..
        } = self;
        match self.destination {
            Object::Queue(queue) => to_queue(QueueBind {
                queue,
                exchange: source,
                routing_key,
                nowait: false,
                arguments,
            }),
            Object::Exchange(destination) => to_exchange(ExchangeBind {
                destination,
                source,
                routing_key,
                nowait: false,
                arguments,
            }),
        }
    }
}
