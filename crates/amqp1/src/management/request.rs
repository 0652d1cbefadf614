//! Parses an HTTP-style management message into a request for the *shard*, the state machine of the
//! virtual host. The property `to` holds the path, and `subject` holds the method.

use menzil_amqp1_codec::{Items, Sections, Value, to_table, unescape};
use menzil_core::{
    ExchangeBind, ExchangeDeclare, LinkRequest, Object, QueueBind, QueueDeclare, Request,
};
use menzil_model::{Name, Table};
use percent_encoding::percent_decode_str;

use super::{BAD_REQUEST, FORBIDDEN, Operation};

/// A request for the shard, or a new authentication token for the connection.
pub(super) enum ParsedRequest {
    Request(Request),
    Token(Vec<u8>),
}

/// The reason that a request cannot be parsed.
pub(super) struct InvalidRequest {
    /// The HTTP status of the response.
    pub(super) status: u16,
    pub(super) description: String,
}

fn bad_request(description: impl Into<String>) -> InvalidRequest {
    InvalidRequest {
        status: BAD_REQUEST,
        description: description.into(),
    }
}

/// Parses a management request. For a request about bindings, it also sets `operation`. The caller
/// needs `operation` to build the response.
pub(super) fn read(
    message: &Sections<'_>,
    operation: &mut Operation,
) -> Result<ParsedRequest, InvalidRequest> {
    let [_message_id, _user_id, to, method] = message
        .properties
        .fields()
        .map(|field| str::from_utf8(field.text()?).ok());
    let (Some(to), Some(method)) = (to, method) else {
        return Err(bad_request(
            "a request needs its path in to, and its method in subject",
        ));
    };
    let (path, query) = to.split_once('?').unwrap_or((to, ""));
    let body = message.value().unwrap_or_default();
    // A valid path has at most four parts, so a fifth part fails every pattern below.
    let segments: Vec<_> = path.splitn(5, '/').collect();

    let request = match (method, segments.as_slice(), body) {
        ("GET", ["", "queues", queue], _) => declare_queue(parse_name(queue)?, None)?,
        ("PUT", ["", "queues", queue], _) => declare_queue(parse_name(queue)?, Some(body))?,
        ("DELETE", ["", "queues", queue], _) => Request::QueueDelete {
            queue: parse_name(queue)?,
            if_unused: false,
            if_empty: false,
            nowait: false,
        },
        ("DELETE", ["", "queues", queue, "messages"], _) => Request::QueuePurge {
            queue: parse_name(queue)?,
            nowait: false,
        },
        ("PUT" | "DELETE", ["", "exchanges", ""], _) => {
            return Err(InvalidRequest {
                status: FORBIDDEN,
                description: "operation not permitted on the default exchange".to_owned(),
            });
        }
        ("PUT", ["", "exchanges", exchange], _) => declare_exchange(parse_name(exchange)?, body)?,
        ("DELETE", ["", "exchanges", exchange], _) => Request::ExchangeDelete {
            exchange: parse_name(exchange)?,
            if_unused: false,
            nowait: false,
        },
        ("POST", ["", "bindings"], _) => {
            *operation = Operation::Bind;
            Binding::from_body(body)?.into_request(Request::QueueBind, Request::ExchangeBind)
        }
        ("DELETE", ["", "bindings", location], _) => {
            *operation = Operation::Unbind;
            Binding::from_pairs(location, ';')?
                .into_request(Request::QueueUnbind, Request::ExchangeUnbind)
        }
        ("GET", ["", "bindings"], _) => list_bindings(query, operation)?,
        ("PUT", ["", "auth", "tokens"], Value::Binary(token) | Value::String(token)) => {
            return Ok(ParsedRequest::Token(token.to_vec()));
        }
        _ => {
            return Err(bad_request(format!(
                "there is no management operation {} {}",
                Name::truncated_from(method.as_bytes()),
                Name::truncated_from(to.as_bytes())
            )));
        }
    };
    Ok(ParsedRequest::Request(request))
}

fn list_bindings(query: &str, operation: &mut Operation) -> Result<Request, InvalidRequest> {
    // In a query string, a plus sign stands for a space.
    let Binding {
        source,
        destination,
        key,
        ..
    } = Binding::from_pairs(&query.replace('+', " "), '&')?;
    *operation = Operation::Bindings {
        source: source.clone(),
        destination: destination.clone(),
        key: key.clone(),
    };
    Ok(Request::Link(LinkRequest::ListBindings {
        source,
        destination,
        key,
    }))
}

fn parse_name(segment: &str) -> Result<Name, InvalidRequest> {
    validate_name(unescape(segment.as_bytes()).as_deref())
}

fn validate_name(name: Option<&[u8]>) -> Result<Name, InvalidRequest> {
    name.filter(|name| !name.is_empty() && !name.contains(&b'\n') && !name.contains(&b'\r'))
        .and_then(Name::new)
        .ok_or_else(|| bad_request("a name must have 1 to 255 bytes and no line break"))
}

/// The map in the body of a request.
struct BodyEntries<'a>(Items<'a>);

impl<'a> BodyEntries<'a> {
    fn parse(body: Value<'a>, known_keys: &[&str]) -> Result<Self, InvalidRequest> {
        let is_known = |key: Value<'_>| {
            known_keys
                .iter()
                .any(|name| key.text() == Some(name.as_bytes()))
        };
        match body {
            Value::Map(entries)
                if entries.check().is_ok() && entries.pairs().all(|(key, _)| is_known(key)) =>
            {
                Ok(Self(entries))
            }
            _ => Err(bad_request(format!(
                "the body must be a map with no other keys than {}",
                known_keys.join(", ")
            ))),
        }
    }

    fn flag_or(&self, key: &str, default: bool) -> Result<bool, InvalidRequest> {
        match self.0.get(key.as_bytes()) {
            Value::Null => Ok(default),
            Value::Bool(flag) => Ok(flag),
            _ => Err(bad_request(format!("{key} must be a boolean"))),
        }
    }

    fn text(&self, key: &str) -> Result<Option<&'a [u8]>, InvalidRequest> {
        match self.0.get(key.as_bytes()) {
            Value::Null => Ok(None),
            value => value
                .text()
                .filter(|text| text.len() <= Name::BYTES_MAX)
                .map(Some)
                .ok_or_else(|| bad_request(format!("{key} must be a string of at most 255 bytes"))),
        }
    }

    fn arguments(&self) -> Result<Table, InvalidRequest> {
        let table = match self.0.get(b"arguments") {
            Value::Null => Table::empty(),
            Value::Map(entries) => to_table(entries.pairs()),
            _ => return Err(bad_request("arguments must be a map")),
        };
        if table.as_bytes().len() > ARGUMENTS_BYTES_MAX {
            return Err(bad_request(format!(
                "the arguments exceed {ARGUMENTS_BYTES_MAX} bytes"
            )));
        }
        Ok(table)
    }
}

/// The size limit of arguments, which must fit into a frame of AMQP 0-9-1.
const ARGUMENTS_BYTES_MAX: usize = 120 << 10;

/// Builds a queue declaration, which is passive if the request has no body.
fn declare_queue(queue: Name, body: Option<Value<'_>>) -> Result<Request, InvalidRequest> {
    let entries = BodyEntries::parse(
        body.unwrap_or_else(|| Value::Map(Items::default())),
        &["durable", "exclusive", "auto_delete", "arguments"],
    )?;
    Ok(Request::Link(LinkRequest::DeclareQueue(Box::new(
        QueueDeclare {
            queue,
            passive: body.is_none(),
            durable: entries.flag_or("durable", true)?,
            exclusive: entries.flag_or("exclusive", false)?,
            auto_delete: entries.flag_or("auto_delete", false)?,
            // The response is built from the queue's description, and needs no `declare-ok`.
            nowait: true,
            arguments: entries.arguments()?,
            // The name is never empty, so no random bits are needed to generate one.
            entropy: 0,
        },
    ))))
}

fn declare_exchange(exchange: Name, body: Value<'_>) -> Result<Request, InvalidRequest> {
    let entries = BodyEntries::parse(
        body,
        &["type", "durable", "auto_delete", "internal", "arguments"],
    )?;
    Ok(Request::ExchangeDeclare(ExchangeDeclare {
        exchange,
        kind: Name::truncated_from(entries.text("type")?.unwrap_or(b"direct")),
        passive: false,
        durable: entries.flag_or("durable", true)?,
        auto_delete: entries.flag_or("auto_delete", false)?,
        internal: entries.flag_or("internal", false)?,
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
        source: Option<&[u8]>,
        queue: Option<&[u8]>,
        exchange: Option<&[u8]>,
        key: Option<&[u8]>,
        arguments: Table,
    ) -> Result<Self, InvalidRequest> {
        let destination = match (queue, exchange) {
            (Some(_), None) => Object::Queue(validate_name(queue)?),
            (None, Some(name)) => Object::Exchange(Name::truncated_from(name)),
            _ => {
                return Err(bad_request(
                    "a binding needs either a queue or an exchange as its destination",
                ));
            }
        };
        let source =
            Name::truncated_from(source.ok_or_else(|| bad_request("a binding needs a source"))?);
        Ok(Self {
            source,
            destination,
            key: Name::truncated_from(key.unwrap_or_default()),
            arguments,
        })
    }

    fn from_body(body: Value<'_>) -> Result<Self, InvalidRequest> {
        let keys = [
            "source",
            "destination_queue",
            "destination_exchange",
            "binding_key",
            "arguments",
        ];
        let entries = BodyEntries::parse(body, &keys)?;
        Self::new(
            entries.text("source")?,
            entries.text("destination_queue")?,
            entries.text("destination_exchange")?,
            entries.text("binding_key")?,
            entries.arguments()?,
        )
    }

    /// Parses the `key=value` pairs of a query string or of a binding's location, which is the last
    /// segment of the path that deletes the binding.
    fn from_pairs(text: &str, separator: char) -> Result<Self, InvalidRequest> {
        let find = |wanted: &str| {
            text.split(separator)
                .filter_map(|pair| pair.split_once('='))
                .find(|(key, _)| *key == wanted)
                .map(|(_, value)| percent_decode_str(value).collect::<Vec<u8>>())
        };
        // The keys stand for source, destination queue, destination exchange and binding key.
        let names = ["src", "dstq", "dste", "key"].map(find);
        let names_fit = names
            .iter()
            .flatten()
            .all(|name| name.len() <= Name::BYTES_MAX);
        let arguments = match Table::copy_from(&find("args").unwrap_or_default()) {
            Ok(arguments) if names_fit => arguments,
            _ => {
                return Err(bad_request(
                    "no binding has that location: take it from GET /bindings",
                ));
            }
        };

        let [source, queue, exchange, key] = names.each_ref().map(Option::as_deref);
        Self::new(source, queue, exchange, key, arguments)
    }

    /// Builds the request with the constructor that matches the kind of destination.
    fn into_request(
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
