//! A deterministic pseudorandom number generator.

/// The splitmix64 generator by Steele, Lea and Flood, which produces well-distributed numbers from
/// any seed.
#[derive(Debug, Clone)]
pub struct SeededRng(u64);

impl SeededRng {
    /// Creates a generator whose output depends only on `seed`.
    pub fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// Returns a random number in `0..limit`, or 0 if `limit` is 0.
    pub fn below(&mut self, limit: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let z = (self.0 ^ self.0 >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let z = (z ^ z >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        (z ^ z >> 31) % limit.max(1)
    }

    /// Removes and returns a random element of `list`. Returns `None` if the list is empty.
    pub fn take<T>(&mut self, list: &mut Vec<T>) -> Option<T> {
        let n = usize::try_from(self.below(u64::try_from(list.len()).ok()?)).ok()?;
        (n < list.len()).then(|| list.swap_remove(n))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_same_seed_produces_the_same_numbers() {
        let sequence = |seed| {
            let mut rng = SeededRng::new(seed);
            (0..20).map(|_| rng.below(6)).collect::<Vec<_>>()
        };
        assert_eq!(sequence(7), sequence(7));
        assert_ne!(sequence(7), sequence(8));
        assert!((0..6).all(|n| (0..9).flat_map(sequence).any(|m| m == n)));
        let (mut list, mut rng) = (vec![1, 2, 3], SeededRng::new(1));
        let mut taken: Vec<_> = std::iter::from_fn(|| rng.take(&mut list)).collect();
        taken.sort_unstable();
        assert_eq!(taken, [1, 2, 3]);
    }
}
