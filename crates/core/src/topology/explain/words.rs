//! Near-miss detection for routing keys. A key almost matches a pattern if one word is misspelled,
//! different, extra or missing. A key that needs two such changes is not a near miss.

use std::cmp::Reverse;

use menzil_model::Name;

use super::Miss;

/// The remaining work budget of a near-miss search, in word or letter comparisons.
#[derive(Clone, Copy, Debug)]
pub(super) struct ComparisonBudget(pub(super) u64);

impl ComparisonBudget {
    /// Deducts `pairs` comparisons. Returns false if the budget is exhausted.
    pub(super) fn spend(&mut self, pairs: usize) -> bool {
        let left = self.0.checked_sub(pairs as u64);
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
    let pattern = split_words(pattern);
    let key = split_words(key);
    let is_many = |word: &[u8]| has_wildcards && word == b"#";
    let is_one = |word: &[u8]| has_wildcards && word == b"*";
    let is_literal = |word: &[u8]| !is_many(word) && !is_one(word);
    // At least one literal word must remain after the edit, or every key would almost match.
    let literals = pattern.iter().filter(|word| is_literal(word)).count();
    let manies = pattern.iter().filter(|word| is_many(word)).count();
    let least = pattern.len() - manies;
    let most = if manies > 0 {
        usize::MAX
    } else {
        pattern.len()
    };
    if key.len() + 1 < least || key.len().saturating_sub(1) > most {
        return None;
    }
    if !budget.spend((pattern.len() + 1) * (key.len() + 1)) {
        return None;
    }
    // One row of the edit table. Element `n` holds whether the pattern so far matches the key's
    // first `n` words without an edit, and the cheapest single edit with which it does.
    let mut row: Vec<(bool, Option<WordEdit>)> = vec![(false, None); key.len() + 1];
    if let Some(start) = row.first_mut() {
        start.0 = true;
    }
    for (at, word) in pattern.iter().enumerate() {
        add_extra_word_edits(&mut row, at, &key, literals);
        let mut next: Vec<(bool, Option<WordEdit>)> = vec![(false, None); key.len() + 1];
        let mut many = (false, None);
        for (place, (clean, changed)) in row.iter().copied().enumerate() {
            if is_many(word) {
                many = (many.0 || clean, cheaper_edit(many.1, changed));
                if let Some(here) = next.get_mut(place) {
                    *here = many;
                }
                continue;
            }
            // The key is missing this word of the pattern.
            let is_left = literals > usize::from(is_literal(word));
            let less = (clean && is_left).then_some(WordEdit {
                cost: COST_EXTRA_OR_MISSING_WORD + u32::from(is_literal(word)),
                kind: WordEditKind::MissingWord,
                place: Reverse((at, place)),
            });
            if let Some(here) = next.get_mut(place) {
                here.1 = cheaper_edit(here.1, less);
            }
            let (Some(given), Some(there)) = (key.get(place), next.get_mut(place + 1)) else {
                continue;
            };
            if is_one(word) || word == given {
                there.0 |= clean;
                there.1 = cheaper_edit(there.1, changed);
            } else if clean {
                let change = word_substitution_cost(word, given, literals > 1, budget).map(
                    |(cost, kind)| WordEdit {
                        cost,
                        kind,
                        place: Reverse((at, place)),
                    },
                );
                there.1 = cheaper_edit(there.1, change);
            }
        }
        row = next;
    }
    add_extra_word_edits(&mut row, pattern.len(), &key, literals);
    let change = row.last()?.1?;
    let Reverse((in_pattern, in_key)) = change.place;
    let wanted = pattern.get(in_pattern).copied().unwrap_or_default();
    let given = key.get(in_key).copied().unwrap_or_default();
    let place = in_key + 1;
    let wanted = Name::cut(wanted);
    let given = Name::cut(given);
    let miss = match change.kind {
        WordEditKind::Misspelt | WordEditKind::DifferentWord => Miss::Word {
            place,
            wanted,
            given,
        },
        WordEditKind::ExtraWord => Miss::WordMore { place, given },
        WordEditKind::MissingWord => Miss::WordLess { place, wanted },
    };
    Some((change.cost, miss))
}

/// Whether the key needs more than one edit to match. This rules out most keys without allocating:
/// one edit cannot repair both the first and the last word, nor two words of keys that correspond
/// word by word.
fn is_clearly_different(pattern: &[u8], key: &[u8]) -> bool {
    let differs =
        |(wanted, given): (&[u8], &[u8])| wanted != given && !matches!(wanted, b"*" | b"#");
    let is_dot = |byte: &u8| *byte == b'.';
    let mut wanted = pattern.split(is_dot);
    let mut given = key.split(is_dot);
    if !pattern.contains(&b'#') && wanted.clone().count() == given.clone().count() {
        return wanted.zip(given).filter(|pair| differs(*pair)).count() > 1;
    }
    let first = wanted.next().zip(given.next());
    let last = wanted.next_back().zip(given.next_back());
    first.is_some_and(differs) && last.is_some_and(differs)
}

/// Extends a row of the edit distance table with the edits that skip one extra word in the key.
fn add_extra_word_edits(
    row: &mut [(bool, Option<WordEdit>)],
    at: usize,
    key: &[&[u8]],
    literals: usize,
) {
    if literals == 0 {
        return;
    }
    for place in 0..key.len() {
        let more = row
            .get(place)
            .is_some_and(|here| here.0)
            .then_some(WordEdit {
                cost: COST_EXTRA_OR_MISSING_WORD,
                kind: WordEditKind::ExtraWord,
                place: Reverse((at, place)),
            });
        if let Some(there) = row.get_mut(place + 1) {
            there.1 = cheaper_edit(there.1, more);
        }
    }
}

fn cheaper_edit(left: Option<WordEdit>, right: Option<WordEdit>) -> Option<WordEdit> {
    match (left, right) {
        (Some(left), Some(right)) => Some(left.min(right)),
        (left, right) => left.or(right),
    }
}

fn word_substitution_cost(
    wanted: &[u8],
    given: &[u8],
    may_be_other: bool,
    budget: &mut ComparisonBudget,
) -> Option<(u32, WordEditKind)> {
    match typo_distance(wanted, given, budget) {
        Some(letters) => Some((letters, WordEditKind::Misspelt)),
        None => may_be_other.then_some((COST_DIFFERENT_WORD, WordEditKind::DifferentWord)),
    }
}

/// Returns the edit distance of two strings if it is small enough for a typo. Insertions,
/// deletions, substitutions and transpositions each count as one.
pub(super) fn typo_distance(
    left: &[u8],
    right: &[u8],
    budget: &mut ComparisonBudget,
) -> Option<u32> {
    let longer = left.len().max(right.len());
    if left.eq_ignore_ascii_case(right) {
        return Some(1);
    }
    if longer > LETTERS_MAX || left.len().abs_diff(right.len()) > TYPOS_MAX as usize {
        return None;
    }
    if !budget.spend(left.len() * right.len()) {
        return None;
    }
    let mut before: Vec<u32> = Vec::new();
    let mut row: Vec<u32> = (0..).take(right.len() + 1).collect();
    for (at, letter) in left.iter().enumerate() {
        let mut next = vec![row.first().map_or(0, |cost| cost + 1)];
        for (place, other) in right.iter().enumerate() {
            let cost = |row: &[u32], place: usize| row.get(place).copied().unwrap_or(u32::MAX / 2);
            let changed = cost(&row, place) + u32::from(letter != other);
            let mut best = changed
                .min(cost(&row, place + 1) + 1)
                .min(cost(&next, place) + 1);
            if let (Some(last), Some(last_other)) = (
                at.checked_sub(1).and_then(|at| left.get(at)),
                place.checked_sub(1).and_then(|place| right.get(place)),
            ) && last == other
                && letter == last_other
            {
                best = best.min(cost(&before, place - 1) + 1);
            }
            next.push(best);
        }
        before = std::mem::replace(&mut row, next);
    }
    let apart = row.last().copied()?;
    // More than one edit in three letters is a different word, not a typo.
    (apart <= TYPOS_MAX && apart as usize * 3 <= longer).then_some(apart)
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
const COST_EXTRA_OR_MISSING_WORD: u32 = 3;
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
        for (pattern, key, what) in [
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
                what,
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
