//! The frames of AMQP 1.0, and the handshake of a client.

use bytes::{Buf as _, Bytes};
use menzil_amqp1_codec::{
    Compound, Items, Malformed, Value, code, read_composite, write_descriptor, write_list,
    write_map, write_value,
};
use menzil_client::raw::Transport;
use menzil_core::forwarding::CAPABILITY;
use menzil_model::Escaped;

use crate::end::LinkError;
use crate::uri::Uri;

const SASL_PROTOCOL_HEADER: [u8; 8] = *b"AMQP\x03\x01\x00\x00";
const AMQP_PROTOCOL_HEADER: [u8; 8] = *b"AMQP\x00\x01\x00\x00";
const FRAME_HEADER_BYTES: u32 = 8;
/// The unit of a frame's data offset, which says where its body begins.
const WORD_BYTES: u32 = 4;
const FRAME_BYTES_MIN: u32 = 512;
const FRAME_BYTES_MAX: u32 = 128 << 10;
/// An empty frame: a size of 8 bytes, a data offset of 2 words, frame type 0 and channel 0.
const HEARTBEAT_FRAME: [u8; 8] = [0, 0, 0, 8, 2, 0, 0, 0];
const HEARTBEAT_SECONDS: u16 = 15;
const ERROR_BYTES_MAX: usize = 512;

impl From<Malformed> for LinkError {
    fn from(_: Malformed) -> Self {
        "the broker sent a malformed AMQP 1.0 frame".into()
    }
}

/// A performative that is being encoded.
pub(super) struct Performative {
    code: u16,
    fields: Vec<u8>,
    field_count: usize,
}

impl Performative {
    pub(super) fn new(code: u16, fields: &[Value<'_>]) -> Self {
        Self {
            code,
            fields: Vec::new(),
            field_count: 0,
        }
        .with_fields(fields)
    }

    pub(super) fn with_fields(mut self, fields: &[Value<'_>]) -> Self {
        for field in fields {
            write_value(&mut self.fields, *field);
        }
        self.field_count += fields.len();
        self
    }

    /// Adds a field that is a described list.
    pub(super) fn with_described_list(mut self, code: u16, fields: &[Value<'_>]) -> Self {
        write_list(&mut self.fields, code, fields);
        self.field_count += 1;
        self
    }

    /// Adds the field `properties`, with one entry.
    pub(super) fn with_property(mut self, key: &str, value: Value<'_>) -> Self {
        write_map(&mut self.fields, [(Value::symbol(key), value)]);
        self.field_count += 1;
        self
    }

    pub(super) fn write(&self, out: &mut Vec<u8>) {
        self.write_with_payload(&[], out);
    }

    /// Appends the frame, on channel 0.
    pub(super) fn write_with_payload(&self, payload: &[u8], out: &mut Vec<u8>) {
        let mut body = Vec::new();
        write_descriptor(&mut body, self.code);
        let list = Compound::list(&mut body);
        body.extend(&self.fields);
        list.end(&mut body, self.field_count);
        // The 8-byte header has the size, a data offset of 2 words, the frame type and the channel.
        let size = u32::try_from(FRAME_HEADER_BYTES as usize + body.len() + payload.len())
            .unwrap_or(u32::MAX);
        let is_sasl = u8::from(self.code >= code::SASL_MECHANISMS);
        for part in [
            &size.to_be_bytes(),
            &[2, is_sasl, 0, 0],
            body.as_slice(),
            payload,
        ] {
            out.extend(part);
        }
    }
}

pub(super) struct Frame {
    /// The descriptor code of the frame's performative.
    pub(super) code: u16,
    body: Bytes,
}

impl Frame {
    /// The performative's fields, and the payload.
    pub(super) fn fields(&self) -> Result<(Items<'_>, &[u8]), Malformed> {
        let (_, fields, payload) = read_composite(&self.body)?;
        fields.check()?;
        Ok((fields, payload))
    }

    /// Returns the peer's reason if the frame is a `detach`, an `end` or a `close`.
    pub(super) fn close_reason(&self) -> Option<LinkError> {
        let (scope, error_index) = match self.code {
            code::DETACH => ("link", 2),
            code::END => ("session", 0),
            code::CLOSE => ("connection", 0),
            _ => return None,
        };
        let error = self.format_error_field(error_index).unwrap_or_default();
        Some(LinkError::from_reply(
            None,
            format!("the broker closed the {scope}{error}"),
        ))
    }

    /// Formats the error in the field with this index.
    fn format_error_field(&self, index: usize) -> Result<String, Malformed> {
        let (mut fields, _) = self.fields()?;
        for _ in 0..index {
            fields.field()?;
        }
        let (_, error, _) = read_composite(fields.encoded_field()?)?;
        let [condition, description] = error.fields().map(|field| {
            let text = field.text().unwrap_or_default();
            Escaped(text.get(..ERROR_BYTES_MAX).unwrap_or(text)).to_string()
        });
        Ok(format!(": {condition} {description}"))
    }
}

pub(super) fn as_u32(value: Value<'_>) -> Option<u32> {
    value.integer()?.try_into().ok()
}

/// Removes the next frame from the input, skipping heartbeats. Returns `None` if no complete frame
/// has arrived.
pub(super) fn take_frame(transport: &mut Transport) -> Result<Option<Frame>, LinkError> {
    let input = transport.input();
    while let Some(&[a, b, c, d, offset]) = input.first_chunk() {
        let size = u32::from_be_bytes([a, b, c, d]);
        let offset = WORD_BYTES * u32::from(offset);
        if size > FRAME_BYTES_MAX || !(FRAME_HEADER_BYTES..=size).contains(&offset) {
            return Err(Malformed.into());
        }
        if input.len() < size as usize {
            break;
        }
        let body = input
            .split_to(size as usize)
            .freeze()
            .slice(offset as usize..);
        if !body.is_empty() {
            let code = read_composite(&body)?.0.ok_or(Malformed)?;
            return Ok(Some(Frame { code, body }));
        }
    }
    Ok(None)
}

/// Like [`take_frame`], but returns an error for a frame that ends the link, the session or the
/// connection.
pub(super) fn take_frame_checked(transport: &mut Transport) -> Result<Option<Frame>, LinkError> {
    let frame = take_frame(transport)?;
    match frame.as_ref().and_then(Frame::close_reason) {
        Some(error) => Err(error),
        None => Ok(frame),
    }
}

/// Waits for a frame with this code, and discards others. Fails if the peer ends the link, the
/// session or the connection first.
pub(super) async fn wait_for_frame(
    transport: &mut Transport,
    code: u16,
) -> Result<Frame, LinkError> {
    loop {
        match take_frame_checked(transport)? {
            Some(frame) if frame.code == code => return Ok(frame),
            Some(_) => {}
            None => transport.transfer().await?,
        }
    }
}

/// Discards all frames up to and including the next one with this code.
pub(super) async fn skip_to(transport: &mut Transport, code: u16) -> Result<(), LinkError> {
    loop {
        match take_frame(transport)? {
            Some(frame) if frame.code == code => return Ok(()),
            Some(_) => {}
            None => transport.transfer().await?,
        }
    }
}

async fn exchange_headers(transport: &mut Transport, header: [u8; 8]) -> Result<(), LinkError> {
    transport.output().extend(header);
    while transport.input().len() < header.len() {
        transport.transfer().await?;
    }
    if !transport.input().starts_with(&header) {
        return Err(
            "the peer does not speak AMQP 1.0 with SASL: check the port, and use amqps:// for TLS"
                .into(),
        );
    }
    transport.input().advance(header.len());
    Ok(())
}

/// What the broker has announced.
pub(super) struct PeerCapabilities {
    /// The size of the largest frame to send.
    pub(super) frame_bytes_max: usize,
    /// Whether the broker supports Menzil's message identifiers, by which it recognizes duplicates.
    pub(super) supports_message_ids: bool,
    /// Whether the broker has a management node for declaring queues, as RabbitMQ and Menzil do.
    pub(super) has_management: bool,
}

async fn log_in(
    transport: &mut Transport,
    uri: &Uri,
    user: &str,
    password: &str,
) -> Result<(), LinkError> {
    exchange_headers(transport, SASL_PROTOCOL_HEADER).await?;
    wait_for_frame(transport, code::SASL_MECHANISMS).await?;
    let response = if uri.mechanism == "PLAIN" {
        format!("\0{user}\0{password}")
    } else {
        String::new()
    };
    let init = [
        Value::symbol(uri.mechanism),
        Value::Binary(response.as_bytes()),
    ];
    Performative::new(code::SASL_INIT, &init).write(transport.output());
    let outcome = wait_for_frame(transport, code::SASL_OUTCOME).await?;
    let (fields, _) = outcome.fields()?;
    // The SASL outcome code 0 means success.
    if fields.fields().map(as_u32) != [Some(0)] {
        let text = format!("the broker refused the login with SASL {}", uri.mechanism);
        return Err(LinkError::from_reply(
            Some(crate::end::ACCESS_REFUSED),
            text,
        ));
    }
    Ok(())
}

/// Logs in and opens the connection.
pub(super) async fn handshake(
    transport: &mut Transport,
    uri: &Uri,
    connection_name: &str,
) -> Result<PeerCapabilities, LinkError> {
    let [host, user, password] = transport.login().map(str::to_owned);
    log_in(transport, uri, &user, &password).await?;

    exchange_headers(transport, AMQP_PROTOCOL_HEADER).await?;
    let container = uri
        .container_id
        .clone()
        .unwrap_or_else(|| format!("{connection_name} {:08x}", fastrand::u32(..)));
    let local_idle_ms = uri
        .idle_timeout_ms
        .unwrap_or_else(|| 1000 * u32::from(HEARTBEAT_SECONDS));
    // The fields are container-id, hostname, max-frame-size and channel-max.
    let open = [
        Value::string(&container),
        Value::string(uri.hostname.as_ref().unwrap_or(&host)),
        Value::U32(FRAME_BYTES_MAX),
        Value::U16(0),
    ];
    Performative::new(code::OPEN, &open)
        .with_fields(&[Value::U32(local_idle_ms)])
        .write(transport.output());

    let reply = wait_for_frame(transport, code::OPEN).await?;
    on_open(transport, &reply, local_idle_ms)
}

/// Reads the broker's `open`, and starts the heartbeats.
fn on_open(
    transport: &mut Transport,
    reply: &Frame,
    local_idle_ms: u32,
) -> Result<PeerCapabilities, LinkError> {
    let (fields, _) = reply.fields()?;
    let [
        _,
        _,
        frame_bytes,
        _,
        peer_idle_ms,
        _,
        _,
        capabilities,
        _,
        properties,
    ] = fields.fields();
    let [frame_bytes, peer_idle_ms] = [frame_bytes, peer_idle_ms].map(as_u32);

    start_heartbeats(transport, local_idle_ms, peer_idle_ms);

    let frame_bytes = frame_bytes.map_or(FRAME_BYTES_MAX, |bytes| {
        bytes.clamp(FRAME_BYTES_MIN, FRAME_BYTES_MAX)
    });
    let supports_message_ids = capabilities.has_symbol(CAPABILITY);
    let is_rabbitmq =
        matches!(properties, Value::Map(map) if map.get(b"product") == Value::string("RabbitMQ"));
    Ok(PeerCapabilities {
        frame_bytes_max: frame_bytes as usize,
        supports_message_ids,
        has_management: supports_message_ids || is_rabbitmq,
    })
}

/// Derives the heartbeat period from the broker's idle timeout, and enforces the local one.
fn start_heartbeats(transport: &mut Transport, local_idle_ms: u32, peer_idle_ms: Option<u32>) {
    let idle_seconds = peer_idle_ms
        .filter(|ms| *ms > 0)
        .and_then(|ms| u16::try_from(ms / 1000).ok());
    let period = idle_seconds.map_or(HEARTBEAT_SECONDS, |seconds| {
        seconds.clamp(1, HEARTBEAT_SECONDS)
    });
    // With a timeout of zero, the broker may stay silent.
    let timeout_seconds = u16::try_from(local_idle_ms.div_ceil(1000))
        .ok()
        .filter(|seconds| *seconds > 0);
    transport.start_heartbeats(
        period,
        timeout_seconds.unwrap_or(u16::MAX),
        &HEARTBEAT_FRAME,
    );
}
