//! The simulation's only source of randomness.

use core::cell::Cell;

use tollkeeper_cluster::runtime;

std::thread_local! {
    static FOR_RAFT: Cell<Random> = const { Cell::new(Random(0)) };
}

/// Makes Raft's randomness on this thread a function of `seed`.
pub(super) fn seed_thread(seed: u64) {
    FOR_RAFT.set(Random::new(seed));
    runtime::make_deterministic(next_for_raft);
}

fn next_for_raft() -> u64 {
    let mut random = FOR_RAFT.get();
    let number = random.next_u64();
    FOR_RAFT.set(random);
    number
}

/// A SplitMix64 generator.
#[derive(Clone, Copy, Debug)]
pub(super) struct Random(u64);

impl Random {
    pub(super) fn new(seed: u64) -> Self {
        Self(seed)
    }

    pub(super) fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        mixed ^ (mixed >> 31)
    }

    /// Returns an independent generator, so that one component's draws do not shift another's.
    pub(super) fn fork(&mut self) -> Self {
        Self(self.next_u64())
    }

    pub(super) fn below(&mut self, bound: u64) -> u64 {
        (self.next_u64() >> 11) % bound
    }

    /// Returns a number in `min..=max`.
    pub(super) fn between(&mut self, min: u64, max: u64) -> u64 {
        min + self.below(max - min + 1)
    }

    pub(super) fn chance_per_mille(&mut self, per_mille: u64) -> bool {
        self.below(1000) < per_mille
    }

    pub(super) fn pick<T: Copy>(&mut self, from: &[T]) -> Option<T> {
        if from.is_empty() { None } else { Some(from[self.below(from.len() as u64) as usize]) }
    }

    pub(super) fn shuffle<T>(&mut self, list: &mut [T]) {
        for at in (1..list.len()).rev() {
            list.swap(at, self.below(at as u64 + 1) as usize);
        }
    }
}
