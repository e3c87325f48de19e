//! How [known](crate::known) limiters store times and tokens. Their programs and the conversion of
//! old keys share it.

/// Microseconds in a second.
pub(super) const SECOND: i64 = 1_000_000;

/// How the names of Spring's two keys end. Data format 3 has only the first.
const TOKENS: &[u8] = b"tokens";
const TIMESTAMP: &[u8] = b"timestamp";

/// Where the slot of a time begins, in a window with so many slots. Times are microseconds.
pub(super) fn slot_start(at: i64, window: i64, slots: usize) -> i64 {
    at.saturating_sub(at.rem_euclid((window / slots as i64).max(1)))
}

/// The name of the key for the time of one of Spring's buckets.
pub(super) fn timestamp_key(name: &[u8]) -> Vec<u8> {
    [name.strip_suffix(TOKENS).unwrap_or(name), TIMESTAMP].concat()
}

/// The reverse of [`timestamp_key`]: the name of the key for the tokens.
pub(super) fn tokens_key(name: &[u8]) -> Option<Vec<u8>> {
    name.strip_suffix(TIMESTAMP).map(|front| [front, TOKENS].concat())
}

/// The units that operators see as used of a bucket.
pub(super) fn used_units(quota: u64, tokens: f64) -> u64 {
    quota.saturating_add_signed((tokens as i64).saturating_neg())
}

/// Microseconds as the seconds that a moving window has.
pub(super) fn seconds(micros: i64) -> f64 {
    micros as f64 / SECOND as f64
}
