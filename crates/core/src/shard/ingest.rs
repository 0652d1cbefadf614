//! Queues published messages for storage in a database (ADR 0027). A *collection* is a database
//! table that stores messages as documents, and an *ingest rule* selects its messages by MQTT topic
//! filter or by exchange and binding key. Each collection has a *backlog*, also called its ingest
//! queue: an internal durable queue of the messages that are not yet in the database.
//!
//! Ingest rules are not stored in the journal: the driver sets them before each start, and only the
//! resulting backlog entries are recorded. A backlog entry holds everything that the database
//! document needs besides the message, so every replica derives the same document:
//!
//! ```text
//! sequence     microseconds since 1970, or the next free number
//! expires_at   bit 0          set if a topic rule matched
//!              bits 1 to 61   the arrival time, in milliseconds since 1970
//!              bit 62         set if an array is to be split into several documents
//! ```
//!
//! In a backlog, the `expires_at` field is not an expiry time; [`Receipt`] decodes it.
//! The *driver* is the code that calls the shard and performs its I/O.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use menzil_model::fact::{Entry, QueueDefinition, Range, Ranges, RemovalReason};
use menzil_model::{CollectionName, Fact, Name, Properties, QueueId, Sequence, Table};

use super::publish::{AdmissionChecker, AdmissionResult, PendingEntries};
use super::{DiscardReason, DiscardSource, Shard};
use crate::api::{Context, Log};
use crate::delivery::RoutedPublish;
use crate::memory::SlotIndex;
use crate::mqtt::{SubscriptionTree, TopicMatch, TopicNotes, matches};
use crate::publish_rules;
use crate::topology::{
    IngestRouteIndex, RoutingKeys, Targets, TrieScratch, add_missing_ingest_queues,
};

/// All ingest rules of one database collection: which messages it stores, and its backlog limit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CollectionRules {
    /// The name of the database collection (a table) that stores the messages.
    pub collection: CollectionName,
    /// MQTT topic filters.
    pub topics: Vec<Bytes>,
    /// Exchanges, each with a binding key.
    pub bindings: Vec<(Name, Name)>,
    /// The most messages that may wait to be written to the database.
    pub backlog_max: u64,
    /// Whether further messages are dropped, instead of refused, once `backlog_max` is reached.
    pub drops: bool,
}

impl CollectionRules {
    fn matches_topic_of(&self, publish: &RoutedPublish) -> bool {
        let Some(notes) = TopicNotes::read(publish.message.notes()) else {
            return false;
        };
        self.topics
            .iter()
            .any(|filter| matches(filter, notes.topic))
    }
}

/// A snapshot of a collection's backlog, the messages waiting to be written to its database.
/// Counters start at zero with the process.
#[derive(Clone, Debug)]
pub struct BacklogView {
    /// The queue of messages that wait for the database, which [`Shard::peek`] can read.
    pub id: QueueId,
    /// The name of the database collection (a table).
    pub collection: CollectionName,
    /// The most messages that may wait for the database; `None` if no rule names the collection.
    pub messages_max: Option<u64>,
    /// The number of messages not yet written to the database.
    pub messages: u64,
    /// The sequence of the oldest message.
    pub head: Option<Sequence>,
    /// The last assigned sequence, or 0.
    pub last: Sequence,
    /// The last assigned sequence at the time when the shard started.
    pub recovered: Sequence,
    /// The number of messages written to the database.
    pub stored: u64,
    /// The number of publishes refused because too many messages waited for the database.
    pub refused: u64,
    /// The number of messages dropped because the backlog was full or their record was damaged.
    pub dropped: u64,
}

/// When a message was queued for writing to a database, and which kind of ingest rule matched it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Receipt {
    /// The arrival time, in milliseconds since 1970.
    pub received_at: u64,
    /// Whether an ingest rule on MQTT topics matched, and not only one on an exchange.
    pub is_by_topic: bool,
}

impl Receipt {
    /// The bit of `expires_at` that says that an array is to be split into several documents.
    const SPLIT_BIT: u64 = 1 << 62;

    /// Whether an entry's `expires_at` says that an array is to be split.
    #[doc(hidden)]
    pub fn is_split(bits: u64) -> bool {
        bits & Self::SPLIT_BIT != 0
    }

    fn encode(self) -> u64 {
        self.received_at << 1 | u64::from(self.is_by_topic)
    }

    /// Decodes the arrival time and rule kind that a queue entry's `expires_at` field stores.
    pub fn decode(bits: u64) -> Self {
        Self {
            received_at: (bits & !Self::SPLIT_BIT) >> 1,
            is_by_topic: bits & 1 == 1,
        }
    }
}

/// The ingest rules of a shard, and the backlog of each collection.
#[derive(Debug, Default)]
pub(crate) struct DatabaseIngestState {
    rules: Vec<CollectionRules>,
    backlogs: BTreeMap<QueueId, Backlog>,
    /// The topic filters of all rules. Each backlog is registered as if it were an MQTT shared
    /// subscription. A backlog is found by its ID, so the subscription's slot is a placeholder.
    topics: SubscriptionTree,
    /// The collections whose rules split arrays.
    splitting_collections: BTreeSet<CollectionName>,
    is_started: bool,
}

/// The collection and the rules that belong to a backlog queue.
#[derive(Debug)]
struct Backlog {
    collection: CollectionName,
    /// The index of the collection's rules in [`DatabaseIngestState::rules`].
    rules_index: Option<usize>,
    /// The last sequence that was assigned before the shard started.
    recovered: Sequence,
    /// The last sequence that was settled because the database had it, or 0 if that is unknown.
    stored: Sequence,
}

impl DatabaseIngestState {
    #[inline]
    pub(crate) fn has_topic_rules(&self) -> bool {
        !self.topics.is_empty()
    }

    /// Adds to `queues`, once each, the database ingest queues whose rules match the MQTT `topic`.
    /// Returns true if any matches.
    #[inline]
    pub(crate) fn find_ingest_queues_by_topic(
        &self,
        topic: &[u8],
        scratch: &mut TrieScratch,
        queues: &mut Vec<QueueId>,
    ) -> bool {
        let mut has_match = false;
        if self.has_topic_rules() {
            self.topics.for_each_subscriber(topic, scratch, |found| {
                if let TopicMatch::SharedSubscription(backlog, _) = found {
                    has_match = true;
                    add_missing_ingest_queues(queues, &[backlog]);
                }
            });
        }
        has_match
    }

    pub(crate) fn register_ingest_queue(&mut self, queue: &QueueDefinition) {
        if let Ok(collection) = queue.name.to_string().parse() {
            let backlog = Backlog {
                collection,
                rules_index: None,
                recovered: Sequence(0),
                stored: Sequence(0),
            };
            self.backlogs.insert(queue.id, backlog);
        }
    }

    pub(crate) fn unregister_ingest_queue(&mut self, id: QueueId) {
        self.backlogs.remove(&id);
    }

    /// Notes how far a settlement shows a backlog to be stored.
    #[cold]
    pub(crate) fn apply_settlement(&mut self, id: QueueId, ranges: &[Range], why: RemovalReason) {
        if why == RemovalReason::Acknowledged
            && let Some(backlog) = self.backlogs.get_mut(&id)
            && let Some(range) = ranges.last()
        {
            backlog.stored = backlog.stored.max(range.last);
        }
    }

    /// Returns the last settlement of each backlog, for a checkpoint. There it removes no entry, so
    /// earlier releases ignore it.
    pub(crate) fn last_settlements(&self) -> Vec<Fact> {
        self.backlogs
            .iter()
            .filter(|(_, backlog)| backlog.stored > Sequence(0))
            .map(|(id, backlog)| settlement(*id, backlog.stored))
            .collect()
    }

    fn find_backlog(&self, collection: &CollectionName) -> Option<QueueId> {
        self.backlogs
            .iter()
            .find_map(|(id, backlog)| (backlog.collection == *collection).then_some(*id))
    }

    pub(crate) fn ingest_rules_of_queue(&self, id: QueueId) -> Option<&CollectionRules> {
        let index = self.backlogs.get(&id)?.rules_index?;
        self.rules.get(index)
    }
}

impl Shard {
    /// Replaces all ingest rules, and declares the missing backlogs. A collection that no longer
    /// has rules keeps its backlog.
    ///
    /// Set the rules before [`Shard::start`], so that they apply to the MQTT wills that it
    /// publishes.
    pub fn set_ingest_rules(&mut self, now: u64, rules: Vec<CollectionRules>, log: &mut dyn Log) {
        self.ingest.rules = rules;
        if self.ingest.is_started {
            // Declaring a backlog sends nothing to clients, so the effects are discarded.
            let effects = &mut Vec::new();
            self.apply_ingest_rules(&mut Context { now, log, effects });
        }
    }

    /// Sets the collections that store each element of an array as a separate document. Each new
    /// entry records this setting, because the number of its documents determines the IDs of all
    /// later documents.
    #[doc(hidden)]
    pub fn set_splitting_collections(&mut self, collections: BTreeSet<CollectionName>) {
        self.ingest.splitting_collections = collections;
    }

    /// Adds one rule that copies messages to a database, without rebuilding the others. The shard
    /// must be started. If the collection already has rules, its limit changes only if
    /// `backlog_max` is given; `rule.backlog_max` applies only to a collection's first rule.
    #[doc(hidden)]
    pub fn add_ingest_rule(
        &mut self,
        now: u64,
        rule: CollectionRules,
        backlog_max: Option<u64>,
        log: &mut dyn Log,
    ) {
        let effects = &mut Vec::new();
        let id = self
            .ingest
            .find_backlog(&rule.collection)
            .unwrap_or_else(|| {
                self.declare_backlog(&mut Context { now, log, effects }, &rule.collection)
            });
        for filter in &rule.topics {
            self.ingest
                .topics
                .add_shared_subscription(filter, id, SlotIndex::default());
        }

        self.topology.add_ingest_rules(&rule.bindings, id);
        let Some(backlog) = self.ingest.backlogs.get_mut(&id) else {
            return;
        };
        // A collection without rules gets the next index, and its rule is appended below.
        let position = *backlog.rules_index.get_or_insert(self.ingest.rules.len());
        match self.ingest.rules.get_mut(position) {
            Some(existing) => {
                existing.topics.extend(rule.topics);
                existing.bindings.extend(rule.bindings);
                existing.backlog_max = backlog_max.unwrap_or(existing.backlog_max);
                existing.drops |= rule.drops;
            }
            None => self.ingest.rules.push(rule),
        }
    }

    /// Records where each backlog ended at recovery, and puts the rules into effect.
    pub(crate) fn start_database_ingest(&mut self, cx: &mut Context<'_>) {
        self.ingest.is_started = true;
        for (id, backlog) in &mut self.ingest.backlogs {
            let next = self
                .queues
                .by_id
                .get(id)
                .map_or(1, |queue| queue.next_sequence);
            backlog.recovered = Sequence(next - 1);
        }
        self.apply_ingest_rules(cx);
    }

    /// Rebuilds the routing indexes from the rules, and declares a backlog for each collection that
    /// has none.
    fn apply_ingest_rules(&mut self, cx: &mut Context<'_>) {
        let mut routes = IngestRouteIndex::default();
        let mut topics = SubscriptionTree::default();
        let mut backlog_ids = BTreeMap::new();
        for (id, backlog) in &mut self.ingest.backlogs {
            backlog.rules_index = None;
            backlog_ids
                .entry(backlog.collection.as_str().to_owned())
                .or_insert(*id);
        }

        let collections = std::mem::take(&mut self.ingest.rules);
        for (position, rules) in collections.iter().enumerate() {
            let id = backlog_ids
                .get(rules.collection.as_str())
                .copied()
                .unwrap_or_else(|| self.declare_backlog(cx, &rules.collection));
            if let Some(backlog) = self.ingest.backlogs.get_mut(&id) {
                backlog.rules_index = Some(position);
            }

            for filter in &rules.topics {
                topics.add_shared_subscription(filter, id, SlotIndex::default());
            }
            for (exchange, binding_key) in &rules.bindings {
                routes.add_rule(exchange, binding_key, id);
            }
        }
        self.ingest.rules = collections;
        self.ingest.topics = topics;
        self.topology.replace_ingest_rules(routes);
    }

    fn declare_backlog(&mut self, cx: &mut Context<'_>, collection: &CollectionName) -> QueueId {
        let id = QueueId::backlog(self.next_queue);
        let definition = QueueDefinition {
            id,
            name: Name::truncated_from(collection.as_str().as_bytes()),
            durable: true,
            exclusive: false,
            auto_delete: false,
            arguments: Table::empty(),
        };
        let durable = definition.durable;
        self.journal_and_apply(cx, Fact::QueueDeclared(definition), durable);
        id
    }

    /// Returns the database collections that would store a message published to an exchange.
    #[doc(hidden)]
    pub fn matching_collections(
        &self,
        exchange: &Name,
        keys: &RoutingKeys<'_>,
        properties: &Properties<'_>,
    ) -> Vec<String> {
        if self.ingest.rules.is_empty() {
            return Vec::new();
        }
        let Some(exchange) = self.topology.exchange(exchange.as_bytes()) else {
            return Vec::new();
        };

        let mut targets = Targets::new();
        let _routed = self
            .topology
            .route(exchange.id, keys, properties, &mut targets);
        let mqtt_recipients =
            self.router()
                .mqtt_recipients(&targets, keys, properties, &mut TrieScratch::default());
        let mut names: Vec<_> = targets
            .queues()
            .iter()
            .chain(&mqtt_recipients.ingest_queues)
            .filter_map(|id| self.ingest.backlogs.get(id))
            .map(|backlog| backlog.collection.as_str().to_owned())
            .collect();
        names.sort_unstable();
        names.dedup();
        names
    }

    /// Returns the statistics of each queue of messages that wait to be written to a database.
    pub fn backlogs(&self) -> Vec<BacklogView> {
        let views = self.ingest.backlogs.iter().filter_map(|(id, backlog)| {
            let queue = self.queues.by_id.get(id)?;
            Some(BacklogView {
                id: *id,
                collection: backlog.collection.clone(),
                messages_max: self
                    .ingest
                    .ingest_rules_of_queue(*id)
                    .map(|rules| rules.backlog_max),
                messages: queue.index.len(),
                head: queue.index.head().map(|item| item.sequence),
                last: Sequence(queue.next_sequence - 1),
                recovered: backlog.recovered,
                stored: queue.counters.acknowledged,
                refused: queue.counters.refused,
                dropped: queue.counters.overflowed + queue.counters.damaged,
            })
        });
        views.collect()
    }

    /// Returns the database collections that have a queue of messages waiting to be written.
    #[doc(hidden)]
    pub fn collections(&self) -> impl Iterator<Item = &CollectionName> {
        self.ingest
            .backlogs
            .values()
            .map(|backlog| &backlog.collection)
    }

    /// Returns the last sequence of a backlog that its database has stored, or 0 if that is unknown.
    #[doc(hidden)]
    pub fn last_stored_sequence(&self, backlog: QueueId) -> Sequence {
        let backlog = self.ingest.backlogs.get(&backlog);
        backlog.map_or(Sequence(0), |backlog| backlog.stored)
    }

    /// Removes the messages up to `last` from an ingest queue, once they are written to the
    /// database. Those in `damaged` could not be read, and count as dropped.
    pub fn settle_backlog(
        &mut self,
        now: u64,
        (queue, last): (QueueId, Sequence),
        damaged: &[Sequence],
        log: &mut dyn Log,
        effects: &mut dyn crate::api::Effects,
    ) {
        let mut cx = Context { now, log, effects };
        for sequence in damaged {
            self.drop_damaged_entry(&mut cx, queue, *sequence);
        }
        let durable = true;
        self.journal_without_fsync(cx.log, settlement(queue, last), durable);
        // Dead letters and delayed messages may be waiting for room in this database ingest queue.
        self.queues.schedule_queue(queue);
        self.process_pending_work(&mut cx);
    }

    /// Deletes the queue of messages for a database collection, unless an ingest rule names it.
    pub fn delete_backlog(&mut self, now: u64, collection: &CollectionName, log: &mut dyn Log) {
        let id = self.ingest.find_backlog(collection);
        if let Some(id) = id.filter(|id| self.ingest.ingest_rules_of_queue(*id).is_none()) {
            let effects = &mut Vec::new();
            let mut cx = Context { now, log, effects };
            let durable = true;
            self.journal_and_apply(&mut cx, Fact::QueueDeleted { id }, durable);
        }
    }
}

/// Returns the fact that the database has stored a backlog's messages up to `last`.
fn settlement(queue: QueueId, last: Sequence) -> Fact {
    Fact::Settled {
        queue,
        ranges: Ranges::from_slice(&[Range {
            first: Sequence(0),
            last,
        }]),
        why: RemovalReason::Acknowledged,
    }
}

impl AdmissionChecker<'_> {
    /// Checks whether a database ingest queue accepts a message of `bytes` bytes in the journal.
    ///
    /// The outcome is added to `admission`: a new entry, a refusal, or nothing if a full backlog
    /// drops the message.
    #[inline(never)]
    pub(crate) fn check_ingest_queue_accepts(
        &mut self,
        cx: &Context<'_>,
        id: QueueId,
        publish: &RoutedPublish,
        pending: &PendingEntries,
        bytes: u64,
        admission: &mut AdmissionResult,
    ) {
        let received_at = self.settings.to_wall_clock(cx.now);
        // A transactional or delayed message may outlive the ingest rule that routed it.
        let (Some(rules), Some(queue)) = (
            self.ingest.ingest_rules_of_queue(id),
            self.queues.by_id.get_mut(&id),
        ) else {
            return;
        };

        let pending_count = pending.totals_of(id).count;
        let is_full = queue.index.len() + pending_count >= rules.backlog_max;
        let is_persistent = true;
        if !is_full && publish_rules::fits_on_disk(cx.log, is_persistent, bytes) {
            let is_by_topic = rules.matches_topic_of(publish);
            let receipt = Receipt {
                received_at,
                is_by_topic,
            };
            let mut receipt_bits = receipt.encode();
            if self
                .ingest
                .splitting_collections
                .contains(&rules.collection)
            {
                receipt_bits |= Receipt::SPLIT_BIT;
            }

            let received_at_micros = received_at * 1000;
            admission.entries.push(Entry {
                queue: id,
                sequence: Sequence(queue.next_sequence.max(received_at_micros) + pending_count),
                expires_at: Some(receipt_bits),
                durable: true,
            });
        } else if is_full && rules.drops {
            queue.counters.entered += 1;
            queue.counters.overflowed += 1;
            let source = DiscardSource::Collection(queue.definition.name.clone());
            self.monitoring
                .record_discard_from(source, DiscardReason::IngestBacklog, 1);
        } else {
            queue.counters.refused += 1;
            admission.is_disk_full |= !is_full;
            admission.refused_by.push(id);
        }
    }
}

impl AdmissionResult {
    /// Removes a refused publish from the database ingest queues. The publisher will retry, so this
    /// attempt must not reach the database.
    pub(crate) fn remove_ingest_queue_entries(&mut self) {
        self.entries.retain(|entry| !entry.queue.is_backlog());
    }
}
