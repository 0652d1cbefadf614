//! Declares a queue through RabbitMQ's management node, in a session that has no other use.
//!
//! The management node is an AMQP 1.0 address that accepts HTTP-like requests. One link sends the
//! requests, and a paired link receives the responses.

use menzil_amqp1_codec::{
    Value, code, read_composite, write_descriptor, write_list, write_map, write_value,
};
use menzil_client::raw::Transport;

use super::WINDOW;
use super::frames::{self, Frame, Performative};
use crate::end::LinkError;

const SENDER_HANDLE: Value<'_> = Value::U32(0);
const RECEIVER_HANDLE: Value<'_> = Value::U32(1);

#[derive(Clone, Copy, PartialEq)]
enum Response {
    NotFound,
    /// Any other status, or the end of a link or the session.
    Other,
}

impl Response {
    /// Reads the status, which is the subject in the properties that begin a response.
    fn parse(payload: &[u8]) -> Self {
        if let Ok((_, properties, _)) = read_composite(payload)
            && let [_, _, _, Value::String(b"404")] = properties.fields()
        {
            Self::NotFound
        } else {
            Self::Other
        }
    }
}

struct Session<'a> {
    transport: &'a mut Transport,
    /// The number of requests sent so far, which is also the ID of the next one.
    request_count: u8,
    has_peer_ended: bool,
}

/// Declares the queue at `address` if it is missing, and ends the session. A refusal is not an
/// error here, because the caller's next attach reports the missing queue.
pub(super) async fn declare(
    transport: &mut Transport,
    next_incoming: u32,
    address: &[u8],
) -> Result<(), LinkError> {
    let mut session = Session {
        transport,
        request_count: 0,
        has_peer_ended: false,
    };
    session.attach(next_incoming);
    // The broker's `flow` grants the credit for the requests.
    if session.wait_for(code::FLOW).await?.is_some()
        && session.request("GET", address).await? == Response::NotFound
    {
        session.request("PUT", address).await?;
    }
    Performative::new(code::END, &[]).write(session.transport.output());
    if !session.has_peer_ended {
        frames::skip_to(session.transport, code::END).await?;
    }
    Ok(())
}

impl Session<'_> {
    /// Attaches the pair of links, with credit for two responses.
    fn attach(&mut self, next_incoming: u32) {
        let name = Value::string("management");
        let node = [Value::string("/management")];
        let sender_mode_settled = Value::U8(1);
        let receiver_mode_first = Value::U8(0);
        for handle in [SENDER_HANDLE, RECEIVER_HANDLE] {
            let is_receiver = Value::Bool(handle == RECEIVER_HANDLE);
            // After the target come unsettled, incomplete-unsettled and initial-delivery-count. The
            // three nulls skip max-message-size and the capabilities.
            Performative::new(
                code::ATTACH,
                &[
                    name,
                    handle,
                    is_receiver,
                    sender_mode_settled,
                    receiver_mode_first,
                ],
            )
            .with_described_list(code::SOURCE, &node)
            .with_described_list(code::TARGET, &node)
            .with_fields(&[Value::Null, Value::Bool(false), Value::U32(0)])
            .with_fields(&[Value::Null; 3])
            .with_property("paired", Value::Bool(true))
            .write(self.transport.output());
        }
        // The session's transfer IDs and windows precede handle, delivery-count and link-credit.
        Performative::new(
            code::FLOW,
            &[next_incoming, WINDOW, 0, WINDOW].map(Value::U32),
        )
        .with_fields(&[RECEIVER_HANDLE, Value::Null, Value::U32(2)])
        .write(self.transport.output());
    }

    /// Makes a request, and waits for the whole response.
    async fn request(&mut self, method: &str, address: &[u8]) -> Result<Response, LinkError> {
        let id = [self.request_count];
        let mut message = Vec::new();
        let to = Value::String(address);
        let subject = Value::string(method);
        // The fields are message-id, user-id, to, subject and reply-to. `$me` is the paired link.
        let properties = [
            Value::Binary(&id),
            Value::Null,
            to,
            subject,
            Value::string("$me"),
        ];
        write_list(&mut message, code::PROPERTIES, &properties);
        write_descriptor(&mut message, code::AMQP_VALUE);
        if method == "PUT" {
            write_map(
                &mut message,
                [(Value::string("durable"), Value::Bool(true))],
            );
        } else {
            write_value(&mut message, Value::Null);
        }

        let delivery_id = Value::U32(self.request_count.into());
        let format = Value::U32(0);
        // The fields are handle, delivery-id, delivery-tag, message-format and settled.
        Performative::new(
            code::TRANSFER,
            &[
                SENDER_HANDLE,
                delivery_id,
                Value::Binary(&id),
                format,
                Value::Bool(true),
            ],
        )
        .write_with_payload(&message, self.transport.output());
        self.request_count += 1;
        self.read_response().await
    }

    async fn read_response(&mut self) -> Result<Response, LinkError> {
        // A response may span several frames. Its status is in the first.
        let mut status = None;
        while let Some(frame) = self.wait_for(code::TRANSFER).await? {
            let (fields, payload) = frame.fields()?;
            let response = *status.get_or_insert_with(|| Response::parse(payload));
            let [.., more] = fields.fields::<6>();
            if more != Value::Bool(true) {
                return Ok(response);
            }
        }
        Ok(Response::Other)
    }

    /// Waits for a frame with the code `wanted`. Returns `None` if the broker ends a link or the
    /// session first.
    async fn wait_for(&mut self, wanted: u16) -> Result<Option<Frame>, LinkError> {
        loop {
            let Some(frame) = frames::take_frame(self.transport)? else {
                self.transport.transfer().await?;
                continue;
            };
            self.has_peer_ended = frame.code == code::END;
            match frame.close_reason() {
                Some(error) if frame.code == code::CLOSE => return Err(error),
                Some(_) => return Ok(None),
                None if frame.code == wanted => return Ok(Some(frame)),
                None => {}
            }
        }
    }
}
