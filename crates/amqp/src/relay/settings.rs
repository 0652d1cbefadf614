//! The modes, prefetch counts and consumers of one channel, after its completed requests.
//!
//! The relay tracks these settings so that the next leader can restore the channel after a crash.

use std::collections::BTreeMap;

use menzil_core::resume::{ChannelState, ConsumerState};
use menzil_model::{Name, Table};

use crate::inbound::request::strip_line_breaks;
use crate::methods::{BasicConsume, BasicQos, Method};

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
    /// The consumers by tag, each with a serial number that gives the order of their creation.
    consumers: BTreeMap<Name, (u64, ConsumerState)>,
    consumers_added: u64,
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
            settings.add_consumer(consumer.clone());
        }
        settings
    }

    /// Applies a request that has succeeded. `name` is the queue or consumer tag in its reply.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "other requests leave the channel as it is"
    )]
    pub(super) fn apply(&mut self, request: &Method<'_>, name: Option<&[u8]>) {
        match request {
            Method::QueueDeclare(declare) => {
                self.last_queue = Some(strip_line_breaks(name.unwrap_or(declare.queue)));
            }
            Method::BasicQos(qos) => self.set_prefetch(*qos),
            Method::BasicConsume(consume) => {
                self.apply_consume(consume, name.unwrap_or(consume.consumer_tag));
            }
            Method::BasicCancel(cancel) => self.cancel(cancel.consumer_tag),
            Method::BasicCancelOk(cancel) => self.cancel(cancel.consumer_tag),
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
            for (_, consumer) in self.consumers.values_mut() {
                if is_higher_limit(prefetch, consumer.prefetch) {
                    consumer.prefetch = prefetch;
                }
            }
        }
    }

    fn apply_consume(&mut self, request: &BasicConsume<'_>, tag: &[u8]) {
        let queue = match request.queue {
            [] => self.last_queue.clone().unwrap_or_else(Name::empty),
            name => Name::truncated_from(name),
        };
        self.add_consumer(ConsumerState {
            tag: Name::truncated_from(tag),
            queue,
            no_ack: request.no_ack,
            exclusive: request.exclusive,
            prefetch: self.consumer_prefetch,
            arguments: Table::copy_from(request.arguments).unwrap_or_default(),
        });
    }

    fn add_consumer(&mut self, consumer: ConsumerState) {
        self.consumers
            .insert(consumer.tag.clone(), (self.consumers_added, consumer));
        self.consumers_added += 1;
    }

    pub(super) fn cancel(&mut self, tag: &[u8]) {
        self.consumers.remove(tag);
    }

    #[inline]
    pub(super) fn consumer(&self, tag: &[u8]) -> Option<&ConsumerState> {
        self.consumers.get(tag).map(|(_, consumer)| consumer)
    }

    /// The consumers, oldest first.
    pub(super) fn consumers(&self) -> Vec<ConsumerState> {
        let mut consumers: Vec<_> = self.consumers.values().collect();
        consumers.sort_unstable_by_key(|(serial, _)| *serial);
        consumers
            .into_iter()
            .map(|(_, consumer)| consumer.clone())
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
