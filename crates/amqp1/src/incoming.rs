//! A link on which the client sends.
//!
//! The link assembles transfer frames into messages for the *shard*, the state machine of the
//! virtual host. It converts the shard's publisher confirms into AMQP 1.0 outcomes. A `channel`
//! parameter is the channel of the link's session.

use menzil_amqp1_codec::{Value, code, write_list};
use menzil_core::Refusal;
use menzil_model::Name;

use crate::context::{Context, FlowRenewal, LinkLocation};
use crate::envelope::{Envelope, read_message};
use crate::fault::{Fault, Scope, condition};
use crate::frame::encode_to_vec;
use crate::performative::{SETTLED, TransferFrame, UNSETTLED};
use crate::session::Link;
use crate::window::Window;
use crate::wire::{NO_COMMIT, OutcomeRange, RELEASED};

/// The link credit that the broker grants to a sender.
const CREDIT: u32 = 1000;
const MANAGEMENT_CREDIT: u32 = 8;
const LIMITED_CREDIT_MIN: u32 = 2;
/// The size that is assumed for messages before the first has arrived.
const FIRST_MESSAGE_BYTES: u64 = 32 << 10;

/// The standard's limit of a delivery tag.
const TAG_BYTES_MAX: usize = 32;

/// Where the messages of a link go.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Target {
    Fixed {
        exchange: Name,
        key: Name,
    },
    /// An exchange; the subject of each message is its routing key.
    BySubject(Name),
    /// Each message names its address.
    Anonymous,
    Management,
}

/// The state of an incoming link, and of the delivery that is in progress on it.
#[derive(Debug)]
pub(crate) struct IncomingLink {
    pub(crate) link: Link,
    /// A number that no other link of this connection has had. It lets an [`Envelope`] recognise
    /// the link of the previous message, and reuse that message's route and properties.
    serial: u64,
    pub(crate) target: Target,
    /// The link's `snd-settle-mode`, if the client gave one.
    pub(crate) sender_mode: Option<u32>,
    /// The last credit that was granted, and the bytes that have arrived since.
    granted_credit: u32,
    received_bytes: u64,
    /// The number of the current delivery, which is being received or published.
    delivery_id: u32,
    is_settled: bool,
    /// The tag of the current delivery. It is stored only for an anonymous target, whose errors
    /// name the refused delivery by its tag.
    tag: Vec<u8>,
    /// The payload received so far, while more frames of the delivery are expected.
    partial_payload: Option<Vec<u8>>,
    /// Whether the current delivery has matched no queue.
    pub(crate) is_unroutable: bool,
    /// The sequence number and encoded outcome of each refused publish whose confirm has not
    /// arrived yet.
    rejections: Vec<(u64, Box<[u8]>)>,
}

impl IncomingLink {
    pub(crate) fn new(
        cx: &mut Context,
        link: Link,
        target: Target,
        sender_mode: Option<u32>,
    ) -> Self {
        cx.sender_count += 1;
        Self {
            serial: cx.sender_count,
            link,
            target,
            sender_mode,
            granted_credit: 0,
            received_bytes: 0,
            delivery_id: 0,
            is_settled: false,
            tag: Vec::new(),
            partial_payload: None,
            is_unroutable: false,
            rejections: Vec::new(),
        }
    }

    fn full_credit(&self, bytes_max: Option<u64>) -> u32 {
        if matches!(self.target, Target::Management) {
            return MANAGEMENT_CREDIT;
        }
        let Some(bytes_max) = bytes_max else {
            return CREDIT;
        };
        let received_count = self.granted_credit.saturating_sub(self.link.credit);
        let message_bytes = self
            .received_bytes
            .checked_div(received_count.into())
            .unwrap_or(FIRST_MESSAGE_BYTES);
        u32::try_from(bytes_max / message_bytes.max(1))
            .unwrap_or(CREDIT)
            .clamp(LIMITED_CREDIT_MIN, CREDIT)
    }

    /// Restores the link's full credit, and tells the client. Credit is never taken back.
    pub(crate) fn grant_credit(
        &mut self,
        cx: &mut Context,
        window: &mut Window,
        bytes_max: Option<u64>,
    ) {
        self.link.credit = self.full_credit(bytes_max).max(self.link.credit);
        self.granted_credit = self.link.credit;
        self.received_bytes = 0;
        window.send_flow(cx, &self.link.flow_fields());
    }

    /// Adds a frame to the current delivery, and returns the message if it is complete. A message
    /// of several frames is stored in `assembled`. An aborted delivery gives `None`.
    #[inline]
    pub(crate) fn assemble<'a>(
        &mut self,
        cx: &mut Context,
        channel: u16,
        frame: &TransferFrame<'a>,
        assembled: &'a mut Vec<u8>,
    ) -> Result<Option<&'a [u8]>, Fault> {
        let is_first_frame = self.partial_payload.is_none();
        if is_first_frame {
            self.begin_delivery(frame)?;
        } else if frame.id.is_some_and(|id| id != self.delivery_id) {
            return Err(Fault::link(
                condition::INVALID_FIELD,
                "the frames of one delivery have different delivery-ids",
            ));
        }

        self.received_bytes += frame.payload.len() as u64;
        self.is_settled |= frame.is_settled;
        self.check_message_size(cx, frame)?;
        if frame.has_more && !frame.is_aborted {
            self.append_payload(cx, frame.payload)?;
            return Ok(None);
        }

        self.consume_credit(cx, channel);

        let earlier_payload = self.take_partial(cx);
        if frame.is_aborted {
            return Ok(None);
        }
        let conflicting_mode = if self.is_settled { UNSETTLED } else { SETTLED };
        if self.sender_mode == Some(conflicting_mode) {
            return Err(Fault::link(
                condition::INVALID_FIELD,
                "the settled flag of a transfer contradicts the snd-settle-mode of its link",
            ));
        }

        let Some(earlier_payload) = earlier_payload else {
            return Ok(Some(frame.payload));
        };
        *assembled = earlier_payload;
        assembled.extend_from_slice(frame.payload);
        Ok(Some(assembled))
    }

    #[inline]
    fn check_message_size(&self, cx: &Context, frame: &TransferFrame<'_>) -> Result<(), Fault> {
        let earlier_bytes = self.partial_payload.as_ref().map_or(0, Vec::len);
        let size = (earlier_bytes + frame.payload.len()) as u64;
        if size > cx.terms.message_bytes_max && !frame.is_aborted {
            let description = format!(
                "a message exceeds the limit of {} bytes: see message_bytes_max",
                cx.terms.message_bytes_max
            );
            return Err(Fault::link(condition::MESSAGE_SIZE_EXCEEDED, description));
        }
        Ok(())
    }

    /// Uses the link credit for one delivery, and schedules a renewal when half of it is used.
    #[inline]
    fn consume_credit(&mut self, cx: &mut Context, channel: u16) {
        self.link.count_delivery();
        if self.link.credit == self.granted_credit / 2 {
            cx.renewals.push(FlowRenewal {
                channel,
                handle: Some(self.link.handle),
            });
        }
    }

    /// Checks the first frame of a delivery, and makes that delivery the current one.
    #[inline]
    fn begin_delivery(&mut self, frame: &TransferFrame<'_>) -> Result<(), Fault> {
        if self.link.credit == 0 {
            return Err(Fault::link(
                condition::TRANSFER_LIMIT_EXCEEDED,
                "a transfer exceeds the credit of its link",
            ));
        }
        if frame.format != 0 {
            return Err(Fault::link(
                condition::NOT_IMPLEMENTED,
                "message-format must be 0",
            ));
        }

        self.delivery_id = frame.id.ok_or_else(|| {
            Fault::link(
                condition::INVALID_FIELD,
                "the first frame of a delivery has no delivery-id",
            )
        })?;
        self.is_settled = false;
        self.is_unroutable = false;
        if matches!(self.target, Target::Anonymous) {
            frame
                .tag
                .get(..TAG_BYTES_MAX)
                .unwrap_or(frame.tag)
                .clone_into(&mut self.tag);
        }
        Ok(())
    }

    fn append_payload(&mut self, cx: &mut Context, payload: &[u8]) -> Result<(), Fault> {
        if cx.assembling_bytes + payload.len() as u64 > cx.terms.assembling_bytes_max {
            let description =
                "the incomplete messages of this connection exceed assembling_bytes_per_connection";
            return Err(Fault::link(condition::RESOURCE_LIMIT_EXCEEDED, description));
        }
        cx.assembling_bytes += payload.len() as u64;
        self.partial_payload
            .get_or_insert_default()
            .extend_from_slice(payload);
        Ok(())
    }

    /// Takes the payload of the incomplete delivery, and subtracts its size from the connection's
    /// total of incomplete messages.
    #[inline]
    pub(crate) fn take_partial(&mut self, cx: &mut Context) -> Option<Vec<u8>> {
        let bytes = self.partial_payload.take()?;
        cx.assembling_bytes -= bytes.len() as u64;
        Some(bytes)
    }

    /// Stores the route and the properties of a complete message in `envelope`, and returns the
    /// message's body. Returns `None` if the message is rejected and the link stays attached.
    #[inline]
    pub(crate) fn convert_message<'a>(
        &self,
        cx: &mut Context,
        channel: u16,
        message: &'a [u8],
        envelope: &mut Envelope,
        joined_body: &'a mut Vec<u8>,
    ) -> Result<Option<&'a [u8]>, Fault> {
        envelope.set_delivery(
            cx.channel_key(self.link.id),
            (!self.is_settled).then_some(self.delivery_id),
        );
        if let Some(body) = envelope.body_if_unchanged(self.serial, message) {
            return Ok(Some(body));
        }
        match envelope.fill(
            self.serial,
            &self.target,
            message,
            &read_message(message)?,
            joined_body,
        ) {
            Ok(body) => Ok(Some(body)),
            Err(fault) => self.refuse(cx, channel, fault).map(|()| None),
        }
    }

    /// Handles the shard's refusal of the current delivery.
    pub(crate) fn handle_refusal(
        &self,
        cx: &mut Context,
        channel: u16,
        refusal: &Refusal,
    ) -> Result<(), Fault> {
        let fault = cx.refusal_to_fault(
            refusal,
            LinkLocation {
                channel,
                handle: self.link.handle,
            },
        );
        // An access error is always returned, even on a link that survives other refusals.
        if fault.scope() == Scope::Link && fault.condition() != condition::UNAUTHORIZED_ACCESS {
            return self.refuse(cx, channel, fault);
        }
        Err(fault)
    }

    /// Refuses the current delivery. As in RabbitMQ, the link stays attached only if its target is
    /// anonymous and the delivery is unsettled. Otherwise the fault is returned, so that the caller
    /// detaches the link.
    #[cold]
    fn refuse(&self, cx: &mut Context, channel: u16, fault: Fault) -> Result<(), Fault> {
        if self.target != Target::Anonymous {
            self.settle_current(cx, channel, Some(RELEASED.into()));
            return Err(fault);
        }
        if self.is_settled {
            return Err(fault.with_info(&[("delivery-tag", Value::Binary(&self.tag))]));
        }
        self.settle_current(cx, channel, Some(encode_rejected(cx, &fault)));
        Ok(())
    }

    /// Sends the outcome of the current delivery, unless the client has settled it. A `state` of
    /// `None` means `accepted`.
    pub(crate) fn settle_current(&self, cx: &mut Context, channel: u16, state: Option<Box<[u8]>>) {
        if !self.is_settled {
            cx.output.queue_outcome(OutcomeRange {
                after: NO_COMMIT,
                channel,
                link: self.link.id,
                first: self.delivery_id,
                last: self.delivery_id,
                state,
            });
        }
    }

    /// Records why a queue has refused a publish, for the negative confirm that follows.
    pub(crate) fn record_rejection(
        &mut self,
        cx: &Context,
        sequence: u64,
        queue: &Name,
        is_disk_full: bool,
    ) {
        let (condition, reason, description) = if is_disk_full {
            (
                condition::PRECONDITION_FAILED,
                "unavailable",
                "is unavailable: the disk is full",
            )
        } else {
            (
                condition::RESOURCE_LIMIT_EXCEEDED,
                "maxlen",
                "exceeded maximum length",
            )
        };
        let info = [
            ("queue", Value::String(queue.as_bytes())),
            ("reason", Value::symbol(reason)),
        ];
        let fault =
            Fault::link(condition, format!("queue '{queue}' {description}")).with_info(&info);
        self.rejections
            .push((sequence, encode_rejected(cx, &fault)));
    }

    /// Converts the shard's confirm into an outcome, which is sent once journal index `after` is
    /// committed.
    #[inline]
    pub(crate) fn confirm(
        &mut self,
        cx: &mut Context,
        channel: u16,
        after: u64,
        sequence: u64,
        accepted: bool,
    ) {
        // The message was given to the shard with its `delivery-id` plus one as the sequence
        // number.
        let id = u32::try_from(sequence - 1).unwrap_or_default();
        // A state of `None` stands for `accepted`.
        let state = if !accepted {
            Some(self.take_rejection(cx, sequence))
        } else if self.is_unroutable && id == self.delivery_id {
            Some(RELEASED.into())
        } else {
            None
        };
        cx.output.queue_outcome(OutcomeRange {
            after,
            channel,
            link: self.link.id,
            first: id,
            last: id,
            state,
        });
    }

    /// Takes the outcome that [`IncomingLink::record_rejection`] has recorded, or else encodes a
    /// general one.
    fn take_rejection(&mut self, cx: &Context, sequence: u64) -> Box<[u8]> {
        if let Some(index) = self
            .rejections
            .iter()
            .position(|(number, _)| *number == sequence)
        {
            let (_, outcome) = self.rejections.remove(index);
            return outcome;
        }
        let fault = Fault::link(
            condition::RESOURCE_LIMIT_EXCEEDED,
            "a queue has refused the message",
        );
        encode_rejected(cx, &fault)
    }
}

/// Encodes the outcome `rejected` with an error.
fn encode_rejected(cx: &Context, fault: &Fault) -> Box<[u8]> {
    let error = cx.encode_error(Some(fault));
    encode_to_vec(|out| write_list(out, code::REJECTED, &[Value::encoded(&error)])).into()
}
