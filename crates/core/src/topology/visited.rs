//! A set of small integers with constant-time clearing. It never shrinks, so routing stops
//! allocating once it has seen the largest number.

/// A set of visited slots. A number is in the set if its element of `seen` equals `round`, so
/// incrementing `round` clears the set.
#[derive(Clone, Debug, Default)]
pub(crate) struct VisitedSet {
    round: u64,
    seen: Vec<u64>,
}

impl VisitedSet {
    pub(crate) fn clear(&mut self) {
        self.round += 1;
    }

    pub(crate) fn contains(&self, number: usize) -> bool {
        self.seen.get(number) == Some(&self.round)
    }

    /// Inserts a number. Returns true if it was not already present.
    #[inline]
    pub(crate) fn insert(&mut self, number: usize) -> bool {
        if number >= self.seen.len() {
            self.seen.resize(number + 1, 0);
        }
        match self.seen.get_mut(number) {
            Some(seen) if *seen != self.round => {
                *seen = self.round;
                true
            }
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_number_is_new_once_after_each_clear() {
        let mut marks = VisitedSet::default();
        for _ in 0..3 {
            marks.clear();
            assert!(marks.insert(5));
            assert!(marks.insert(0));
            assert!(!marks.insert(5));
        }
    }
}
