//! A link on which the client sends.

use menzil_amqp1_codec::{Value, code, write_list};
use menzil_core::Refusal;
use menzil_model::Name;

use crate::context::Context;
use crate::envelope::{Envelope, read_message};
use crate::fault::{Fault, Scope, condition};
use crate::frame::encoded;
use crate::performative::{Part, SETTLED, UNSETTLED};
use crate::session::Link;
use crate::window::Window;
use crate::wire::{Outcome, RELEASED};

/// The messages that a client may send before it hears from the broker.
const CREDIT: u32 = 1000;
const MANAGEMENT_CREDIT: u32 = 8;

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

/// See the module.
#[derive(Debug)]
pub(crate) struct Incoming {
    pub(crate) link: Link,
    /// Tells it from all other links that its connection has had.
    serial: u64,
    pub(crate) target: Target,
    pub(crate) sender_mode: Option<u32>,
    /// The delivery that is being received or published.
    id: u32,
    is_settled: bool,
    /// Its tag, if the target is anonymous.
    tag: Vec<u8>,
    /// Its bytes so far, while more frames are to come.
    partial: Option<Vec<u8>>,
    /// It has matched no queue.
    pub(crate) is_unroutable: bool,
    /// Outcomes for negative confirms that are about to come, by their sequences.
    rejections: Vec<(u64, Box<[u8]>)>,
}

impl Incoming {
    pub(crate) fn new(
        cx: &mut Context,
        link: Link,
        target: Target,
        sender_mode: Option<u32>,
    ) -> Self {
        cx.senders += 1;
        Self {
            serial: cx.senders,
            link,
            target,
            sender_mode,
            id: 0,
            is_settled: false,
            tag: Vec::new(),
            partial: None,
            is_unroutable: false,
            rejections: Vec::new(),
        }
    }

    #[inline]
    fn full_credit(&self) -> u32 {
        if matches!(self.target, Target::Management) {
            MANAGEMENT_CREDIT
        } else {
            CREDIT
        }
    }

    pub(crate) fn grant(&mut self, cx: &mut Context, window: &mut Window) {
        self.link.credit = self.full_credit();
        window.send_flow(cx, &self.link.flow_fields());
    }

    /// Takes one frame. Returns the message if that is complete.
    #[inline]
    pub(crate) fn assemble<'a>(
        &mut self,
        cx: &mut Context,
        channel: u16,
        part: &Part<'a>,
        whole: &'a mut Vec<u8>,
    ) -> Result<Option<&'a [u8]>, Fault> {
        if self.partial.is_none() {
            self.begin(part)?;
        } else if part.id.is_some_and(|id| id != self.id) {
            return Err(Fault::link(
                condition::INVALID_FIELD,
                "the frames of one delivery have different delivery-ids",
            ));
        }
        self.is_settled |= part.is_settled;
        let size = (self.partial.as_ref().map_or(0, Vec::len) + part.payload.len()) as u64;
        if size > cx.terms.message_bytes_max && !part.is_aborted {
            let why = format!(
                "a message exceeds the limit of {} bytes: see message_bytes_max",
                cx.terms.message_bytes_max
            );
            return Err(Fault::link(condition::MESSAGE_SIZE_EXCEEDED, why));
        }
        if part.has_more && !part.is_aborted {
            return self.append(cx, part.payload).map(|()| None);
        }
        self.link.count_delivery();
        if self.link.credit == self.full_credit() / 2 {
            cx.running_low.push((channel, Some(self.link.handle)));
        }
        let begun = self.take_partial(cx);
        if part.is_aborted {
            return Ok(None);
        }
        if self.sender_mode == Some(if self.is_settled { UNSETTLED } else { SETTLED }) {
            return Err(Fault::link(
                condition::INVALID_FIELD,
                "the settled flag of a transfer contradicts the snd-settle-mode of its link",
            ));
        }
        Ok(Some(begun.map_or(part.payload, |begun| {
            *whole = begun;
            whole.extend_from_slice(part.payload);
            whole
        })))
    }

    #[inline]
    fn begin(&mut self, part: &Part<'_>) -> Result<(), Fault> {
        if self.link.credit == 0 {
            return Err(Fault::link(
                condition::TRANSFER_LIMIT_EXCEEDED,
                "a transfer exceeds the credit of its link",
            ));
        }
        if part.format != 0 {
            return Err(Fault::link(
                condition::NOT_IMPLEMENTED,
                "message-format must be 0",
            ));
        }
        self.id = part.id.ok_or_else(|| {
            Fault::link(
                condition::INVALID_FIELD,
                "the first frame of a delivery has no delivery-id",
            )
        })?;
        self.is_settled = false;
        self.is_unroutable = false;
        if matches!(self.target, Target::Anonymous) {
            part.tag
                .get(..TAG_BYTES_MAX)
                .unwrap_or(part.tag)
                .clone_into(&mut self.tag);
        }
        Ok(())
    }

    fn append(&mut self, cx: &mut Context, payload: &[u8]) -> Result<(), Fault> {
        if cx.assembling_bytes + payload.len() as u64 > cx.terms.assembling_bytes_max {
            let why =
                "the incomplete messages of this connection exceed assembling_bytes_per_connection";
            return Err(Fault::link(condition::RESOURCE_LIMIT_EXCEEDED, why));
        }
        cx.assembling_bytes += payload.len() as u64;
        self.partial
            .get_or_insert_default()
            .extend_from_slice(payload);
        Ok(())
    }

    #[inline]
    pub(crate) fn take_partial(&mut self, cx: &mut Context) -> Option<Vec<u8>> {
        self.partial
            .take()
            .inspect(|bytes| cx.assembling_bytes -= bytes.len() as u64)
    }

    /// Prepares `envelope` for a complete message and returns its body, or refuses it.
    #[inline]
    pub(crate) fn convert<'a>(
        &self,
        cx: &mut Context,
        channel: u16,
        message: &'a [u8],
        envelope: &mut Envelope,
        joined: &'a mut Vec<u8>,
    ) -> Result<Option<&'a [u8]>, Fault> {
        envelope.address(cx.key(self.link.id), (!self.is_settled).then_some(self.id));
        if let Some(body) = envelope.repeat(self.serial, message) {
            return Ok(Some(body));
        }
        match envelope.fill(
            self.serial,
            &self.target,
            message,
            &read_message(message)?,
            joined,
        ) {
            Ok(body) => Ok(Some(body)),
            Err(fault) => self.refuse(cx, channel, fault).map(|()| None),
        }
    }

    /// The shard has refused the current delivery.
    pub(crate) fn refuse_for(
        &self,
        cx: &mut Context,
        channel: u16,
        refusal: &Refusal,
    ) -> Result<(), Fault> {
        let fault = cx.fault_of(refusal, (channel, self.link.handle));
        if fault.scope() == Scope::Link && fault.condition() != condition::UNAUTHORIZED_ACCESS {
            return self.refuse(cx, channel, fault);
        }
        Err(fault)
    }

    /// As in RabbitMQ, only a link with an anonymous target outlives a message that it cannot take.
    #[cold]
    fn refuse(&self, cx: &mut Context, channel: u16, fault: Fault) -> Result<(), Fault> {
        match (self.target == Target::Anonymous, self.is_settled) {
            (true, true) => {
                return Err(fault.with_info(&[("delivery-tag", Value::Binary(&self.tag))]));
            }
            (true, false) => {
                self.settle_current(cx, channel, Some(rejected(cx, &fault)));
                return Ok(());
            }
            (false, _) => self.settle_current(cx, channel, Some(RELEASED.into())),
        }
        Err(fault)
    }

    /// Gives the current delivery an outcome, if it wants one.
    pub(crate) fn settle_current(&self, cx: &mut Context, channel: u16, state: Option<Box<[u8]>>) {
        if !self.is_settled {
            cx.wire.settle(Outcome {
                after: 0,
                channel,
                link: self.link.id,
                first: self.id,
                last: self.id,
                state,
            });
        }
    }

    /// A queue has refused the publish with that sequence.
    pub(crate) fn reject(&mut self, cx: &Context, sequence: u64, queue: &Name, is_disk_full: bool) {
        let (condition, reason, why) = if is_disk_full {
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
        let fault = Fault::link(condition, format!("queue '{queue}' {why}")).with_info(&info);
        self.rejections.push((sequence, rejected(cx, &fault)));
    }

    #[inline]
    pub(crate) fn confirm(
        &mut self,
        cx: &mut Context,
        channel: u16,
        after: u64,
        sequence: u64,
        accepted: bool,
    ) {
        let id = u32::try_from(sequence - 1).unwrap_or_default();
        let state = if accepted {
            (self.is_unroutable && id == self.id).then(|| RELEASED.into())
        } else {
            let at = self.rejections.iter().position(|(of, _)| *of == sequence);
            let unexplained = || {
                rejected(
                    cx,
                    &Fault::link(
                        condition::RESOURCE_LIMIT_EXCEEDED,
                        "a queue has refused the message",
                    ),
                )
            };
            Some(at.map_or_else(unexplained, |at| self.rejections.remove(at).1))
        };
        cx.wire.settle(Outcome {
            after,
            channel,
            link: self.link.id,
            first: id,
            last: id,
            state,
        });
    }
}

fn rejected(cx: &Context, fault: &Fault) -> Box<[u8]> {
    encoded(|out| {
        write_list(
            out,
            code::REJECTED,
            &[Value::encoded(&cx.error(Some(fault)))],
        );
    })
    .into()
}
