//! The flow control of a session (AMQP 1.0 §2.5.6), and the transfers that it sends.
//!
//! A delivery is *blocked* while it is queued for the client's incoming window. *Credit* here is
//! not link credit: it is the allowance of unsent bytes that the *shard*, the state machine of the
//! virtual host, gives to the whole connection.

use std::collections::VecDeque;

use menzil_amqp1_codec::{Value, code, write_list};
use menzil_model::wire::Writer as _;
use menzil_model::{ChannelId, DeliveryTag, Name};

use crate::context::{Context, FlowRenewal};
use crate::encoded_message::EncodedMessage;
use crate::fault::{Fault, condition};
use crate::frame::{
    AMQP_FRAME_TYPE, encode_to_vec, write_frame, write_frame_header, write_performative,
};
use crate::performative::Flow;
use crate::settle::UnsettledDeliveries;
use crate::wire::{NO_COMMIT, NO_CREDIT};

/// The incoming window that the broker grants, in transfer frames.
pub(crate) const INCOMING_WINDOW_FRAMES: u32 = 2000;

/// The bytes of a transfer frame before its payload.
pub(crate) const TRANSFER_HEADER_BYTES: usize = 33;
/// The maximum bytes before the payload if the frame has an explicit delivery tag.
const TAGGED_TRANSFER_HEADER_BYTES: usize = 64;

/// While a connection's blocked deliveries take at most this much memory, their credit is returned
/// at once. Without this early return, one session with a closed window could use all credit, and
/// stop the deliveries of the other sessions.
pub(crate) const BLOCKED_BYTES_MAX: usize = 4 << 20;

/// The windows of a session, with its unsettled and its blocked deliveries.
#[derive(Debug, Default)]
pub(crate) struct Window {
    pub(crate) channel: u16,
    pub(crate) next_incoming_id: u32,
    /// The remainder of the last window that was granted. During a resource alarm the broker
    /// announces a window of 0, but still accepts this many frames, which may be on their way.
    pub(crate) incoming: u32,
    pub(crate) next_outgoing_id: u32,
    /// The number of transfer frames that the client can still accept.
    pub(crate) remote_incoming: u32,
    pub(crate) remote_outgoing: u32,
    pub(crate) unsettled: UnsettledDeliveries,
    blocked: VecDeque<BlockedDelivery>,
}

/// One delivery, apart from its content.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DeliveryHead {
    pub(crate) handle: u32,
    /// The link and the shard's delivery tag, or `None` if the delivery is sent settled.
    pub(crate) unsettled: Option<(ChannelId, DeliveryTag)>,
    /// The journal index that must be committed before the delivery is sent.
    pub(crate) after: u64,
    /// The credit that is returned to the shard when the delivery has been sent.
    pub(crate) credit: u64,
}

/// A delivery that waits for the client's incoming window.
#[derive(Debug)]
struct BlockedDelivery {
    head: DeliveryHead,
    /// The delivery tag, if it is not the delivery number.
    tag: Option<Name>,
    message: EncodedMessage,
    /// The delivery's share of [`Context::blocked_bytes`].
    memory_bytes: usize,
    /// The delivery number, once the first frame has been sent.
    id: Option<u32>,
}

/// Returns what remains of a grant that the peer made when it had seen `seen` of the `sent`
/// transfers. Returns `None` if the peer claims to have seen more than were sent.
pub(crate) fn remaining_grant(granted: u32, seen: u32, sent: u32) -> Option<u32> {
    // The counters wrap around, so a difference that is negative as a signed number means that
    // `seen` is ahead of `sent`.
    let in_flight = sent.wrapping_sub(seen);
    (in_flight.cast_signed() >= 0).then(|| granted.saturating_sub(in_flight))
}

impl Window {
    pub(crate) fn new(
        channel: u16,
        next_incoming_id: u32,
        remote_incoming: u32,
        remote_outgoing: u32,
    ) -> Self {
        Self {
            channel,
            next_incoming_id,
            remote_incoming,
            remote_outgoing,
            ..Self::default()
        }
    }

    #[inline]
    pub(crate) fn receive_transfer(&mut self, cx: &mut Context) -> Result<(), Fault> {
        if self.incoming == 0 {
            return Err(Fault::session(
                condition::WINDOW_VIOLATION,
                "a transfer exceeds the incoming window of the session",
            ));
        }
        self.incoming -= 1;
        self.next_incoming_id = self.next_incoming_id.wrapping_add(1);
        self.remote_outgoing = self.remote_outgoing.saturating_sub(1);
        // When half of the window is used, ask the next flush to open it fully again.
        if self.incoming == INCOMING_WINDOW_FRAMES / 2 {
            cx.renewals.push(FlowRenewal {
                channel: self.channel,
                handle: None,
            });
        }
        Ok(())
    }

    pub(crate) fn receive_flow(&mut self, flow: &Flow) -> Result<(), Fault> {
        let seen = flow.next_incoming_id.unwrap_or_default();
        let sent = self.next_outgoing_id;
        self.remote_incoming =
            remaining_grant(flow.incoming_window, seen, sent).ok_or_else(|| {
                let description = format!(
                    "next-incoming-id is {seen}, but the next transfer of the broker is {sent}"
                );
                Fault::session(condition::WINDOW_VIOLATION, description)
            })?;
        self.next_incoming_id = flow.next_outgoing_id;
        self.remote_outgoing = flow.outgoing_window;
        Ok(())
    }

    /// Opens the incoming window unless there is an alarm. Returns the window size to announce.
    pub(crate) fn grant_incoming(&mut self, cx: &Context) -> u32 {
        if cx.is_alarm_active {
            return 0;
        }
        self.incoming = INCOMING_WINDOW_FRAMES;
        INCOMING_WINDOW_FRAMES
    }

    pub(crate) fn is_incoming_half_used(&self) -> bool {
        self.incoming <= INCOMING_WINDOW_FRAMES / 2
    }

    /// Sends a `flow` that has only the state of the session.
    pub(crate) fn send_session_flow(&mut self, cx: &mut Context) {
        self.send_flow(cx, &[]);
    }

    /// Sends a `flow` with the state of the session, followed by the fields in `link`, which may be
    /// empty. This also reopens the incoming window, unless there is an alarm.
    pub(crate) fn send_flow(&mut self, cx: &mut Context, link: &[Value<'_>]) {
        let session = [
            self.next_incoming_id,
            self.grant_incoming(cx),
            self.next_outgoing_id,
            // The broker's outgoing window is unlimited.
            u32::MAX,
        ]
        .map(Value::U32);
        cx.output.write(NO_COMMIT, NO_CREDIT, |out| {
            write_performative(out, self.channel, code::FLOW, &[&session, link].concat());
        });
    }

    /// Whether a frame can be sent at once.
    #[inline]
    pub(crate) fn can_send_now(&self) -> bool {
        self.remote_incoming > 0 && self.blocked.is_empty()
    }

    /// Sends a message that fits into one frame. The caller must have
    /// checked [`Window::can_send_now`].
    #[inline]
    pub(crate) fn send_single_frame(
        &mut self,
        cx: &mut Context,
        head: DeliveryHead,
        message: impl FnOnce(&mut Vec<u8>),
    ) {
        let id = self.unsettled.add(head.unsettled);
        let has_more = false;
        let transfer = encode_transfer(head, id, has_more);
        self.count_frame();
        cx.output.write(head.after, head.credit, |out| {
            write_frame(out, AMQP_FRAME_TYPE, self.channel, |out| {
                out.put(&transfer);
                message(out);
            });
        });
    }

    #[inline]
    fn count_frame(&mut self) {
        self.remote_incoming -= 1;
        self.next_outgoing_id = self.next_outgoing_id.wrapping_add(1);
    }

    /// Sends the next frame of a delivery. The credit is returned with the last frame.
    fn send_next_frame(&mut self, cx: &mut Context, delivery: &mut BlockedDelivery) {
        let head = delivery.head;
        let id = *delivery
            .id
            .get_or_insert_with(|| self.unsettled.add(head.unsettled));
        let header_bytes = if delivery.tag.is_some() {
            TAGGED_TRANSFER_HEADER_BYTES
        } else {
            TRANSFER_HEADER_BYTES
        };
        let message = &mut delivery.message;
        let payload_bytes_max = cx.client_frame_max as usize - header_bytes;
        let has_more = message.unsent_bytes() > payload_bytes_max;
        let transfer: &[u8] = match &delivery.tag {
            None => &encode_transfer(head, id, has_more),
            Some(tag) => &encode_tagged_transfer(head, id, tag, has_more),
        };

        self.count_frame();
        let mut payload_bytes = message.unsent_bytes().min(payload_bytes_max);
        cx.output.write(head.after, NO_CREDIT, |out| {
            write_frame_header(out, self.channel, transfer.len() + payload_bytes);
            out.put(transfer);
        });
        while let Some(part) = message.take(payload_bytes) {
            payload_bytes -= part.len();
            let is_last = message.unsent_bytes() == 0;
            let credit = if is_last { head.credit } else { NO_CREDIT };
            cx.output.share(part, credit);
        }
    }

    /// Queues a message for [`Window::send_next_blocked`].
    pub(crate) fn enqueue_blocked(
        &mut self,
        cx: &mut Context,
        mut head: DeliveryHead,
        tag: Option<Name>,
        message: EncodedMessage,
    ) {
        let memory_bytes = message.unsent_bytes() + size_of::<BlockedDelivery>();
        cx.blocked_bytes += memory_bytes;
        // The delivery has to wait, so its credit is returned early. See `BLOCKED_BYTES_MAX`.
        if !self.can_send_now() && cx.blocked_bytes <= BLOCKED_BYTES_MAX && !cx.is_memory_short {
            cx.output.credit += std::mem::take(&mut head.credit);
        }
        self.blocked.push_back(BlockedDelivery {
            head,
            tag,
            message,
            memory_bytes,
            id: None,
        });
    }

    /// Sends as much of the first queued message as the window allows. Returns the handle of its
    /// link if the message is now completely sent.
    pub(crate) fn send_next_blocked(&mut self, cx: &mut Context) -> Option<u32> {
        let mut delivery = self.blocked.pop_front()?;
        while self.remote_incoming > 0 {
            self.send_next_frame(cx, &mut delivery);
            if delivery.message.unsent_bytes() == 0 {
                cx.blocked_bytes -= delivery.memory_bytes;
                return Some(delivery.head.handle);
            }
        }
        self.blocked.push_front(delivery);
        None
    }

    /// Drops the deliveries of a link that has ended.
    pub(crate) fn remove_link_deliveries(
        &mut self,
        cx: &mut Context,
        handle: u32,
        link: ChannelId,
    ) {
        self.unsettled.remove_link_deliveries(link);
        self.blocked.retain(|blocked| {
            if blocked.head.handle == handle {
                cx.blocked_bytes -= blocked.memory_bytes;
                cx.output.credit += blocked.head.credit;
            }
            blocked.head.handle != handle
        });
    }
}

/// Encodes a `transfer` performative whose delivery tag is the delivery number. It is encoded
/// directly because every delivery needs one. The size excludes the 8-byte frame header.
#[inline]
fn encode_transfer(head: DeliveryHead, id: u32, has_more: bool) -> [u8; TRANSFER_HEADER_BYTES - 8] {
    const UINT: u8 = 0x70;
    const UINT_ZERO: u8 = 0x43;
    const BINARY8: u8 = 0xA0;
    const LIST8: u8 = 0xC0;
    const TRUE: u8 = 0x41;
    const FALSE: u8 = 0x42;

    let [h0, h1, h2, h3] = head.handle.to_be_bytes();
    let [i0, i1, i2, i3] = id.to_be_bytes();
    let settled = if head.unsettled.is_none() {
        TRUE
    } else {
        FALSE
    };
    let more = if has_more { TRUE } else { FALSE };
    #[rustfmt::skip]
    return [
        0x00, 0x53, 0x14,           // descriptor
        LIST8, 20, 6,               // size and number of fields
        UINT, h0, h1, h2, h3,       // handle
        UINT, i0, i1, i2, i3,       // delivery-id
        BINARY8, 4, i0, i1, i2, i3, // delivery-tag
        UINT_ZERO,                  // message-format
        settled,
        more,
    ];
}

fn encode_tagged_transfer(head: DeliveryHead, id: u32, tag: &Name, has_more: bool) -> Vec<u8> {
    let fields = [
        Value::U32(head.handle),
        Value::U32(id),
        Value::Binary(tag.as_bytes()),
        // This is the standard message format.
        Value::U32(0),
        Value::Bool(head.unsettled.is_none()),
        Value::Bool(has_more),
    ];
    encode_to_vec(|out| write_list(out, code::TRANSFER, &fields))
}
