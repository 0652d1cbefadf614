//! Aligns the words of a binding key with those of a routing key, for display.
//!
//! The binding key is called the *pattern*. An alignment is a sequence of *steps*, each of which
//! consumes words from one or both keys. As for an edit distance, dynamic programming finds the
//! sequence with the fewest mismatches.

use serde::Serialize;

/// The limit on the product of the two keys' word counts. Longer keys are not aligned.
const PAIRS_MAX: usize = 1024;

/// A word of a binding key, and the part of the routing key that corresponds to it.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct AlignedWord {
    /// The word of the binding key, or null where the routing key has an extra word.
    pattern: Option<String>,
    /// The word of the routing key, or several words for `#`. It is null where a word is missing.
    key: Option<String>,
    pub(super) matches: bool,
}

/// Returns the alignment with the fewest differences, or an empty list if the keys are too long.
pub(super) fn align(pattern: &str, key: &str, is_topic: bool) -> Vec<AlignedWord> {
    let keys = Keys {
        pattern: words(pattern),
        key: words(key),
        is_topic,
    };
    if keys.pattern.len() * keys.key.len() > PAIRS_MAX {
        return Vec::new();
    }

    let steps = keys.best_steps();
    let mut aligned = Vec::new();
    let mut position = WordCounts::default();
    while let Some(Some(step)) = steps.get(keys.index(position)) {
        let (pattern_word, key_words) = keys.words_at(position, step.consumed);
        aligned.push(AlignedWord {
            pattern: pattern_word.map(str::to_owned),
            key: (!key_words.is_empty()).then(|| key_words.join(".")),
            matches: keys.matches(position, step.consumed),
        });
        position = position.plus(step.consumed);
    }
    aligned
}

/// The words of a binding key and of a routing key.
struct Keys<'a> {
    pattern: Vec<&'a str>,
    key: Vec<&'a str>,
    is_topic: bool,
}

/// A number of words in each key: a position, or the length of a step.
#[derive(Clone, Copy, Default)]
struct WordCounts {
    pattern: usize,
    key: usize,
}

/// The first step of the best alignment from some position.
#[derive(Clone, Copy)]
struct Step {
    consumed: WordCounts,
    /// The differences in this step and all later ones.
    differences: usize,
}

impl WordCounts {
    fn plus(self, other: Self) -> Self {
        Self {
            pattern: self.pattern + other.pattern,
            key: self.key + other.key,
        }
    }
}

impl Keys<'_> {
    /// Computes the best step from every position, backwards from the end, which has no step.
    fn best_steps(&self) -> Vec<Option<Step>> {
        let mut steps = vec![None; (self.pattern.len() + 1) * (self.key.len() + 1)];
        for pattern in (0..=self.pattern.len()).rev() {
            for key in (0..=self.key.len()).rev() {
                let position = WordCounts { pattern, key };
                let best = self.best_step(position, &steps);
                if let Some(cell) = steps.get_mut(self.index(position)) {
                    *cell = best;
                }
            }
        }
        steps
    }

    /// Returns the best step from `position`. A step consumes either one word of the pattern with
    /// zero or more words of the key, or one extra word of the key. `steps` must already have the
    /// results for all later positions.
    fn best_step(&self, position: WordCounts, steps: &[Option<Step>]) -> Option<Step> {
        let is_hash = self.is_topic && self.pattern.get(position.pattern) == Some(&"#");
        let key_words_max = if is_hash { self.key.len() } else { 1 };
        (0..=key_words_max)
            .rev()
            .map(|key| WordCounts { pattern: 1, key })
            .chain([WordCounts { pattern: 0, key: 1 }])
            .filter_map(|consumed| self.evaluate_step(position, consumed, steps))
            .min_by_key(|step| step.differences)
    }

    /// Evaluates a step, or returns `None` if it would pass the end of a key.
    fn evaluate_step(
        &self,
        position: WordCounts,
        consumed: WordCounts,
        steps: &[Option<Step>],
    ) -> Option<Step> {
        let next = position.plus(consumed);
        if next.pattern > self.pattern.len() || next.key > self.key.len() {
            return None;
        }
        let mut differences = steps
            .get(self.index(next))?
            .map_or(0, |step| step.differences);
        if !self.matches(position, consumed) {
            differences += 1;
        }
        Some(Step {
            consumed,
            differences,
        })
    }

    fn matches(&self, position: WordCounts, consumed: WordCounts) -> bool {
        let (pattern_word, key_words) = self.words_at(position, consumed);
        match pattern_word {
            Some("#") if self.is_topic => true,
            Some("*") if self.is_topic => consumed.key == 1,
            Some(word) => key_words.first() == Some(&word),
            None => false,
        }
    }

    /// Returns the word of the pattern and the words of the key that a step consumes.
    fn words_at(&self, position: WordCounts, consumed: WordCounts) -> (Option<&str>, &[&str]) {
        let key_words = self
            .key
            .get(position.key..position.key + consumed.key)
            .unwrap_or_default();
        if consumed.pattern == 0 {
            return (None, key_words);
        }
        (self.pattern.get(position.pattern).copied(), key_words)
    }

    /// Returns the index of a position in the table of steps.
    fn index(&self, position: WordCounts) -> usize {
        position.pattern * (self.key.len() + 1) + position.key
    }
}

fn words(key: &str) -> Vec<&str> {
    if key.is_empty() {
        return Vec::new();
    }
    key.split('.').collect()
}
