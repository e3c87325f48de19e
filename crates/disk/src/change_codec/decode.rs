//! Decodes operator changes. Malformed input causes an error, never a panic.
//!
//! Every read consumes input, so the reads must follow the field order of `encode.rs`. This
//! includes reads inside struct literals.

use tollkeeper_engine::billing::credits::CreditChange;
use tollkeeper_engine::charge::CHARGES_MAX;
use tollkeeper_engine::codec::ByteReader;
use tollkeeper_engine::kinds::{Boundaries, Period};
use tollkeeper_engine::quota::{Align, Kind, Quota, UNITS_MAX};
use tollkeeper_engine::session::RequestId;
use tollkeeper_engine::time::{Nanos, Now, Timestamp, UtcTime};
use tollkeeper_policy::maxima::{KEY_ATTRIBUTES_MAX, LAYERS_MAX, PRINCIPAL_APIS_MAX};
use tollkeeper_policy::{
    Account, CreditChanges, Identity, Mode, OperatorChange, OverrideRecord, Permissions, Principal,
    SetCounter, SetCounters,
};

use super::kind;
use DecodeChangeError::Truncated;

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeChangeError {
    #[error("the change is truncated")]
    Truncated,
    #[error("the change has trailing bytes")]
    TrailingBytes,
    #[error("the kind of change is unknown")]
    UnknownKind,
    #[error("a boolean field must be 0 or 1")]
    InvalidBool,
    #[error("a string is not UTF-8")]
    InvalidText,
    #[error("a key has too many attributes")]
    TooManyAttributes,
    #[error("the mode is unknown")]
    UnknownMode,
    #[error("the layer of an override is unknown")]
    UnknownLayer,
    #[error("a batch may change only overrides and identities")]
    NotBatchable,
    #[error("a change has too many credit operations")]
    TooManyCreditChanges,
    #[error("a credit operation is malformed")]
    MalformedCreditChange,
    #[error("a permission is unknown")]
    UnknownPermission,
    #[error("a principal has too many APIs")]
    TooManyApis,
    /// The units exceed `UNITS_MAX`, or the number of counters is not in `1..=CHARGES_MAX`.
    #[error("the number of units or counters to set is out of range")]
    CountersOutOfRange,
    #[error("the kind of a limit is unknown")]
    UnknownLimitKind,
    #[error("the parameters of a quota are invalid")]
    InvalidQuota,
}

/// Decodes the output of [`encode_change`](crate::encode_change).
pub fn decode_change(mut bytes: &[u8]) -> Result<OperatorChange, DecodeChangeError> {
    let kind = bytes.read_u16().ok_or(Truncated)?;
    read_change(kind, bytes)
}

/// Decodes a change whose kind is stored separately. The change must fill `payload` exactly.
pub(crate) fn read_change(
    kind: u16,
    mut payload: &[u8],
) -> Result<OperatorChange, DecodeChangeError> {
    let bytes = &mut payload;
    let change = match kind {
        kind::SET_OVERRIDE => OperatorChange::SetOverride(read_override_record(bytes)?),
        kind::REMOVE_OVERRIDE => OperatorChange::RemoveOverride {
            api: read_text(bytes)?,
            limit: read_text(bytes)?,
            key: read_override_key(bytes)?,
            author: read_text(bytes)?,
            layer: read_layer(bytes)?,
        },
        kind::PUT_IDENTITY => OperatorChange::PutIdentity(Identity {
            api: read_text(bytes)?.into(),
            attribute: read_text(bytes)?.into(),
            value: bytes.read_bytes().ok_or(Truncated)?.into(),
            account: Account {
                account: read_text(bytes)?.into(),
                tier: read_optional_text(bytes)?.map(String::into_boxed_str),
            },
        }),
        kind::REMOVE_IDENTITY => OperatorChange::RemoveIdentity {
            api: read_text(bytes)?.into(),
            attribute: read_text(bytes)?.into(),
            value: bytes.read_bytes().ok_or(Truncated)?.into(),
        },
        kind::SET_COUNTERS => OperatorChange::SetCounters(read_counters(bytes)?),
        kind::PUT_PRINCIPAL => OperatorChange::PutPrincipal(read_principal(bytes)?),
        kind::REMOVE_PRINCIPAL => OperatorChange::RemovePrincipal(read_text(bytes)?.into()),
        kind::CREDITS => OperatorChange::Credits(read_credit_changes(bytes)?),
        kind::BATCH => OperatorChange::Batch(read_batch(bytes)?),
        _ => return Err(DecodeChangeError::UnknownKind),
    };

    if bytes.is_empty() { Ok(change) } else { Err(DecodeChangeError::TrailingBytes) }
}

fn read_bool(bytes: &mut &[u8]) -> Result<bool, DecodeChangeError> {
    match bytes.read_u8().ok_or(Truncated)? {
        0 => Ok(false),
        1 => Ok(true),
        _ => Err(DecodeChangeError::InvalidBool),
    }
}

fn read_text(bytes: &mut &[u8]) -> Result<String, DecodeChangeError> {
    let text = core::str::from_utf8(bytes.read_bytes().ok_or(Truncated)?);
    text.map(str::to_owned).map_err(|_| DecodeChangeError::InvalidText)
}

fn read_optional_text(bytes: &mut &[u8]) -> Result<Option<String>, DecodeChangeError> {
    if read_bool(bytes)? { read_text(bytes).map(Some) } else { Ok(None) }
}

/// Reads an override's optional key, as pairs of attribute name and value.
fn read_override_key(
    bytes: &mut &[u8],
) -> Result<Option<Vec<(String, String)>>, DecodeChangeError> {
    if !read_bool(bytes)? {
        return Ok(None);
    }
    let attributes = usize::from(bytes.read_u8().ok_or(Truncated)?);
    if attributes > KEY_ATTRIBUTES_MAX {
        return Err(DecodeChangeError::TooManyAttributes);
    }
    (0..attributes)
        .map(|_| Ok((read_text(bytes)?, read_text(bytes)?)))
        .collect::<Result<_, _>>()
        .map(Some)
}

fn read_override_record(bytes: &mut &[u8]) -> Result<OverrideRecord, DecodeChangeError> {
    let api = read_text(bytes)?;
    let limit = read_text(bytes)?;
    let key = read_override_key(bytes)?;
    let quota = read_optional_text(bytes)?;
    let mode = match usize::from(bytes.read_u8().ok_or(Truncated)?) {
        0 => None,
        number => Some(*Mode::ALL.get(number - 1).ok_or(DecodeChangeError::UnknownMode)?),
    };

    // The timestamp is always present. It is 0 if the override never expires.
    let has_end = read_bool(bytes)?;
    let end = UtcTime::from_nanos(bytes.read_u64().ok_or(Truncated)?);
    let until = has_end.then_some(end);
    let set_at = UtcTime::from_nanos(bytes.read_u64().ok_or(Truncated)?);
    let author = read_text(bytes)?;
    let reason = read_text(bytes)?;
    let layer = read_layer(bytes)?;
    Ok(OverrideRecord { api, limit, key, quota, mode, until, set_at, author, reason, layer })
}

/// Reads an override's layer, which is an optional last field. Layer 0 is encoded by omitting
/// it.
fn read_layer(bytes: &mut &[u8]) -> Result<u8, DecodeChangeError> {
    match bytes.read_u8() {
        Some(layer @ 1..=LAYERS_MAX) => Ok(layer),
        Some(_) => Err(DecodeChangeError::UnknownLayer),
        None => Ok(0),
    }
}

/// Reads the parts of a batch. Batches cannot nest, which bounds the recursion.
fn read_batch(bytes: &mut &[u8]) -> Result<Vec<OperatorChange>, DecodeChangeError> {
    let mut changes = Vec::new();
    for _ in 0..bytes.read_u32().ok_or(Truncated)? {
        let mut payload = bytes.read_bytes().ok_or(Truncated)?;
        changes.push(match payload.read_u16().ok_or(Truncated)? {
            kind @ kind::SET_OVERRIDE..=kind::REMOVE_IDENTITY => read_change(kind, payload)?,
            _ => return Err(DecodeChangeError::NotBatchable),
        });
    }
    Ok(changes)
}

fn read_credit_changes(bytes: &mut &[u8]) -> Result<CreditChanges, DecodeChangeError> {
    let at = bytes.read_u32().ok_or(Truncated)?;
    let count = usize::from(bytes.read_u16().ok_or(Truncated)?);
    if count > CreditChanges::MAX {
        return Err(DecodeChangeError::TooManyCreditChanges);
    }

    let mut changes = Vec::new();
    for _ in 0..count {
        changes.push(CreditChange::decode(bytes).ok_or(DecodeChangeError::MalformedCreditChange)?);
    }
    Ok(CreditChanges { at, changes })
}

fn read_principal(bytes: &mut &[u8]) -> Result<Principal, DecodeChangeError> {
    let name = read_text(bytes)?.into();
    let token = if read_bool(bytes)? { Some(bytes.read_array().ok_or(Truncated)?) } else { None };
    let permissions = Permissions::from_bits(bytes.read_u8().ok_or(Truncated)?)
        .ok_or(DecodeChangeError::UnknownPermission)?;

    let count = usize::from(bytes.read_u8().ok_or(Truncated)?);
    if count > PRINCIPAL_APIS_MAX {
        return Err(DecodeChangeError::TooManyApis);
    }
    let apis = (0..count).map(|_| read_text(bytes).map(String::into_boxed_str));
    Ok(Principal { name, token, permissions, apis: apis.collect::<Result<_, _>>()? })
}

fn read_counters(bytes: &mut &[u8]) -> Result<SetCounters, DecodeChangeError> {
    let [time, utc, used, session, sequence] = bytes.read_u64s().ok_or(Truncated)?;
    let now = Now::new(Timestamp::from_nanos(time), UtcTime::from_nanos(utc));
    // Sequence number 0 means that the request had no `RequestId`.
    let id = (sequence != 0).then_some(RequestId::Numbered { session, sequence });

    let count = usize::from(bytes.read_u16().ok_or(Truncated)?);
    if used > UNITS_MAX || !(1..=CHARGES_MAX).contains(&count) {
        return Err(DecodeChangeError::CountersOutOfRange);
    }
    let counters = (0..count).map(|_| read_counter(bytes)).collect::<Result<_, _>>()?;
    Ok(SetCounters { now, used, id, counters })
}

fn read_counter(bytes: &mut &[u8]) -> Result<SetCounter, DecodeChangeError> {
    let key = bytes.read_key().ok_or(Truncated)?;
    let kind = Kind::from_code(bytes.read_u8().ok_or(Truncated)?)
        .ok_or(DecodeChangeError::UnknownLimitKind)?;
    let numbers = bytes.read_u64s().ok_or(Truncated)?;
    let quota = quota_from_words(kind, numbers).ok_or(DecodeChangeError::InvalidQuota)?;

    let api = read_text(bytes)?.into();
    let limit = read_text(bytes)?.into();
    let window = read_text(bytes)?.into();
    Ok(SetCounter { key, quota, api, limit, window })
}

/// Reverses `quota_to_words`. Returns `None` if the quota is invalid or its kind has no counter to
/// set.
fn quota_from_words(kind: Kind, numbers: [u64; 5]) -> Option<Quota> {
    let quota = match (kind, numbers) {
        (Kind::Bucket, [units, window, burst, ..]) => {
            Quota::bucket(units, Nanos::new(window), burst)
        }
        (Kind::Sliding, [units, window, block, ..]) => {
            Quota::lockout(units, Nanos::new(window), Nanos::new(block))
        }
        (Kind::Fixed, [units, window, align, ..]) => {
            let align =
                [Align::Clock, Align::First].into_iter().find(|known| *known as u64 == align)?;
            Quota::fixed(units, Nanos::new(window), align)
        }
        (Kind::Calendar, [units, period, opens_at, ends_at, next_ends_at]) => {
            let period = Period::from_number(period)?;
            let boundaries = Boundaries {
                opens_at: opens_at.try_into().ok()?,
                ends_at: ends_at.try_into().ok()?,
                next_ends_at: next_ends_at.try_into().ok()?,
            };
            Quota::calendar(units, period, boundaries)
        }
        (Kind::Concurrent, [units, lease, ..]) => Quota::concurrent(units, Nanos::new(lease)),
        (Kind::Level, [units, ..]) => Quota::level(units),
        (Kind::Cap | Kind::Prepaid, _) => return None,
    };
    quota.ok()
}
