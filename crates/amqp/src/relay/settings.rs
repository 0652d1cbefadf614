//! The modes, prefetch counts and consumers of one channel, after its completed requests.
//!
//! The relay tracks these settings so that the next leader can restore the channel after a crash.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use menzil_core::resume::{ChannelState, ConsumerState, DeliveryHistory};
use menzil_model::{Name, Table};

use super::content::next_stream_offset;
use super::deliveries::Deliveries;
use super::held_tags::Recipient;
use crate::inbound::request::strip_line_breaks;
use crate::methods::{BasicConsume, BasicQos, Method};

/// The most sources that a channel keeps. Beyond it, the oldest is forgotten.
const SOURCES_MAX: usize = 128;

#[derive(Debug, Default)]
pub(super) struct ChannelSettings {
    pub(super) is_confirming: bool,
    pub(super) is_transactional: bool,
    /// The prefetch count for consumers that are created from now on; 0 means no limit.
    pub(super) consumer_prefetch: u64,
    /// The prefetch count that all consumers of the channel share; 0 means no limit.
    pub(super) channel_prefetch: u64,
    /// The most recently declared queue, to which an empty queue name refers.
    pub(super) last_queue: Option<Name>,
    consumers: BTreeMap<Name, Consumer>,
    consumers_added: u64,
    sources: VecDeque<Source>,
    /// The last delivery tag and the next stream offset of each consumer whose `basic.consume` had
    /// `nowait`, and is not complete yet.
    early_deliveries: BTreeMap<Name, (u64, Option<u64>)>,
}

#[derive(Debug)]
struct Consumer {
    /// Gives the order in which the consumers were created.
    serial: u64,
    /// The tag of the last delivery that needs a settlement, or 0.
    last_tag: u64,
    state: ConsumerState,
}

/// A queue that has delivered to `basic.get`, or to a consumer that is now cancelled.
#[derive(Debug)]
struct Source {
    queue: Name,
    serial: u64,
    last_tag: u64,
}

impl ChannelSettings {
    /// Restores the settings that were handed over in a planned change of leader.
    pub(super) fn after_move(state: &ChannelState) -> Self {
        let mut settings = Self {
            is_confirming: state.last_confirm.is_some(),
            is_transactional: state.is_transactional,
            consumer_prefetch: state.prefetch_next,
            channel_prefetch: state.prefetch_channel,
            last_queue: state.last_queue.clone(),
            ..Self::default()
        };
        for consumer in &state.consumers {
            let is_unsettled = consumer.history == DeliveryHistory::Unsettled;
            settings.add_consumer(
                consumer.clone(),
                if is_unsettled { state.last_tag } else { 0 },
            );
        }
        for queue in state.held_queues.iter().take(SOURCES_MAX) {
            let source = settings.new_source(queue.clone(), state.last_tag);
            settings.sources.push_back(source);
        }
        settings
    }

    /// Applies a request that has succeeded. `name` is the queue or consumer tag in its reply.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "other requests leave the channel as it is"
    )]
    pub(super) fn apply(
        &mut self,
        request: &Method<'_>,
        name: Option<&[u8]>,
        deliveries: &Deliveries,
    ) {
        match request {
            Method::QueueDeclare(declare) => {
                self.last_queue = Some(strip_line_breaks(name.unwrap_or(declare.queue)));
            }
            Method::BasicQos(qos) => self.set_prefetch(*qos),
            Method::BasicConsume(consume) => {
                self.apply_consume(consume, name.unwrap_or(consume.consumer_tag));
            }
            Method::BasicCancel(cancel) => self.cancel(cancel.consumer_tag, deliveries),
            Method::BasicCancelOk(cancel) => self.cancel(cancel.consumer_tag, deliveries),
            Method::ConfirmSelect(_) => self.is_confirming = true,
            Method::TxSelect(_) => self.is_transactional = true,
            _ => {}
        }
    }

    /// Applies `basic.qos`, in which 0 means no limit. As on the leader, a higher prefetch count
    /// also applies to running consumers.
    fn set_prefetch(&mut self, qos: BasicQos) {
        let prefetch = u64::from(qos.prefetch_count);
        if qos.global {
            self.channel_prefetch = prefetch;
            return;
        }

        let is_raised = is_higher_limit(prefetch, self.consumer_prefetch);
        self.consumer_prefetch = prefetch;
        if is_raised {
            for consumer in self.consumers.values_mut() {
                if is_higher_limit(prefetch, consumer.state.prefetch) {
                    consumer.state.prefetch = prefetch;
                }
            }
        }
    }

    fn queue_name(&self, requested: &[u8]) -> Name {
        match requested {
            [] => self.last_queue.clone().unwrap_or_else(Name::empty),
            name => Name::truncated_from(name),
        }
    }

    fn apply_consume(&mut self, request: &BasicConsume<'_>, tag: &[u8]) {
        let queue = self.queue_name(request.queue);
        let early = self.early_deliveries.remove(tag);
        let (last_tag, next_offset) = early.unwrap_or_default();
        let state = ConsumerState {
            tag: Name::truncated_from(tag),
            queue,
            no_ack: request.no_ack,
            exclusive: request.exclusive,
            prefetch: self.consumer_prefetch,
            arguments: Table::copy_from(request.arguments).unwrap_or_default(),
            history: early.map_or(DeliveryHistory::Empty, |_| DeliveryHistory::Settled),
            next_offset,
        };
        self.add_consumer(state, if request.no_ack { 0 } else { last_tag });
    }

    fn add_consumer(&mut self, state: ConsumerState, last_tag: u64) {
        let consumer = Consumer {
            serial: self.consumers_added,
            last_tag,
            state,
        };
        self.consumers.insert(consumer.state.tag.clone(), consumer);
        self.consumers_added += 1;
    }

    pub(super) fn cancel(&mut self, tag: &[u8], deliveries: &Deliveries) {
        if let Some(Consumer {
            serial,
            last_tag,
            state,
        }) = self.consumers.remove(tag)
            && deliveries.may_be_held_by(serial, last_tag)
        {
            self.add_source(
                Source {
                    queue: state.queue,
                    serial,
                    last_tag,
                },
                deliveries,
            );
        }
    }

    /// Records a `basic.get-ok` that needs a settlement, and returns its recipient.
    pub(super) fn record_get(
        &mut self,
        queue: &[u8],
        tag: u64,
        deliveries: &Deliveries,
    ) -> Recipient {
        let queue = self.queue_name(queue);
        if let Some(source) = self.sources.iter_mut().find(|source| source.queue == queue) {
            source.last_tag = tag;
            return Recipient::Consumer(source.serial);
        }
        let source = self.new_source(queue, tag);
        let recipient = Recipient::Consumer(source.serial);
        self.add_source(source, deliveries);
        recipient
    }

    fn new_source(&mut self, queue: Name, last_tag: u64) -> Source {
        let serial = self.consumers_added;
        self.consumers_added += 1;
        Source {
            queue,
            serial,
            last_tag,
        }
    }

    fn add_source(&mut self, source: Source, deliveries: &Deliveries) {
        if self.sources.len() == SOURCES_MAX {
            self.remove_settled_sources(deliveries);
        }
        if self.sources.len() == SOURCES_MAX {
            self.sources.pop_front();
        }
        self.sources.push_back(source);
    }

    fn remove_settled_sources(&mut self, deliveries: &Deliveries) {
        self.sources
            .retain(|source| deliveries.may_be_held_by(source.serial, source.last_tag));
    }

    /// Returns [`ChannelState::held_queues`], as of [`ChannelSettings::update_histories`].
    pub(super) fn held_queues(&self) -> Vec<Name> {
        let names: BTreeSet<_> = self.sources.iter().map(|source| &source.queue).collect();
        names.into_iter().cloned().collect()
    }

    /// Returns the prefetch count of the channel's consumer, if no other can hold a delivery.
    pub(super) fn sole_prefetch(&self) -> Option<u64> {
        let consumer = self.consumers.values().next()?;
        let is_alone = self.consumers.len() == 1 && self.sources.is_empty();
        (is_alone && !consumer.state.no_ack).then_some(consumer.state.prefetch)
    }

    pub(super) fn has_consumer(&self, tag: &[u8]) -> bool {
        self.consumers.contains_key(tag)
    }

    pub(super) fn consumer_count(&self) -> usize {
        self.consumers.len()
    }

    /// Records a consumer's latest delivery, which is at the start of `frames`. Returns its
    /// recipient if it needs a settlement.
    #[inline]
    pub(super) fn record_delivery(
        &mut self,
        consumer_tag: &[u8],
        tag: u64,
        frames: &[u8],
    ) -> Option<Recipient> {
        let Some(Consumer {
            serial,
            last_tag,
            state,
        }) = self.consumers.get_mut(consumer_tag)
        else {
            return Some(Recipient::Unknown);
        };
        // Every delivery from a stream has an offset, so other consumers are examined only once.
        if state.history == DeliveryHistory::Empty || state.next_offset.is_some() {
            state.next_offset = next_stream_offset(frames);
            state.history = DeliveryHistory::Settled;
        }
        if state.no_ack {
            return None;
        }
        *last_tag = tag;
        Some(Recipient::Consumer(*serial))
    }

    /// Records a delivery that has overtaken the progress of its `basic.consume`.
    pub(super) fn record_early_delivery(&mut self, consumer_tag: &[u8], tag: u64, frames: &[u8]) {
        self.early_deliveries.insert(
            Name::truncated_from(consumer_tag),
            (tag, next_stream_offset(frames)),
        );
    }

    /// Updates the consumers' histories. Returns whether the channel may hold a delivery.
    pub(super) fn update_histories(&mut self, deliveries: &Deliveries) -> bool {
        self.remove_settled_sources(deliveries);
        let mut has_holder = !self.sources.is_empty();
        for Consumer {
            serial,
            last_tag,
            state,
        } in self.consumers.values_mut()
        {
            if deliveries.may_be_held_by(*serial, *last_tag) {
                state.history = DeliveryHistory::Unsettled;
                has_holder = true;
            } else if state.history == DeliveryHistory::Unsettled {
                state.history = DeliveryHistory::Settled;
            }
        }
        has_holder
    }

    /// The consumers, oldest first.
    pub(super) fn consumers(&self) -> Vec<ConsumerState> {
        let mut consumers: Vec<_> = self.consumers.values().collect();
        consumers.sort_unstable_by_key(|consumer| consumer.serial);
        consumers
            .into_iter()
            .map(|consumer| consumer.state.clone())
            .collect()
    }
}

/// Compares two prefetch counts, where 0 means no limit.
fn is_higher_limit(new: u64, old: u64) -> bool {
    match (new, old) {
        (_, 0) => false,
        (0, _) => true,
        _ => new > old,
    }
}
