//! Sizes at which the evaluation changes its way. Tests pass small ones, so that short runs cross
//! them.

/// The thresholds of an [`Evaluator`](super::evaluator::Evaluator).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Thresholds {
    /// A watch is forgotten after at least so many keys were watched since.
    pub watches_min: usize,
    /// A splice that is applied after its key has expired is refused, with all effects behind it.
    /// So a small key that expires this soon is logged whole.
    pub expiring_millis: i64,
    /// In a longer list of a moving window, new requests of one slot share their time. So no quota
    /// is too large for a key.
    pub exact_bytes_max: usize,
    /// The slots of a moving window. If it has more requests, all of one slot get the time of the
    /// last, and count a little longer. So a converted key, at 26 bytes a time, fits one entry of
    /// the log.
    pub slots: usize,
}

impl Thresholds {
    /// Those of the program.
    pub const DEFAULT: Self =
        Self { watches_min: 14_000, expiring_millis: 100, exact_bytes_max: 4 << 20, slots: 12_000 };

    /// Those of this crate's tests.
    #[cfg(any(test, fuzzing))]
    pub(crate) const SMALL: Self =
        Self { watches_min: 8, expiring_millis: 3, exact_bytes_max: 4 << 10, slots: 200 };
}
