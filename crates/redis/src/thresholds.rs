//! Thresholds at which evaluation switches strategy. Tests lower them, so that short runs cross
//! them.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Thresholds {
    /// A watch is remembered until at least this many other keys have been watched.
    pub watches_min: usize,
    /// A small key that expires within this time is replicated whole. A splice that is applied
    /// after its key has expired is refused, along with all later effects.
    pub expiring_millis: i64,
    /// Once a moving window's list is larger than this, new requests in the same slot share a
    /// timestamp. Any quota therefore fits in a key.
    pub exact_bytes_max: usize,
    /// The number of slots in a moving window. If the window has more requests, those in one slot
    /// get the timestamp of the latest, and count slightly longer. At 26 bytes per timestamp, a
    /// converted key then fits in one log entry.
    pub slots: usize,
}

impl Thresholds {
    pub const DEFAULT: Self =
        Self { watches_min: 14_000, expiring_millis: 100, exact_bytes_max: 4 << 20, slots: 12_000 };

    #[cfg(any(test, fuzzing))]
    pub(crate) const SMALL: Self =
        Self { watches_min: 8, expiring_millis: 3, exact_bytes_max: 4 << 10, slots: 200 };
}
