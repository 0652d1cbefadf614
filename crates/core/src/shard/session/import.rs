//! Imports sessions and retained messages from another broker. An import writes the same facts as
//! a client's requests would.
//!
//! A session is imported in steps, and is *incomplete* from [`Step::Begin`] until [`Step::Finish`].
//! An incomplete session has a placeholder as its owner, so an import that a crash interrupted is
//! recognized and replaced. Invariant: an import never changes a complete session or an existing
//! retained message.

use std::sync::Arc;

use bytes::Bytes;
use menzil_model::fact::{SessionChange, SessionState, Shift, Subscription};
use menzil_model::{Fact, Name, QueueId, Sequence};

use super::WillAction;
use super::expiry::NEVER_EXPIRES;
use crate::api::mqtt::import::{DeliveryStage, FinalSessionState, Refusal, Step};
use crate::api::{Context, Effects, Log};
use crate::delivery::RoutedPublish;
use crate::memory::SlotIndex;
use crate::mqtt::{
    Options, RetainedSource, SESSION_FLAG_BITS, SessionOwner, SessionTarget, TopicPublish,
    TopicRoute,
};
use crate::publish_rules as rules;
use crate::shard::Shard;
use crate::shard::publish::{AdmissionResult, PendingEntries, SourceChanges};
use crate::shard::queues::QueueRef;

/// An incomplete session expires after this many seconds.
const INCOMPLETE_EXPIRY_SECONDS: u32 = 86_400;

/// The most gaps between the packet identifiers of a session that are reproduced. Later messages
/// get other identifiers.
const PACKET_ID_OFFSETS_MAX: usize = 1000;

/// The number of valid packet identifiers.
const PACKET_ID_COUNT: u64 = 65_535;

impl Shard {
    /// Carries out one step of an import. Returns the session that [`Step::Begin`] created.
    #[doc(hidden)]
    pub fn import_mqtt(
        &mut self,
        now: u64,
        step: Step<'_>,
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) -> Result<Option<QueueId>, Refusal> {
        let cx = &mut Context { now, log, effects };
        let result = match step {
            Step::Retain(publish, source) => self
                .import_retained(cx, &publish, source.as_ref())
                .map(|()| None),
            Step::Begin(client_id) => self.begin_import(cx, client_id).map(Some),
            Step::Enqueue(id, publish, stage) => {
                self.import_message(cx, id, &publish, stage).map(|()| None)
            }
            Step::Subscribe(id, subscription) => self
                .import_subscription(cx, id, subscription)
                .map(|()| None),
            Step::Finish(id, final_state) => self.finish_import(cx, id, final_state).map(|()| None),
        };
        self.process_pending_work(cx);
        result
    }

    fn import_retained(
        &mut self,
        cx: &mut Context<'_>,
        publish: &TopicPublish<'_>,
        source: Option<&RetainedSource>,
    ) -> Result<(), Refusal> {
        if self.sessions.retained.get(publish.topic).is_some() {
            return Err(Refusal::Exists);
        }
        let bytes = publish.total_bytes();
        require_disk_space(cx.log.has_room(bytes))?;
        let mut outgoing = self.imported_publish(publish, Vec::new());
        outgoing.retain = true;
        let mut admission = AdmissionResult::default();
        self.sessions.admit_retained_message(
            &mut self.monitoring,
            &self.settings.sessions,
            cx,
            &outgoing,
            bytes,
            &mut admission,
        );
        if admission.is_refused() {
            return Err(Refusal::Limit);
        }
        if let Some(source) = source {
            self.record_retained_source(source, &mut admission);
        }

        let pending = PendingEntries::default();
        self.enqueue_message(
            cx,
            outgoing.message,
            admission,
            &pending,
            SourceChanges::default(),
        );
        Ok(())
    }

    fn begin_import(&mut self, cx: &mut Context<'_>, client_id: Bytes) -> Result<QueueId, Refusal> {
        if let Some(id) = self.session_id(&client_id) {
            // Only an incomplete session may be replaced.
            self.incomplete_session(id).map_err(|_| Refusal::Exists)?;
            self.end_session(cx, id, WillAction::Discard);
        }
        if self.settings.sessions.expiry_max == 0 {
            return Err(Refusal::Limit);
        }
        require_disk_space(cx.log.may_grow(client_id.len() as u64))?;
        let id = QueueId(self.next_queue);
        let state = SessionState {
            expiry: INCOMPLETE_EXPIRY_SECONDS,
            left_at: Some(cx.now),
            ..SessionState::default()
        };
        let opened = SessionChange::Opened {
            client_id,
            user: placeholder_owner(),
            durable: true,
        };
        self.record_changes(cx, id, [opened, SessionChange::State(state)]);
        self.queues.reset_queue_timer(id);
        Ok(id)
    }

    fn import_message(
        &mut self,
        cx: &mut Context<'_>,
        id: QueueId,
        publish: &TopicPublish<'_>,
        stage: DeliveryStage,
    ) -> Result<(), Refusal> {
        let slot = self.incomplete_session(id)?.slot;
        let is_connected = false;
        if rules::drops_while_offline(publish.qos, is_connected, self.settings.sessions.queue_qos0)
        {
            return Err(Refusal::Qos0);
        }
        let queue = self.queues.by_id.get_by_slot(slot, id);
        if queue.is_some_and(|queue| {
            rules::exceeds_limit(queue, rules::PendingTotals::NONE, publish.total_bytes())
        }) {
            return Err(Refusal::Limit);
        }

        let target = SessionTarget {
            session: id,
            slot,
            options: Options::RETAIN_AS_PUBLISHED.with_qos(publish.qos),
        };
        let outgoing = self.imported_publish(publish, vec![target]);
        let pending = PendingEntries::default();
        let mut admission = AdmissionResult::default();
        self.admission_checker()
            .admit_to_sessions(cx, &outgoing, &pending, &mut admission);
        require_disk_space(!admission.is_disk_full)?;
        let sequence = admission.entries.first().ok_or(Refusal::Limit)?.sequence;
        self.enqueue_message(
            cx,
            outgoing.message,
            admission,
            &pending,
            SourceChanges::default(),
        );
        if stage != DeliveryStage::Queued && publish.qos > 0 {
            self.mark_as_sent(cx, id, slot, sequence, publish.packet_id);
        }

        if stage == DeliveryStage::Released && publish.qos == 2 {
            self.record_changes(cx, id, [SessionChange::DeliveryReceived { sequence }]);
        }
        Ok(())
    }

    /// Marks an imported entry as already sent, as recovery does for an entry that was in flight.
    /// The entry is then sent again as a duplicate, with the same packet identifier (MQTT-4.4.0-1).
    fn mark_as_sent(
        &mut self,
        cx: &mut Context<'_>,
        id: QueueId,
        slot: SlotIndex,
        sequence: Sequence,
        packet_id: u16,
    ) {
        let Some(session) = self.queues.session(QueueRef { id, slot }) else {
            return;
        };
        // A packet identifier is derived from the entry's sequence. Find the offset that gives this
        // entry the identifier that the client knows.
        let default_packet_id = (sequence.0 >> SESSION_FLAG_BITS) % PACKET_ID_COUNT;
        let difference =
            (u64::from(packet_id) + PACKET_ID_COUNT - default_packet_id) % PACKET_ID_COUNT;
        let offset = u16::try_from(difference).unwrap_or(0);
        let offsets = session.in_flight.packet_id_offsets();
        let current_offset = offsets.last().map_or(0, |last| last.by);
        if offset != current_offset && offsets.len() < PACKET_ID_OFFSETS_MAX {
            let mut shifts = offsets.to_vec();
            shifts.push(Shift {
                from: sequence,
                by: offset,
            });
            self.record_changes(cx, id, [SessionChange::Renumbered { shifts }]);
        }

        let below = Sequence(sequence.0 + 1);
        let write_to_journal = true;
        self.journal_and_apply(cx, Fact::Delivering { queue: id, below }, write_to_journal);
        if let Some(queue) = self.queues.by_id.get_by_slot_mut(slot, id) {
            queue.watermarks.record_delivery(sequence);
            // Every entry before `below` counts as delivered. The zeros select no further entries
            // by their flags.
            queue.index.set_delivered_before_crash(vec![below.0], 0, 0);
        }
    }

    fn import_subscription(
        &mut self,
        cx: &mut Context<'_>,
        id: QueueId,
        mut subscription: Subscription,
    ) -> Result<(), Refusal> {
        let session = self.queues.session(self.incomplete_session(id)?);
        let subscriptions_max = self.settings.sessions.subscriptions_max;
        if session.is_some_and(|session| session.subscriptions.len() >= subscriptions_max) {
            return Err(Refusal::Limit);
        }
        require_disk_space(cx.log.may_grow(subscription.filter.len() as u64))?;
        subscription.options = Options(subscription.options).without_reserved_bits().0;
        self.record_changes(cx, id, [SessionChange::Subscribed(subscription)]);
        Ok(())
    }

    fn finish_import(
        &mut self,
        cx: &mut Context<'_>,
        id: QueueId,
        final_state: FinalSessionState,
    ) -> Result<(), Refusal> {
        let client_id = self
            .queues
            .session(self.incomplete_session(id)?)
            .ok_or(Refusal::Replaced)?
            .client_id
            .clone();
        require_disk_space(cx.log.has_room(client_id.len() as u64))?;
        let expiry = final_state.expiry.min(self.settings.sessions.expiry_max);
        // The disconnect time is set back, so that the session keeps only its remaining lifetime.
        let elapsed_ms = match final_state.remaining_ms {
            Some(remaining_ms) if expiry != NEVER_EXPIRES => {
                (u64::from(expiry) * 1000).saturating_sub(remaining_ms)
            }
            Some(_) | None => 0,
        };
        let state = SessionState {
            expiry,
            left_at: Some(cx.now.saturating_sub(elapsed_ms)),
            will: None,
            exchange: final_state.exchange,
        };
        let opened = SessionChange::Opened {
            client_id,
            user: final_state.user,
            durable: true,
        };
        let received = final_state
            .awaiting_pubrel
            .into_iter()
            .map(|packet_id| SessionChange::PacketReceived { packet_id });
        let changes = [opened, SessionChange::State(state)];
        self.record_changes(cx, id, changes.into_iter().chain(received));
        self.queues.reset_queue_timer(id);
        Ok(())
    }

    /// Finds a session whose import has begun and not finished.
    fn incomplete_session(&self, id: QueueId) -> Result<QueueRef, Refusal> {
        let session_ref = self.queues.by_id.ref_of(id).ok_or(Refusal::Replaced)?;
        match self.queues.session(session_ref) {
            Some(session) if session.user == placeholder_owner() => Ok(session_ref),
            Some(_) | None => Err(Refusal::Replaced),
        }
    }

    fn imported_publish(
        &self,
        publish: &TopicPublish<'_>,
        sessions: Vec<SessionTarget>,
    ) -> RoutedPublish {
        let message = Arc::new(publish.message(self.settings.chunk_bytes));
        RoutedPublish::from_mqtt_publish(message, publish, sessions, &TopicRoute::default())
    }

    /// Writes the changes as one journal record, and applies them.
    fn record_changes(
        &mut self,
        cx: &mut Context<'_>,
        session: QueueId,
        changes: impl IntoIterator<Item = SessionChange>,
    ) {
        let facts = changes
            .into_iter()
            .map(|change| Fact::Session { session, change });
        let write_to_journal = true;
        self.journal_and_apply(cx, Fact::Group(facts.collect()), write_to_journal);
    }
}

/// Returns the user who owns incomplete sessions. It is a certificate user with an empty name,
/// which no client can log in as.
fn placeholder_owner() -> Name {
    SessionOwner::Certificate(Name::empty()).encode()
}

fn require_disk_space(has_room: bool) -> Result<(), Refusal> {
    if has_room {
        Ok(())
    } else {
        Err(Refusal::DiskFull)
    }
}
