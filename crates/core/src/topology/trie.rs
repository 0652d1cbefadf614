//! A trie that matches keys against topic patterns with wildcards.
//!
//! Matching reads the key's words once and tracks the set of reachable nodes. A multi-word wildcard
//! stays in that set, so matching costs at most (words + 1) × nodes however many wildcards there
//! are, and each pattern is found once. Wildcards in a key are ordinary words.
//!
//! The separator and the two wildcards are parameters; AMQP's are [`TopicSyntax::AMQP`] (AMQP 0-9-1
//! §3.1.3.3).

use menzil_model::Map;

use super::slab::Slab;
use super::visited::VisitedSet;

/// The word separator and wildcards of a topic syntax.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TopicSyntax {
    /// The byte that separates words.
    pub(crate) separator: u8,
    /// The wildcard that matches exactly one word.
    pub(crate) single_wildcard: &'static [u8],
    /// The wildcard that matches zero or more words.
    pub(crate) multi_wildcard: &'static [u8],
}

impl TopicSyntax {
    /// The syntax of topic exchanges.
    pub(crate) const AMQP: Self = Self {
        separator: b'.',
        single_wildcard: b"*",
        multi_wildcard: b"#",
    };

    /// The words of a key or pattern. An empty one has no words; otherwise there is one word
    /// more than separators, and words may be empty.
    fn split_words<'a>(&self, text: &'a [u8]) -> impl Iterator<Item = &'a [u8]> {
        let separator = self.separator;
        let mut words = text.split(move |byte| *byte == separator);
        if text.is_empty() {
            // Splitting an empty slice yields one empty word.
            words.next();
        }
        words
    }
}

/// Maps topic patterns to values.
#[derive(Clone, Debug)]
pub(crate) struct Trie<V> {
    syntax: TopicSyntax,
    nodes: Slab<Node<V>>,
    root: usize,
}

#[derive(Clone, Debug)]
struct Node<V> {
    value: Option<V>,
    /// Whether this node is a multi-word wildcard.
    is_multi_wildcard: bool,
    literal_children: Map<Box<[u8]>, usize>,
    single_wildcard_child: Option<usize>,
    multi_wildcard_child: Option<usize>,
}

impl<V> Node<V> {
    fn new(is_multi_wildcard: bool) -> Self {
        Self {
            value: None,
            is_multi_wildcard,
            literal_children: Map::default(),
            single_wildcard_child: None,
            multi_wildcard_child: None,
        }
    }

    fn is_unused(&self) -> bool {
        self.value.is_none()
            && self.literal_children.is_empty()
            && self.single_wildcard_child.is_none()
            && self.multi_wildcard_child.is_none()
    }
}

/// Buffers for matching, reused between calls.
#[derive(Clone, Debug, Default)]
pub(crate) struct TrieMatchBuffers {
    /// The nodes that were reachable before the current word.
    current: Vec<usize>,
    /// The nodes that are reachable after it.
    next: Vec<usize>,
    /// The multi-word wildcard nodes that are already in `next`, to avoid duplicates. Other nodes
    /// have one incoming edge and cannot be added twice.
    added_wildcards: VisitedSet,
    /// The total number of trie nodes visited, for measuring the cost of routing.
    pub(crate) visits: u64,
}

impl<V: Default> Trie<V> {
    pub(crate) fn new(syntax: TopicSyntax) -> Self {
        let mut nodes = Slab::default();
        let is_multi_wildcard = false;
        let root = nodes.insert(Node::new(is_multi_wildcard));
        Self {
            syntax,
            nodes,
            root,
        }
    }

    /// Returns the value of a pattern, inserting a default if needed. The result is `None` only if
    /// the trie is inconsistent.
    pub(crate) fn get_or_insert_default(&mut self, pattern: &[u8]) -> Option<&mut V> {
        let syntax = self.syntax;
        let mut current = self.root;
        for word in syntax.split_words(pattern) {
            current = match self.child(current, word) {
                Some(child) => child,
                None => self.add_child(current, word)?,
            };
        }
        let node = self.nodes.get_mut(current)?;
        Some(node.value.get_or_insert_default())
    }

    /// Returns a mutable reference to the value of a pattern.
    pub(crate) fn find_mut(&mut self, pattern: &[u8]) -> Option<&mut V> {
        let current = self.find_node(pattern)?;
        self.nodes.get_mut(current)?.value.as_mut()
    }

    /// Returns the value of a pattern.
    pub(crate) fn find(&self, pattern: &[u8]) -> Option<&V> {
        self.nodes.get(self.find_node(pattern)?)?.value.as_ref()
    }

    /// Removes the value of a pattern and the nodes that only it needed.
    pub(crate) fn remove(&mut self, pattern: &[u8]) -> Option<V> {
        let mut path = Vec::new();
        let mut current = self.root;
        for word in self.syntax.split_words(pattern) {
            path.push((current, word));
            current = self.child(current, word)?;
        }
        let value = self.nodes.get_mut(current)?.value.take()?;
        while let Some((parent, word)) = path.pop()
            && self.nodes.get(current).is_some_and(Node::is_unused)
        {
            self.nodes.remove(current);
            self.unlink_child(parent, word);
            current = parent;
        }
        Some(value)
    }

    fn find_node(&self, pattern: &[u8]) -> Option<usize> {
        self.syntax
            .split_words(pattern)
            .try_fold(self.root, |current, word| self.child(current, word))
    }

    fn child(&self, node: usize, word: &[u8]) -> Option<usize> {
        let node = self.nodes.get(node)?;
        if word == self.syntax.multi_wildcard {
            node.multi_wildcard_child
        } else if word == self.syntax.single_wildcard {
            node.single_wildcard_child
        } else {
            node.literal_children.get(word).copied()
        }
    }

    fn add_child(&mut self, node: usize, word: &[u8]) -> Option<usize> {
        let is_single_wildcard = word == self.syntax.single_wildcard;
        let is_multi_wildcard = word == self.syntax.multi_wildcard;
        let child = self.nodes.insert(Node::new(is_multi_wildcard));
        let node = self.nodes.get_mut(node)?;
        if is_multi_wildcard {
            node.multi_wildcard_child = Some(child);
        } else if is_single_wildcard {
            node.single_wildcard_child = Some(child);
        } else {
            node.literal_children.insert(Box::from(word), child);
        }
        Some(child)
    }

    fn unlink_child(&mut self, node: usize, word: &[u8]) {
        let Some(node) = self.nodes.get_mut(node) else {
            return;
        };
        if word == self.syntax.multi_wildcard {
            node.multi_wildcard_child = None;
        } else if word == self.syntax.single_wildcard {
            node.single_wildcard_child = None;
        } else {
            node.literal_children.remove(word);
        }
    }

    /// Calls `found` with the value of every pattern that matches the key, each once.
    pub(crate) fn for_each_match<'a>(
        &'a self,
        key: &[u8],
        scratch: &mut TrieMatchBuffers,
        found: impl FnMut(&'a V),
    ) {
        scratch.next.clear();
        scratch.added_wildcards.clear();
        self.add_reachable_node(self.root, scratch);
        for word in self.syntax.split_words(key) {
            if scratch.next.is_empty() {
                return;
            }
            self.advance_match_by_word(word, scratch);
        }
        self.report_matches(scratch, found);
    }

    /// As [`Trie::for_each_match`], except that no wildcard may match the key's first word.
    pub(crate) fn matches_no_leading_wildcard<'a>(
        &'a self,
        key: &[u8],
        scratch: &mut TrieMatchBuffers,
        found: impl FnMut(&'a V),
    ) {
        scratch.next.clear();
        scratch.added_wildcards.clear();
        let mut words = self.syntax.split_words(key);
        if let Some(word) = words.next()
            && let Some(root) = self.nodes.get(self.root)
            && let Some(child) = root.literal_children.get(word)
        {
            scratch.visits += 1;
            self.add_reachable_node(*child, scratch);
        }
        for word in words {
            if scratch.next.is_empty() {
                return;
            }
            self.advance_match_by_word(word, scratch);
        }
        self.report_matches(scratch, found);
    }

    fn report_matches<'a>(&'a self, scratch: &TrieMatchBuffers, mut found: impl FnMut(&'a V)) {
        for node in &scratch.next {
            if let Some(value) = self.nodes.get(*node).and_then(|node| node.value.as_ref()) {
                found(value);
            }
        }
    }

    /// Advances the set of reachable nodes by one word.
    fn advance_match_by_word(&self, word: &[u8], scratch: &mut TrieMatchBuffers) {
        std::mem::swap(&mut scratch.current, &mut scratch.next);
        scratch.next.clear();
        scratch.added_wildcards.clear();
        let mut position = 0;
        while let Some(current) = scratch.current.get(position).copied() {
            position += 1;
            scratch.visits += 1;
            let Some(node) = self.nodes.get(current) else {
                continue;
            };
            // A multi-word wildcard consumes the word and stays reachable.
            if node.is_multi_wildcard {
                self.add_reachable_node(current, scratch);
            }
            if let Some(child) = node.single_wildcard_child {
                self.add_reachable_node(child, scratch);
            }
            if let Some(child) = node.literal_children.get(word) {
                self.add_reachable_node(*child, scratch);
            }
        }
    }

    /// Adds a node to the reachable set, together with the multi-word wildcards that directly
    /// follow it, which can match zero words.
    fn add_reachable_node(&self, node: usize, scratch: &mut TrieMatchBuffers) {
        let mut next = Some(node);
        while let Some(current) = next
            && let Some(node) = self.nodes.get(current)
        {
            if node.is_multi_wildcard && !scratch.added_wildcards.insert(current) {
                break;
            }
            scratch.next.push(current);
            next = node.multi_wildcard_child;
        }
    }

    /// Returns all values, in no particular order.
    pub(crate) fn values(&self) -> impl Iterator<Item = &V> {
        self.nodes
            .iter()
            .filter_map(|(_, node)| node.value.as_ref())
    }

    /// Panics if a node is unused or the tree structure is broken.
    pub(crate) fn check_invariants(&self) {
        let mut children = 0;
        for (slot, node) in self.nodes.iter() {
            assert!(
                slot == self.root || !node.is_unused(),
                "a node serves no pattern"
            );
            let linked = node
                .literal_children
                .values()
                .chain(&node.single_wildcard_child)
                .chain(&node.multi_wildcard_child);
            for child in linked {
                children += 1;
                let child = self.nodes.get(*child);
                assert!(child.is_some(), "a child is gone");
            }
        }
        assert_eq!(children + 1, self.nodes.len(), "each node has one parent");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// The reference model: recursive matching, word by word.
    fn matches(pattern: &[&[u8]], key: &[&[u8]]) -> bool {
        match (pattern.split_first(), key.split_first()) {
            (None, key) => key.is_none(),
            (Some((&b"#", rest)), None) => matches(rest, key),
            (Some((&b"#", rest)), Some((_, key_rest))) => {
                matches(rest, key) || matches(pattern, key_rest)
            }
            (Some(_), None) => false,
            (Some((word, rest)), Some((key_word, key_rest))) => {
                (*word == b"*" || word == key_word) && matches(rest, key_rest)
            }
        }
    }

    fn words(text: &[u8]) -> Vec<&[u8]> {
        TopicSyntax::AMQP.split_words(text).collect()
    }

    fn matches_in_trie(
        trie: &Trie<Vec<usize>>,
        key: &[u8],
        scratch: &mut TrieMatchBuffers,
    ) -> Vec<usize> {
        let mut found = Vec::new();
        trie.for_each_match(key, scratch, |value| found.extend(value));
        found.sort_unstable();
        found
    }

    fn matches_in_model(patterns: &[Vec<u8>], key: &[u8]) -> Vec<usize> {
        let key = words(key);
        (0..patterns.len())
            .filter(|i| matches(&words(&patterns[*i]), &key))
            .collect()
    }

    fn trie_of(patterns: &[Vec<u8>]) -> Trie<Vec<usize>> {
        let mut trie: Trie<Vec<usize>> = Trie::new(TopicSyntax::AMQP);
        for (number, pattern) in patterns.iter().enumerate() {
            trie.get_or_insert_default(pattern).unwrap().push(number);
        }
        trie.check_invariants();
        trie
    }

    /// Returns every key of at most `count` words from `alphabet`.
    fn all_keys_up_to(alphabet: &[&str], count: usize) -> Vec<Vec<u8>> {
        let mut keys = vec![Vec::new()];
        let mut last: Vec<String> = alphabet.iter().map(|&word| word.to_owned()).collect();
        for _ in 0..count {
            keys.extend(last.iter().map(|text| text.clone().into_bytes()));
            last = last
                .iter()
                .flat_map(|text| alphabet.iter().map(move |word| format!("{text}.{word}")))
                .collect();
        }
        keys.sort();
        keys.dedup();
        keys
    }

    #[test]
    fn every_pattern_and_key_up_to_four_words_matches_as_defined() {
        let patterns = all_keys_up_to(&["a", "b", "", "*", "#"], 4);
        let trie = trie_of(&patterns);
        let mut scratch = TrieMatchBuffers::default();
        for key in all_keys_up_to(&["a", "b", "", "*", "#"], 4) {
            assert_eq!(
                matches_in_trie(&trie, &key, &mut scratch),
                matches_in_model(&patterns, &key),
                "key {}",
                String::from_utf8_lossy(&key)
            );
        }
    }

    #[test]
    fn removing_every_pattern_leaves_the_root_alone() {
        let patterns = all_keys_up_to(&["a", "*", "#"], 3);
        let mut trie = trie_of(&patterns);
        for pattern in &patterns {
            assert!(trie.remove(pattern).is_some());
            assert!(trie.remove(pattern).is_none());
            trie.check_invariants();
        }
        assert_eq!(trie.nodes.len(), 1);
    }

    #[test]
    fn many_wildcards_cost_at_most_words_times_nodes() {
        let mut visits = Vec::new();
        for count in [8, 16, 32, 64] {
            let pattern = "#.a.".repeat(count - 1) + "#.a.#";
            let key = vec!["a"; 2 * count].join(".");
            let trie = trie_of(&[pattern.into_bytes()]);
            let mut scratch = TrieMatchBuffers::default();
            assert_eq!(matches_in_trie(&trie, key.as_bytes(), &mut scratch), [0]);
            let bound = 2 * count * trie.nodes.len();
            assert!(
                scratch.visits <= bound as u64,
                "{} > {bound}",
                scratch.visits
            );
            visits.push(scratch.visits);
            // Repeat with a last word that does not match.
            let before = scratch.visits;
            assert_eq!(
                matches_in_trie(&trie, format!("{key}.b").as_bytes(), &mut scratch),
                [0]
            );
            let pattern = "#.a.".repeat(count) + "c";
            let trie = trie_of(&[pattern.into_bytes()]);
            assert!(matches_in_trie(&trie, key.as_bytes(), &mut scratch).is_empty());
            assert!(scratch.visits - before <= 2 * bound as u64 + 2 * trie.nodes.len() as u64);
        }
        // Doubling both words and nodes at most quadruples the visits.
        assert!(visits.windows(2).all(|pair| pair[1] <= pair[0] * 4));
    }

    #[test]
    fn patterns_that_share_no_word_with_the_key_cost_nothing() {
        let mut visits = Vec::new();
        for count in [10, 100, 1000, 10_000] {
            let mut patterns: Vec<Vec<u8>> = (0..count)
                .map(|n| format!("tenant{n}.*.created.#").into_bytes())
                .collect();
            patterns.push(b"stock.*.x".to_vec());
            let trie = trie_of(&patterns);
            let mut scratch = TrieMatchBuffers::default();
            assert_eq!(matches_in_trie(&trie, b"stock.a.x", &mut scratch), [count]);
            visits.push(scratch.visits);
        }
        assert_eq!(visits, [3, 3, 3, 3]);
    }

    #[test]
    fn another_syntax_has_its_own_separator_and_wildcards() {
        let syntax = TopicSyntax {
            separator: b'/',
            single_wildcard: b"+",
            multi_wildcard: b"#",
        };
        let mut trie: Trie<Vec<usize>> = Trie::new(syntax);
        for (number, filter) in ["sport/+/player", "sport/#", "+", "a.b", "*"]
            .iter()
            .enumerate()
        {
            trie.get_or_insert_default(filter.as_bytes())
                .unwrap()
                .push(number);
        }
        let mut scratch = TrieMatchBuffers::default();
        assert_eq!(
            matches_in_trie(&trie, b"sport/tennis/player", &mut scratch),
            [0, 1]
        );
        assert_eq!(matches_in_trie(&trie, b"sport", &mut scratch), [1, 2]);
        assert_eq!(matches_in_trie(&trie, b"a.b", &mut scratch), [2, 3]);
        assert_eq!(matches_in_trie(&trie, b"*", &mut scratch), [2, 4]);
    }

    fn pattern_strategy() -> impl Strategy<Value = Vec<u8>> {
        let word = prop::sample::select(vec!["a", "b", "ab", "", "*", "#", "a*", "##"]);
        prop::collection::vec(word, 0..9).prop_map(|words| words.join(".").into_bytes())
    }

    proptest! {
        #[test]
        fn the_trie_matches_the_reference_model(
            patterns in prop::collection::vec(pattern_strategy(), 1..40),
            keys in prop::collection::vec(pattern_strategy(), 1..10),
            removed in prop::collection::vec(any::<prop::sample::Index>(), 0..20),
        ) {
            let mut trie = trie_of(&patterns);
            let mut left = patterns.clone();
            for index in removed {
                let pattern = index.get(&patterns);
                trie.remove(pattern);
                trie.check_invariants();
                // Overwrite removed patterns so that the others keep their indexes.
                for slot in left.iter_mut().filter(|left| *left == pattern) {
                    *slot = b"never.".repeat(40);
                }
            }
            let mut scratch = TrieMatchBuffers::default();
            for key in &keys {
                prop_assert_eq!(matches_in_trie(&trie, key, &mut scratch), matches_in_model(&left, key));
            }
        }
    }
}
