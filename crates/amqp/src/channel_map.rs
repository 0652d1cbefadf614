//! A map keyed by channel number.
//!
//! Clients number channels from 1, so channel `n` is usually at index `n - 1` and needs no search.

use menzil_model::ChannelId;

/// A map from channel number to `T`, stored as a sorted vector.
#[derive(Debug)]
pub(crate) struct ChannelMap<T> {
    /// Sorted by channel number.
    items: Vec<(ChannelId, T)>,
}

impl<T> Default for ChannelMap<T> {
    fn default() -> Self {
        Self { items: Vec::new() }
    }
}

impl<T> ChannelMap<T> {
    /// Returns `Ok` with the channel's index, or `Err` with the index at which to insert it.
    #[inline]
    fn find(&self, channel: ChannelId) -> Result<usize, usize> {
        let likely = usize::from(channel.number()) - 1;
        match self.items.get(likely) {
            Some((found, _)) if *found == channel => Ok(likely),
            _ => self
                .items
                .binary_search_by_key(&channel, |(other, _)| *other),
        }
    }

    #[inline]
    pub(crate) fn get(&self, channel: ChannelId) -> Option<&T> {
        self.items
            .get(self.find(channel).ok()?)
            .map(|(_, item)| item)
    }

    #[inline]
    pub(crate) fn get_mut(&mut self, channel: ChannelId) -> Option<&mut T> {
        let index = self.find(channel).ok()?;
        self.items.get_mut(index).map(|(_, item)| item)
    }

    /// Inserts an item and returns the item that it replaces.
    pub(crate) fn insert(&mut self, channel: ChannelId, item: T) -> Option<T> {
        match self.find(channel) {
            Ok(index) => {
                let (_, existing) = self.items.get_mut(index)?;
                Some(std::mem::replace(existing, item))
            }
            Err(index) => {
                self.items.insert(index, (channel, item));
                None
            }
        }
    }

    pub(crate) fn remove(&mut self, channel: ChannelId) -> Option<T> {
        let index = self.find(channel).ok()?;
        let (_, item) = self.items.remove(index);
        Some(item)
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &T> {
        self.items.iter().map(|(_, item)| item)
    }

    pub(crate) fn values_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.items.iter_mut().map(|(_, item)| item)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (ChannelId, &T)> {
        self.items.iter().map(|(channel, item)| (*channel, item))
    }

    /// Removes and returns all items.
    pub(crate) fn drain(&mut self) -> impl Iterator<Item = T> {
        std::mem::take(&mut self.items)
            .into_iter()
            .map(|(_, item)| item)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    pub(crate) fn clear(&mut self) {
        self.items = Vec::new();
    }
}

impl<T: Default> ChannelMap<T> {
    /// Returns the channel's item, inserting a default if there is none. Never returns `None`.
    #[inline]
    pub(crate) fn get_or_insert_default(&mut self, channel: ChannelId) -> Option<&mut T> {
        let likely = usize::from(channel.number()) - 1;
        if self
            .items
            .get(likely)
            .is_some_and(|(found, _)| *found == channel)
        {
            return self.items.get_mut(likely).map(|(_, item)| item);
        }
        self.search_or_insert_default(channel)
    }

    #[inline(never)]
    fn search_or_insert_default(&mut self, channel: ChannelId) -> Option<&mut T> {
        let index = match self.find(channel) {
            Ok(index) => index,
            Err(index) => {
                self.items.insert(index, (channel, T::default()));
                index
            }
        };
        self.items.get_mut(index).map(|(_, item)| item)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn behaves_as_a_sorted_map(steps in prop::collection::vec((0..3_u8, 1..9_u16, 0..99), 0..60)) {
            let mut items = ChannelMap::default();
            let mut map = BTreeMap::new();
            for (step, number, item) in steps {
                let channel = ChannelId::new(number).unwrap();
                if step == 0 {
                    prop_assert_eq!(items.remove(channel), map.remove(&channel));
                } else {
                    prop_assert_eq!(items.insert(channel, item), map.insert(channel, item));
                }
                prop_assert_eq!(items.get(channel), map.get(&channel));
                prop_assert_eq!(items.get_mut(channel), map.get_mut(&channel));
                prop_assert!(items.iter().eq(map.iter().map(|(channel, item)| (*channel, item))));
                prop_assert_eq!(items.is_empty(), map.is_empty());
            }
        }
    }
}
