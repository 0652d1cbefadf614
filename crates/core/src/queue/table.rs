//! The queues of a shard, by ID and by slot. Idle MQTT sessions are stored as [`DormantSession`]s.
//!
//! A *resident* queue is a complete [`Queue`]; a *dormant* session is the compact form from which
//! one can be rebuilt. Lookups hide the difference. An immutable lookup of a dormant session
//! returns a rebuilt copy, which is kept until the next `make_dormant_if_idle`. A mutable lookup
//! makes the session resident. Only the methods for periodic scans leave dormant sessions out.
//!
//! Only a limited number of offline sessions stay resident after a mutable lookup, so any such
//! lookup may make another offline session dormant. Nothing limits the copies. Code that reads many
//! sessions must therefore use [`QueueTable::get_or_copy`] or [`QueueTable::get_stored`].
//!
//! Invariant: a slot in use has either a resident queue or a dormant session.

use std::collections::VecDeque;
use std::ops::Deref;
use std::sync::{Arc, OnceLock};

use menzil_model::QueueId;

use super::{DormantSession, Queue, Settings};
use crate::memory::{IndexMemoryBudget, SlotIndex, SlotMap};

/// The number of offline sessions that stay resident after they were created or rebuilt.
const RECENT_OFFLINE_MAX: usize = 512;

/// A [`SlotMap`] of queues in which idle sessions take little memory.
#[derive(Debug)]
pub(crate) struct QueueTable {
    resident: SlotMap<QueueId, Queue>,
    /// The dormant sessions by slot; the list may be shorter than the table. A box is kept, empty,
    /// while its session is resident. A message to all sessions makes them all resident. If they
    /// then needed new boxes to become dormant again, those boxes would be allocated between the
    /// queues and fragment the heap.
    dormant: Vec<Option<Box<Option<DormantSlot>>>>,
    page_entries: usize,
    page_budget: Arc<IndexMemoryBudget>,
    /// The dormant session that [`QueueTable::next_slot_to_copy`] returned last.
    last_copy: Option<Box<Queue>>,
    /// The slots of the sessions that were most recently created or rebuilt while offline.
    recent_offline: VecDeque<SlotIndex>,
    /// The memory of the messages that sessions evicted when they became dormant, and that the
    /// shard's total still includes.
    evicted_bytes: u64,
    spare_boxes: SpareBoxes,
    /// The number of times that a queue which clients can see was inserted or removed.
    names_revision: u64,
}

/// The allocations of queues that have become dormant. A queue is aligned to a cache line, and glibc
/// cannot reuse a freed block for an aligned one of the same size. Without these boxes, rebuilding
/// many sessions in turn would therefore grow the heap by a queue for each.
#[derive(Debug, Default)]
struct SpareBoxes([Option<Box<Queue>>; 8]);

impl SpareBoxes {
    fn allocate(&mut self, queue: Queue) -> Box<Queue> {
        let Some(mut spare) = self.0.iter_mut().find_map(Option::take) else {
            return Box::new(queue);
        };
        *spare = queue;
        spare
    }

    fn recycle(&mut self, queue: Box<Queue>) {
        if let Some(free) = self.0.iter_mut().find(|spare| spare.is_none()) {
            *free = Some(queue);
        }
    }
}

/// A queue, or an offline session that is dormant.
pub(crate) enum StoredQueue<'a> {
    Queue(&'a Queue),
    Offline(&'a DormantSession),
}

/// A queue in the table, or a temporary copy of a dormant session's queue.
pub(crate) enum QueueOrCopy<'a> {
    Queue(&'a Queue),
    Copy(Box<Queue>),
}

impl Deref for QueueOrCopy<'_> {
    type Target = Queue;

    #[inline]
    fn deref(&self) -> &Queue {
        match self {
            Self::Queue(queue) => queue,
            Self::Copy(queue) => queue,
        }
    }
}

#[derive(Debug)]
struct DormantSlot {
    session: DormantSession,
    /// The rebuilt queue to which shared references point. It is built on first use.
    copy: OnceLock<Box<Queue>>,
}

#[expect(
    clippy::trivially_copy_pass_by_ref,
    reason = "lookups take their key as other maps do"
)]
impl QueueTable {
    /// Creates an empty table. The arguments are those with which sessions are created.
    pub(crate) fn new(page_entries: usize, page_budget: Arc<IndexMemoryBudget>) -> Self {
        Self {
            resident: SlotMap::default(),
            dormant: Vec::new(),
            page_entries,
            page_budget,
            last_copy: None,
            recent_offline: VecDeque::new(),
            evicted_bytes: 0,
            spare_boxes: SpareBoxes::default(),
            names_revision: 0,
        }
    }

    /// Makes the queue in this slot dormant if it is an idle session.
    pub(crate) fn make_dormant_if_idle(&mut self, index: SlotIndex) {
        let position = index.position();
        if let Some(Some(slot)) = self
            .dormant
            .get_mut(position)
            .and_then(Option::as_deref_mut)
        {
            // The session is already dormant, so only its copy is freed.
            slot.copy.take();
            return;
        }

        let Some(mut queue) = self.resident.take_item(index) else {
            return;
        };
        let session = if queue.is_idle_session() {
            self.evicted_bytes += queue.memory.take_bytes();
            DormantSession::take_from(&mut queue)
        } else {
            None
        };
        let Some(session) = session else {
            return self
                .resident
                .restore_item(index, queue.definition.id, queue);
        };
        self.spare_boxes.recycle(queue);

        if self.dormant.len() <= position {
            self.dormant.resize_with(position + 1, || None);
        }
        if let Some(slot) = self.dormant.get_mut(position) {
            let copy = OnceLock::new();
            **slot.get_or_insert_default() = Some(DormantSlot { session, copy });
        }
    }

    /// Records that an offline session has become resident, and compacts the least recent one.
    fn record_resident_offline(&mut self, index: SlotIndex) {
        self.recent_offline.push_back(index);
        if self.recent_offline.len() > RECENT_OFFLINE_MAX
            && let Some(oldest) = self.recent_offline.pop_front()
            && oldest != index
            && self
                .values_in_slots(oldest.position(), 1)
                .is_some_and(|mut queues| queues.any(|queue| !queue.has_consumer_or_mqtt_client()))
        {
            self.make_dormant_if_idle(oldest);
        }
    }

    pub(crate) fn evicted_bytes(&self) -> u64 {
        self.evicted_bytes
    }

    /// Returns the message memory that sessions have freed by becoming dormant since the last call.
    pub(crate) fn take_evicted_bytes(&mut self) -> u64 {
        std::mem::take(&mut self.evicted_bytes)
    }

    /// Like [`QueueTable::get_by_slot`], but does not rebuild an offline session.
    #[inline]
    pub(crate) fn get_stored(&self, index: SlotIndex, id: QueueId) -> Option<StoredQueue<'_>> {
        if let Some(queue) = self.resident.get_by_slot(index, id) {
            return Some(StoredQueue::Queue(queue));
        }
        match self.offline_dormant(index, id) {
            Some(session) => Some(StoredQueue::Offline(session)),
            None => self.copy_of_dormant(index, id).map(StoredQueue::Queue),
        }
    }

    /// Returns the session in this slot if it has this ID, and is dormant and offline.
    #[inline]
    pub(crate) fn offline_dormant(&self, index: SlotIndex, id: QueueId) -> Option<&DormantSession> {
        let slot = self.dormant.get(index.position())?.as_deref()?.as_ref()?;
        (slot.session.id == id && !slot.session.is_connected()).then_some(&slot.session)
    }

    /// Like [`QueueTable::offline_dormant`], but returns a mutable reference.
    #[inline]
    pub(crate) fn offline_dormant_mut(
        &mut self,
        index: SlotIndex,
        id: QueueId,
    ) -> Option<&mut DormantSession> {
        self.offline_dormant(index, id)?;
        self.resident.record_change(index);
        let slot = self
            .dormant
            .get_mut(index.position())?
            .as_deref_mut()?
            .as_mut()?;
        slot.copy.take();
        Some(&mut slot.session)
    }

    /// Like [`QueueTable::get`], but keeps no copy of an offline session.
    #[inline]
    pub(crate) fn get_or_copy(&self, id: &QueueId) -> Option<QueueOrCopy<'_>> {
        Some(match self.get_stored(self.slot_of(id)?, *id)? {
            StoredQueue::Queue(queue) => QueueOrCopy::Queue(queue),
            StoredQueue::Offline(session) => self.temporary_copy_of(session),
        })
    }

    /// Reads a queue as [`QueueTable::get_or_copy`] does.
    pub(crate) fn inspect<T>(&self, id: QueueId, read: impl FnOnce(&Queue) -> T) -> Option<T> {
        self.get_or_copy(&id).map(|queue| read(&queue))
    }

    #[cold]
    fn temporary_copy_of(&self, session: &DormantSession) -> QueueOrCopy<'_> {
        QueueOrCopy::Copy(Box::new(self.copy_dormant_queue(session)))
    }

    /// Iterates over the resident queues, and over temporary copies of the selected dormant sessions.
    pub(crate) fn iter_with_copies(
        &self,
        is_selected: impl Fn(&DormantSession) -> bool,
    ) -> impl Iterator<Item = QueueOrCopy<'_>> {
        let dormant = self
            .dormant_in_slots(0, usize::MAX)
            .filter(move |session| is_selected(session))
            .map(|session| self.temporary_copy_of(session));
        self.resident
            .values()
            .map(QueueOrCopy::Queue)
            .chain(dormant)
    }

    /// Gives all MQTT sessions new settings, and leaves the dormant ones dormant.
    pub(crate) fn set_session_settings(&mut self, settings: &Arc<Settings>) {
        for slot in self.dormant.iter_mut().flatten().flat_map(AsMut::as_mut) {
            slot.copy.take();
            slot.session.settings = Arc::clone(settings);
        }
        for id in self.non_dormant_ids() {
            if let Some(queue) = self.get_mut(&id)
                && queue.role.session().is_some()
            {
                queue.settings = Arc::clone(settings);
            }
        }
    }

    /// Returns the IDs of all queues except dormant sessions.
    pub(crate) fn non_dormant_ids(&self) -> Vec<QueueId> {
        self.resident.keys().copied().collect()
    }

    /// Returns the number of queues that are resident, or of which a copy is kept.
    pub(crate) fn expanded_count(&self) -> usize {
        let copies = self
            .dormant
            .iter()
            .filter_map(|dormant_box| dormant_box.as_deref()?.as_ref()?.copy.get());
        self.resident.values().count() + copies.count()
    }

    /// Checks each dormant session against the queue that lookups return for it; for tests.
    pub(crate) fn check_invariants(&self) {
        for slot in self
            .dormant
            .iter()
            .filter_map(|dormant_box| dormant_box.as_deref()?.as_ref())
        {
            slot.session.check_invariants(self.cached_copy_of(slot));
        }
    }

    /// Returns the queue in this slot if it has this ID.
    #[inline]
    pub(crate) fn get_by_slot(&self, index: SlotIndex, id: QueueId) -> Option<&Queue> {
        match self.resident.get_by_slot(index, id) {
            None => self.copy_of_dormant(index, id),
            found => found,
        }
    }

    /// Like [`QueueTable::get_by_slot`], but returns a mutable reference.
    #[inline]
    pub(crate) fn get_by_slot_mut(&mut self, index: SlotIndex, id: QueueId) -> Option<&mut Queue> {
        if self.resident.get_by_slot(index, id).is_none() {
            return self.make_resident(index, id);
        }
        self.resident.get_by_slot_mut(index, id)
    }

    #[cold]
    #[inline(never)]
    fn copy_of_dormant(&self, index: SlotIndex, id: QueueId) -> Option<&Queue> {
        let slot = self.dormant.get(index.position())?.as_deref()?.as_ref()?;
        (slot.session.id == id).then(|| self.cached_copy_of(slot))
    }

    fn cached_copy_of<'a>(&self, slot: &'a DormantSlot) -> &'a Queue {
        slot.copy
            .get_or_init(|| Box::new(self.copy_dormant_queue(&slot.session)))
    }

    /// Makes a dormant session resident. Returns `None` if the slot has no such session.
    #[cold]
    #[inline(never)]
    fn make_resident(&mut self, index: SlotIndex, id: QueueId) -> Option<&mut Queue> {
        let dormant_box = self.dormant.get_mut(index.position())?.as_deref_mut()?;
        let DormantSlot { session, copy } = dormant_box.take_if(|slot| slot.session.id == id)?;
        let mut queue = copy.into_inner().unwrap_or_else(|| {
            let queue = self.copy_dormant_queue(&session);
            self.spare_boxes.allocate(queue)
        });
        if !session.is_connected() {
            self.record_resident_offline(index);
        }
        if let Some(resident) = queue.role.session_mut() {
            // Keep the original list rather than its copy, to avoid fragmenting the heap.
            resident.subscriptions = session.subscriptions;
        }
        self.resident.restore_item(index, id, queue);
        self.resident.get_by_slot_mut(index, id)
    }

    /// Returns a copy of a dormant session's queue that the table does not keep.
    pub(crate) fn copy_dormant_queue(&self, session: &DormantSession) -> Queue {
        session.to_queue(self.page_entries, Arc::clone(&self.page_budget))
    }

    /// Returns the session with this ID if it is dormant.
    pub(crate) fn dormant(&self, id: QueueId) -> Option<&DormantSession> {
        self.dormant_in_slots(self.slot_of(&id)?.position(), 1)
            .next()
    }

    pub(crate) fn slot_of(&self, id: &QueueId) -> Option<SlotIndex> {
        self.resident.slot_of(id)
    }

    pub(crate) fn get(&self, id: &QueueId) -> Option<&Queue> {
        self.get_by_slot(self.slot_of(id)?, *id)
    }

    /// Returns the queue in this slot if it has this ID, unless it is a dormant session.
    pub(crate) fn get_non_dormant(&self, index: SlotIndex, id: QueueId) -> Option<&Queue> {
        self.resident.get_by_slot(index, id)
    }

    /// Returns the IDs of the selected queues in order. It keeps no copy of a dormant session.
    pub(crate) fn select_ids(&self, is_selected: impl Fn(&Queue) -> bool) -> Vec<QueueId> {
        let resident = self
            .resident
            .iter()
            .filter(|(_, queue)| is_selected(queue))
            .map(|(id, _)| *id);
        let dormant = self
            .dormant_in_slots(0, usize::MAX)
            .filter(|session| is_selected(&self.copy_dormant_queue(session)))
            .map(|session| session.id);
        let mut ids: Vec<_> = resident.chain(dormant).collect();
        ids.sort_unstable();
        ids
    }

    /// Returns the queue with this ID, and its slot.
    pub(crate) fn get_with_slot(&self, id: &QueueId) -> Option<(usize, &Queue)> {
        let index = self.slot_of(id)?;
        Some((index.position(), self.get_by_slot(index, *id)?))
    }

    pub(crate) fn get_mut(&mut self, id: &QueueId) -> Option<&mut Queue> {
        self.get_by_slot_mut(self.slot_of(id)?, *id)
    }

    pub(crate) fn contains_key(&self, id: &QueueId) -> bool {
        self.resident.contains_key(id)
    }

    /// Inserts a queue, replacing any with the same ID.
    pub(crate) fn insert(&mut self, id: QueueId, queue: Queue) -> SlotIndex {
        // A dormant session must be resident before it can be replaced.
        self.get_mut(&id);
        self.names_revision += u64::from(queue.role.is_visible_to_clients());
        let is_session = queue.role.session().is_some();
        let queue = self.spare_boxes.allocate(queue);
        let index = self.resident.insert_boxed(id, queue);
        if is_session {
            self.record_resident_offline(index);
        }
        index
    }

    pub(crate) fn remove(&mut self, id: &QueueId) -> Option<Queue> {
        // A dormant session must be resident before it can be removed.
        let is_visible = self.get_mut(id)?.role.is_visible_to_clients();
        self.names_revision += u64::from(is_visible);
        let position = self.slot_of(id)?.position();
        if let Some(dormant_box) = self.dormant.get_mut(position) {
            *dormant_box = None;
        }
        self.resident.remove(id)
    }

    pub(crate) fn len(&self) -> usize {
        // A dormant session keeps its key in `resident`, so it is counted too.
        self.resident.len()
    }

    /// Returns the number of slots, occupied or free.
    pub(crate) fn slot_count(&self) -> usize {
        self.resident.slot_count()
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &QueueId> {
        let dormant = self.dormant_in_slots(0, usize::MAX);
        self.resident
            .keys()
            .chain(dormant.map(|session| &session.id))
    }

    /// Iterates over all queues. This keeps a copy of every dormant session, so it is for the
    /// checks of invariants.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&QueueId, &Queue)> {
        let dormant = self
            .dormant
            .iter()
            .filter_map(|dormant_box| dormant_box.as_deref()?.as_ref())
            .map(|slot| (&slot.session.id, self.cached_copy_of(slot)));
        self.resident.iter().chain(dormant)
    }

    /// Like [`QueueTable::iter`], without the IDs.
    pub(crate) fn values(&self) -> impl Iterator<Item = &Queue> {
        self.iter().map(|(_, queue)| queue)
    }

    /// Iterates over all queues except dormant sessions.
    pub(crate) fn iter_non_dormant(&self) -> impl Iterator<Item = &Queue> {
        self.resident.values()
    }

    /// Iterates over the queues in `count` slots starting at `from`, except dormant sessions;
    /// `None` past the last slot.
    pub(crate) fn values_in_slots(
        &self,
        from: usize,
        count: usize,
    ) -> Option<impl Iterator<Item = &Queue>> {
        self.resident.values_in_slots(from, count)
    }

    /// Iterates over the sessions that [`QueueTable::values_in_slots`] leaves out.
    pub(crate) fn dormant_in_slots(
        &self,
        from: usize,
        count: usize,
    ) -> impl Iterator<Item = &DormantSession> {
        let slots = self.dormant.get(from..).unwrap_or_default();
        slots
            .iter()
            .take(count)
            .filter_map(|dormant_box| Some(&dormant_box.as_deref()?.as_ref()?.session))
    }

    pub(crate) fn names_revision(&self) -> u64 {
        self.names_revision
    }

    /// See [`SlotMap::revision_of_slots`].
    pub(crate) fn revision_of_slots(&self, from: usize, count: usize) -> Option<u64> {
        self.resident.revision_of_slots(from, count)
    }

    /// See [`SlotMap::track_changes`].
    pub(crate) fn track_changes(&mut self) {
        self.resident.track_changes();
    }

    pub(crate) fn stop_tracking_changes(&mut self) {
        self.last_copy = None;
        self.resident.stop_tracking_changes();
    }

    pub(crate) fn is_tracking_changes(&self) -> bool {
        self.resident.is_tracking_changes()
    }

    /// Returns the next slot of an incremental copy, with its queue unless the slot is free. A
    /// dormant session is rebuilt temporarily. See [`SlotMap::next_slot_to_copy`].
    pub(crate) fn next_slot_to_copy(&mut self) -> Option<(usize, Option<&Queue>)> {
        let (position, queue) = self.resident.next_slot_to_copy()?;
        let Some(Some(slot)) = self.dormant.get(position).and_then(Option::as_deref) else {
            return Some((position, queue));
        };
        let queue = slot
            .session
            .to_queue(self.page_entries, Arc::clone(&self.page_budget));
        Some((position, Some(self.last_copy.insert(Box::new(queue)))))
    }

    /// See [`SlotMap::slots_left_to_copy`].
    pub(crate) fn slots_left_to_copy(&self) -> usize {
        self.resident.slots_left_to_copy()
    }
}
