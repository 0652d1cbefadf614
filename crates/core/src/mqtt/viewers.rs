//! The viewers of a shard. A *viewer* is a client of the HTTP API that watches topics. It gets
//! copies of the matching messages, which wait in a buffer until it fetches them.
//!
//! Invariant: a viewer has no session, queue or subscription, so nothing can count it as a
//! recipient. Its buffer drops the oldest copy when it is full, so no publisher waits for it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use super::tree::{MQTT_SYNTAX, for_each_match};
use crate::api::mqtt::TopicRights;
use crate::api::mqtt::viewer::{
    ViewedMessage, ViewedMessages, ViewerId, ViewerOptions, copy_body_prefix,
};
use crate::topology::{Trie, TrieScratch};

/// The limit of one viewer's buffer.
pub(crate) const VIEWER_BYTES_MAX: usize = 4 << 20;

#[derive(Debug)]
pub(crate) struct Viewers {
    by_id: BTreeMap<ViewerId, Viewer>,
    by_filter: Trie<Vec<ViewerId>>,
    last_id: u64,
}

impl Default for Viewers {
    fn default() -> Self {
        Self {
            by_id: BTreeMap::new(),
            by_filter: Trie::new(MQTT_SYNTAX),
            last_id: 0,
        }
    }
}

impl Viewers {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    pub(crate) fn add(&mut self, options: ViewerOptions) -> ViewerId {
        self.last_id += 1;
        let id = ViewerId(self.last_id);
        for filter in &options.filters {
            if let Some(ids) = self.by_filter.get_or_insert_default(filter.as_bytes()) {
                ids.push(id);
            }
        }
        let viewer = Viewer {
            options,
            messages: VecDeque::new(),
            bytes: 0,
            dropped: 0,
        };
        self.by_id.insert(id, viewer);
        id
    }

    pub(crate) fn remove(&mut self, id: ViewerId) {
        let Some(viewer) = self.by_id.remove(&id) else {
            return;
        };
        for filter in viewer.options.filters.iter().map(String::as_bytes) {
            if let Some(ids) = self.by_filter.find_mut(filter) {
                ids.retain(|other| *other != id);
                if ids.is_empty() {
                    self.by_filter.remove(filter);
                }
            }
        }
    }

    /// Empties a viewer's buffer, and applies `rights` to the messages that follow.
    pub(crate) fn take_messages(
        &mut self,
        id: ViewerId,
        rights: Option<Arc<TopicRights>>,
    ) -> Option<ViewedMessages> {
        let viewer = self.by_id.get_mut(&id)?;
        viewer.options.rights = rights;
        viewer.bytes = 0;
        Some(ViewedMessages {
            messages: std::mem::take(&mut viewer.messages).into(),
            dropped: viewer.dropped,
        })
    }

    /// Whether the filter of any viewer matches the topic. The viewers' permissions are ignored,
    /// because they can change while a route caches the result.
    pub(crate) fn has_filter_for(&self, topic: &[u8]) -> bool {
        let mut is_matched = false;
        for_each_match(&self.by_filter, topic, &mut TrieScratch::default(), |_| {
            is_matched = true;
        });
        is_matched
    }

    /// Returns the viewers that see a topic, in descending order of the payload bytes that they
    /// need.
    pub(crate) fn matching_topic(&self, topic: &[u8]) -> Vec<ViewerId> {
        let mut ids = Vec::new();
        for_each_match(
            &self.by_filter,
            topic,
            &mut TrieScratch::default(),
            |matching| {
                ids.extend_from_slice(matching);
            },
        );
        ids.sort_unstable();
        ids.dedup();
        ids.retain(|id| {
            self.options(*id)
                .is_some_and(|options| options.may_read(topic))
        });
        ids.sort_by_key(|id| Reverse(self.options(*id).map(|options| options.payload_bytes_max)));
        ids
    }

    /// Adds a message to the buffers of the viewers in `ids`, which must be in the order that
    /// [`Self::matching_topic`] returns. `build_copy` builds the message, and its argument is the
    /// number of payload bytes to keep.
    pub(crate) fn buffer_message(
        &mut self,
        ids: &[ViewerId],
        build_copy: impl FnOnce(usize) -> ViewedMessage,
    ) {
        let Some(first) = ids.first().and_then(|id| self.options(*id)) else {
            return;
        };
        let mut message = build_copy(first.payload_bytes_max);
        for id in ids {
            let Some(viewer) = self.by_id.get_mut(id) else {
                continue;
            };
            // A shorter copy is made only for a viewer that needs less than half of the current
            // one. All copies together therefore take at most twice the size of the first.
            let bytes_max = viewer.options.payload_bytes_max;
            if message.payload.len() / 2 > bytes_max {
                message.payload = copy_body_prefix([&message.payload], bytes_max);
            }
            viewer.push(message.clone());
        }
    }

    /// Counts a message that these viewers will not get.
    pub(crate) fn count_dropped(&mut self, ids: &[ViewerId]) {
        for id in ids {
            if let Some(viewer) = self.by_id.get_mut(id) {
                viewer.dropped += 1;
            }
        }
    }

    pub(crate) fn options(&self, id: ViewerId) -> Option<&ViewerOptions> {
        Some(&self.by_id.get(&id)?.options)
    }
}

#[derive(Debug)]
struct Viewer {
    options: ViewerOptions,
    messages: VecDeque<ViewedMessage>,
    bytes: usize,
    /// The total number of messages that the viewer has missed.
    dropped: u64,
}

impl Viewer {
    fn push(&mut self, message: ViewedMessage) {
        self.bytes += message.memory_bytes();
        self.messages.push_back(message);
        while self.bytes > VIEWER_BYTES_MAX
            && let Some(oldest) = self.messages.pop_front()
        {
            self.bytes -= oldest.memory_bytes();
            self.dropped += 1;
        }
    }
}
