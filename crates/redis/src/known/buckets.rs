//! The token bucket scripts of Traefik and Spring Cloud Gateway.

use tollkeeper_engine::store::{Call, QuotaUsage, StoreError, ValueKind};

use crate::commands;
use crate::limiter_layout::{self, SECOND};
use crate::reply::Reply;
use crate::staged_writes::{KeyId, StagedWrites, legacy};

use super::keys::{ErrorReply, KeyCommands, NOT_A_NUMBER, number, text};
use super::results::{ScriptResult, decimal, integers};

/// The maximum rate, burst or cost. Products of such numbers stay finite.
const FLOAT_MAX: f64 = 1e19;

/// Runs Traefik's bucket, a hash with the fields `last` and `tokens`. Times are in microseconds,
/// except for the TTL in seconds.
///
/// A request may borrow a token, and Traefik then delays the request until the token has accrued.
pub(super) fn traefik(key_commands: &mut KeyCommands<'_, '_>, call: &Call<'_>) -> ScriptResult {
    let [rate, burst, delay_max, ttl, _] = call.numbers;
    let now = key_commands.staged.micros() as f64;
    let rate = float(rate)?;
    let burst = float(burst)?;
    let delay_max = float(delay_max)?;

    let key = key_commands.staged.open(call.names[0]);
    let is_large = key_commands.staged.kind(key) == Some(ValueKind::LargeHash);
    let fields = key_commands
        .items_as(key, if is_large { ValueKind::LargeHash } else { ValueKind::Hash })?;
    // Like the script, read the fields by position: `last`, its value, `tokens`, its value.
    let field = |at| fields.get(at).and_then(number).ok_or(NOT_A_NUMBER);
    let (last_time, tokens) = if fields.len() == 4 { (field(1)?, field(3)?) } else { (0.0, 0.0) };

    let left = (tokens + rate * (now - last_time).max(0.0)).min(burst) - 1.0;
    let delay = if left < 0.0 { -left / rate } else { 0.0 };
    let is_denied = delay > delay_max;
    let tokens = if is_denied { (left + 1.0).min(burst) } else { left };

    let now_text = text(now);
    let tokens_text = text(tokens);
    let new = [b"last", now_text.as_bytes(), b"tokens", tokens_text.as_bytes()];
    // The range includes a fifth item, to detect a third field.
    let has_expected_fields = || !is_large && fields.range(0..5).step_by(2).eq([new[0], new[2]]);
    if fields.is_empty() || has_expected_fields() {
        key_commands.write(key, ValueKind::Hash, 0..4, &new);
    } else {
        let words = [&[&b"hset"[..], call.names[0]][..], &new].concat();
        commands::call(key_commands.staged, &words)
            .map_err(|error| ErrorReply(Reply::Error(error)))?;
    }
    key_commands.pexpire(key, ttl.saturating_mul(1000));

    let reply = Reply::Array(vec![Reply::Bulk(b"true".to_vec()), decimal(delay), decimal(tokens)]);
    Ok((
        reply,
        Some(QuotaUsage { is_denied, ..label_bucket(key_commands.staged, key, tokens, burst) }),
    ))
}

/// Runs Spring Cloud Gateway's bucket, which has one key for the tokens and one for the time.
/// Tokens are refilled once per whole second.
pub(super) fn spring(key_commands: &mut KeyCommands<'_, '_>, call: &Call<'_>) -> ScriptResult {
    let [rate, burst, cost, ..] = call.numbers;
    let now = (key_commands.staged.micros() / SECOND) as f64;
    let rate = float(rate)?;
    let burst = float(burst)?;
    let cost = float(cost)?;
    if rate == 0.0 && burst > 0.0 {
        return Err(StoreError::OutOfRange.into());
    }

    let key = key_commands.staged.open(call.names[0]);
    let timestamp = match call.names[1] {
        b"" => key_commands.staged.open(&limiter_layout::timestamp_key(call.names[0])),
        name => key_commands.staged.open(name),
    };
    // Converting a legacy key only creates the timestamp key under its default name. For any other
    // name, read the time from the legacy value.
    let legacy_second = || {
        legacy::last_request_second(
            &key_commands.staged.peek(key_commands.staged.database, call.names[0])?,
            key_commands.staged.now,
        )
    };
    let tokens = key_commands.get_number(key)?.unwrap_or(burst);
    let last_time = key_commands
        .get_number(timestamp)?
        .or_else(|| Some(legacy_second()? as f64))
        .unwrap_or(0.0);

    let found = (tokens + (now - last_time).max(0.0) * rate).min(burst);
    let is_denied = found < cost;
    let tokens = if is_denied { found } else { found - cost };

    let ttl = ((burst / rate * 2.0) as i64).saturating_mul(1000);
    if ttl > 0 {
        key_commands.psetex(key, &text(tokens), ttl)?;
        key_commands.psetex(timestamp, &text(now), ttl)?;
        key_commands.staged.set_label(timestamp, Some(burst as u64), Some(0));
    }

    let reply = integers([(!is_denied).into(), tokens as i64]);
    Ok((
        reply,
        Some(QuotaUsage { is_denied, ..label_bucket(key_commands.staged, key, tokens, burst) }),
    ))
}

/// Decodes an `ArgumentSource::Float`, which must be between 0 and `FLOAT_MAX`.
fn float(bits: i64) -> Result<f64, StoreError> {
    let number = f64::from_bits(bits as u64);
    (0.0..=FLOAT_MAX).contains(&number).then_some(number.abs()).ok_or(StoreError::OutOfRange)
}

/// Records the bucket's quota and usage in the key's label, and returns the usage.
fn label_bucket(staged: &mut StagedWrites<'_>, key: KeyId, tokens: f64, burst: f64) -> QuotaUsage {
    staged.set_label(
        key,
        Some(burst as u64),
        Some(limiter_layout::used_units(burst as u64, tokens)),
    );
    QuotaUsage { used: (burst - tokens) as i64, quota: burst as i64, is_denied: false }
}
