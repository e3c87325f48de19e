//! Decodes operator changes. Malformed input causes an error, never a panic.
//!
//! Every call on a `FieldReader` consumes input, so the calls must follow the field order of
//! `encode.rs`. This includes calls inside struct literals.

use tollkeeper_engine::billing::credits::CreditChange;
use tollkeeper_engine::charge::CHARGES_MAX;
use tollkeeper_engine::key::Key;
use tollkeeper_engine::kinds::{Boundaries, Period};
use tollkeeper_engine::quota::{Align, Kind, Quota, UNITS_MAX};
use tollkeeper_engine::session::RequestId;
use tollkeeper_engine::time::{Nanos, Now, Timestamp, UtcTime};
use tollkeeper_policy::maxima::{KEY_ATTRIBUTES_MAX, LAYERS_MAX, PRINCIPAL_APIS_MAX};
use tollkeeper_policy::{
    Account, CreditChanges, Identity, Mode, OperatorChange, OverrideRecord, Permissions, Principal,
    SetCounter, SetCounters,
};

use crate::layout::limit_kind;

use super::{KIND_BYTES, kind};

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
pub fn decode_change(bytes: &[u8]) -> Result<OperatorChange, DecodeChangeError> {
    let (kind, payload) =
        bytes.split_first_chunk::<KIND_BYTES>().ok_or(DecodeChangeError::Truncated)?;
    read_change(u16::from_le_bytes(*kind), payload)
}

/// Decodes a change whose kind is stored separately. The change must fill `payload` exactly.
pub(crate) fn read_change(kind: u16, payload: &[u8]) -> Result<OperatorChange, DecodeChangeError> {
    let mut fields = FieldReader { rest: payload };
    let change = match kind {
        kind::SET_OVERRIDE => OperatorChange::SetOverride(fields.override_record()?),
        kind::REMOVE_OVERRIDE => OperatorChange::RemoveOverride {
            api: fields.text()?,
            limit: fields.text()?,
            key: fields.key()?,
            author: fields.text()?,
            layer: fields.layer()?,
        },
        kind::PUT_IDENTITY => OperatorChange::PutIdentity(Identity {
            api: fields.text()?.into(),
            attribute: fields.text()?.into(),
            value: fields.bytes()?.into(),
            account: Account {
                account: fields.text()?.into(),
                tier: fields.optional_text()?.map(String::into_boxed_str),
            },
        }),
        kind::REMOVE_IDENTITY => OperatorChange::RemoveIdentity {
            api: fields.text()?.into(),
            attribute: fields.text()?.into(),
            value: fields.bytes()?.into(),
        },
        kind::SET_COUNTERS => OperatorChange::SetCounters(fields.counters()?),
        kind::PUT_PRINCIPAL => OperatorChange::PutPrincipal(fields.principal()?),
        kind::REMOVE_PRINCIPAL => OperatorChange::RemovePrincipal(fields.text()?.into()),
        kind::CREDITS => OperatorChange::Credits(fields.credit_changes()?),
        kind::BATCH => OperatorChange::Batch(fields.batch()?),
        _ => return Err(DecodeChangeError::UnknownKind),
    };

    if fields.rest.is_empty() { Ok(change) } else { Err(DecodeChangeError::TrailingBytes) }
}

struct FieldReader<'a> {
    rest: &'a [u8],
}

impl<'a> FieldReader<'a> {
    fn array<const N: usize>(&mut self) -> Result<[u8; N], DecodeChangeError> {
        let (array, rest) = self.rest.split_first_chunk().ok_or(DecodeChangeError::Truncated)?;
        self.rest = rest;
        Ok(*array)
    }

    fn u8(&mut self) -> Result<u8, DecodeChangeError> {
        self.array::<1>().map(|[byte]| byte)
    }

    fn u64(&mut self) -> Result<u64, DecodeChangeError> {
        self.array().map(u64::from_le_bytes)
    }

    fn bool(&mut self) -> Result<bool, DecodeChangeError> {
        match self.u8()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(DecodeChangeError::InvalidBool),
        }
    }

    fn bytes(&mut self) -> Result<&'a [u8], DecodeChangeError> {
        let length = u32::from_le_bytes(self.array()?);
        let length = usize::try_from(length).map_err(|_| DecodeChangeError::Truncated)?;
        let (bytes, rest) =
            self.rest.split_at_checked(length).ok_or(DecodeChangeError::Truncated)?;
        self.rest = rest;
        Ok(bytes)
    }

    fn text(&mut self) -> Result<String, DecodeChangeError> {
        let text = core::str::from_utf8(self.bytes()?);
        text.map(str::to_owned).map_err(|_| DecodeChangeError::InvalidText)
    }

    fn optional_text(&mut self) -> Result<Option<String>, DecodeChangeError> {
        if self.bool()? { self.text().map(Some) } else { Ok(None) }
    }

    /// Reads an override's optional key, as pairs of attribute name and value.
    fn key(&mut self) -> Result<Option<Vec<(String, String)>>, DecodeChangeError> {
        if !self.bool()? {
            return Ok(None);
        }
        let attributes = usize::from(self.u8()?);
        if attributes > KEY_ATTRIBUTES_MAX {
            return Err(DecodeChangeError::TooManyAttributes);
        }
        (0..attributes)
            .map(|_| Ok((self.text()?, self.text()?)))
            .collect::<Result<_, _>>()
            .map(Some)
    }

    fn override_record(&mut self) -> Result<OverrideRecord, DecodeChangeError> {
        let api = self.text()?;
        let limit = self.text()?;
        let key = self.key()?;
        let quota = self.optional_text()?;
        let mode = match usize::from(self.u8()?) {
            0 => None,
            number => Some(*Mode::ALL.get(number - 1).ok_or(DecodeChangeError::UnknownMode)?),
        };

        // The timestamp is always present. It is 0 if the override never expires.
        let has_end = self.bool()?;
        let end = UtcTime::from_nanos(self.u64()?);
        let until = has_end.then_some(end);
        let set_at = UtcTime::from_nanos(self.u64()?);
        let author = self.text()?;
        let reason = self.text()?;
        let layer = self.layer()?;
        Ok(OverrideRecord { api, limit, key, quota, mode, until, set_at, author, reason, layer })
    }

    /// Reads an override's layer, which is an optional last field. Layer 0 is encoded by omitting
    /// it.
    fn layer(&mut self) -> Result<u8, DecodeChangeError> {
        match self.u8() {
            Ok(layer @ 1..=LAYERS_MAX) => Ok(layer),
            Ok(_) => Err(DecodeChangeError::UnknownLayer),
            Err(_) => Ok(0),
        }
    }

    /// Reads the parts of a batch. Batches cannot nest, which bounds the recursion.
    fn batch(&mut self) -> Result<Vec<OperatorChange>, DecodeChangeError> {
        let mut changes = Vec::new();
        for _ in 0..u32::from_le_bytes(self.array()?) {
            let (kind, payload) = self
                .bytes()?
                .split_first_chunk::<KIND_BYTES>()
                .ok_or(DecodeChangeError::Truncated)?;
            changes.push(match u16::from_le_bytes(*kind) {
                kind @ kind::SET_OVERRIDE..=kind::REMOVE_IDENTITY => read_change(kind, payload)?,
                _ => return Err(DecodeChangeError::NotBatchable),
            });
        }
        Ok(changes)
    }

    fn credit_changes(&mut self) -> Result<CreditChanges, DecodeChangeError> {
        let at = u32::from_le_bytes(self.array()?);
        let count = usize::from(u16::from_le_bytes(self.array()?));
        if count > CreditChanges::MAX {
            return Err(DecodeChangeError::TooManyCreditChanges);
        }

        let mut changes = Vec::new();
        for _ in 0..count {
            changes.push(
                CreditChange::decode(&mut self.rest)
                    .ok_or(DecodeChangeError::MalformedCreditChange)?,
            );
        }
        Ok(CreditChanges { at, changes })
    }

    fn principal(&mut self) -> Result<Principal, DecodeChangeError> {
        let name = self.text()?.into();
        let token = if self.bool()? { Some(self.array()?) } else { None };
        let permissions =
            Permissions::from_bits(self.u8()?).ok_or(DecodeChangeError::UnknownPermission)?;

        let count = usize::from(self.u8()?);
        if count > PRINCIPAL_APIS_MAX {
            return Err(DecodeChangeError::TooManyApis);
        }
        let apis = (0..count).map(|_| self.text().map(String::into_boxed_str));
        Ok(Principal { name, token, permissions, apis: apis.collect::<Result<_, _>>()? })
    }

    fn counters(&mut self) -> Result<SetCounters, DecodeChangeError> {
        let now = Now::new(Timestamp::from_nanos(self.u64()?), UtcTime::from_nanos(self.u64()?));
        let used = self.u64()?;
        let session = self.u64()?;
        let sequence = self.u64()?;
        // Sequence number 0 means that the request had no `RequestId`.
        let id = (sequence != 0).then_some(RequestId::Numbered { session, sequence });

        let count = usize::from(u16::from_le_bytes(self.array()?));
        if used > UNITS_MAX || !(1..=CHARGES_MAX).contains(&count) {
            return Err(DecodeChangeError::CountersOutOfRange);
        }
        let counters = (0..count).map(|_| self.counter()).collect::<Result<_, _>>()?;
        Ok(SetCounters { now, used, id, counters })
    }

    fn counter(&mut self) -> Result<SetCounter, DecodeChangeError> {
        let key = Key::from_words([self.u64()?, self.u64()?]);
        let kind = limit_kind(self.u8()?).ok_or(DecodeChangeError::UnknownLimitKind)?;
        let mut numbers = [0; 5];
        for number in &mut numbers {
            *number = self.u64()?;
        }
        let quota = quota_from_words(kind, numbers).ok_or(DecodeChangeError::InvalidQuota)?;

        let api = self.text()?.into();
        let limit = self.text()?.into();
        let window = self.text()?.into();
        Ok(SetCounter { key, quota, api, limit, window })
    }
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
