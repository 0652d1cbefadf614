//! Imports a message from an export or from another broker; see [`crate::import`].

mod claims;
mod validation;

use std::sync::Arc;

use menzil_model::{Name, Properties, QueueId};

use super::destination::{ActionStep, DryRunTotals, Source, TransferTarget};
use crate::api::forwarding::link_id;
use crate::api::import::{Import, LINES_REMEMBERED, LineId};
use crate::api::{ChannelKey, Context, Effects, Log, Object, PublishRef, Refusal, TransferError};
use crate::delivery::{AnnouncedMessageIds, ChannelMode, ForwardedMessageId};
use crate::memory::SlotIndex;
use crate::publish_rules::{is_entry_durable, is_persistent};
use crate::routing::Route;
use crate::shard::Shard;

/// Where a request imports its lines.
#[doc(hidden)]
#[derive(Clone, Copy, Debug)]
pub struct ImportTarget {
    /// A queue that is declared again has another ID.
    pub queue: QueueId,
    /// Identifies the import if its lines do not.
    pub step: ActionStep,
    /// Whether a line is stored although the queue may discard it or another message.
    pub allows_discard: bool,
}

/// A line that was stored.
#[doc(hidden)]
#[derive(Clone, Copy, Debug)]
pub struct ImportedLine {
    /// Whether the message survives a restart.
    pub is_durable: bool,
    /// Whether a target may have discarded it or another message.
    pub is_incomplete: bool,
}

/// How an import arrives.
#[derive(Clone, Copy)]
enum Sender {
    /// In a request, which stops at a full queue.
    Request(ImportTarget),
    /// From a link, which has announced this identifier and waits at a full queue.
    Link(ForwardedMessageId),
    /// From a publisher, which keeps its lines in order after a refusal.
    Channel,
}

impl Shard {
    /// Executes an import that [`Shard::permit`] has allowed. A refusal leaves the channel open.
    #[doc(hidden)]
    pub fn execute_import(
        &mut self,
        now: u64,
        key: ChannelKey,
        publish: &PublishRef<'_>,
        target: ImportTarget,
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) -> Result<ImportedLine, Refusal> {
        let mut cx = Context { now, log, effects };
        let stored = self.store_import(&mut cx, key, publish, Sender::Request(target));
        self.process_pending_work(&mut cx);
        let (_, is_incomplete) = stored?;
        let import = Import::from_properties(publish.properties)?;
        let is_requested =
            import.is_durable || Properties::of_stored(import.properties).is_persistent();
        let queue = self.queues.by_id.get(&target.queue);
        let is_durable = queue.is_some_and(|queue| {
            is_entry_durable(
                queue,
                is_persistent(is_requested, || queue.settings.persists_all_messages()),
            )
        });
        Ok(ImportedLine {
            is_durable,
            is_incomplete,
        })
    }

    /// Executes an import on a channel. A lack of room closes the channel, because after a nack
    /// later messages could overtake this one.
    #[cold]
    pub(crate) fn publish_import(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        publish: &PublishRef<'_>,
    ) -> Result<(), Refusal> {
        if self.is_below_feature_level_3() {
            return Err(Refusal::InvalidImport(
                "it needs feature level 3; upgrade every node of the cluster",
            ));
        }
        let (sequence, announced) = self.count_import(key, publish)?;
        let stored = self.store_import(
            cx,
            key,
            publish,
            announced.map_or(Sender::Channel, Sender::Link),
        );
        self.queues.is_resending = false;
        let (index, _) = stored?;
        self.audit_import(cx, key, publish.routing_key);
        self.queues
            .send_confirm(cx, key, Some(sequence), index, true);
        Ok(())
    }

    /// Counts the publish. Returns the number of its confirm, and the identifier that a link gave it.
    fn count_import(
        &mut self,
        key: ChannelKey,
        publish: &PublishRef<'_>,
    ) -> Result<(u64, Option<ForwardedMessageId>), Refusal> {
        let unconfirmed = Refusal::InvalidImport("use an AMQP 0-9-1 channel in confirm mode");
        if self.clients.is_amqp1_link(key) {
            return Err(unconfirmed);
        }
        let Some(channel) = self.clients.channel(key) else {
            return Err(unconfirmed);
        };
        let ChannelMode::Confirm { last } = &mut channel.mode else {
            return Err(unconfirmed);
        };
        *last += 1;
        let sequence = *last;
        channel.publishes.count_publish(1, false);
        let ids = channel.publish_ids.as_deref_mut();
        let announced = ids.and_then(AnnouncedMessageIds::take_next_id);
        self.queues.counters.published += 1;
        if self.queues.is_replicated {
            let mut route = Route::default();
            let queue = self.topology.queue(publish.routing_key);
            route
                .targets
                .extend(queue.map(|id| (id, SlotIndex::default())));
            self.queues.is_resending = self.begin_replicated_publish(key, &route);
        }
        Ok((sequence, announced))
    }

    /// Returns the journal index at whose commit the message is stored, and whether a target may
    /// discard a message for it.
    fn store_import(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        publish: &PublishRef<'_>,
        sender: Sender,
    ) -> Result<(u64, bool), Refusal> {
        let import = Import::from_properties(publish.properties)?;
        let announced = match sender {
            Sender::Link(id) => Some(id),
            Sender::Request(_) | Sender::Channel => None,
        };
        let name = Name::cut(publish.routing_key);
        let Some(queue) = self.topology.queue(publish.routing_key) else {
            return Err(Refusal::NotFound(Object::Queue(name)));
        };
        if self
            .earlier_queue(key, &name, sender)
            .is_some_and(|earlier| earlier != queue)
        {
            return Err(Refusal::Destination {
                queue: name,
                error: TransferError::TargetDeleted,
            });
        }
        let is_unverified = self.claims_internal_exchange(&import);
        let message = validation::checked_message(
            &import,
            publish.body,
            self.settings.chunk_bytes,
            is_unverified,
        )?;
        self.permit_user_id(key, &message)?;
        let id = announced.or_else(|| self.id_of_line(key, queue, import.id?));
        // A line does not say whether it was sent before, so each one is looked up.
        let original = id.and_then(|id| {
            let is_resent = id.is_resent || announced.is_none();
            self.forwarded
                .find_original_of_resend(ForwardedMessageId { is_resent, ..id })
        });
        if let Some(index) = original {
            return Ok((index, false));
        }
        let step = match sender {
            Sender::Request(ImportTarget { step, .. }) => Some(ActionStep {
                action: id.map_or(step.action, |id| id.link),
                ..step
            }),
            Sender::Link(_) => None,
            // An outbox keeps the identifiers of its lines from one run to the next.
            Sender::Channel => Some(ActionStep {
                action: key.connection.0,
                earlier_bytes: import.earlier_bytes,
            }),
        };
        let source = Source::Import(id);
        let target = TransferTarget {
            queue,
            allows_transient: import.allows_transient,
            allows_discard: matches!(sender, Sender::Request(target) if target.allows_discard),
            // The sender retries for as long as the consumers are busy.
            has_waited: false,
            step,
        };
        let original = (&Arc::new(message), import.is_durable);
        self.check_destination(cx, source, original, target, DryRunTotals::default())
            .and_then(|checked| {
                let index = self
                    .store_checked(cx, source, &checked)
                    .map_err(|refused| refused.error)?;
                Ok((index, !checked.missed.is_empty()))
            })
            .map_err(|error| Refusal::Destination { queue: name, error })
    }

    /// The queue that had this name when the sender imported its earlier lines.
    fn earlier_queue(&self, key: ChannelKey, name: &Name, sender: Sender) -> Option<QueueId> {
        match sender {
            Sender::Request(target) => Some(target.queue),
            Sender::Link(_) => None,
            Sender::Channel => {
                let connection = self.clients.connections.get(&key.connection)?;
                let (last_name, queue) = connection.import_queue.as_deref()?;
                (last_name == name).then_some(*queue)
            }
        }
    }

    /// The lines of another user, or for a queue that was declared again, are not retries.
    fn id_of_line(
        &self,
        key: ChannelKey,
        queue: QueueId,
        id: LineId,
    ) -> Option<ForwardedMessageId> {
        let user = &self.clients.connections.get(&key.connection)?.user;
        Some(ForwardedMessageId {
            link: link_id(id.import, &[user.as_bytes(), &queue.0.to_be_bytes()]),
            keep: LINES_REMEMBERED,
            number: id.line << 1,
            is_resent: false,
        })
    }
}
