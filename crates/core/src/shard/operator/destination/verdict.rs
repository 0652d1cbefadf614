//! Predicts what each target does with a message that an operator moves, copies, replays or
//! imports.
//!
//! A *target* is a queue, stream, MQTT session or database collection that the message is routed
//! to. If the message would expire there at once, the prediction follows its dead letter to the
//! *final targets*.
//!
//! Invariant: an outcome is `Ok` only if it is certain that the target will not immediately discard
//! another message. The patterns here list every queue role and setting, so that a new role or
//! setting fails to compile until its effect is decided.

use std::collections::BTreeSet;

use menzil_model::{Message, QueueId};

use super::room::{EarlierMessages, check_capacity, fits_in_document};
use super::{MessageSource, TargetRequirements, ttl_of};
use crate::api::{Context, TransferError};
use crate::delivery::{ConsumerRef, RoutedPublish};
use crate::headers::LastDeath;
use crate::queue::{Queue, QueueRole, Settings};
use crate::shard::Shard;
use crate::topology::{RouteDependency, Targets};

/// The largest size of properties and internal metadata that every client can receive. It is the
/// smallest `frame_max`, 4096, less space for the headers that a delivery adds.
const METADATA_BYTES_MAX: usize = 3584;

/// What a target does with a message that displaces no other message.
#[derive(Clone, Copy)]
pub(crate) enum TargetOutcome {
    /// The target stores the message or delivers it at once.
    Kept,
    /// The target accepts the message, but must not have the only copy. The error says why.
    AcceptedAsExtraCopy(TransferError),
    /// The target may drop the message. The error says why.
    MayBeDropped(TransferError),
}

/// What a target does with the message, or the reason why it must not be stored there.
type Outcome = Result<TargetOutcome, TransferError>;

/// What becomes of one copy of a message.
#[derive(Clone, Copy)]
pub(super) struct Prediction {
    /// The target that the message enters now.
    pub(super) target: QueueId,
    /// The same target, or one that the message reaches as its dead letter.
    pub(super) final_target: QueueId,
    pub(super) outcome: Outcome,
}

/// The final targets of a message that enters one queue.
type Outcomes = Vec<(QueueId, Outcome)>;

/// How a message gets to a target.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Path {
    /// The operator's action puts the message into the target.
    Direct,
    /// The message arrives as the dead letter of a queue in which its TTL is 0.
    Expired,
}

/// A message that arrives at a target.
#[derive(Clone, Copy)]
struct Arrival<'a> {
    publish: &'a RoutedPublish,
    path: Path,
    earlier: EarlierMessages,
}

/// Follows one message to its final targets, without changing the shard.
struct Predictor<'a, 'c> {
    shard: &'a Shard,
    cx: &'a Context<'c>,
    source: MessageSource<'a>,
    requirements: TargetRequirements,
    /// The shard's routing buffer, which holds the last route that was computed.
    route: Targets,
    /// The targets that the message has reached so far.
    reached: BTreeSet<QueueId>,
}

impl Shard {
    /// Predicts the outcome for every copy of a message.
    pub(super) fn predict_outcomes(
        &mut self,
        cx: &Context<'_>,
        source: MessageSource<'_>,
        publish: &RoutedPublish,
        requirements: TargetRequirements,
    ) -> Vec<Prediction> {
        let route = std::mem::take(&mut self.targets);
        let mut predictor = Predictor {
            shard: self,
            cx,
            source,
            requirements,
            route,
            reached: targets_with_qos(publish).map(|(id, _)| id).collect(),
        };
        let arrival = Arrival {
            publish,
            path: Path::Direct,
            earlier: EarlierMessages {
                count: requirements.dry_run_totals.count,
                body_bytes: requirements.dry_run_totals.bytes,
                total_bytes: requirements.dry_run_totals.bytes,
            },
        };
        let mut predictions = Vec::new();
        for (target, qos_max) in targets_with_qos(publish) {
            for (final_target, outcome) in predictor.predict_for_target(target, qos_max, arrival) {
                predictions.push(Prediction {
                    target,
                    final_target,
                    outcome,
                });
            }
        }
        self.targets = predictor.route;
        predictions
    }
}

impl Predictor<'_, '_> {
    /// Predicts the outcomes of a message that enters the target `id`.
    ///
    /// `qos_max` is the highest QoS that an MQTT target accepts. If the message must stay on disk
    /// and this target is transient, neither the target nor the queues to which it dead-letters
    /// count as keeping the message.
    fn predict_for_target(&mut self, id: QueueId, qos_max: u8, arrival: Arrival<'_>) -> Outcomes {
        let mut outcomes = self
            .predict_by_role(id, qos_max, arrival)
            .unwrap_or_else(|error| vec![(id, Err(error))]);
        let is_transient = self
            .shard
            .queues
            .by_id
            .get(&id)
            .is_some_and(is_transient_queue);
        if is_transient && self.requirements.requires_durable_target() {
            for (target, outcome) in &mut outcomes {
                if matches!(outcome, Ok(TargetOutcome::Kept)) {
                    *target = id;
                    *outcome = Ok(TargetOutcome::AcceptedAsExtraCopy(
                        TransferError::WouldBeTransient,
                    ));
                }
            }
        }
        outcomes
    }

    fn predict_by_role(
        &mut self,
        id: QueueId,
        qos_max: u8,
        arrival: Arrival<'_>,
    ) -> Result<Outcomes, TransferError> {
        let shard = self.shard;
        // The queue that is being replayed counts as absent, which makes the message unroutable.
        if arrival.path == Path::Direct && self.requirements.replayed_queue == Some(id) {
            return Err(TransferError::TargetDeleted);
        }
        let queue = &*shard
            .queues
            .by_id
            .get_or_copy(&id)
            .filter(|queue| !queue.is_ending)
            .ok_or(TransferError::TargetDeleted)?;
        self.check_predictable(queue, arrival)?;
        let outcome = match queue.role {
            QueueRole::Classic => return self.predict_for_queue(queue, arrival),
            QueueRole::Stream(_) => self.predict_for_stream(queue, arrival)?,
            QueueRole::Session(_) | QueueRole::SharedSubscription(_) => {
                // An MQTT client is never assumed to take the message at once.
                let is_delivered = false;
                let capacity = check_capacity(
                    queue,
                    &arrival.publish.message,
                    arrival.earlier,
                    is_delivered,
                );
                shard.predict_subscriber_outcome(
                    queue,
                    qos_max,
                    arrival.publish,
                    capacity,
                    self.requirements,
                )?
            }
            QueueRole::CollectionBacklog => self.predict_for_collection(queue, arrival)?,
            QueueRole::DelayStore | QueueRole::RetentionStore(_) => {
                TargetOutcome::AcceptedAsExtraCopy(TransferError::Unpredictable)
            }
        };
        Ok(vec![(id, Ok(outcome))])
    }

    /// Returns an error if the effect of the queue's settings on this message cannot be predicted.
    fn check_predictable(
        &mut self,
        queue: &Queue,
        arrival: Arrival<'_>,
    ) -> Result<(), TransferError> {
        let Settings {
            stream,
            dead_letters,
            // A moved message or dead letter is not dropped as a duplicate.
            deduplication: _,
            // `check_capacity` covers these.
            length_max: _,
            bytes_max: _,
            counts_payloads: _,
            overflow: _,
            delayed_retry: _,
            // `predict_for_queue` covers these.
            message_ttl: _,
            group_header: _,
            single_active_consumer: _,
            delivery_rate: _,
            unacked_max: _,
            alert_thresholds: _,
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
        let dead_letters_at_once =
            dead_letters.is_some() && expires_on_enqueue(queue, arrival.publish.ttl);
        let is_unpredictable = match arrival.path {
            Path::Direct => dead_letters_at_once && !matches!(queue.role, QueueRole::Classic),
            Path::Expired => {
                // Only one step of dead-lettering is followed, and limits are checked for only one
                // copy of the message in each queue.
                let is_reached_twice = !self.reached.insert(queue.definition.id);
                let is_limited = queue.has_length_limit() || queue.role.is_database_ingest_queue();
                dead_letters_at_once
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

    /// Predicts the outcomes in a classic or quorum queue, from its TTL, limits and consumers.
    fn predict_for_queue(
        &mut self,
        queue: &Queue,
        arrival: Arrival<'_>,
    ) -> Result<Outcomes, TransferError> {
        let shard = self.shard;
        let publish = arrival.publish;
        let TargetRequirements {
            options,
            has_waited_for_consumers,
            ..
        } = self.requirements;
        let id = queue.definition.id;
        let expires_at_once = expires_on_enqueue(queue, publish.ttl);
        if !expires_at_once && !queue.has_length_limit() {
            return Ok(vec![(id, Ok(TargetOutcome::Kept))]);
        }

        // A message that a consumer takes at once neither expires nor counts against a limit. If
        // the consumers are merely busy, the caller can wait until one of them can take the message
        // at once.
        let has_consumers = arrival.path == Path::Direct && !queue.consumers.has_no_consumers();
        let has_idle_consumer =
            has_consumers && shard.queues.immediate_consumer_capacity(&shard.clients, id) > 0;
        let consumers_accept = has_consumers && self.all_consumers_accept(queue, &publish.message);
        let is_delivered = has_idle_consumer && consumers_accept;
        let should_wait =
            has_consumers && !has_idle_consumer && (consumers_accept || options.allows_discard);

        // Such a queue cannot hold even one message of one byte.
        let has_zero_limit = queue.settings.exceeds_length_limit(1, 1);
        if has_zero_limit {
            if should_wait && !has_waited_for_consumers {
                return Err(TransferError::ConsumersBusy);
            }
            if has_idle_consumer && !consumers_accept && !options.allows_full {
                return Err(TransferError::WouldExpire);
            }
        }
        check_capacity(queue, &publish.message, arrival.earlier, is_delivered)?;
        if !expires_at_once || is_delivered {
            return Ok(vec![(id, Ok(TargetOutcome::Kept))]);
        }

        let outcomes = self.predict_after_expiry(queue, publish);
        if should_wait && !self.is_kept_outside_source(&outcomes) {
            return Err(TransferError::ConsumersBusy);
        }
        Ok(outcomes)
    }

    /// Whether some final target keeps the message, none refuses it, and none is its source queue.
    fn is_kept_outside_source(&self, outcomes: &Outcomes) -> bool {
        let is_kept = outcomes.iter().all(|(_, outcome)| outcome.is_ok())
            && outcomes
                .iter()
                .any(|(_, outcome)| matches!(outcome, Ok(TargetOutcome::Kept)));
        let returns_to_source = outcomes
            .iter()
            .any(|(final_target, _)| self.source.queue() == Some(*final_target));
        is_kept && !returns_to_source
    }

    /// Whether each consumer takes the message when it is idle. Message groups can prevent that,
    /// as can a client's size limit, or a prefetch that another target of the message uses up.
    fn all_consumers_accept(&self, queue: &Queue, message: &Message) -> bool {
        let metadata_bytes = message.properties().len() + message.notes().len();
        if queue.message_groups.is_some() || metadata_bytes > METADATA_BYTES_MAX {
            return false;
        }
        let consumers = queue.consumers.eligible_consumers();
        consumers
            .iter()
            .all(|recipient| self.consumer_accepts(*recipient))
    }

    /// Whether an idle consumer is certain to take the message. An AMQP 1.0 link is never certain,
    /// because it may limit the message size.
    fn consumer_accepts(&self, recipient: ConsumerRef) -> bool {
        let clients = &self.shard.clients;
        let consumer = clients
            .consumers
            .get_by_slot(recipient.slot, recipient.consumer);
        let Some(channel) = consumer.and_then(|consumer| clients.channels.get(&consumer.channel))
        else {
            return false;
        };

        let is_amqp1_link = channel.amqp1_link.is_some();
        let is_only_target = self.reached.len() == 1;
        let shares_prefetch = channel.prefetch_channel > 0 && channel.consumers.len() > 1;
        !is_amqp1_link && (is_only_target || !shares_prefetch)
    }

    fn predict_for_collection(&self, backlog: &Queue, arrival: Arrival<'_>) -> Outcome {
        let rules = self
            .shard
            .ingest
            .ingest_rules_of_queue(backlog.definition.id);
        let waiting_count = backlog.index.len() + arrival.earlier.count;
        if rules.is_none_or(|rules| waiting_count >= rules.backlog_max) {
            Err(TransferError::TargetFull)
        } else {
            Ok(self.predict_for_document(&arrival.publish.message))
        }
    }

    /// Predicts the outcome in a collection that is not full. A document lacks the message's
    /// properties, so it must not be the only copy, unless the message was captured as unroutable
    /// and is not a dead letter.
    fn predict_for_document(&self, message: &Message) -> TargetOutcome {
        if !fits_in_document(message) {
            TargetOutcome::MayBeDropped(TransferError::Unpredictable)
        } else if self.requirements.is_captured && LastDeath::of(message).is_none() {
            TargetOutcome::Kept
        } else {
            TargetOutcome::AcceptedAsExtraCopy(TransferError::Unpredictable)
        }
    }

    /// Checks a message against a stream's size limit. Being at its limit is a stream's normal
    /// state, so only the action's own messages count.
    fn predict_for_stream(&self, queue: &Queue, arrival: Arrival<'_>) -> Outcome {
        let TargetRequirements { step, options, .. } = self.requirements;
        let action_bytes = arrival.earlier.total_bytes
            + step.map_or(0, |step| {
                self.shard.action_stream_bytes.stream_bytes(step, queue)
            });
        let bytes_max = queue
            .settings
            .stream
            .and_then(|retention| retention.bytes_max);
        let fits = bytes_max
            .is_none_or(|limit| action_bytes + arrival.publish.message.total_bytes() <= limit);

        // A stream always keeps its newest message.
        if fits || action_bytes == 0 || options.allows_full {
            Ok(TargetOutcome::Kept)
        } else {
            Err(TransferError::StreamFull)
        }
    }

    /// Follows the dead letter of a message that expires at once in `queue`.
    fn predict_after_expiry(&mut self, queue: &Queue, publish: &RoutedPublish) -> Outcomes {
        let shard = self.shard;
        let id = queue.definition.id;
        let is_durable = queue.is_durable() && shard.queues.is_persistent(publish);
        let dead_letter = shard.router().route_on_expiry(
            self.cx,
            id,
            &publish.message,
            is_durable,
            &mut self.route,
        );
        if self.has_dead_letter_route(queue) && self.is_route_random() {
            return vec![(id, Err(TransferError::Unpredictable))];
        }
        let has_targets = |publish: &RoutedPublish| targets_with_qos(publish).next().is_some();
        let Some(mut dead_letter) = dead_letter.filter(has_targets) else {
            return vec![(
                id,
                Ok(TargetOutcome::MayBeDropped(TransferError::WouldExpire)),
            )];
        };

        dead_letter.ttl = ttl_of(&dead_letter.message);
        let growth_bytes = dead_letter
            .message
            .total_bytes()
            .saturating_sub(publish.message.total_bytes());
        let arrival = Arrival {
            publish: &dead_letter,
            path: Path::Expired,
            earlier: EarlierMessages::from_pending_dead_letters(queue, growth_bytes, self.cx.now),
        };
        // The errors of the dead letter's targets are translated, because they are reported for the
        // queue that the operator chose, and that queue is not full.
        targets_with_qos(&dead_letter)
            .flat_map(|(id, qos_max)| self.predict_for_target(id, qos_max, arrival))
            .map(|(id, outcome)| match outcome {
                Err(TransferError::TargetFull) => (id, Err(TransferError::DeadLetterQueueFull)),
                Err(TransferError::TooLarge) => (id, Err(TransferError::WouldExpire)),
                Ok(_) | Err(_) => (id, outcome),
            })
            .collect()
    }

    fn has_dead_letter_route(&self, queue: &Queue) -> bool {
        let settings = queue.settings.dead_letters.as_deref();
        settings.is_some_and(|dead_letters| {
            self.shard
                .topology
                .exchange(dead_letters.exchange.as_bytes())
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

/// Whether the queue is lost at a restart. MQTT targets are left out, because
/// `predict_subscriber_outcome` checks their durability.
fn is_transient_queue(queue: &Queue) -> bool {
    let is_mqtt_target = matches!(
        queue.role,
        QueueRole::Session(_) | QueueRole::SharedSubscription(_)
    );
    !is_mqtt_target && !queue.is_durable()
}

/// Every target of a message, with the highest QoS that it accepts.
pub(super) fn targets_with_qos(publish: &RoutedPublish) -> impl Iterator<Item = (QueueId, u8)> {
    let sessions = publish
        .sessions
        .iter()
        .map(|recipient| (recipient.session, recipient.options.qos()));
    let queues = publish
        .shared_queues
        .iter()
        .map(|(id, _)| id)
        .chain(&publish.targets);
    sessions.chain(queues.map(|id| (*id, u8::MAX)))
}

/// Whether a message with this TTL expires on entering the queue, unless it is delivered
/// immediately.
pub(crate) fn expires_on_enqueue(queue: &Queue, ttl: Option<u64>) -> bool {
    !queue.role.is_stream() && (ttl == Some(0) || queue.settings.message_ttl == Some(0))
}
