//! Remembers where recent messages are stored, because each queue of a fan-out pages them out separately.

use std::sync::Arc;

use menzil_model::{Map, Message};

use super::StoredMessage;

/// Between this many and twice as many shared messages are remembered.
const GENERATION_LENGTH_MAX: usize = 3500;

/// The keys are the messages' addresses in memory, which their weak references keep from being reused.
#[derive(Debug, Default)]
pub(super) struct RecentMessages {
    last: Option<StoredMessage>,
    newer: Map<usize, StoredMessage>,
    older: Map<usize, StoredMessage>,
}

impl RecentMessages {
    pub(super) fn get_mut(&mut self, message: &Arc<Message>) -> Option<&mut StoredMessage> {
        if Arc::weak_count(message) == 0 {
            return None;
        }
        let key = Arc::as_ptr(message).addr();
        self.last
            .as_mut()
            .filter(|last| last.message.as_ptr().addr() == key)
            .or_else(|| self.newer.get_mut(&key))
            .or_else(|| self.older.get_mut(&key))
    }

    pub(super) fn insert(&mut self, stored: StoredMessage) {
        // One reference usually belongs to the pending write.
        if let Some(previous) = self.last.replace(stored)
            && previous.message.strong_count() > 1
        {
            if self.newer.len() >= GENERATION_LENGTH_MAX {
                std::mem::swap(&mut self.newer, &mut self.older);
                self.newer.clear();
            }
            self.newer
                .insert(previous.message.as_ptr().addr(), previous);
        }
    }
}
