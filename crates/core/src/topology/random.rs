//! Pseudo-random numbers for random exchanges. The core is deterministic: the caller provides the
//! seed, and the same seed gives the same sequence.

/// A `SplitMix64` generator.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SplitMix(u64);

impl SplitMix {
    pub(crate) fn from_seed(seed: u64) -> Self {
        Self(seed)
    }

    /// Returns a uniformly distributed number below `count`, or 0 if `count` is 0.
    pub(crate) fn next_random_below(&mut self, count: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        let mixed = mixed ^ (mixed >> 31);
        // Scale the 64-bit number to `0..count` by taking the high half of the product.
        let scaled = (u128::from(mixed) * count as u128) >> 64;
        usize::try_from(scaled).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_uniformly_distributed() {
        let mut rng = SplitMix::from_seed(7);
        let mut counts = [0_u32; 5];
        for _ in 0..50_000 {
            counts[rng.next_random_below(5)] += 1;
        }
        assert!(
            counts.iter().all(|count| (9_600..10_400).contains(count)),
            "{counts:?}"
        );
        assert_eq!(rng.next_random_below(0), 0);
        assert_eq!(rng.next_random_below(1), 0);
    }

    #[test]
    fn the_same_seed_gives_the_same_sequence() {
        let numbers = |seed| {
            let mut rng = SplitMix::from_seed(seed);
            (0..20)
                .map(|_| rng.next_random_below(1000))
                .collect::<Vec<_>>()
        };
        assert_eq!(numbers(3), numbers(3));
        assert_ne!(numbers(3), numbers(4));
    }
}
