//! Predicts what each target does with a moved message.
//!
//! Invariant: [`Predictor::verdict`] returns an error unless it can show that the target discards no
//! other message. It names every queue role and setting, so a new one needs a decision here.

use std::collections::BTreeSet;

use menzil_model::QueueId;

use super::room::{Earlier, check_room};
use super::{Requirements, ttl_of};
use crate::api::{Context, TransferError};
use crate::delivery::RoutedPublish;
use crate::headers::negate_delay_header;
use crate::queue::{Queue, QueueRole, Settings};
use crate::shard::Shard;
use crate::shard::reroute::republished_properties;
use crate::topology::{RouteDependency, Targets};

/// What a target does with a message for which it discards no other.
#[derive(Clone, Copy)]
pub(in crate::shard) enum Verdict {
    /// It stores the message or delivers it at once.
    Keeps,
    /// It takes the message, but must not have the only copy, for this reason.
    Takes(TransferError),
    /// It may drop the message, for this reason.
    MayDrop(TransferError),
}

type Outcome = Result<Verdict, TransferError>;

pub(super) struct Prediction {
    pub(super) verdicts: Vec<(QueueId, Outcome)>,
    /// The targets, and the queues to which they pass the message on.
    pub(super) reached: BTreeSet<QueueId>,
}

/// How a message gets to a target.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Path {
    Direct,
    /// As a dead letter of a queue in which its TTL is 0.
    Expired,
    /// From a delayed exchange.
    Delayed,
}

#[derive(Clone, Copy)]
struct Arrival<'a> {
    publish: &'a RoutedPublish,
    path: Path,
    earlier: Earlier,
}

struct Predictor<'a, 'c> {
    shard: &'a Shard,
    cx: &'a Context<'c>,
    requirements: Requirements,
    route: Targets,
    reached: BTreeSet<QueueId>,
}

impl Shard {
    pub(super) fn predict(
        &mut self,
        cx: &Context<'_>,
        publish: &RoutedPublish,
        requirements: Requirements,
    ) -> Prediction {
        let route = std::mem::take(&mut self.targets);
        let mut predictor = Predictor {
            shard: self,
            cx,
            requirements,
            route,
            reached: recipients(publish).map(|(id, _)| id).collect(),
        };
        let arrival = Arrival {
            publish,
            path: Path::Direct,
            earlier: Earlier {
                count: requirements.pending.count,
                body_bytes: requirements.pending.bytes,
                total_bytes: requirements.pending.bytes,
            },
        };
        let verdicts = recipients(publish)
            .map(|(id, qos_max)| (id, predictor.verdict(id, qos_max, arrival)))
            .collect();
        let Predictor { route, reached, .. } = predictor;
        self.targets = route;
        Prediction { verdicts, reached }
    }
}

impl Predictor<'_, '_> {
    fn verdict(&mut self, id: QueueId, qos_max: u8, arrival: Arrival<'_>) -> Outcome {
        let shard = self.shard;
        let queue = shard
            .queues
            .by_id
            .get(&id)
            .ok_or(TransferError::TargetDeleted)?;
        self.check_predictable(queue, arrival)?;
        let verdict = match queue.role {
            QueueRole::Classic => self.queue_verdict(queue, arrival)?,
            QueueRole::Stream(_) => self.stream_verdict(queue, arrival)?,
            QueueRole::Session(_) | QueueRole::SharedSubscription(_) => {
                let room = check_room(queue, &arrival.publish.message, arrival.earlier, false);
                return shard.subscriber_verdict(
                    queue,
                    qos_max,
                    arrival.publish,
                    room,
                    self.requirements,
                );
            }
            QueueRole::DelayStore => self.delay_verdict(queue, arrival)?,
            // A collection's limits are applied outside the shard.
            QueueRole::CollectionBacklog => match shard.ingest.ingest_rules_of_queue(id) {
                Some(rules) if queue.index.len() + arrival.earlier.count < rules.backlog_max => {
                    Verdict::Takes(TransferError::Unpredictable)
                }
                Some(_) | None => return Err(TransferError::TargetFull),
            },
            QueueRole::RetentionStore(_) => Verdict::Takes(TransferError::Unpredictable),
        };
        if matches!(verdict, Verdict::Keeps)
            && self.requirements.needs_disk()
            && !queue.is_durable()
        {
            return Ok(Verdict::Takes(TransferError::WouldBeTransient));
        }
        Ok(verdict)
    }

    /// Refuses the settings whose effect on this path the verdicts do not cover.
    fn check_predictable(
        &mut self,
        queue: &Queue,
        arrival: Arrival<'_>,
    ) -> Result<(), TransferError> {
        let Settings {
            stream,
            dead_letters,
            deduplication,
            // `check_room` covers these.
            length_max: _,
            bytes_max: _,
            overflow: _,
            delayed_retry: _,
            // `queue_verdict` covers these.
            message_ttl: _,
            group_header: _,
            single_active_consumer: _,
            // Storing the message restarts this period.
            expires: _,
            // These apply only after a delivery.
            delivery_limit: _,
            has_explicit_delivery_limit: _,
            counts_requeues: _,
            consumer_timeout: _,
            // These discard nothing.
            is_quorum: _,
            is_lazy: _,
            priority_max: _,
        } = &*queue.settings;
        let passes_on = dead_letters.is_some() && expires_at_once(queue, arrival.publish.ttl);
        let is_unpredictable = match arrival.path {
            Path::Direct => passes_on && !matches!(queue.role, QueueRole::Classic),
            // Other messages of the action may arrive during the delay.
            Path::Delayed if deduplication.is_some() || queue.drops_head_on_overflow() => true,
            Path::Expired | Path::Delayed => {
                let is_reached_twice = !self.reached.insert(queue.definition.id);
                let is_limited = queue.has_length_limit() || queue.role.is_database_ingest_queue();
                passes_on
                    || queue.holds_delayed_messages()
                    || (is_reached_twice && is_limited)
                    || stream.is_some_and(|retention| retention.bytes_max.is_some())
            }
        };
        if is_unpredictable {
            return Err(TransferError::Unpredictable);
        }
        Ok(())
    }

    fn queue_verdict(&mut self, queue: &Queue, arrival: Arrival<'_>) -> Outcome {
        let shard = self.shard;
        let publish = arrival.publish;
        let id = queue.definition.id;
        let expires = expires_at_once(queue, publish.ttl);
        if !expires && !queue.has_length_limit() {
            return Ok(Verdict::Keeps);
        }
        let has_consumers = arrival.path == Path::Direct && self.has_unrestricted_consumers(queue);
        let is_delivered =
            has_consumers && shard.queues.immediate_consumer_capacity(&shard.clients, id) > 0;
        check_room(queue, &publish.message, arrival.earlier, is_delivered)?;
        if !expires || is_delivered {
            return Ok(Verdict::Keeps);
        }
        let is_durable = queue.is_durable() && shard.queues.is_persistent(publish);
        let dead_letter = shard.router().route_on_expiry(
            self.cx,
            id,
            &publish.message,
            is_durable,
            &mut self.route,
        );
        let outcome = match dead_letter {
            Some(next) => self.onward_verdict(queue, publish, next, Path::Expired),
            None if self.has_dead_letter_route(queue) && self.is_route_random() => {
                Err(TransferError::Unpredictable)
            }
            None => Ok(Verdict::MayDrop(TransferError::WouldExpire)),
        };
        if has_consumers && !matches!(outcome, Ok(Verdict::Keeps)) {
            return Err(TransferError::ConsumersBusy);
        }
        outcome
    }

    /// Whether the queue has consumers, each of which takes any message when it is idle. Message
    /// groups can prevent that, as can the `max-message-size` of an AMQP 1.0 receiver.
    fn has_unrestricted_consumers(&self, queue: &Queue) -> bool {
        let clients = &self.shard.clients;
        queue.groups.is_none()
            && !queue.consumers.has_no_consumers()
            && queue.consumers.eligible_consumers().iter().all(|one| {
                clients
                    .consumers
                    .get_by_slot(one.slot, one.consumer)
                    .is_some_and(|consumer| !clients.is_amqp1_link(consumer.channel))
            })
    }

    /// Being at its limit is a stream's normal state, so only the action's own messages count.
    fn stream_verdict(&self, queue: &Queue, arrival: Arrival<'_>) -> Outcome {
        let Requirements { step, options, .. } = self.requirements;
        let stored = arrival.earlier.total_bytes
            + step.map_or(0, |step| self.shard.actions.stream_bytes(step, queue));
        let bytes_max = queue
            .settings
            .stream
            .and_then(|retention| retention.bytes_max);
        let fits =
            bytes_max.is_none_or(|limit| stored + arrival.publish.message.total_bytes() <= limit);
        // A stream always keeps its newest message.
        if fits || stored == 0 || options.allows_full {
            Ok(Verdict::Keeps)
        } else {
            Err(TransferError::StreamFull)
        }
    }

    /// Follows the route that the message would take if it were due now.
    fn delay_verdict(&mut self, store: &Queue, arrival: Arrival<'_>) -> Outcome {
        let message = &arrival.publish.message;
        let (exchange, _) = store
            .definition
            .id
            .store()
            .ok_or(TransferError::Unpredictable)?;
        let due = negate_delay_header(message.properties()).ok_or(TransferError::Unpredictable)?;
        let properties = republished_properties(&due, store.is_durable());
        let next = self.shard.router().route_republished_message(
            exchange,
            (message, &properties),
            0,
            &mut self.route,
        );
        self.onward_verdict(store, arrival.publish, next, Path::Delayed)
    }

    /// The verdict on a queue that passes `publish` on as `next`, which has just been routed.
    fn onward_verdict(
        &mut self,
        from: &Queue,
        publish: &RoutedPublish,
        mut next: RoutedPublish,
        path: Path,
    ) -> Outcome {
        if self.is_route_random() {
            return Err(TransferError::Unpredictable);
        }
        next.ttl = ttl_of(&next.message);
        let growth_bytes = next
            .message
            .total_bytes()
            .saturating_sub(publish.message.total_bytes());
        let arrival = Arrival {
            publish: &next,
            path,
            earlier: Earlier::waiting_in(from, growth_bytes),
        };
        let mut best = Verdict::MayDrop(TransferError::WouldExpire);
        for (id, qos_max) in recipients(&next) {
            best = match (best, self.verdict(id, qos_max, arrival)) {
                (_, Err(TransferError::TargetFull)) => return Err(TransferError::OnwardFull),
                (_, Err(TransferError::TooLarge)) => return Err(TransferError::WouldExpire),
                (_, Err(error)) => return Err(error),
                (Verdict::Keeps, _) | (_, Ok(Verdict::Keeps)) => Verdict::Keeps,
                (_, Ok(Verdict::Takes(_))) => Verdict::Takes(TransferError::WouldExpire),
                (_, Ok(Verdict::MayDrop(_))) => best,
            };
        }
        Ok(best)
    }

    fn has_dead_letter_route(&self, queue: &Queue) -> bool {
        let settings = queue.settings.dead_letters.as_deref();
        settings.is_some_and(|to| {
            self.shard
                .topology
                .exchange(to.exchange.as_bytes())
                .is_some()
        })
    }

    /// Whether the last route that was computed could be different the next time.
    fn is_route_random(&self) -> bool {
        match self.route.route_dependency() {
            RouteDependency::Keys | RouteDependency::Properties => false,
            RouteDependency::Chance => true,
        }
    }
}

/// Every target of a message, with the highest QoS that it accepts.
pub(super) fn recipients(publish: &RoutedPublish) -> impl Iterator<Item = (QueueId, u8)> {
    let sessions = publish
        .sessions
        .iter()
        .map(|one| (one.session, one.options.qos()));
    let queues = publish
        .groups
        .iter()
        .map(|(id, _)| id)
        .chain(&publish.targets);
    sessions.chain(queues.map(|id| (*id, u8::MAX)))
}

pub(in crate::shard) fn expires_at_once(queue: &Queue, ttl: Option<u64>) -> bool {
    !queue.role.is_stream() && (ttl == Some(0) || queue.settings.message_ttl == Some(0))
}
