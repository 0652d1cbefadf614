//! The flow control of a session (AMQP 1.0 §2.5.6), and the transfers that it sends.

use std::collections::VecDeque;

use menzil_amqp1_codec::{Value, code, write_list};
use menzil_model::wire::Writer as _;
use menzil_model::{ChannelId, DeliveryTag, Name};

use crate::context::Context;
use crate::fault::{Fault, condition};
use crate::frame::{AMQP, encoded, write_frame, write_performative};
use crate::performative::Flow;
use crate::settle::Unsettled;

/// The transfer frames that a client may send before it hears from the broker.
pub(crate) const WINDOW: u32 = 2000;

/// The bytes of a transfer frame before its payload.
pub(crate) const HEAD_BYTES: usize = 33;
/// The most with a message identifier as the delivery tag.
const TAGGED_HEAD_BYTES: usize = 64;

/// Up to this much, deliveries that wait for a window do not hold up the other sessions.
pub(crate) const BLOCKED_BYTES_MAX: usize = 4 << 20;

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Window {
    pub(crate) channel: u16,
    pub(crate) next_incoming_id: u32,
    /// What is left of the last window that was granted. An alarm announces none, but frames that
    /// are already on their way are no violation.
    pub(crate) incoming: u32,
    pub(crate) next_outgoing_id: u32,
    pub(crate) remote_incoming: u32,
    pub(crate) remote_outgoing: u32,
    pub(crate) unsettled: Unsettled,
    blocked: VecDeque<Blocked>,
}

/// One delivery, apart from its content.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Head {
    pub(crate) handle: u32,
    /// `None` if it is sent settled.
    pub(crate) unsettled: Option<(ChannelId, DeliveryTag)>,
    pub(crate) after: u64,
    /// What the shard gets back when it has left.
    pub(crate) credit: u64,
}

#[derive(Debug)]
struct Blocked {
    head: Head,
    /// It replaces the delivery number as the delivery tag.
    tag: Option<Name>,
    message: Vec<u8>,
    /// Its delivery number and the bytes that are sent, once it has begun.
    progress: Option<(u32, usize)>,
}

/// What is left of a grant that was made when `seen` of `sent` had arrived; `None` if more have
/// arrived than were sent.
pub(crate) fn remaining(granted: u32, seen: u32, sent: u32) -> Option<u32> {
    let in_flight = sent.wrapping_sub(seen);
    (in_flight.cast_signed() >= 0).then(|| granted.saturating_sub(in_flight))
}

impl Window {
    pub(crate) fn new(
        channel: u16,
        [next_incoming_id, remote_incoming, remote_outgoing]: [u32; 3],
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
        let why = "a transfer exceeds the incoming window of the session";
        self.incoming = self
            .incoming
            .checked_sub(1)
            .ok_or_else(|| Fault::session(condition::WINDOW_VIOLATION, why))?;
        self.next_incoming_id = self.next_incoming_id.wrapping_add(1);
        self.remote_outgoing = self.remote_outgoing.saturating_sub(1);
        if self.incoming == WINDOW / 2 {
            cx.running_low.push((self.channel, None));
        }
        Ok(())
    }

    pub(crate) fn receive_flow(&mut self, flow: &Flow) -> Result<(), Fault> {
        let seen = flow.next_incoming_id.unwrap_or_default();
        let sent = self.next_outgoing_id;
        self.remote_incoming = remaining(flow.incoming_window, seen, sent).ok_or_else(|| {
            let why = format!(
                "next-incoming-id is {seen}, but the next transfer of the broker is {sent}"
            );
            Fault::session(condition::WINDOW_VIOLATION, why)
        })?;
        self.next_incoming_id = flow.next_outgoing_id;
        self.remote_outgoing = flow.outgoing_window;
        Ok(())
    }

    /// Opens the incoming window unless there is an alarm. Returns what the client is to be told.
    pub(crate) fn grant(&mut self, cx: &Context) -> u32 {
        if cx.is_alarmed {
            return 0;
        }
        self.incoming = WINDOW;
        WINDOW
    }

    /// Sends the state of the session, followed by the fields of a link.
    pub(crate) fn send_flow(&mut self, cx: &mut Context, link: &[Value<'_>]) {
        let own = [
            self.next_incoming_id,
            self.grant(cx),
            self.next_outgoing_id,
            u32::MAX,
        ]
        .map(Value::U32);
        cx.wire.write(0, 0, |out| {
            write_performative(out, self.channel, code::FLOW, &[&own, link].concat());
        });
    }

    /// Whether a frame can be sent at once.
    #[inline]
    pub(crate) fn is_clear(&self) -> bool {
        self.remote_incoming > 0 && self.blocked.is_empty()
    }

    /// Sends a message that fits into one frame, if the window [is clear](Window::is_clear).
    #[inline]
    pub(crate) fn send_whole(
        &mut self,
        cx: &mut Context,
        head: Head,
        message: impl FnOnce(&mut Vec<u8>),
    ) {
        let id = self.unsettled.add(head.unsettled);
        self.send_part(cx, head, false, &transfer(head, id, false), message);
    }

    #[inline]
    fn send_part(
        &mut self,
        cx: &mut Context,
        head: Head,
        has_more: bool,
        transfer: &[u8],
        payload: impl FnOnce(&mut Vec<u8>),
    ) {
        self.remote_incoming -= 1;
        self.next_outgoing_id = self.next_outgoing_id.wrapping_add(1);
        cx.wire
            .write(head.after, if has_more { 0 } else { head.credit }, |out| {
                write_frame(out, AMQP, self.channel, |out| {
                    out.put(transfer);
                    payload(out);
                });
            });
    }

    /// Queues a message for [`Window::send_next`].
    pub(crate) fn block(
        &mut self,
        cx: &mut Context,
        mut head: Head,
        tag: Option<Name>,
        message: Vec<u8>,
    ) {
        cx.blocked_bytes += message.len() + size_of::<Blocked>();
        if !self.is_clear() && cx.blocked_bytes <= BLOCKED_BYTES_MAX {
            cx.wire.credit += std::mem::take(&mut head.credit);
        }
        self.blocked.push_back(Blocked {
            head,
            tag,
            message,
            progress: None,
        });
    }

    /// Sends as much of the first queued message as the window allows. Returns the handle of its
    /// link if that was all of it.
    pub(crate) fn send_next(&mut self, cx: &mut Context) -> Option<u32> {
        let mut first = self.blocked.pop_front()?;
        while self.remote_incoming > 0 {
            let (id, sent) = first
                .progress
                .unwrap_or_else(|| (self.unsettled.add(first.head.unsettled), 0));
            let head_bytes = first.tag.as_ref().map_or(HEAD_BYTES, |_| TAGGED_HEAD_BYTES);
            let end = first
                .message
                .len()
                .min(sent + cx.client_frame_max as usize - head_bytes);
            let part = first.message.get(sent..end)?;
            let has_more = end < first.message.len();
            let transfer: &[u8] = match &first.tag {
                None => &transfer(first.head, id, has_more),
                Some(tag) => &tagged_transfer(first.head, id, tag, has_more),
            };
            self.send_part(cx, first.head, has_more, transfer, |out| out.put(part));
            if !has_more {
                cx.blocked_bytes -= first.message.len() + size_of::<Blocked>();
                return Some(first.head.handle);
            }
            first.progress = Some((id, end));
        }
        self.blocked.push_front(first);
        None
    }

    /// Drops the deliveries of a link that has ended.
    pub(crate) fn forget(&mut self, cx: &mut Context, handle: u32, link: ChannelId) {
        self.unsettled.forget(link);
        self.blocked.retain(|one| {
            if one.head.handle == handle {
                cx.blocked_bytes -= one.message.len() + size_of::<Blocked>();
                cx.wire.credit += one.head.credit;
            }
            one.head.handle != handle
        });
    }
}

/// The performative of a transfer. The delivery number is also the delivery tag.
#[inline]
fn transfer(head: Head, id: u32, has_more: bool) -> [u8; HEAD_BYTES - 8] {
    let [h0, h1, h2, h3] = head.handle.to_be_bytes();
    let [i0, i1, i2, i3] = id.to_be_bytes();
    let [settled, more] = [head.unsettled.is_none(), has_more].map(|flag| 0x42 - u8::from(flag));
    #[rustfmt::skip]
    return [
        0x00, 0x53, 0x14, 0xC0, 20, 6,
        0x70, h0, h1, h2, h3, 0x70, i0, i1, i2, i3, 0xA0, 4, i0, i1, i2, i3, 0x43, settled, more,
    ];
}

fn tagged_transfer(head: Head, id: u32, tag: &Name, has_more: bool) -> Vec<u8> {
    let fields = [
        Value::U32(head.handle),
        Value::U32(id),
        Value::Binary(tag.as_bytes()),
        Value::U32(0),
        Value::Bool(head.unsettled.is_none()),
        Value::Bool(has_more),
    ];
    encoded(|out| write_list(out, code::TRANSFER, &fields))
}
