//! Encodes a delivery as a PUBLISH in the outbox, a connection's buffer of unsent bytes.
//!
//! A delivery is *withheld* if it is too large for the client or the client may not read it. It is
//! then acknowledged on the client's behalf, and its flow-control credit is returned.
//!
//! A *mount point* is a topic prefix that a listener hides from its clients. A delivery's content
//! is either a stored message or a *passing* one, which is borrowed from the publisher's input.

use bytes::Bytes;
use menzil_core::{Body, CopyContent, Outbox, SessionRequest, TopicDelivery};
use menzil_model::wire::Writer as _;

use super::Outbound;

impl Outbound {
    #[inline]
    pub(super) fn write_delivery(&mut self, delivery: &TopicDelivery<'_>) {
        if let Some(rights) = &self.rights
            && !rights.may_read(delivery.notes().topic)
        {
            self.withhold(delivery);
            return;
        }
        let mut mount_point_bytes = 0;
        if let Some(extras) = &self.extras {
            // The client sees only topics below its mount point, and sees them without that prefix.
            let visible = delivery
                .notes()
                .topic
                .strip_prefix(extras.mount_point.as_ref());
            if visible.is_none_or(<[u8]>::is_empty) {
                self.withhold(delivery);
                return;
            }
            mount_point_bytes = extras.mount_point.len();
        }

        let payload = Payload::from_delivery(delivery);
        let payload_bytes = payload.len();
        let template = self.template.get_or_insert_default();
        template.prepare(
            delivery,
            mount_point_bytes,
            self.version,
            self.aliases.as_deref_mut(),
        );
        let packet_bytes = template.packet_bytes(payload_bytes);
        if packet_bytes > self.packet_bytes_max.min(PACKET_BYTES_MAX) as usize {
            template.undo_new_alias(self.aliases.as_deref_mut());
            self.traffic.oversized += 1;
            self.withhold(delivery);
            return;
        }

        self.traffic.count_publish(payload_bytes);
        let start = self.outbox.end();
        self.outbox.write(|out| {
            out.reserve(packet_bytes.min(COPIED_BYTES_MAX));
            template.write(delivery, payload_bytes, out);
            if let Payload::Inline(bytes) = payload {
                out.put(bytes);
            }
        });
        if let Payload::Shared(content) = payload {
            append_shared_payload(&mut self.outbox, content);
        }
        // Record the credit that belongs to the bytes of this delivery.
        self.outbox.mark(start, delivery.credit_bytes());
    }

    /// Drops a delivery and acknowledges it on the client's behalf.
    #[cold]
    fn withhold(&mut self, delivery: &TopicDelivery<'_>) {
        self.credit += delivery.credit_bytes();
        self.requests.extend(acknowledgement_of_withheld(
            delivery.packet_id,
            delivery.qos,
        ));
    }
}

/// Returns the request that settles a delivery which is not sent. For QoS 2 this is a failed
/// PUBREC, which ends the exchange without PUBREL.
pub(super) fn acknowledgement_of_withheld(packet_id: u16, qos: u8) -> Option<SessionRequest> {
    match qos {
        0 => None,
        1 => Some(SessionRequest::Acknowledge { packet_id }),
        _ => Some(SessionRequest::Received {
            packet_id,
            is_refused: true,
        }),
    }
}

/// How a delivery's payload is written.
#[derive(Clone, Copy)]
enum Payload<'a> {
    /// The payload is contiguous, and is copied into the output buffer.
    Inline(&'a [u8]),
    /// The payload is large or chunked, and is shared instead of copied.
    Shared(CopyContent<'a>),
}

impl<'a> Payload<'a> {
    #[inline]
    fn from_delivery(delivery: &TopicDelivery<'a>) -> Self {
        match delivery.content {
            CopyContent::Stored(message)
                if message.chunks().is_empty()
                    && message.inline_body().len() <= COPIED_BYTES_MAX =>
            {
                Self::Inline(message.inline_body())
            }
            CopyContent::Passing { publish, .. } => match publish.payload {
                Body::Whole(body) => Self::Inline(body),
                Body::Parts(_) => Self::Shared(delivery.content),
            },
            CopyContent::Stored(_) => Self::Shared(delivery.content),
        }
    }

    #[inline]
    fn len(&self) -> usize {
        match self {
            Self::Inline(bytes) => bytes.len(),
            Self::Shared(CopyContent::Stored(message)) => {
                usize::try_from(message.body_bytes()).unwrap_or(usize::MAX)
            }
            Self::Shared(CopyContent::Passing { publish, .. }) => match publish.payload {
                Body::Whole(body) => body.len(),
                Body::Parts(parts) => parts.iter().map(Bytes::len).sum(),
            },
        }
    }
}

fn append_shared_payload(outbox: &mut Outbox, content: CopyContent<'_>) {
    match content {
        CopyContent::Stored(message) => {
            for part in message.body_parts() {
                outbox.share(part);
            }
        }
        CopyContent::Passing { publish, .. } => match publish.payload {
            Body::Whole(body) => outbox.write(|out| out.put(body)),
            Body::Parts(parts) => parts.iter().for_each(|part| outbox.share(part.clone())),
        },
    }
}

/// Stored payloads above this size are shared instead of copied.
const COPIED_BYTES_MAX: usize = 4096;
/// The largest possible packet: the maximum remaining length plus the fixed header.
const PACKET_BYTES_MAX: u32 = crate::codec::REMAINING_BYTES_MAX + 5;
