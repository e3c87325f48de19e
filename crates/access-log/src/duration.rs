//! Reads how long a request took.

use tollkeeper_engine::time::SECOND;

use super::error::LineError;
use super::scanner::{MICROSECOND, MILLISECOND, NANOSECOND, Scanner, in_nanos};

/// The longest duration of a request: a year.
const DURATION_MAX: u64 = 366 * 86_400 * SECOND;

/// Reads `0.25`, `9.5e-05` or `250ms` as nanoseconds. A bare number counts in units of `unit`
/// nanoseconds. A negative number gives `None`.
pub(super) fn duration(text: &[u8], unit: u64) -> Result<Option<u64>, LineError> {
    let mut scanner = Scanner::new(text);
    if scanner.skip(b"+-") == Some(b'-') {
        return Ok(None);
    }

    let count = scanner.number();
    let fraction = scanner.fraction().unwrap_or(0);
    let in_unit = |unit| in_nanos(count?, fraction, unit);

    let nanos = match scanner.rest.trim_ascii_start() {
        b"" => in_unit(unit),
        b"s" => in_unit(SECOND),
        b"ms" => in_unit(MILLISECOND),
        // The escaped bytes are `µ` in UTF-8.
        b"us" | b"\xc2\xb5s" => in_unit(MICROSECOND),
        b"ns" => in_unit(NANOSECOND),
        [b'm', seconds @ .., b's'] if !seconds.contains(&b'm') => {
            count.and_then(|minutes| minutes_and_seconds(minutes, seconds))
        }
        _ => with_exponent(text, unit),
    };
    nanos.filter(|nanos| *nanos <= DURATION_MAX).map(Some).ok_or(LineError::Duration)
}

/// Go writes `1m2.5s`.
fn minutes_and_seconds(minutes: u64, seconds: &[u8]) -> Option<u64> {
    let nanos = duration(seconds, SECOND).ok().flatten()?;
    minutes.checked_mul(60 * SECOND)?.checked_add(nanos)
}

fn with_exponent(text: &[u8], unit: u64) -> Option<u64> {
    let number: f64 = str::from_utf8(text).ok()?.parse().ok()?;
    number.is_finite().then_some((number * unit as f64) as u64)
}
