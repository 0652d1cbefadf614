//! A blocking AMQP 1.0 client with one session.
//!
//! The two frames that are sent for every message, `transfer` and `disposition`, are written as
//! literal bytes, so that encoding them does not limit the benchmark.

use menzil_amqp1_codec::{
    Items, Value, code, read_composite, write_descriptor, write_list, write_map, write_value,
};

use super::Options;
use crate::BenchError;
use crate::blocking::Socket;

/// The session window that the broker is given, in transfers. Every grant of credit renews it.
const SESSION_WINDOW: u32 = 1 << 30;

const FRAME_HEADER_BYTES: usize = 8;
/// The size of the frame header, in words of four bytes.
const DATA_OFFSET: u8 = 2;
const AMQP_FRAME: u8 = 0;
const SASL_FRAME: u8 = 1;
const ENCODED_TRUE: u8 = 0x41;
const ENCODED_FALSE: u8 = 0x42;

/// The handle of a session's first link. Messages are sent only on this link.
pub(super) const MAIN_HANDLE: u32 = 0;
/// The handle of the link that receives the response to a management request.
const RESPONSE_HANDLE: u32 = 1;

pub(super) struct Client {
    pub(super) socket: Socket,
    /// The number of transfers sent.
    pub(super) sent: u32,
    /// The number of the first transfer that is beyond the broker's session window.
    window_end: u32,
    /// The number of the first delivery that is beyond the credit of the sending link.
    credit_end: u32,
    pub(super) received: u32,
}

/// The client's role on a link.
#[derive(Clone, Copy)]
pub(super) enum Role {
    Sender,
    Receiver,
}

/// Whether a link's messages are settled when they are sent. The numbers are the values of
/// `snd-settle-mode`.
#[derive(Clone, Copy)]
pub(super) enum SettleMode {
    Unsettled = 0,
    Settled = 1,
}

impl SettleMode {
    pub(super) fn unsettled_if(needs_outcomes: bool) -> Self {
        if needs_outcomes {
            Self::Unsettled
        } else {
            Self::Settled
        }
    }
}

/// The descriptor and the fields of a performative, and its payload.
pub(super) type Frame<'a> = (u16, Items<'a>, &'a [u8]);

pub(super) fn encode_to_vec(write: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut out = Vec::new();
    write(&mut out);
    out
}

pub(super) fn value_as_u32(value: Value<'_>) -> Option<u32> {
    value.integer()?.try_into().ok()
}

impl Client {
    /// Connects, authenticates with SASL PLAIN, and begins a session.
    pub(super) fn open(options: &Options) -> Result<Self, BenchError> {
        let socket = Socket::connect(&options.connect, 5672)?;
        let mut client = Self {
            socket,
            sent: 0,
            window_end: 0,
            credit_end: 0,
            received: 0,
        };
        client.authenticate(options)?;
        client.begin_session(&options.vhost)?;
        Ok(client)
    }

    fn authenticate(&mut self, options: &Options) -> Result<(), BenchError> {
        self.exchange_headers(*b"AMQP\x03\x01\0\0")?;
        let login = format!("\0{}\0{}", options.user, options.password);
        self.send(
            code::SASL_INIT,
            &[Value::symbol("PLAIN"), Value::Binary(login.as_bytes())],
            &[],
        )?;
        // Only the outcome code 0 means success.
        if let [Value::U8(code @ 1..)] = self.wait_for(code::SASL_OUTCOME)? {
            return Err(BenchError::Denied {
                what: "--user and --password",
                code,
            });
        }
        Ok(())
    }

    /// Opens the AMQP connection, and begins its session.
    fn begin_session(&mut self, vhost: &str) -> Result<(), BenchError> {
        self.exchange_headers(*b"AMQP\0\x01\0\0")?;
        // RabbitMQ and Menzil take the virtual host from the `hostname` field.
        let hostname = format!("vhost:{vhost}");
        self.send(
            code::OPEN,
            &[Value::string("menzil bench"), Value::string(&hostname)],
            &[],
        )?;

        let fields = [
            Value::Null,                // remote-channel
            Value::U32(0),              // next-outgoing-id
            Value::U32(SESSION_WINDOW), // incoming-window
            Value::U32(SESSION_WINDOW), // outgoing-window
        ];
        self.send(code::BEGIN, &fields, &[])?;
        self.wait_for::<0>(code::BEGIN).map(drop)
    }

    fn exchange_headers(&mut self, header: [u8; 8]) -> Result<(), BenchError> {
        self.socket.write(&header)?;
        if self.socket.read(header.len(), "a protocol header")? != header {
            return Err(BenchError::Malformed(
                "another protocol header than that of AMQP 1.0",
            ));
        }
        Ok(())
    }

    #[inline]
    pub(super) fn send(
        &mut self,
        code: u16,
        fields: &[Value<'_>],
        payload: &[u8],
    ) -> Result<(), BenchError> {
        let performative = encode_to_vec(|out| write_list(out, code, fields));
        // The descriptors of SASL frames are higher than the descriptors of all performatives.
        let kind = if code >= code::SASL_MECHANISMS {
            SASL_FRAME
        } else {
            AMQP_FRAME
        };
        self.send_encoded(kind, &performative, payload)
    }

    #[inline]
    fn send_encoded(
        &mut self,
        kind: u8,
        performative: &[u8],
        payload: &[u8],
    ) -> Result<(), BenchError> {
        let size = u32::try_from(FRAME_HEADER_BYTES + performative.len() + payload.len());
        let [a, b, c, d] = size.unwrap_or_default().to_be_bytes();
        self.socket.write(&[a, b, c, d, DATA_OFFSET, kind, 0, 0])?;
        self.socket.write(performative)?;
        self.socket.write(payload)
    }

    /// Sends a message on the link with [`MAIN_HANDLE`]. The count of earlier transfers serves as
    /// both its delivery ID and its delivery tag.
    #[inline]
    pub(super) fn transfer(&mut self, mode: SettleMode, message: &[u8]) -> Result<(), BenchError> {
        let [a, b, c, d] = self.sent.to_be_bytes();
        let settled = match mode {
            SettleMode::Settled => ENCODED_TRUE,
            SettleMode::Unsettled => ENCODED_FALSE,
        };
        self.sent += 1;
        #[rustfmt::skip]
        let transfer = [
            0, 0x53, 0x14,       // descriptor: transfer
            0xC0, 15, 5,         // a list of 15 bytes with 5 fields
            0x43,                // handle: 0
            0x70, a, b, c, d,    // delivery-id
            0xA0, 4, a, b, c, d, // delivery-tag
            0x43,                // message-format: 0
            settled,
        ];
        self.send_encoded(AMQP_FRAME, &transfer, message)
    }

    /// Accepts and settles one delivery.
    #[inline]
    pub(super) fn accept(&mut self, id: u32) -> Result<(), BenchError> {
        let [a, b, c, d] = id.to_be_bytes();
        #[rustfmt::skip]
        let disposition = [
            0, 0x53, 0x15,       // descriptor: disposition
            0xC0, 13, 5,         // a list of 13 bytes with 5 fields
            ENCODED_TRUE,        // role: receiver
            0x70, a, b, c, d,    // first
            0x40,                // last: null
            ENCODED_TRUE,        // settled
            0, 0x53, 0x24, 0x45, // state: accepted
        ];
        self.send_encoded(AMQP_FRAME, &disposition, &[])
    }

    pub(super) fn has_send_credit(&self) -> bool {
        self.sent < self.window_end.min(self.credit_end)
    }

    /// Grants credit on the link with `handle`, which must be the session's only receiving link.
    /// The fields of the `flow` are the session's next transfer ID and window in each direction,
    /// and then the link's handle, delivery count and credit.
    pub(super) fn grant_credit(&mut self, handle: u32, credit: u32) -> Result<(), BenchError> {
        let fields = [
            self.received,
            SESSION_WINDOW,
            self.sent,
            SESSION_WINDOW,
            handle,
            self.received,
            credit,
        ];
        self.send(code::FLOW, &fields.map(Value::U32), &[])
    }

    /// Attaches a link, and waits for the broker's reply.
    pub(super) fn attach(
        &mut self,
        handle: u32,
        role: Role,
        address: &str,
        mode: SettleMode,
    ) -> Result<(), BenchError> {
        let [source, target] = [code::SOURCE, code::TARGET]
            .map(|end| encode_to_vec(|out| write_list(out, end, &[Value::string(address)])));
        // Management requests need this property, which pairs a request link with its response
        // link.
        let paired =
            encode_to_vec(|out| write_map(out, [(Value::symbol("paired"), Value::Bool(true))]));
        let is_receiver = matches!(role, Role::Receiver);
        let fields = [
            Value::string(address),   // name
            Value::U32(handle),       // handle
            Value::Bool(is_receiver), // role
            Value::U8(mode as u8),    // snd-settle-mode
            Value::Null,              // rcv-settle-mode
            Value::encoded(&source),  // source
            Value::encoded(&target),  // target
            Value::Null,              // unsettled
            Value::Null,              // incomplete-unsettled
            Value::U32(0),            // initial-delivery-count
            Value::Null,              // max-message-size
            Value::Null,              // offered-capabilities
            Value::Null,              // desired-capabilities
            Value::encoded(&paired),  // properties
        ];
        self.send(code::ATTACH, &fields, &[])?;
        self.wait_for::<0>(code::ATTACH).map(drop)
    }

    /// Makes one management request, on a connection without links.
    pub(super) fn send_management_request(
        mut self,
        method: &str,
        path: &str,
        body: Value<'_>,
    ) -> Result<(), BenchError> {
        self.attach(
            MAIN_HANDLE,
            Role::Sender,
            "/management",
            SettleMode::Settled,
        )?;
        self.attach(
            RESPONSE_HANDLE,
            Role::Receiver,
            "/management",
            SettleMode::Settled,
        )?;
        self.grant_credit(RESPONSE_HANDLE, 1)?;
        let request = encode_to_vec(|out| {
            // The fields are `message-id`, `user-id`, `to`, `subject` and `reply-to`.
            let properties = [
                Value::U64(1),
                Value::Null,
                Value::string(path),
                Value::string(method),
                Value::string("$me"),
            ];
            write_list(out, code::PROPERTIES, &properties);
            write_descriptor(out, code::AMQP_VALUE);
            write_value(out, body);
        });
        self.transfer(SettleMode::Settled, &request)?;
        self.read_management_response()
    }

    /// Waits for the response, and fails unless its `subject` is a successful HTTP status.
    fn read_management_response(&mut self) -> Result<(), BenchError> {
        loop {
            if let (code::TRANSFER, _, payload) = self.read_frame("a management response")? {
                let response = menzil_amqp1_codec::Sections::read(payload).unwrap_or_default();
                let [_, _, _, status] = response.properties.fields().map(text);
                let code = status.parse().unwrap_or_default();
                let text = text(response.value().unwrap_or_default());
                if !(200..300).contains(&code) {
                    return Err(BenchError::Closed { code, text });
                }
                return Ok(());
            }
        }
    }

    /// Skips frames until the performative `wanted`, and returns its first `N` fields. Only `ubyte`
    /// fields, such as the SASL outcome code, are kept. Others become null, so that the result does
    /// not borrow the input.
    fn wait_for<const N: usize>(&mut self, wanted: u16) -> Result<[Value<'static>; N], BenchError> {
        loop {
            let (code, fields, _) = self.read_frame("an answer")?;
            if code == wanted {
                return Ok(fields.fields().map(|field| {
                    if let Value::U8(byte) = field {
                        Value::U8(byte)
                    } else {
                        Value::Null
                    }
                }));
            }
        }
    }

    /// Reads the next frame, and updates the window and the credit. An empty frame, which is a
    /// heartbeat, is returned with the descriptor 0. `awaited` describes the expected frame in the
    /// error after a timeout.
    #[inline]
    pub(super) fn read_frame(&mut self, awaited: &str) -> Result<Frame<'_>, BenchError> {
        let size = self.socket.read_size(awaited)?;
        // The size includes its own four bytes. The other four bytes of the header are skipped.
        let frame = self.socket.read(size.saturating_sub(4), awaited)?;
        let (code, fields, payload) = match read_composite(frame.get(4..).unwrap_or_default()) {
            Ok((code, fields, payload)) => (code.unwrap_or_default(), fields, payload),
            _ if size == FRAME_HEADER_BYTES => (0, Items::default(), frame),
            _ => return Err(BenchError::Malformed("a frame without a performative")),
        };
        match code {
            code::TRANSFER => self.received += 1,
            code::BEGIN => {
                let [_, _, incoming_window] = fields.fields();
                self.window_end = value_as_u32(incoming_window).unwrap_or_default();
            }
            code::FLOW => {
                let [
                    next_incoming_id,
                    window,
                    _,
                    _,
                    handle,
                    delivery_count,
                    credit,
                ] = fields.fields().map(value_as_u32);
                self.window_end = next_incoming_id
                    .unwrap_or_default()
                    .saturating_add(window.unwrap_or_default());
                if handle == Some(MAIN_HANDLE) {
                    self.credit_end = delivery_count
                        .unwrap_or_default()
                        .saturating_add(credit.unwrap_or_default());
                }
            }
            code::DETACH | code::END | code::CLOSE => return Err(close_error(fields)),
            _ => {}
        }
        Ok((code, fields, payload))
    }
}

fn text(value: Value<'_>) -> String {
    String::from_utf8_lossy(value.text().unwrap_or_default()).into_owned()
}

/// Converts the fields of a `detach`, `end` or `close` into an error.
fn close_error(fields: Items<'_>) -> BenchError {
    for field in fields {
        if let Value::List(error) = field {
            let [condition, description] = error.fields().map(text);
            return BenchError::Closed {
                // AMQP 1.0 has no numeric reply codes, and the code 0 is not printed.
                code: 0,
                text: format!("{condition}: {description}"),
            };
        }
    }
    BenchError::HungUp
}
