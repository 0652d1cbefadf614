//! A copy-on-write map of catalog entries of one kind, keyed by `N` names, that tracks its changes.

use std::collections::BTreeSet;

use menzil_model::{Fact, Name};
use rpds::RedBlackTreeMapSync;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// A map of catalog entries. Clones share their entries, so a change costs little however many
/// there are.
#[derive(Clone)]
pub struct Section<const N: usize, T> {
    entries: RedBlackTreeMapSync<[Name; N], T>,
    changed_keys: BTreeSet<[Name; N]>,
    has_replaced_or_removed: bool,
}

impl<const N: usize, T> Default for Section<N, T> {
    fn default() -> Self {
        Self {
            entries: RedBlackTreeMapSync::new_sync(),
            changed_keys: BTreeSet::new(),
            has_replaced_or_removed: false,
        }
    }
}

impl<const N: usize, T: PartialEq> Section<N, T> {
    pub fn get(&self, key: [impl AsRef<[u8]>; N]) -> Option<&T> {
        self.entries.get(&to_key(key)?)
    }

    /// Iterates over the entries in key order.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (&[Name; N], &T)> {
        self.entries.iter()
    }

    /// The entries whose keys start with the name `first`.
    pub fn iter_prefix<'a>(
        &'a self,
        first: &'a [u8],
    ) -> impl Iterator<Item = (&'a [Name; N], &'a T)> {
        // The smallest key that starts with `first` has empty names in its other positions.
        let start: [Name; N] =
            std::array::from_fn(|index| Name::truncated_from(if index == 0 { first } else { &[] }));
        self.entries
            .range(start..)
            .take_while(move |(key, _)| key.first().map(Name::as_bytes) == Some(first))
    }

    /// Whether neither has changed since one was cloned from the other.
    pub(crate) fn is_same_version(&self, other: &Self) -> bool {
        self.entries.ptr_eq(&other.entries)
    }

    /// The keys that start with `first` and were set or removed since `earlier`.
    pub fn changed_since<'a>(&'a self, earlier: &'a Self, first: &'a [u8]) -> Vec<&'a [Name; N]> {
        if self.is_same_version(earlier) {
            return Vec::new();
        }
        changed_keys(self.iter_prefix(first), earlier.iter_prefix(first))
    }

    /// All keys that were set or removed since `earlier`.
    pub fn all_changed_since<'a>(&'a self, earlier: &'a Self) -> Vec<&'a [Name; N]> {
        if self.is_same_version(earlier) {
            return Vec::new();
        }
        changed_keys(self.iter(), earlier.iter())
    }

    /// Sets an entry. Returns true if the key is new.
    pub fn set(&mut self, key: [Name; N], value: T) -> bool {
        let old = self.entries.get(&key);
        if old == Some(&value) {
            return false;
        }
        let is_new = old.is_none();
        self.changed_keys.insert(key.clone());
        self.entries.insert_mut(key, value);
        self.has_replaced_or_removed |= !is_new;
        is_new
    }

    /// Removes an entry. Returns false if it did not exist.
    pub fn remove(&mut self, key: [impl AsRef<[u8]>; N]) -> bool {
        let Some(key) = to_key(key).filter(|key| self.entries.contains_key(key)) else {
            return false;
        };
        self.entries.remove_mut(&key);
        self.changed_keys.insert(key);
        self.has_replaced_or_removed = true;
        true
    }

    /// Removes the entries whose keys match. Returns false if none did.
    pub fn remove_where(&mut self, matches: impl Fn(&[Name; N]) -> bool) -> bool {
        let keys: Vec<_> = self
            .entries
            .keys()
            .filter(|key| matches(key))
            .cloned()
            .collect();
        let has_matches = !keys.is_empty();
        for key in keys {
            self.remove(key);
        }
        has_matches
    }

    /// Removes the entries whose keys start with the name `first`.
    pub(crate) fn remove_prefix(&mut self, first: &[u8]) {
        let keys: Vec<_> = self
            .iter_prefix(first)
            .map(|(key, _)| key.clone())
            .collect();
        for key in keys {
            self.remove(key);
        }
    }

    /// The new entry, if adding it is the only change.
    pub(crate) fn single_addition(&self) -> Option<(&[Name; N], &T)> {
        let (key, value) = self.changes().next()?;
        let is_single_addition = self.changed_keys.len() == 1 && !self.has_replaced_or_removed;
        is_single_addition.then_some((key, value?))
    }

    /// The changed keys with their new values; `None` for a removed entry.
    pub(crate) fn changes(&self) -> impl Iterator<Item = (&[Name; N], Option<&T>)> {
        self.changed_keys
            .iter()
            .map(|key| (key, self.entries.get(key)))
    }
}

impl<T: PartialEq> Section<3, T> {
    /// The entries whose keys start with these two names.
    pub fn iter_pair<'a>(
        &'a self,
        first: &'a [u8],
        second: &'a [u8],
    ) -> impl Iterator<Item = (&'a [Name; 3], &'a T)> {
        let start = [first, second, &[]].map(Name::truncated_from);
        self.entries
            .range(start..)
            .take_while(move |([one, two, _], _)| {
                one.as_bytes() == first && two.as_bytes() == second
            })
    }
}

/// Compares two versions of the same entries, which are both in key order.
fn changed_keys<'a, K: Ord, T: 'a>(
    new: impl Iterator<Item = (&'a K, &'a T)>,
    old: impl Iterator<Item = (&'a K, &'a T)>,
) -> Vec<&'a K> {
    let mut keys = Vec::new();
    let mut old = old.peekable();
    for (key, value) in new {
        // The two maps share an unchanged entry, so its address is the same.
        let is_unchanged = |old_value: &T| std::ptr::eq(old_value, value);
        // Old keys that sort before the current key were removed.
        while let Some((removed, _)) =
            old.next_if(|(old_key, old_value)| !is_unchanged(old_value) && *old_key < key)
        {
            keys.push(removed);
        }
        let unchanged = old.next_if(|(_, old_value)| is_unchanged(old_value));
        if unchanged.is_none() {
            // Skip the entry that this one has replaced, if there is one.
            old.next_if(|(old_key, _)| *old_key == key);
            keys.push(key);
        }
    }
    keys.extend(old.map(|(key, _)| key));
    keys
}

/// Converts names to a key. `None` if a name is too long, so that no entry can have it.
fn to_key<const N: usize>(names: [impl AsRef<[u8]>; N]) -> Option<[Name; N]> {
    let fits = names
        .iter()
        .all(|name| name.as_ref().len() <= Name::BYTES_MAX);
    fits.then(|| names.map(|name| Name::truncated_from(name.as_ref())))
}

/// The journal's view of a section, independent of its entry type.
pub(crate) trait StoredSection {
    /// Sets an entry from its JSON encoding, or removes it if `value` is `None`.
    fn apply(&mut self, key: &[Name], value: Option<&[u8]>) -> Result<(), String>;

    /// Counts every entry as changed.
    fn mark_all_changed(&mut self);

    fn clear_changes(&mut self);
    fn change_count(&self) -> usize;

    fn take_changes(&mut self, section: &Name) -> Vec<Fact>;
}

impl<const N: usize, T: PartialEq + Serialize + DeserializeOwned> StoredSection for Section<N, T> {
    fn apply(&mut self, key: &[Name], value: Option<&[u8]>) -> Result<(), String> {
        let key = <&[Name; N]>::try_from(key).map_err(|_| "a catalog key has the wrong length")?;
        self.changed_keys.insert(key.clone());
        let value = value
            .map(serde_json::from_slice)
            .transpose()
            .map_err(|error| format!("cannot decode catalog entry {key:?}: {error}"))?;
        self.has_replaced_or_removed |= self.entries.contains_key(key);
        match value {
            Some(value) => self.entries.insert_mut(key.clone(), value),
            None => {
                self.entries.remove_mut(key);
            }
        }
        Ok(())
    }

    fn mark_all_changed(&mut self) {
        self.changed_keys.extend(self.entries.keys().cloned());
    }

    fn clear_changes(&mut self) {
        self.changed_keys.clear();
        self.has_replaced_or_removed = false;
    }

    fn change_count(&self) -> usize {
        self.changed_keys.len()
    }

    fn take_changes(&mut self, section: &Name) -> Vec<Fact> {
        let facts = self
            .changes()
            .map(|(key, value)| Fact::Catalogued {
                section: section.clone(),
                key: key.to_vec(),
                // Entries hold only strings, numbers and string-keyed maps, so serialization cannot
                // fail.
                value: value.map(|value| serde_json::to_vec(value).unwrap_or_default().into()),
            })
            .collect();
        self.clear_changes();
        facts
    }
}
