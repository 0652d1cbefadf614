//! The channels of a relayed connection, and the memory of the input that they keep for resending
//! after a leader's crash. An *opening* is one use of a channel number, from open to close.
//!
//! A client may open a channel again before its close is answered, so a number can have several
//! openings. Input belongs to the newest, and output to the oldest.

use std::collections::VecDeque;

use menzil_model::ChannelId;

use super::channel::Channel;
use crate::channel_map::ChannelMap;

/// The openings of all channel numbers. `memory_usage` is always their sum, and an opening is
/// removed as soon as it has ended.
#[derive(Debug, Default)]
pub(super) struct Channels {
    openings: ChannelMap<VecDeque<Channel>>,
    memory_usage: MemoryUsage,
}

/// Bytes of kept input.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct MemoryUsage {
    /// The memory of complete publishes and requests.
    pub(super) complete_bytes: usize,
    /// The frames of incomplete publishes.
    pub(super) incomplete_bytes: usize,
}

impl MemoryUsage {
    /// Updates the totals after one channel's usage has changed from `before` to `after`.
    #[inline]
    fn replace(&mut self, before: Self, after: Self) {
        self.complete_bytes = self.complete_bytes + after.complete_bytes - before.complete_bytes;
        self.incomplete_bytes =
            self.incomplete_bytes + after.incomplete_bytes - before.incomplete_bytes;
    }
}

impl Channels {
    pub(super) fn memory_usage(&self) -> MemoryUsage {
        self.memory_usage
    }

    /// Adds the newest opening of its number.
    pub(super) fn add(&mut self, channel: Channel) {
        if let Some(id) = ChannelId::new(channel.number)
            && let Some(openings) = self.openings.get_or_insert_default(id)
        {
            self.memory_usage
                .replace(MemoryUsage::default(), channel.memory_usage());
            if openings.is_empty() {
                // Most numbers have only one opening, so avoid the larger default allocation.
                openings.reserve_exact(1);
            }
            openings.push_back(channel);
        }
    }

    #[inline]
    pub(super) fn update_newest<R>(
        &mut self,
        number: u16,
        change: impl FnOnce(&mut Channel) -> R,
    ) -> Option<R> {
        self.update_at(number, |openings| openings.len().checked_sub(1), change)
    }

    #[inline]
    pub(super) fn update_oldest(&mut self, number: u16, change: impl FnOnce(&mut Channel)) {
        self.update_at(number, |_| Some(0), change);
    }

    /// Applies `change` to the opening with this *generation*, the serial number of its
    /// `channel.open` within the connection.
    pub(super) fn update(
        &mut self,
        number: u16,
        generation: u64,
        change: impl FnOnce(&mut Channel),
    ) {
        let find = |openings: &VecDeque<Channel>| {
            openings
                .iter()
                .position(|channel| channel.generation == generation)
        };
        self.update_at(number, find, change);
    }

    /// Applies `change` to the opening that `find` selects, updates the usage, and removes the
    /// opening if it has ended. Returns `None` if there is no such opening.
    #[inline]
    fn update_at<R>(
        &mut self,
        number: u16,
        find: impl FnOnce(&VecDeque<Channel>) -> Option<usize>,
        change: impl FnOnce(&mut Channel) -> R,
    ) -> Option<R> {
        let id = ChannelId::new(number)?;
        let openings = self.openings.get_mut(id)?;
        let index = find(openings)?;
        let channel = openings.get_mut(index)?;
        let before = channel.memory_usage();
        let result = change(channel);
        if channel.has_ended() {
            self.memory_usage.replace(before, MemoryUsage::default());
            openings.remove(index);
            if openings.is_empty() {
                self.openings.remove(id);
            }
        } else {
            self.memory_usage.replace(before, channel.memory_usage());
        }
        Some(result)
    }

    /// Applies `change` to every opening. The change must not end a channel.
    pub(super) fn update_all(&mut self, mut change: impl FnMut(&mut Channel)) {
        for channel in self.openings.values_mut().flatten() {
            let before = channel.memory_usage();
            change(channel);
            self.memory_usage.replace(before, channel.memory_usage());
        }
    }

    /// Removes and returns the openings of each number, oldest first.
    pub(super) fn take_all(&mut self) -> Vec<VecDeque<Channel>> {
        std::mem::take(self).openings.drain().collect()
    }
}
