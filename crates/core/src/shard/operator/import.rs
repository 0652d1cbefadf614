//! Imports a message from an export or from another broker; see [`crate::import`].
//!
//! An export has one message on each *line*, so an imported message is also called a line. A *link*
//! is a shovel that migrates messages from another broker. An *action* is one execution of an
//! import; its identifier is used to count the bytes that it has stored in a stream.

mod claims;
mod validation;

use std::sync::Arc;

use menzil_model::{Name, Properties, QueueId};

use super::destination::{ActionStep, DryRunTotals, MessageSource, TransferTarget};
use crate::api::forwarding::link_id;
use crate::api::import::{ImportedMessage, LineId, RETRY_WINDOW_LINES};
use crate::api::{ChannelKey, Context, Effects, Log, Object, PublishRef, Refusal, TransferError};
use crate::delivery::{AnnouncedMessageIds, ChannelMode, ForwardedMessageId};
use crate::memory::SlotIndex;
use crate::publish_rules::{is_entry_durable, is_persistent};
use crate::routing::Route;
use crate::shard::Shard;

/// The queue and options of a request that imports lines, each of which is one message.
#[derive(Clone, Copy, Debug)]
pub struct ImportTarget {
    /// The queue's ID. A queue that is deleted and declared again has a different ID.
    pub queue: QueueId,
    /// Identifies the action. If the lines carry an import identifier of their own, that is used
    /// instead.
    pub step: ActionStep,
    /// Whether a line is stored although the queue may discard it or another message.
    pub allows_discard: bool,
}

/// The result of storing one imported message.
#[derive(Clone, Copy, Debug)]
pub struct ImportedLine {
    /// Whether the message survives a restart.
    pub is_durable: bool,
    /// Whether a target queue may have discarded this message or another one.
    pub may_have_discarded: bool,
}

/// The kind of client that sends an imported message.
#[derive(Clone, Copy)]
enum Sender {
    /// An HTTP request, which stops when the queue is full.
    Request(ImportTarget),
    /// A link, which has announced this identifier for the message and waits when the queue is
    /// full.
    Link(ForwardedMessageId),
    /// An AMQP publisher, which is responsible for resending its messages in order after a refusal.
    Channel,
}

impl Sender {
    /// Returns the target and the options with which this sender's message is stored.
    fn transfer_target(
        self,
        key: ChannelKey,
        queue: QueueId,
        import: &ImportedMessage<'_>,
        id: Option<ForwardedMessageId>,
    ) -> TransferTarget {
        let step = match self {
            Self::Request(ImportTarget { step, .. }) => Some(ActionStep {
                // The `link` field of a line's identifier names its import; see `id_of_line`.
                action_id: id.map_or(step.action_id, |id| id.link),
                ..step
            }),
            Self::Link(_) => None,
            // A publisher may keep the same line identifiers across several imports, so the
            // connection identifies the action instead.
            Self::Channel => Some(ActionStep {
                action_id: key.connection.0,
                earlier_bytes: import.earlier_bytes,
            }),
        };
        TransferTarget {
            queue,
            allows_transient: import.allows_transient,
            allows_discard: matches!(self, Self::Request(target) if target.allows_discard),
            // The sender retries for as long as the consumers are busy.
            has_waited_for_consumers: false,
            step,
        }
    }
}

/// The result of storing an imported message.
struct StoredImport {
    /// The journal index at whose commit the message is stored.
    index: u64,
    /// Whether a target may discard this message or another one.
    may_have_discarded: bool,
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
        let may_have_discarded = stored?.may_have_discarded;
        let import = ImportedMessage::from_properties(publish.properties)?;
        let wants_persistence =
            import.is_durable || Properties::of_stored(import.properties).is_persistent();
        let queue = self.queues.by_id.get(&target.queue);
        let is_durable = queue.is_some_and(|queue| {
            is_entry_durable(
                queue,
                is_persistent(wants_persistence, || queue.settings.persists_all_messages()),
            )
        });
        Ok(ImportedLine {
            is_durable,
            may_have_discarded,
        })
    }

    /// Imports a message that was published on a channel. If the queue or the disk is full, the
    /// channel is closed, because after a mere nack later messages could overtake this one.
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
        let (sequence, announced_id) = self.count_import(key, publish)?;
        let stored = self.store_import(
            cx,
            key,
            publish,
            announced_id.map_or(Sender::Channel, Sender::Link),
        );
        // `count_import` may have set this flag, which applies to one message only.
        self.queues.is_resent_publish = false;
        let index = stored?.index;
        self.audit_import(cx, key, publish.routing_key);
        let accepted = true;
        self.queues
            .send_confirm(cx, key, Some(sequence), index, accepted);
        Ok(())
    }

    /// Counts the publish. Returns the sequence number of its confirm and, if the publisher is a
    /// link, the identifier that the link announced for the message.
    fn count_import(
        &mut self,
        key: ChannelKey,
        publish: &PublishRef<'_>,
    ) -> Result<(u64, Option<ForwardedMessageId>), Refusal> {
        let needs_confirm_mode =
            Refusal::InvalidImport("use an AMQP 0-9-1 channel in confirm mode");
        if self.clients.is_amqp1_link(key) {
            return Err(needs_confirm_mode);
        }
        let Some(channel) = self.clients.channel(key) else {
            return Err(needs_confirm_mode);
        };

        let ChannelMode::Confirm { last } = &mut channel.mode else {
            return Err(needs_confirm_mode);
        };
        *last += 1;
        let sequence = *last;
        let recipient_count = 1;
        let mandatory = false;
        channel.publishes.count_publish(recipient_count, mandatory);
        let ids = channel.publish_ids.as_deref_mut();
        let announced_id = ids.and_then(AnnouncedMessageIds::take_next_id);
        self.queues.counters.published += 1;

        // Find out whether the client is resending this message after a change of leader.
        if self.queues.is_replicated {
            let mut route = Route::default();
            if let Some(id) = self.topology.queue(publish.routing_key) {
                route.targets.push((id, SlotIndex::default()));
            }
            self.queues.is_resent_publish = self.begin_replicated_publish(key, &route);
        }
        Ok((sequence, announced_id))
    }

    /// Validates an imported message and stores it, unless it is a retry of a stored one.
    fn store_import(
        &mut self,
        cx: &mut Context<'_>,
        key: ChannelKey,
        publish: &PublishRef<'_>,
        sender: Sender,
    ) -> Result<StoredImport, Refusal> {
        let import = ImportedMessage::from_properties(publish.properties)?;
        let announced_id = match sender {
            Sender::Link(id) => Some(id),
            Sender::Request(_) | Sender::Channel => None,
        };
        let queue = self.find_import_queue(key, publish.routing_key, sender)?;

        let is_unverified = self.claims_internal_exchange(&import);
        let message = validation::build_validated_message(
            &import,
            publish.body,
            self.settings.chunk_bytes,
            is_unverified,
        )?;
        self.authorize_user_id(key, &message)?;
        let id = announced_id.or_else(|| self.id_of_line(key, queue, import.id?));

        // A line does not say whether it was sent before, so each one is looked up.
        if let Some(id) = id {
            let lookup = ForwardedMessageId {
                is_resent: id.is_resent || announced_id.is_none(),
                ..id
            };
            if let Some(index) = self.forwarded_ids.find_original_of_resend(lookup) {
                return Ok(StoredImport {
                    index,
                    may_have_discarded: false,
                });
            }
        }

        let source = MessageSource::Import(id);
        let target = sender.transfer_target(key, queue, &import, id);
        let to_refusal = |error| Refusal::Destination {
            queue: Name::truncated_from(publish.routing_key),
            error,
        };
        let message = Arc::new(message);
        let checked = self
            .check_destination(
                cx,
                source,
                &message,
                import.is_durable,
                target,
                DryRunTotals::default(),
            )
            .map_err(to_refusal)?;
        let index = self
            .store_checked_message(cx, source, &checked)
            .map_err(|refused| to_refusal(refused.error))?;
        Ok(StoredImport {
            index,
            may_have_discarded: !checked.lossy_targets.is_empty(),
        })
    }

    /// Looks up the target queue. An import may not continue in a queue that was deleted and
    /// declared again.
    fn find_import_queue(
        &self,
        key: ChannelKey,
        routing_key: &[u8],
        sender: Sender,
    ) -> Result<QueueId, Refusal> {
        let name = Name::truncated_from(routing_key);
        let Some(queue) = self.topology.queue(routing_key) else {
            return Err(Refusal::NotFound(Object::Queue(name)));
        };
        let earlier_queue = self.earlier_queue(key, &name, sender);
        if earlier_queue.is_some_and(|earlier| earlier != queue) {
            return Err(Refusal::Destination {
                queue: name,
                error: TransferError::TargetDeleted,
            });
        }
        Ok(queue)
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

    /// Returns the identifier by which a retry of a line is recognized. It includes the user and
    /// the queue's ID, so that the lines of another user, or for a queue that was declared again,
    /// do not count as retries.
    fn id_of_line(
        &self,
        key: ChannelKey,
        queue: QueueId,
        id: LineId,
    ) -> Option<ForwardedMessageId> {
        let user = &self.clients.connections.get(&key.connection)?.user;
        Some(ForwardedMessageId {
            // Imports reuse the duplicate detection of links, in which each import counts as one
            // link.
            link: link_id(id.import, &[user.as_bytes(), &queue.0.to_be_bytes()]),
            window_size: RETRY_WINDOW_LINES,
            // The lowest bit of an identifier is reserved for a flag.
            number: id.line << 1,
            is_resent: false,
        })
    }
}
