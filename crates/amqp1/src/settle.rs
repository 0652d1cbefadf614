//! The deliveries that a client has not settled, and the outcomes that it gives them.
//!
//! The client refers to a delivery by its number in the session. The *shard*, the state machine of
//! the virtual host, refers to it by the link's channel and a delivery tag.

use std::collections::VecDeque;

use menzil_amqp1_codec::{Items, Value, code, to_stored_annotations, to_table};
use menzil_core::{LinkRequest, Rejection, Request};
use menzil_model::{ChannelId, DeliveryTag, Table};

use crate::context::{Action, Context, QueuedItem};
use crate::fault::{Fault, condition::INVALID_FIELD};
use crate::performative::{Disposition, FieldReader};

type Delivery = (ChannelId, DeliveryTag);

/// Settled entries are removed once they outnumber the unsettled ones by more than this.
const SETTLED_EXCESS_MAX: usize = 16;

/// The unsettled deliveries of a session.
#[derive(Debug, Default)]
pub(crate) struct UnsettledDeliveries {
    /// The number of the next delivery. Frames carry its low 32 bits.
    next_number: u64,
    /// The deliveries in ascending order of their numbers. A settled one is `None` until it is
    /// removed; at most about half are settled.
    entries: VecDeque<(u64, Option<Delivery>)>,
    /// The number of entries that are still unsettled.
    pub(crate) count: usize,
}

/// The outcome `rejected`, `released` or `modified`, in the terms of the shard.
struct NegativeOutcome {
    requeue: bool,
    /// How the shard treats the outcome: `Reject` counts as a failed delivery, and `Nack` does not.
    method: Rejection,
    /// The annotations that `modified` adds to the message.
    annotations: Table,
}

#[expect(clippy::cast_possible_truncation, reason = "delivery numbers wrap")]
impl UnsettledDeliveries {
    /// Assigns and returns the next delivery number. `delivery` is `None` for a delivery that is
    /// sent settled, which needs no entry.
    #[inline]
    pub(crate) fn add(&mut self, delivery: Option<Delivery>) -> u32 {
        let number = self.next_number;
        self.next_number += 1;
        if delivery.is_some() {
            self.entries.push_back((number, delivery));
            self.count += 1;
        }
        number as u32
    }

    /// Widens a 32-bit delivery number to the 64-bit number that is nearest to the next delivery's.
    /// Returns `None` if that would precede the first delivery.
    #[inline]
    fn widen(&self, id: u32) -> Option<u64> {
        let distance = id.wrapping_sub(self.next_number as u32).cast_signed();
        self.next_number.checked_add_signed(distance.into())
    }

    /// Removes the deliveries from `first` to `last`, and passes them to `visit` in order.
    #[inline]
    fn take(&mut self, first: u32, last: u32, mut visit: impl FnMut(Delivery)) {
        let first = self.widen(first).unwrap_or(0);
        let Some(last) = self.widen(last) else {
            return;
        };
        // Clients usually settle the oldest deliveries, which needs no search.
        let starts_at_front = self
            .entries
            .front()
            .is_none_or(|(number, _)| *number >= first);
        let start = if starts_at_front {
            0
        } else {
            self.entries.partition_point(|(number, _)| *number < first)
        };
        for (number, entry) in self.entries.range_mut(start..) {
            if *number > last {
                break;
            }
            if let Some(delivery) = entry.take() {
                self.count -= 1;
                visit(delivery);
            }
        }

        self.remove_settled_entries();
    }

    /// Removes the settled entries at the front. The others need a scan of all entries, so they
    /// are removed only when there are many.
    #[inline]
    fn remove_settled_entries(&mut self) {
        while let Some((_, None)) = self.entries.front() {
            self.entries.pop_front();
        }
        let settled_count = self.entries.len() - self.count;
        if settled_count > self.count + SETTLED_EXCESS_MAX {
            self.entries.retain(|(_, delivery)| delivery.is_some());
        }
    }

    /// Drops the deliveries of a link that has ended.
    pub(crate) fn remove_link_deliveries(&mut self, link: ChannelId) {
        self.entries.retain(|(_, delivery)| {
            delivery.is_some_and(|(delivery_link, _)| delivery_link != link)
        });
        self.count = self.entries.len();
    }

    pub(crate) fn shrink(&mut self) {
        self.entries.shrink_to_fit();
    }

    /// Applies a client's `disposition`. If the client has not settled the deliveries, the broker
    /// settles them once the outcome is on disk.
    #[inline]
    pub(crate) fn apply_disposition(
        &mut self,
        cx: &mut Context,
        channel: u16,
        frame: &Disposition<'_>,
    ) -> Result<(), Fault> {
        let mut rest = frame.remaining_fields;
        let state = rest.next_composite()?;
        // A disposition from a sender concerns the client's own publishes, which need no action.
        if !frame.is_receiver {
            return Ok(());
        }

        let negative_outcome = match state {
            Some((Some(code::ACCEPTED), _)) => None,
            // The client has not decided on an outcome yet.
            None | Some((Some(code::RECEIVED), _)) if !frame.is_settled => return Ok(()),
            state => Some(Box::new(NegativeOutcome::parse(cx, state)?)),
        };
        let mut last_link = None;
        self.take(
            frame.first,
            frame.last.unwrap_or(frame.first),
            |(link, tag)| {
                last_link = Some(link);
                match &negative_outcome {
                    Some(outcome) => outcome.apply(cx, link, tag),
                    None => acknowledge(cx, link, tag),
                }
            },
        );

        if !frame.is_settled
            && let Some(link) = last_link
        {
            // `Sync` makes the following frame wait until the journal has committed the outcomes.
            cx.push_request(link, Request::Link(LinkRequest::Sync));
            send_settlement(cx, channel, frame)?;
        }
        Ok(())
    }
}

/// Queues an acknowledgement, or adds `tag` to the last queued action if that action is an
/// acknowledgement for the same link.
#[inline]
fn acknowledge(cx: &mut Context, link: ChannelId, tag: DeliveryTag) {
    match cx.action_queue.back_mut() {
        Some(QueuedItem::Action(Action::Acknowledge(key, tags))) if key.channel == link => {
            tags.push(tag);
        }
        _ => cx.push_action(Action::Acknowledge(cx.channel_key(link), vec![tag])),
    }
}

/// Answers an unsettled disposition with a settled one that has the same range and state.
#[inline]
fn send_settlement(cx: &mut Context, channel: u16, frame: &Disposition<'_>) -> Result<(), Fault> {
    let mut rest = frame.remaining_fields;
    let fields = [
        Value::Bool(false), // role: sender
        Value::U32(frame.first),
        frame.last.map_or(Value::Null, Value::U32),
        Value::Bool(true), // settled
        Value::encoded(rest.encoded_field()?),
    ];
    cx.push_frame(channel, code::DISPOSITION, &fields);
    Ok(())
}

impl NegativeOutcome {
    /// Parses a delivery state. A delivery that is settled without an outcome is released.
    #[inline(never)]
    fn parse(cx: &Context, state: Option<(Option<u16>, Items<'_>)>) -> Result<Self, Fault> {
        if let Some((_, fields)) = state {
            fields.check()?;
        }

        let mut has_failed = false;
        let mut is_undeliverable = false;
        let mut annotations = Items::default();
        match state {
            None | Some((Some(code::RECEIVED | code::RELEASED), _)) => {}
            Some((Some(code::REJECTED), _)) => is_undeliverable = true,
            Some((Some(code::MODIFIED), fields)) => {
                let mut fields = FieldReader::new(fields);
                has_failed = fields.flag()?;
                is_undeliverable = fields.flag()?;
                annotations = fields.map()?;
            }
            Some(_) => {
                return Err(Fault::session(
                    INVALID_FIELD,
                    "the outcome must be accepted, rejected, released or modified",
                ));
            }
        }

        let has_x_prefix = |key: Value<'_>| key.text().is_some_and(|key| key.starts_with(b"x-"));
        if !annotations.pairs().all(|(key, _)| has_x_prefix(key)) {
            return Err(Fault::session(
                INVALID_FIELD,
                "the annotations of the outcome modified must begin with x-",
            ));
        }

        let method = if has_failed || is_undeliverable {
            Rejection::Reject
        } else {
            Rejection::Nack
        };
        Ok(Self {
            requeue: !is_undeliverable,
            method,
            // A plain field table loses some AMQP 1.0 types. The stored form that preserves them is
            // used only if every node of the cluster can read it.
            annotations: if cx.features.exact_annotations {
                to_stored_annotations(annotations)
            } else {
                to_table(annotations.pairs())
            },
        })
    }

    /// Queues the requests that apply the outcome to one delivery.
    fn apply(&self, cx: &mut Context, link: ChannelId, delivery_tag: DeliveryTag) {
        if !self.annotations.is_empty() {
            cx.push_request(
                link,
                Request::Link(LinkRequest::Annotate {
                    delivery_tag,
                    headers: self.annotations.clone(),
                }),
            );
        }
        cx.push_request(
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
