//! Encodes the outcomes of a decided batch as replies. Policy checks are in `check_reply`.

use tollkeeper_engine::decision::{Reading, Refusal, Retry, Verdict};
use tollkeeper_engine::reservation::{Meter, Receipt};
use tollkeeper_engine::time::Nanos;
use tollkeeper_service::{CheckError, ItemOutcome, RequestBatch};

use super::error::OutcomeError;
use super::reply::{self, Version};

pub(super) fn write_throttle<'a>(
    batch: &'a RequestBatch,
    index: usize,
    out: &mut Vec<u8>,
) -> Result<(), OutcomeError<'a>> {
    match batch.item(index).outcome() {
        ItemOutcome::Decided { decision, readings: [reading], .. } => {
            write_throttle_numbers(out, decision.verdict, reading);
            Ok(())
        }
        ItemOutcome::Amended(_, [reading]) => {
            write_throttle_numbers(out, Verdict::Allow, reading);
            Ok(())
        }
        ItemOutcome::Failed(error) => Err(error.into()),
        _ => Err(OutcomeError::Mismatch),
    }
}

/// Writes the reply to `DEL`: the number of keys that existed in the store or as a bucket in use.
///
/// From index `first`, `batch` has a check and a reset for each key. `stored` is the store's reply,
/// an array with one integer per key.
pub(super) fn write_deleted<'a>(
    batch: &RequestBatch,
    first: usize,
    keys: usize,
    stored: &'a [u8],
    out: &mut Vec<u8>,
) -> Result<(), OutcomeError<'a>> {
    if let Some(error) = stored.strip_prefix(b"-") {
        return Err(OutcomeError::Store(error.trim_ascii_end()));
    }

    let mut lines = stored.split(|byte| *byte == b'\n').skip(1);
    let mut deleted = 0;
    for key in 0..keys {
        let check = first + 2 * key;
        let reset = first + 2 * key + 1;
        // If the table is too full to create the counter, there was no counter to reset.
        if let ItemOutcome::Failed(problem) = batch.item(reset).outcome()
            && !matches!(problem, CheckError::Refused(Refusal::TableFull { .. }))
        {
            return Err(problem.into());
        }

        let was_stored = lines.next() == Some(b":1\r");
        if was_stored {
            deleted += 1;
        } else if let ItemOutcome::Decided { readings: [reading], .. } = batch.item(check).outcome()
        {
            deleted += i64::from(reading.refilled_after().is_some_and(|span| span > Nanos::ZERO));
        }
    }
    reply::integer(out, deleted);
    Ok(())
}

/// Writes the integer reply to `TOLL.REPORT` (counters charged), `TOLL.RELEASE` (units released) or
/// `TOLL.RENEW` (milliseconds until expiry, or -1 if the permit is gone).
pub(super) fn write_number<'a>(
    batch: &'a RequestBatch,
    index: usize,
    out: &mut Vec<u8>,
) -> Result<(), OutcomeError<'a>> {
    let number = match batch.item(index).outcome() {
        ItemOutcome::Amended(counters, _) => Some(counters as u64),
        ItemOutcome::Released(units) => Some(units),
        ItemOutcome::Renewed(expires_after) => {
            expires_after.map(|span| span.get().div_ceil(1_000_000))
        }
        ItemOutcome::BadLease(error) => return Err(OutcomeError::Lease(error)),
        ItemOutcome::Failed(problem @ CheckError::Resolve(_)) => {
            let handle = batch.handle(index).ok_or(OutcomeError::Mismatch)?;
            return Err(OutcomeError::Caller { error: problem, handle });
        }
        ItemOutcome::Failed(problem) => return Err(problem.into()),
        _ => return Err(OutcomeError::Mismatch),
    };
    reply::integer(out, number.map_or(-1, |number| i64::try_from(number).unwrap_or(i64::MAX)));
    Ok(())
}

/// Writes redis-cell's five integers: denied, limit, remaining, seconds until retry (or -1), and
/// seconds until the bucket is full.
fn write_throttle_numbers(out: &mut Vec<u8>, verdict: Verdict, reading: &Reading) {
    let whole = |units: u64| i64::try_from(units).unwrap_or(i64::MAX);
    let retry_after = match (verdict, reading.retry()) {
        (Verdict::Deny, Retry::After(span)) => seconds(span),
        _ => -1,
    };
    reply::array(out, 5);
    reply::integer(out, (verdict == Verdict::Deny).into());
    reply::integer(out, whole(reading.limit()));
    reply::integer(out, whole(reading.remaining()));
    reply::integer(out, retry_after);
    reply::integer(out, reading.refilled_after().map_or(0, seconds));
}

/// Rounds as redis-cell does: down to milliseconds, then up to seconds.
fn seconds(span: Nanos) -> i64 {
    let millis = span.get() / 1_000_000;
    i64::try_from(millis.div_ceil(1000)).unwrap_or(i64::MAX)
}

/// Writes a reservation's state, with the amount granted for each of `meters`.
pub(super) fn write_receipt(
    receipt: &Receipt,
    meters: &[Box<str>],
    version: Version,
    out: &mut Vec<u8>,
) {
    reply::map(out, version, 4);
    for text in ["id", &receipt.id.to_string(), "state", receipt.state.name(), "granted"] {
        reply::bulk(out, text.as_bytes());
    }
    reply::map(out, version, meters.len());
    for meter in meters {
        reply::bulk(out, meter.as_bytes());
        reply::integer(out, receipt.amount(Meter::from_name(meter.as_bytes())).cast_signed());
    }
    reply::bulk(out, b"expires_after_ms");
    reply::integer(out, (receipt.expires_after.get() / 1_000_000).cast_signed());
}
