//! Decides which queues an examination reads, so that idle ones are not visited.
//!
//! A *page* is a batch of [`Shard::view_queues`]. It is read whole if one of its queues has changed, or
//! a message in it is about to count as old. Otherwise only its *watched* queues are read, which are those
//! on which a check still depends.

use menzil_core::{QueueView, Shard};
use menzil_model::{Map, Name, QueueId, Set};

use super::QueueTracker;

#[derive(Default)]
pub(super) struct Page {
    revision: u64,
    /// The time of the virtual host from which the page must be read whole.
    due_ms: u64,
    watched: Vec<QueueId>,
    pub(super) trackers: Map<QueueId, QueueTracker>,
}

/// The queues of a page that an examination has read.
pub(crate) struct PageReading {
    pub(crate) queues: Vec<QueueView>,
    /// If false, the other queues are as they were at the last examination.
    pub(crate) is_whole: bool,
}

impl Page {
    /// Returns `None` past the last page.
    pub(super) fn read(&mut self, shard: &Shard, from: usize, now_ms: u64) -> Option<PageReading> {
        let revision = shard.queue_revision(from)?;
        let is_whole = revision != self.revision || now_ms >= self.due_ms;
        let watched = std::mem::take(&mut self.watched).into_iter();
        let queues = if is_whole {
            self.revision = revision;
            self.due_ms = u64::MAX;
            shard.view_queues(from)?
        } else {
            watched
                .filter_map(|id| shard.view_queue_by_id(id))
                .collect()
        };
        Some(PageReading { queues, is_whole })
    }

    pub(super) fn watch(&mut self, id: QueueId) {
        self.watched.push(id);
    }

    pub(super) fn read_whole_by(&mut self, due_ms: u64) {
        self.due_ms = self.due_ms.min(due_ms);
    }
}

/// The dead-letter routes of a page. One queue is watched for each, so that every route stays known.
#[derive(Default)]
pub(super) struct Routes<'a>(Set<(&'a Name, Option<&'a Name>)>);

impl<'a> Routes<'a> {
    pub(super) fn is_new(&mut self, queue: &'a QueueView) -> bool {
        queue
            .dead_letter_route()
            .is_some_and(|route| self.0.insert(route))
    }
}
