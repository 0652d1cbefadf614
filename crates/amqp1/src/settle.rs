//! The deliveries that a client has not settled, and the outcomes that it gives them.

use std::collections::VecDeque;

use menzil_amqp1_codec::{Items, Value, code, to_kept_annotations, to_table};
use menzil_core::{LinkRequest, Rejection, Request};
use menzil_model::{ChannelId, DeliveryTag, Table};

use crate::context::{Action, Context, Queued};
use crate::fault::{Fault, condition::INVALID_FIELD};
use crate::performative::{Disposition, Fields};

type Delivery = (ChannelId, DeliveryTag);

/// The unsettled deliveries of a session.
#[derive(Debug, Default)]
pub(crate) struct Unsettled {
    /// The number of the next delivery. Frames carry its low 32 bits.
    next: u64,
    /// By rising number. At most about half of them are settled.
    entries: VecDeque<(u64, Option<Delivery>)>,
    pub(crate) count: usize,
}

/// What becomes of a delivery that is not accepted.
struct Return {
    requeue: bool,
    /// `Reject` counts as a failed delivery.
    method: Rejection,
    headers: Table,
}

#[expect(clippy::cast_possible_truncation, reason = "delivery numbers wrap")]
impl Unsettled {
    /// Numbers a delivery, and remembers it unless it is settled.
    #[inline]
    pub(crate) fn add(&mut self, delivery: Option<Delivery>) -> u32 {
        let number = self.next;
        self.next += 1;
        if delivery.is_some() {
            self.entries.push_back((number, delivery));
            self.count += 1;
        }
        number as u32
    }

    /// Removes the deliveries of a range, in order.
    #[inline]
    fn take(&mut self, first: u32, last: u32, mut each: impl FnMut(Delivery)) {
        let full = |id: u32| {
            self.next
                .checked_add_signed(id.wrapping_sub(self.next as u32).cast_signed().into())
        };
        let (first, Some(last)) = (full(first).unwrap_or_default(), full(last)) else {
            return;
        };
        let is_front = self
            .entries
            .front()
            .is_none_or(|(number, _)| *number >= first);
        let start = if is_front {
            0
        } else {
            self.entries.partition_point(|(number, _)| *number < first)
        };
        let range = self
            .entries
            .range_mut(start..)
            .take_while(|(number, _)| *number <= last);
        self.count -= range
            .filter_map(|(_, delivery)| delivery.take())
            .map(&mut each)
            .count();
        while self
            .entries
            .pop_front_if(|(_, delivery)| delivery.is_none())
            .is_some()
        {}
        if self.entries.len() > 2 * self.count + 16 {
            self.entries.retain(|(_, delivery)| delivery.is_some());
        }
    }

    pub(crate) fn forget(&mut self, link: ChannelId) {
        self.entries
            .retain(|(_, delivery)| delivery.is_some_and(|(of, _)| of != link));
        self.count = self.entries.len();
    }

    pub(crate) fn shrink(&mut self) {
        self.entries.shrink_to_fit();
    }

    /// Applies the outcome that a client gives. If the client leaves the settling to the broker,
    /// that follows once the outcome is on disk.
    #[inline]
    pub(crate) fn dispose(
        &mut self,
        cx: &mut Context,
        channel: u16,
        frame: &Disposition<'_>,
    ) -> Result<(), Fault> {
        let back = match { frame.rest }.next_composite()? {
            _ if !frame.is_receiver => return Ok(()),
            Some((Some(code::ACCEPTED), _)) => None,
            None | Some((Some(code::RECEIVED), _)) if !frame.is_settled => return Ok(()),
            state => Some(Box::new(Return::of(cx, state)?)),
        };
        let mut last_link = None;
        self.take(
            frame.first,
            frame.last.unwrap_or(frame.first),
            |(link, tag)| {
                last_link = Some(link);
                match (&back, cx.queue.back_mut()) {
                    (Some(back), _) => back.ask(cx, link, tag),
                    (None, Some(Queued::Action(Action::Acknowledge(key, tags))))
                        if key.channel == link =>
                    {
                        tags.push(tag);
                    }
                    (None, _) => cx.act(Action::Acknowledge(cx.key(link), vec![tag])),
                }
            },
        );
        if let Some(link) = last_link.filter(|_| !frame.is_settled) {
            cx.ask(link, Request::Link(LinkRequest::Sync));
            let last = frame.last.map(Value::U32).unwrap_or_default();
            let fields = [
                Value::Bool(false),
                Value::U32(frame.first),
                last,
                Value::Bool(true),
                Value::encoded({ frame.rest }.encoded_field()?),
            ];
            cx.then_send(channel, code::DISPOSITION, &fields);
        }
        Ok(())
    }
}

impl Return {
    /// A delivery that is settled without an outcome is released.
    #[inline(never)]
    fn of(cx: &Context, state: Option<(Option<u16>, Items<'_>)>) -> Result<Self, Fault> {
        state.map_or(Ok(()), |(_, fields)| fields.check())?;
        let mut has_failed = false;
        let mut is_dead = false;
        let mut annotations = Items::default();
        match state {
            None | Some((Some(code::RECEIVED | code::RELEASED), _)) => {}
            Some((Some(code::REJECTED), _)) => is_dead = true,
            Some((Some(code::MODIFIED), fields)) => {
                let mut fields = Fields(fields);
                (has_failed, is_dead, annotations) =
                    (fields.flag()?, fields.flag()?, fields.map()?);
            }
            Some(_) => {
                return Err(Fault::session(
                    INVALID_FIELD,
                    "the outcome must be accepted, rejected, released or modified",
                ));
            }
        }
        if !annotations
            .pairs()
            .all(|(key, _)| key.text().is_some_and(|key| key.starts_with(b"x-")))
        {
            return Err(Fault::session(
                INVALID_FIELD,
                "the annotations of the outcome modified must begin with x-",
            ));
        }
        let method = if has_failed || is_dead {
            Rejection::Reject
        } else {
            Rejection::Nack
        };
        Ok(Self {
            requeue: !is_dead,
            method,
            headers: if cx.features.exact_annotations {
                to_kept_annotations(annotations)
            } else {
                to_table(annotations.pairs())
            },
        })
    }

    fn ask(&self, cx: &mut Context, link: ChannelId, delivery_tag: DeliveryTag) {
        if !self.headers.is_empty() {
            cx.ask(
                link,
                Request::Link(LinkRequest::Annotate {
                    delivery_tag,
                    headers: self.headers.clone(),
                }),
            );
        }
        cx.ask(
            link,
            Request::Reject {
                delivery_tag,
                multiple: false,
                requeue: self.requeue,
                method: self.method,
            },
        );
    }
}
