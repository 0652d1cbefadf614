//! Aligns the words of a binding key with those of a routing key, for display.

use serde::Serialize;

/// Larger keys, by the product of their word counts, are not aligned.
const PAIRS_MAX: usize = 1024;

/// A word of a binding key, and the part of the routing key that corresponds to it.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct AlignedWord {
    /// Null where the routing key has an extra word.
    pattern: Option<String>,
    /// Several words for `#`. Null where the routing key has no word.
    key: Option<String>,
    pub(super) matches: bool,
}

/// The alignment with the fewest differences.
pub(super) fn align(pattern: &str, key: &str, is_topic: bool) -> Vec<AlignedWord> {
    let pattern = words(pattern);
    let key = words(key);
    if pattern.len() * key.len() > PAIRS_MAX {
        return Vec::new();
    }
    // For each pair of suffixes: its differences, and the words of each that its first step takes.
    let width = key.len() + 1;
    let mut best = vec![(0_usize, 0, 0); (pattern.len() + 1) * width];
    let step = |p: usize, k: usize, (words, keys): (usize, usize)| {
        let word = pattern.get(p).copied().filter(|_| words == 1);
        let taken = key.get(k..k + keys).unwrap_or_default();
        let matches = match word {
            Some("#") if is_topic => true,
            Some("*") if is_topic => keys == 1,
            word => word.is_some() && word == taken.first().copied(),
        };
        (word, taken, matches)
    };
    for p in (0..=pattern.len()).rev() {
        for k in (0..=key.len()).rev() {
            let is_many = is_topic && pattern.get(p) == Some(&"#");
            let most = if is_many { key.len() } else { 1 };
            let possible = (0..=most)
                .rev()
                .map(|keys| (1, keys))
                .chain([(0, 1)])
                .filter(|(words, keys)| p + words <= pattern.len() && k + keys < width);
            let cheapest = possible
                .filter_map(|(words, keys)| {
                    let (rest, ..) = best.get((p + words) * width + k + keys)?;
                    let (.., matches) = step(p, k, (words, keys));
                    Some((rest + usize::from(!matches), words, keys))
                })
                .min_by_key(|(cost, ..)| *cost);
            if let Some(cell) = best.get_mut(p * width + k) {
                *cell = cheapest.unwrap_or_default();
            }
        }
    }
    let mut aligned = Vec::new();
    let mut p = 0;
    let mut k = 0;
    while let Some(&(_, words, keys)) = best
        .get(p * width + k)
        .filter(|(_, words, keys)| words + keys > 0)
    {
        let (word, taken, matches) = step(p, k, (words, keys));
        aligned.push(AlignedWord {
            pattern: word.map(str::to_owned),
            key: (keys > 0).then(|| taken.join(".")),
            matches,
        });
        p = p + words;
        k = k + keys;
    }
    aligned
}

fn words(key: &str) -> Vec<&str> {
    key.split('.').filter(|_| !key.is_empty()).collect()
}
