//! Near-miss detection for routing keys. A key almost matches a pattern if one word is misspelled,
//! different, extra or missing. A key that needs two such changes is not a near miss.
//!
//! The *pattern* is the binding key. In the code, `wanted` is a word of the pattern and `given` is
//! a word of the routing key.

use std::cmp::Reverse;

use menzil_model::Name;

use super::Miss;

/// The remaining work budget of a near-miss search, in word or letter comparisons.
#[derive(Clone, Copy, Debug)]
pub(super) struct ComparisonBudget(pub(super) u64);

impl ComparisonBudget {
    pub(super) fn is_exhausted(self) -> bool {
        self.0 == 0
    }

    /// Deducts `count` comparisons. Returns false if the budget is exhausted.
    pub(super) fn spend(&mut self, count: usize) -> bool {
        let left = self.0.checked_sub(count as u64);
        self.0 = left.unwrap_or_default();
        left.is_some()
    }
}

/// A one-word edit that would make the routing key match, and its cost. A lower cost means a closer
/// match.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct WordEdit {
    cost: u32,
    kind: WordEditKind,
    /// The edit's zero-based word positions in the pattern and the key. Of otherwise equal edits,
    /// the last one wins.
    place: Reverse<(usize, usize)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum WordEditKind {
    Misspelt,
    ExtraWord,
    MissingWord,
    DifferentWord,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum WordKind {
    Literal,
    /// The wildcard `*`.
    OneWord,
    /// The wildcard `#`.
    AnyWords,
}

impl WordKind {
    fn classify(word: &[u8], has_wildcards: bool) -> Self {
        match word {
            b"*" if has_wildcards => Self::OneWord,
            b"#" if has_wildcards => Self::AnyWords,
            _ => Self::Literal,
        }
    }
}

/// How a prefix of the pattern can match a prefix of the key.
#[derive(Clone, Copy, Default)]
struct Cell {
    /// Whether they match without an edit.
    is_exact: bool,
    /// The cheapest single edit with which they match.
    edit: Option<WordEdit>,
}

impl Cell {
    /// Keeps the edit if it is the cheapest so far.
    fn keep_if_cheaper(&mut self, edit: WordEdit) {
        if self.edit.is_none_or(|best| edit < best) {
            self.edit = Some(edit);
        }
    }

    /// Adds the ways in which `other` matches.
    fn merge(&mut self, other: Self) {
        self.is_exact |= other.is_exact;
        if let Some(edit) = other.edit {
            self.keep_if_cheaper(edit);
        }
    }
}

/// An edit distance table that allows one edit. It has a row for each word of the pattern, and
/// keeps only the current row.
struct EditTable<'a> {
    key: &'a [&'a [u8]],
    /// The number of literal words in the pattern. At least one must remain after the edit, or
    /// every key would almost match.
    literal_count: usize,
    /// Cell `n` compares the pattern so far with the key's first `n` words.
    row: Vec<Cell>,
}

impl<'a> EditTable<'a> {
    fn new(key: &'a [&'a [u8]], literal_count: usize) -> Self {
        let mut row = vec![Cell::default(); key.len() + 1];
        if let Some(empty_prefix) = row.first_mut() {
            empty_prefix.is_exact = true;
        }
        Self {
            key,
            literal_count,
            row,
        }
    }

    /// Adds the edits that skip one extra word of the key before the word at `pattern_index`.
    fn add_extra_word_edits(&mut self, pattern_index: usize) {
        if self.literal_count == 0 {
            return;
        }
        for key_index in 0..self.key.len() {
            if self.row.get(key_index).is_some_and(|cell| cell.is_exact)
                && let Some(next) = self.row.get_mut(key_index + 1)
            {
                next.keep_if_cheaper(WordEdit {
                    cost: COST_EXTRA_WORD,
                    kind: WordEditKind::ExtraWord,
                    place: Reverse((pattern_index, key_index)),
                });
            }
        }
    }

    /// Advances past `#`, which extends each match by any number of words.
    fn advance_past_any_words(&mut self) {
        let mut reachable = Cell::default();
        for cell in &mut self.row {
            reachable.merge(*cell);
            *cell = reachable;
        }
    }

    /// Advances past a literal word or `*`, which is word `pattern_index` of the pattern.
    fn advance_past_word(
        &mut self,
        pattern_index: usize,
        word: &[u8],
        word_kind: WordKind,
        budget: &mut ComparisonBudget,
    ) {
        let (missing_cost, other_literals) = if word_kind == WordKind::Literal {
            (COST_MISSING_LITERAL, self.literal_count - 1)
        } else {
            (COST_MISSING_WILDCARD, self.literal_count)
        };

        let mut next_row = vec![Cell::default(); self.row.len()];
        for (key_index, cell) in self.row.iter().enumerate() {
            let place = Reverse((pattern_index, key_index));

            // The key may be missing this word of the pattern.
            if cell.is_exact
                && other_literals > 0
                && let Some(next) = next_row.get_mut(key_index)
            {
                next.keep_if_cheaper(WordEdit {
                    cost: missing_cost,
                    kind: WordEditKind::MissingWord,
                    place,
                });
            }

            // The key's next word may match it, or stand in its place.
            let (Some(&given), Some(next)) =
                (self.key.get(key_index), next_row.get_mut(key_index + 1))
            else {
                continue;
            };
            if word_kind == WordKind::OneWord || word == given {
                next.merge(*cell);
            } else if cell.is_exact
                && let Some((cost, kind)) =
                    word_substitution_cost(word, given, other_literals > 0, budget)
            {
                next.keep_if_cheaper(WordEdit { cost, kind, place });
            }
        }
        self.row = next_row;
    }
}

/// Returns the cheapest edit that makes the key match the pattern, and its cost. Returns `None` if
/// there is no near miss or the budget is exhausted.
pub(super) fn find_near_miss(
    pattern: &[u8],
    key: &[u8],
    has_wildcards: bool,
    budget: &mut ComparisonBudget,
) -> Option<(u32, Miss)> {
    if is_clearly_different(pattern, key) {
        return None;
    }
    let pattern_words = split_words(pattern);
    let key_words = split_words(key);
    let edit = cheapest_edit(&pattern_words, &key_words, has_wildcards, budget)?;
    Some((edit.cost, describe_edit(edit, &pattern_words, &key_words)))
}

fn cheapest_edit(
    pattern: &[&[u8]],
    key: &[&[u8]],
    has_wildcards: bool,
    budget: &mut ComparisonBudget,
) -> Option<WordEdit> {
    let count_of = |kind| {
        pattern
            .iter()
            .filter(|word| WordKind::classify(word, has_wildcards) == kind)
            .count()
    };

    // One edit changes the number of words by at most one.
    let multi_word_wildcards = count_of(WordKind::AnyWords);
    let is_too_short = key.len() + 1 < pattern.len() - multi_word_wildcards;
    let is_too_long = multi_word_wildcards == 0 && key.len() > pattern.len() + 1;
    if is_too_short || is_too_long {
        return None;
    }
    if !budget.spend((pattern.len() + 1) * (key.len() + 1)) {
        return None;
    }

    let mut table = EditTable::new(key, count_of(WordKind::Literal));
    for (pattern_index, word) in pattern.iter().enumerate() {
        table.add_extra_word_edits(pattern_index);
        let kind = WordKind::classify(word, has_wildcards);
        if kind == WordKind::AnyWords {
            table.advance_past_any_words();
        } else {
            table.advance_past_word(pattern_index, word, kind, budget);
        }
    }
    table.add_extra_word_edits(pattern.len());
    table.row.last()?.edit
}

fn describe_edit(edit: WordEdit, pattern: &[&[u8]], key: &[&[u8]]) -> Miss {
    let Reverse((pattern_index, key_index)) = edit.place;
    let wanted = Name::truncated_from(pattern.get(pattern_index).copied().unwrap_or_default());
    let given = Name::truncated_from(key.get(key_index).copied().unwrap_or_default());
    let place = key_index + 1;
    match edit.kind {
        WordEditKind::Misspelt | WordEditKind::DifferentWord => Miss::Word {
            place,
            wanted,
            given,
        },
        WordEditKind::ExtraWord => Miss::WordMore { place, given },
        WordEditKind::MissingWord => Miss::WordLess { place, wanted },
    }
}

/// Whether the key needs more than one edit to match. This check rules out most keys without
/// allocating. If the key and the pattern correspond word by word, at most one word may differ.
/// Otherwise, either their first words or their last words must match.
fn is_clearly_different(pattern: &[u8], key: &[u8]) -> bool {
    let differs = |wanted: &[u8], given: &[u8]| wanted != given && !matches!(wanted, b"*" | b"#");
    let is_dot = |byte: &u8| *byte == b'.';
    let mut wanted = pattern.split(is_dot);
    let mut given = key.split(is_dot);
    if !pattern.contains(&b'#') && wanted.clone().count() == given.clone().count() {
        return wanted
            .zip(given)
            .filter(|(wanted, given)| differs(wanted, given))
            .count()
            > 1;
    }

    let (Some(first_wanted), Some(last_wanted)) = (wanted.next(), wanted.next_back()) else {
        return false;
    };
    let (Some(first_given), Some(last_given)) = (given.next(), given.next_back()) else {
        return false;
    };
    differs(first_wanted, first_given) && differs(last_wanted, last_given)
}

/// Returns the cost and the kind of the edit that replaces one word by another. Unless
/// `allows_different_word` is set, only a misspelling is accepted.
fn word_substitution_cost(
    wanted: &[u8],
    given: &[u8],
    allows_different_word: bool,
    budget: &mut ComparisonBudget,
) -> Option<(u32, WordEditKind)> {
    match typo_distance(wanted, given, budget) {
        Some(letters) => Some((letters, WordEditKind::Misspelt)),
        None => allows_different_word.then_some((COST_DIFFERENT_WORD, WordEditKind::DifferentWord)),
    }
}

/// Returns the edit distance of two strings if it is small enough for a typo. Insertions,
/// deletions, substitutions and transpositions each count as one.
pub(super) fn typo_distance(
    left: &[u8],
    right: &[u8],
    budget: &mut ComparisonBudget,
) -> Option<u32> {
    let longer_length = left.len().max(right.len());
    // A difference only in case counts as a single typo.
    if left.eq_ignore_ascii_case(right) {
        return Some(1);
    }
    if longer_length > LETTERS_MAX || left.len().abs_diff(right.len()) > TYPOS_MAX as usize {
        return None;
    }
    if !budget.spend(left.len() * right.len()) {
        return None;
    }

    let distance = edit_distance(left, right);
    // More than one edit in three letters is a different word, not a typo.
    (distance <= TYPOS_MAX && distance as usize * 3 <= longer_length).then_some(distance)
}

/// Returns the optimal string alignment distance: the Levenshtein distance, with a swap of two
/// adjacent letters counted as one edit.
fn edit_distance(left: &[u8], right: &[u8]) -> u32 {
    // A cell outside the table gets a cost that is never the lowest, and cannot overflow.
    let cost_at = |row: &[u32], column: usize| row.get(column).copied().unwrap_or(u32::MAX / 2);
    let mut previous_row: Vec<u32> = Vec::new();
    let mut row: Vec<u32> = (0..).take(right.len() + 1).collect();
    for (i, letter) in left.iter().enumerate() {
        let mut next_row = vec![cost_at(&row, 0) + 1];
        for (j, other) in right.iter().enumerate() {
            let substitution = if letter == other {
                cost_at(&row, j)
            } else {
                cost_at(&row, j) + 1
            };
            let deletion = cost_at(&row, j + 1) + 1;
            let insertion = cost_at(&next_row, j) + 1;
            let mut best = substitution.min(deletion).min(insertion);

            let is_swap = i > 0
                && j > 0
                && left.get(i - 1) == Some(other)
                && right.get(j - 1) == Some(letter);
            if is_swap {
                best = best.min(cost_at(&previous_row, j - 1) + 1);
            }
            next_row.push(best);
        }
        previous_row = row;
        row = next_row;
    }
    cost_at(&row, right.len())
}

/// Splits a key into words, as a topic exchange does.
fn split_words(text: &[u8]) -> Vec<&[u8]> {
    if text.is_empty() {
        return Vec::new();
    }
    text.split(|byte| *byte == b'.').collect()
}

/// Maximum number of typos in one word.
const TYPOS_MAX: u32 = 2;
/// Longer words are not checked for typos.
const LETTERS_MAX: usize = 64;
const COST_EXTRA_WORD: u32 = 3;
const COST_MISSING_WILDCARD: u32 = 3;
const COST_MISSING_LITERAL: u32 = 4;
const COST_DIFFERENT_WORD: u32 = 5;

#[cfg(test)]
mod tests {
    use super::*;

    fn describe_near_miss(pattern: &str, key: &str) -> String {
        let mut budget = ComparisonBudget(1 << 20);
        match find_near_miss(pattern.as_bytes(), key.as_bytes(), true, &mut budget) {
            None => "far".to_owned(),
            Some((
                _,
                Miss::Word {
                    place,
                    wanted,
                    given,
                },
            )) => format!("{place}: {given} for {wanted}"),
            Some((_, Miss::WordMore { place, given })) => format!("{place}: {given} too many"),
            Some((_, Miss::WordLess { place, wanted })) => format!("{place}: {wanted} missing"),
            Some((_, other)) => format!("{other:?}"),
        }
    }

    #[test]
    fn one_misspelled_different_extra_or_missing_word_is_a_near_miss() {
        for (pattern, key, expected) in [
            ("order.created", "orders.created", "1: orders for order"),
            (
                "order.created.*",
                "orders.created.eu",
                "1: orders for order",
            ),
            ("order.*.eu", "order.created.us", "3: us for eu"),
            ("order.#", "orders.created.eu", "1: orders for order"),
            ("#.error", "payment.eror", "2: eror for error"),
            ("order.created", "order.craeted", "2: craeted for created"),
            ("order.created", "Order.created", "1: Order for order"),
            ("order.created", "order.created.eu", "3: eu too many"),
            ("order.*.eu", "order.eu", "2: * missing"),
            ("order.created.*", "order.created", "3: * missing"),
            ("order.*.eu", "order.created.eu.retry", "4: retry too many"),
            ("files.cn.*.store", "files.cn.store", "3: * missing"),
            ("files.cn.*.store", "files.cn.hz.sz.store", "4: sz too many"),
            ("order.created", "invoice.created", "1: invoice for order"),
            ("order.created", "order", "2: created missing"),
            ("order", "ordre", "1: ordre for order"),
        ] {
            assert_eq!(
                describe_near_miss(pattern, key),
                expected,
                "{pattern} and {key}"
            );
        }
    }

    #[test]
    fn two_edits_are_not_a_near_miss() {
        for (pattern, key) in [
            ("order.#", "invoice.paid"),
            ("order.created", "invoice.paid"),
            ("order.created.eu", "order"),
            ("order", "payment"),
            ("order", ""),
            ("", "order"),
            ("*", "order.created"),
            ("*.*", "order"),
            ("eu", "us"),
            ("order.created", "order.created.eu.retry"),
            ("order.*.eu", "orders.created.us"),
        ] {
            assert_eq!(
                describe_near_miss(pattern, key),
                "far",
                "{pattern} and {key}"
            );
        }
    }

    #[test]
    fn the_search_stops_when_the_budget_is_exhausted() {
        let pattern = "#.a.".repeat(40);
        let key = "b.".repeat(120);
        let mut budget = ComparisonBudget(5000);
        for _ in 0..10 {
            find_near_miss(pattern.as_bytes(), key.as_bytes(), true, &mut budget);
        }
        assert_eq!(budget.0, 0);
        assert_eq!(find_near_miss(b"order", b"orders", true, &mut budget), None);
    }
}
