//! How [known](crate::known) limiters store times and tokens. Shared by the native scripts and the
//! conversion of format 3 keys.

/// One second, in microseconds.
pub(super) const SECOND: i64 = 1_000_000;

// The suffixes of a Spring Cloud Gateway bucket's two keys. Format 3 has only the tokens key.
const TOKENS: &[u8] = b"tokens";
const TIMESTAMP: &[u8] = b"timestamp";

/// Rounds `at` down to the start of its slot, where `window` is divided into `slots` slots. Times
/// are in microseconds.
pub(super) fn slot_start(at: i64, window: i64, slots: usize) -> i64 {
    at.saturating_sub(at.rem_euclid((window / slots as i64).max(1)))
}

/// Returns the name of the timestamp key that Spring Cloud Gateway pairs with the tokens key
/// `name`.
pub(super) fn timestamp_key(name: &[u8]) -> Vec<u8> {
    [name.strip_suffix(TOKENS).unwrap_or(name), TIMESTAMP].concat()
}

/// Returns the name of the tokens key that is paired with `name`, or `None` if `name` is not a
/// timestamp key.
pub(super) fn tokens_key(name: &[u8]) -> Option<Vec<u8>> {
    name.strip_suffix(TIMESTAMP).map(|front| [front, TOKENS].concat())
}

/// Returns how much of `quota` is used when `tokens` remain in the bucket.
pub(super) fn used_units(quota: u64, tokens: f64) -> u64 {
    quota.saturating_add_signed((tokens as i64).saturating_neg())
}

/// Converts microseconds to the fractional seconds that a moving window stores.
pub(super) fn seconds(micros: i64) -> f64 {
    micros as f64 / SECOND as f64
}
