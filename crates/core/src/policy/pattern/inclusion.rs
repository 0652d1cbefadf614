//! Decides whether one pattern matches every name that another matches.
//!
//! Both patterns become deterministic automata, and a breadth-first search visits their pairs of
//! states. Names that are empty or contain a newline are left out: with them, `^a.*$` would not
//! include `^a`.

use std::collections::{BTreeSet, VecDeque};

use regex_automata::hybrid::LazyStateID;
use regex_automata::hybrid::dfa::{Cache, DFA};
use regex_automata::nfa::thompson;
use regex_automata::util::start;
use regex_automata::{Anchored, MatchKind};

use super::translate::translate_pcre;

/// Maximum number of state pairs that one comparison visits.
const PAIRS_MAX: usize = 4096;

/// Maximum size of each automaton.
const AUTOMATON_BYTES_MAX: usize = 4 << 20;

/// Whether an outer pattern matches every name that an inner pattern matches.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Inclusion {
    /// The outer pattern matches every name that the inner one matches.
    Complete,
    /// The outer pattern misses some names. The value is one of the shortest names that only the
    /// inner pattern matches.
    Counterexample(Vec<u8>),
    /// The answer depends on a construct that needs backtracking, or the patterns are too large.
    Unknown,
}

impl Inclusion {
    /// Checks whether `outer` matches every name that `inner` matches.
    pub fn check(inner: &[u8], outer: &[u8]) -> Self {
        if inner == outer {
            return Self::Complete;
        }
        search_counterexample(inner, outer).unwrap_or(Self::Unknown)
    }
}

/// Searches for a name that only `inner` matches, with both patterns case-sensitive. Returns `None`
/// if the search cannot decide.
fn search_counterexample(inner: &[u8], outer: &[u8]) -> Option<Inclusion> {
    let is_caseless = false;
    let inner = translate_pcre(inner, is_caseless).ok()?;
    let outer = translate_pcre(outer, is_caseless).ok()?;
    if outer.backtracks || inner.has_backreference {
        return None;
    }
    // Without its look-around, the inner pattern may match more names. If the outer pattern matches
    // all of those names, it also includes the original inner pattern. A counterexample, however,
    // may be a name that the original does not match.
    let is_exact = !inner.backtracks;
    let mut inner = Automaton::new(&strip_lookaround_assertions(&inner.text))?;
    let mut outer = Automaton::new(&outer.text)?;

    // Try letters first, so that the reported counterexample is readable.
    let others = (0..=u8::MAX).filter(|byte| *byte != b'\n' && !byte.is_ascii_lowercase());
    let bytes: Vec<u8> = (b'a'..=b'z').chain(others).collect();

    let mut seen = BTreeSet::new();
    let start = (inner.start_state()?, outer.start_state()?);
    let mut pending = VecDeque::from([(start, Vec::new())]);
    while let Some(((inner_state, outer_state), prefix)) = pending.pop_front() {
        for &byte in &bytes {
            let inner_next = inner.next_state(inner_state, byte)?;
            let outer_next = outer.next_state(outer_state, byte)?;
            if inner_next.is_dead() || !seen.insert((inner_next, outer_next)) {
                continue;
            }
            let name = [&prefix[..], &[byte]].concat();
            if inner.is_accepting_state(inner_next)? && !outer.is_accepting_state(outer_next)? {
                return is_exact.then_some(Inclusion::Counterexample(name));
            }
            pending.push_back(((inner_next, outer_next), name));
        }
        if seen.len() > PAIRS_MAX {
            return None;
        }
    }
    Some(Inclusion::Complete)
}

/// Removes look-around and atomic grouping from a translated pattern, so that the result matches at
/// least the same names. In a translated pattern, every parenthesis belongs to a group.
fn strip_lookaround_assertions(text: &str) -> String {
    let text = text.replace("(?>", "(?:");
    let mut stripped = String::new();
    let mut lookaround_depth = 0_usize;
    for (at, character) in text.char_indices() {
        let starts = |opening| text.get(at..).is_some_and(|rest| rest.starts_with(opening));
        match character {
            '(' if lookaround_depth > 0 || ["(?=", "(?!", "(?<"].into_iter().any(starts) => {
                lookaround_depth += 1;
            }
            ')' if lookaround_depth > 0 => lookaround_depth -= 1,
            _ if lookaround_depth == 0 => stripped.push(character),
            _ => {}
        }
    }
    stripped
}

/// A lazy DFA that accepts the names that a pattern matches. Its methods return `None` once its
/// cache is full, because clearing the cache would invalidate the states.
struct Automaton {
    dfa: DFA,
    cache: Cache,
}

impl Automaton {
    fn new(text: &str) -> Option<Self> {
        let config = DFA::config()
            .match_kind(MatchKind::All)
            .cache_capacity(AUTOMATON_BYTES_MAX)
            .minimum_cache_clear_count(Some(0));
        let dfa = DFA::builder()
            .configure(config)
            .thompson(thompson::Config::new().nfa_size_limit(Some(AUTOMATON_BYTES_MAX)))
            .build(&format!(r"(?s:.*)(?:{text})(?s:.*)\z"))
            .ok()?;
        let cache = dfa.create_cache();
        Some(Self { dfa, cache })
    }

    fn start_state(&mut self) -> Option<LazyStateID> {
        let config = start::Config::new().anchored(Anchored::Yes);
        self.dfa.start_state(&mut self.cache, &config).ok()
    }

    /// Returns the state after one byte of a name. The byte is read as a Latin-1 character, as in
    /// the regex engines.
    fn next_state(&mut self, state: LazyStateID, byte: u8) -> Option<LazyStateID> {
        let mut encoded = [0; 4];
        let mut bytes = char::from(byte).encode_utf8(&mut encoded).bytes();
        bytes.try_fold(state, |state, byte| {
            self.dfa.next_state(&mut self.cache, state, byte).ok()
        })
    }

    fn is_accepting_state(&mut self, state: LazyStateID) -> Option<bool> {
        let last = self.dfa.next_eoi_state(&mut self.cache, state).ok()?;
        Some(last.is_match())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::Pattern;
    use super::Inclusion;

    fn check_inclusion(inner: &str, outer: &str) -> Inclusion {
        Inclusion::check(inner.as_bytes(), outer.as_bytes())
    }

    #[test]
    fn usual_patterns_are_decided() {
        for (inner, outer) in [
            (r"^ada\.", r"^ada\..*$"),
            (r"^ada\.(in|out)\d+$", r"^(ada\.|amq\.topic$)"),
            (r"^(?!x)a", r"^(?!x)a"),
            (r"^ada\.(?!dlq|x(y))", r"^ada\."),
            (r"^ada\..*+\b(?<!\.dlq)$", r"^ada\."),
        ] {
            assert_eq!(
                check_inclusion(inner, outer),
                Inclusion::Complete,
                "{inner} in {outer}"
            );
        }
        assert_eq!(check_inclusion("^a", "^(?!x)"), Inclusion::Unknown);
        assert_eq!(
            check_inclusion(r"^(?!bob\.)", r"^ada\."),
            Inclusion::Unknown
        );
        let lacks = |name: &[u8]| Inclusion::Counterexample(name.to_vec());
        assert_eq!(check_inclusion(r"ada\.", r"^ada\."), lacks(b"aada."));
        assert_eq!(check_inclusion("^ada.", r"^ada\."), lacks(b"adaa"));
        assert_eq!(
            check_inclusion(r"^a[\x00-\xff]", r"^a[^\xe9]"),
            lacks(b"a\xe9")
        );
        assert_eq!(
            check_inclusion("a.{30}$", "^[a-z]*a.{30}$|a.{30}$"),
            Inclusion::Unknown
        );
    }

    const PATTERN: &str = r"\^?((a|b|\.|\[ab\]|\(a\|bb\))[*+?]?){1,3}\$?";

    const ASSERTING: &str = r"\^?(a|b|\.\*\+|\\b|\|b|\(\?<?[=!][ab]\)){1,5}";

    proptest! {
        #[test]
        fn dropping_assertions_never_hides_a_name(
            inner in ASSERTING,
            outer in PATTERN,
            names in prop::collection::vec("[ab.]{1,5}", 50),
        ) {
            let [first, second] = [&inner, &outer].map(|one| Pattern::new(one.as_bytes()).unwrap());
            let is_outside = |name: &String| first.is_match(name.as_bytes()) && !second.is_match(name.as_bytes());
            prop_assert!(check_inclusion(&inner, &outer) != Inclusion::Complete || !names.iter().any(is_outside));
        }

        #[test]
        fn the_result_agrees_with_the_matching_engine(
            inner in PATTERN,
            outer in PATTERN,
            names in prop::collection::vec("[abc]{1,5}", 50),
        ) {
            let [first, second] = [&inner, &outer].map(|one| Pattern::new(one.as_bytes()).unwrap());
            let is_outside = |name: &[u8]| first.is_match(name) && !second.is_match(name);
            match check_inclusion(&inner, &outer) {
                Inclusion::Complete => prop_assert!(!names.iter().any(|name| is_outside(name.as_bytes()))),
                Inclusion::Counterexample(name) => prop_assert!(is_outside(&name)),
                Inclusion::Unknown => prop_assert!(false, "undecided"),
            }
        }
    }
}
