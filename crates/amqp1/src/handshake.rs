//! The start of a connection: the protocol headers, SASL (AMQP 1.0 §5.3) and `open`.
//!
//! The *driver*, which owns the socket, calls [`Handshake::step`] repeatedly and checks the
//! credentials.

use menzil_amqp1_codec::{Items, Malformed, Value, code, to_table, write_map};
use menzil_model::wire::Writer as _;
use menzil_model::{Name, Table};

use crate::context::Terms;
use crate::fault::{Fault, condition};
use crate::frame::{
    AMQP_FRAME_TYPE, AMQP_HEADER, CONNECTION_CHANNEL, FRAME_BYTES_MIN, SASL_FRAME_TYPE,
    SASL_HEADER, encode_to_vec, split_frame, write_performative, write_symbols,
};
use crate::performative::FieldReader;

/// The shortest idle timeout that a client may request, as in RabbitMQ. It limits the rate of
/// heartbeats.
const IDLE_MS_MIN: u32 = 1000;

/// The `channel-max` of a client that gives none (AMQP 1.0 §2.7.1).
const DEFAULT_CHANNEL_MAX: u32 = 0xFFFF;

// These are the positions of two fields of `open`, and the number of its fields.
const OPEN_CONTAINER_ID: usize = 0;
const OPEN_PROPERTIES: usize = 9;
const OPEN_FIELD_COUNT: usize = 10;

/// The state of a connection until its `open`.
#[derive(Debug)]
pub struct Handshake {
    stage: Stage,
    mechanisms: Vec<&'static str>,
    frame_max: u32,
}

/// The header or frame that the client must send next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    SaslHeader,
    Init,
    /// A `sasl-response`, because the client chose PLAIN but sent no credentials in `sasl-init`.
    Response,
    AmqpHeader,
    Open,
}

/// The result of one step of the handshake.
#[derive(Debug)]
pub enum Progress<'a> {
    /// More input is needed.
    Incomplete,
    /// The driver can take the next step at once.
    Continue,
    /// The client has sent its credentials. Answer with [`Handshake::write_outcome`].
    Login {
        /// The SASL mechanism that the client chose from those offered.
        mechanism: &'static str,
        /// The credentials, in the mechanism's format.
        response: &'a [u8],
    },
    /// The client has sent `open`. Answer with [`crate::Endpoint::open`] or [`write_close`].
    Open(Open),
}

/// The result of SASL authentication. The values are the codes of `sasl-outcome`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Login {
    /// The client is authenticated.
    Accepted = 0,
    /// The credentials are wrong.
    Refused = 1,
    /// The credentials cannot be checked now.
    Later = 4,
}

/// The fields of a client's `open`.
#[derive(Clone, Debug)]
pub struct Open {
    /// The client's name for itself.
    pub container: Name,
    /// The requested virtual host, or `None` for the default.
    pub virtual_host: Option<Name>,
    /// The largest frame that the client accepts.
    pub frame_max: u32,
    /// The highest channel number that the client accepts.
    pub channel_max: u32,
    /// The client expects a frame at least this often; 0 disables its timeout.
    pub idle_ms: u32,
    /// The client's connection properties.
    pub properties: Table,
}

impl Handshake {
    /// Starts a handshake. `frame_max` limits the size of the frames up to and including `open`.
    pub fn new(mechanisms: Vec<&'static str>, frame_max: u32) -> Self {
        Self {
            stage: Stage::SaslHeader,
            mechanisms,
            frame_max,
        }
    }

    /// Whether the protocol headers are exchanged, so that [`write_close`] may follow.
    pub fn expects_open(&self) -> bool {
        self.stage == Stage::Open
    }

    /// Takes one header or frame from the input, and appends the reply to `out`. An error ends the
    /// connection.
    pub fn step<'a>(
        &mut self,
        input: &mut &'a [u8],
        out: &mut Vec<u8>,
    ) -> Result<Progress<'a>, Fault> {
        if matches!(self.stage, Stage::SaslHeader | Stage::AmqpHeader) {
            let Some((header, rest)) = input.split_first_chunk() else {
                return Ok(Progress::Incomplete);
            };
            *input = rest;
            self.exchange_headers(*header, out)?;
            return Ok(Progress::Continue);
        }

        let Some((frame, rest)) = split_frame(input, self.frame_max)? else {
            return Ok(Progress::Incomplete);
        };
        *input = rest;
        let is_heartbeat = frame.body.is_empty();
        if is_heartbeat {
            return Ok(Progress::Continue);
        }

        match (self.stage, frame.kind, frame.read()?) {
            (Stage::Init, SASL_FRAME_TYPE, (code::SASL_INIT, fields, _)) => {
                self.handle_sasl_init(fields, out)
            }
            (Stage::Response, SASL_FRAME_TYPE, (code::SASL_RESPONSE, fields, _)) => {
                let response = FieldReader::new(fields).bytes()?.unwrap_or_default();
                Ok(self.finish_sasl("PLAIN", response))
            }
            (Stage::Open, AMQP_FRAME_TYPE, (code::OPEN, fields, _)) => {
                Open::read(fields).map(Progress::Open)
            }
            _ => Err(Fault::new(
                condition::ILLEGAL_STATE,
                "a frame of the handshake came out of order",
            )),
        }
    }

    fn exchange_headers(&mut self, header: [u8; 8], out: &mut Vec<u8>) -> Result<(), Fault> {
        let is_sasl = self.stage == Stage::SaslHeader;
        let expected = if is_sasl { SASL_HEADER } else { AMQP_HEADER };
        // The expected header is sent even after a mismatch, to tell the client what is supported.
        out.put(&expected);
        if header != expected {
            let description = if is_sasl {
                "the client did not start with SASL: enable SASL in it"
            } else {
                "the protocol header after SASL is wrong"
            };
            return Err(Fault::new(condition::NOT_ALLOWED, description));
        }

        self.stage = if is_sasl { Stage::Init } else { Stage::Open };
        if is_sasl {
            let mechanisms = encode_to_vec(|out| write_symbols(out, &self.mechanisms));
            write_performative(
                out,
                CONNECTION_CHANNEL,
                code::SASL_MECHANISMS,
                &[Value::encoded(&mechanisms)],
            );
        }
        Ok(())
    }

    fn handle_sasl_init<'a>(
        &mut self,
        fields: Items<'a>,
        out: &mut Vec<u8>,
    ) -> Result<Progress<'a>, Fault> {
        let mut fields = FieldReader::new(fields);
        let requested_mechanism = fields.bytes()?;
        let response = fields.bytes()?.unwrap_or_default();
        let Some(&mechanism) = self
            .mechanisms
            .iter()
            .find(|offered| Some(offered.as_bytes()) == requested_mechanism)
        else {
            Self::write_outcome(Login::Refused, out);
            return Err(Fault::new(
                condition::NOT_ALLOWED,
                "the SASL mechanism is not offered",
            ));
        };
        if mechanism == "PLAIN" && response.is_empty() {
            self.stage = Stage::Response;
            write_performative(
                out,
                CONNECTION_CHANNEL,
                code::SASL_CHALLENGE,
                &[Value::Binary(b"")],
            );
            return Ok(Progress::Continue);
        }
        Ok(self.finish_sasl(mechanism, response))
    }

    fn finish_sasl<'a>(&mut self, mechanism: &'static str, response: &'a [u8]) -> Progress<'a> {
        self.stage = Stage::AmqpHeader;
        Progress::Login {
            mechanism,
            response,
        }
    }

    /// Appends the result of SASL.
    pub fn write_outcome(login: Login, out: &mut Vec<u8>) {
        write_performative(
            out,
            CONNECTION_CHANNEL,
            code::SASL_OUTCOME,
            &[Value::U8(login as u8)],
        );
    }
}

impl Open {
    fn read(fields: Items<'_>) -> Result<Self, Fault> {
        let mut fields = FieldReader::new(fields);
        let container = Name::truncated_from(fields.bytes()?.ok_or(Malformed)?);
        // As in RabbitMQ, a `hostname` of the form `vhost:NAME` selects the virtual host.
        let virtual_host = fields
            .bytes()?
            .and_then(|host| host.strip_prefix(b"vhost:"));
        let open = Self {
            container,
            virtual_host: virtual_host.map(|name| Name::new(name).unwrap_or_else(Name::empty)),
            frame_max: fields.optional_number()?.unwrap_or(u32::MAX),
            channel_max: fields.optional_number()?.unwrap_or(DEFAULT_CHANNEL_MAX),
            idle_ms: fields.optional_number()?.unwrap_or_default(),
            // Skip the outgoing and incoming locales, and the offered and desired capabilities.
            properties: to_table(fields.skip(4)?.map()?.pairs()),
        };
        if open.frame_max < FRAME_BYTES_MIN {
            let description = format!(
                "max-frame-size is {}; it must be at least {FRAME_BYTES_MIN}",
                open.frame_max
            );
            return Err(Fault::new(condition::FRAME_SIZE_TOO_SMALL, description));
        }

        if (1..IDLE_MS_MIN).contains(&open.idle_ms) {
            let description = format!(
                "idle-time-out is {} ms; it must be 0 or at least {IDLE_MS_MIN}",
                open.idle_ms
            );
            return Err(Fault::new(condition::NOT_ALLOWED, description));
        }
        Ok(open)
    }
}

/// Appends the broker's `open`. It offers link pairs for management requests, targets without an
/// address, and Menzil's extension for forwarding messages between brokers.
pub(crate) fn write_open(terms: &Terms, properties: &[(&str, &str)], out: &mut Vec<u8>) {
    let names = [
        "LINK_PAIR_V1_0",
        "ANONYMOUS-RELAY",
        menzil_core::forwarding::CAPABILITY,
    ];
    let capabilities = encode_to_vec(|out| write_symbols(out, &names));
    let entries = properties
        .iter()
        .map(|(key, value)| (Value::symbol(key), Value::string(value)));
    let properties = encode_to_vec(|out| write_map(out, entries));
    let fields = [
        Value::string(&terms.container),
        Value::Null, // hostname
        Value::U32(terms.frame_max),
        Value::U16(terms.channel_max),
        Value::U32(terms.idle_ms),
        Value::Null, // outgoing-locales
        Value::Null, // incoming-locales
        Value::encoded(&capabilities),
        Value::Null, // desired-capabilities
        Value::encoded(&properties),
    ];
    write_performative(out, CONNECTION_CHANNEL, code::OPEN, &fields);
}

/// Appends a `close` with an error. Unless `is_open`, the `open` that the protocol requires is
/// appended first.
pub fn write_close(fault: &Fault, is_open: bool, out: &mut Vec<u8>) {
    if !is_open {
        let properties = encode_to_vec(|out| {
            write_map(
                out,
                [(
                    Value::symbol("amqp:connection-establishment-failed"),
                    Value::Bool(true),
                )],
            );
        });
        let mut fields = [Value::Null; OPEN_FIELD_COUNT];
        fields[OPEN_CONTAINER_ID] = Value::string("menzil");
        fields[OPEN_PROPERTIES] = Value::encoded(&properties);
        write_performative(out, CONNECTION_CHANNEL, code::OPEN, &fields);
    }

    write_performative(
        out,
        CONNECTION_CHANNEL,
        code::CLOSE,
        &[Value::encoded(&fault.encode(FRAME_BYTES_MIN))],
    );
}
