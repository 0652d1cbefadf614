//! A blocking client for the RabbitMQ stream protocol.

use crate::BenchError;
use crate::blocking::Socket;

const VERSION: u16 = 1;
const CORRELATION_ID: u32 = 1;
const RESPONSE_OK: u8 = 1;
pub(super) const EMPTY_MAP: &[u8] = &[0; 4];

/// The keys that identify commands.
pub(super) mod key {
    pub(crate) const DECLARE_PUBLISHER: u16 = 0x01;
    pub(crate) const PUBLISH: u16 = 0x02;
    pub(crate) const PUBLISH_CONFIRM: u16 = 0x03;
    pub(crate) const PUBLISH_ERROR: u16 = 0x04;
    pub(crate) const SUBSCRIBE: u16 = 0x07;
    pub(crate) const DELIVER: u16 = 0x08;
    pub(crate) const CREDIT: u16 = 0x09;
    pub(crate) const CREATE: u16 = 0x0D;
    pub(crate) const DELETE: u16 = 0x0E;
    pub(super) const PEER_PROPERTIES: u16 = 0x11;
    pub(super) const SASL_HANDSHAKE: u16 = 0x12;
    pub(super) const SASL_AUTHENTICATE: u16 = 0x13;
    pub(super) const TUNE: u16 = 0x14;
    pub(super) const OPEN: u16 = 0x15;
    pub(super) const CLOSE: u16 = 0x16;
    /// The bit that is set in the key of every response.
    pub(super) const RESPONSE: u16 = 0x8000;
}

/// A frame without its size.
pub(super) struct Frame(Vec<u8>);

impl Frame {
    pub(super) fn new(key: u16) -> Self {
        Self(Vec::with_capacity(16 << 10))
            .bytes(&key.to_be_bytes())
            .bytes(&VERSION.to_be_bytes())
    }

    /// Begins a request. Requests are sent one at a time, so all have the same correlation ID.
    pub(super) fn request(key: u16) -> Self {
        Self::new(key).bytes(&CORRELATION_ID.to_be_bytes())
    }

    #[inline]
    pub(super) fn bytes(mut self, bytes: &[u8]) -> Self {
        self.0.extend_from_slice(bytes);
        self
    }

    pub(super) fn text(self, text: &str) -> Self {
        let size = u16::try_from(text.len()).unwrap_or(u16::MAX);
        self.bytes(&size.to_be_bytes()).bytes(text.as_bytes())
    }
}

pub(super) struct Client(Socket);

impl Client {
    pub(super) fn open(
        address: &str,
        user: &str,
        password: &str,
        virtual_host: &str,
    ) -> Result<Self, BenchError> {
        let mut client = Self(Socket::connect(address, 5552)?);
        client.call(
            Frame::request(key::PEER_PROPERTIES).bytes(EMPTY_MAP),
            "PeerProperties",
        )?;
        client.call(Frame::request(key::SASL_HANDSHAKE), "SaslHandshake")?;
        let login = format!("\0{user}\0{password}");
        let plain = Frame::request(key::SASL_AUTHENTICATE).text("PLAIN");

        // The SASL data has a four-byte length. `text` writes a two-byte length, so two zero bytes
        // precede it.
        client.call(plain.bytes(&[0, 0]).text(&login), "--user and --password")?;
        let (key::TUNE, &[a, b, c, d, ..]) = client.read_frame("Tune")? else {
            return Err(BenchError::Malformed("no Tune frame"));
        };

        // The reply accepts the broker's frame size, and turns heartbeats off.
        client.send(Frame::new(key::TUNE).bytes(&[a, b, c, d, 0, 0, 0, 0]))?;
        client.call(Frame::request(key::OPEN).text(virtual_host), "--vhost")?;
        Ok(client)
    }

    /// Queues a frame. The frame is sent at the latest when a read has to wait for the broker.
    pub(super) fn send(&mut self, Frame(frame): Frame) -> Result<(), BenchError> {
        let size = u32::try_from(frame.len()).unwrap_or(u32::MAX);
        self.0.write(&size.to_be_bytes())?;
        self.0.write(&frame)
    }

    /// Sends a request and waits for a successful response. `what` names the request in errors.
    pub(super) fn call(&mut self, request: Frame, what: &'static str) -> Result<(), BenchError> {
        self.send(request)?;
        loop {
            // A response begins with a four-byte correlation ID and a two-byte code. All defined
            // codes fit in the low byte.
            if let (key::RESPONSE.., &[_, _, _, _, _, code, ..]) = self.read_frame(what)? {
                if code != RESPONSE_OK {
                    return Err(BenchError::Denied { what, code });
                }
                return Ok(());
            }
        }
    }

    /// Reads the next frame, and returns its key and content. A `Close` frame is an error.
    pub(super) fn read_frame(&mut self, awaited: &str) -> Result<(u16, &[u8]), BenchError> {
        let size = self.0.read_size(awaited)?;
        // A frame begins with its key and version, of two bytes each.
        let [high, low, _, _, content @ ..] = self.0.read(size, awaited)? else {
            return Err(BenchError::Malformed("a frame without a key"));
        };
        match (u16::from_be_bytes([*high, *low]), content) {
            // The content is a correlation ID, a code, and a reason with its two-byte length.
            (key::CLOSE, [_, _, _, _, high, low, _, _, text @ ..]) => Err(BenchError::Closed {
                code: u16::from_be_bytes([*high, *low]),
                text: String::from_utf8_lossy(text).into_owned(),
            }),
            frame => Ok(frame),
        }
    }
}
