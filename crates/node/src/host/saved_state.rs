//! The encoding of the policy, its ids and the operator records in a snapshot.
//!
//! The first byte is `NO_POLICY` or `HAS_POLICY`. The latter is followed by the policy sources, the
//! id assignments, the length-prefixed operator changes and an optional format trailer. Integers
//! are little-endian.
//!
//! The policy history must not prevent a downgrade, but older releases reject any unknown section
//! or kind of change. The history is therefore stored as a change that has no effect in any
//! release: the removal of a principal whose name is `HISTORY_PREFIX` followed by the history.

use tollkeeper_disk::{Format, decode_change, put_framed_change};
use tollkeeper_engine::charge::LimitId;
use tollkeeper_engine::codec::{ByteReader, ByteWriter};
use tollkeeper_engine::numbering::LimitIdEpoch;
use tollkeeper_engine::quota::Kind;
use tollkeeper_policy::maxima::LIMITS_MAX;
use tollkeeper_policy::{IdAssignment, IdRegistry, LimitIdRecord, OperatorChange};
use tollkeeper_service::PolicyHistory;

use crate::policy_history;
use crate::policy_sources::{PolicySources, read_text};

use super::error::HostError;

pub(crate) const NO_POLICY: u8 = 0;
const HAS_POLICY: u8 = 1;

/// No real principal has this prefix, because a name cannot contain spaces.
const HISTORY_PREFIX: &str = "policy history ";

// The tag byte of each `IdAssignment`.
const LIMIT: u8 = 1;
const API: u8 = 2;
const CLASS_HANDLE: u8 = 3;
const API_HANDLE: u8 = 4;
const EPOCH: u8 = 5;
const LIMIT_WITH_EPOCHS: u8 = 6;

/// The decoded output of [`tollkeeper_cluster::Host::save_records`].
pub(crate) struct SavedState<'a> {
    pub(crate) sources: PolicySources,
    pub(crate) ids: IdRegistry,
    pub(crate) changes: SavedChanges<'a>,
}

/// An iterator over the operator changes in a snapshot. There may be millions, so they are decoded
/// lazily.
pub(crate) struct SavedChanges<'a>(&'a [u8]);

impl Iterator for SavedChanges<'_> {
    type Item = Result<OperatorChange, HostError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.0.len() == Format::LATEST.trailer().len()
            && let Some(format) = Format::parse_trailer(self.0)
        {
            self.0 = &[];
            return (format > Format::LATEST.number()).then_some(Err(HostError::UnsupportedFormat));
        }

        let length = self.0.read_u32()? as usize;
        let Some(change) = self.0.read_slice(length) else {
            return Some(Err(HostError::IncompleteSavedChange));
        };
        Some(decode_change(change).map_err(HostError::MalformedChange))
    }
}

impl<'a> SavedState<'a> {
    /// Returns `None` if the snapshot has no policy.
    pub(crate) fn decode(mut bytes: &'a [u8]) -> Result<Option<Self>, HostError> {
        if bytes.read_u8().ok_or(HostError::IncompleteSavedPolicy)? != HAS_POLICY {
            return Ok(None);
        }
        let sources = PolicySources::decode(&mut bytes).ok_or(HostError::IncompleteSavedPolicy)?;
        let ids = read_ids(&mut bytes).ok_or(HostError::IncompleteSavedPolicy)?;
        Ok(Some(Self { sources, ids, changes: SavedChanges(bytes) }))
    }
}

pub(crate) fn encode_saved_state(
    sources: &PolicySources,
    id_registry: &IdRegistry,
    changes: impl Iterator<Item = OperatorChange>,
) -> Vec<u8> {
    let mut out = vec![HAS_POLICY];
    sources.encode(&mut out);
    put_ids(&mut out, id_registry);
    for change in changes {
        put_framed_change(&mut out, &change);
    }
    out
}

/// Encodes `history` as one length-prefixed change.
pub(crate) fn encode_history(history: &PolicyHistory) -> Vec<u8> {
    let name = format!("{HISTORY_PREFIX}{}", policy_history::encode(history));
    let mut out = Vec::new();
    put_framed_change(&mut out, &OperatorChange::RemovePrincipal(name.into()));
    out
}

/// Returns the history in `change`, or `None` for an ordinary change.
pub(crate) fn decode_history(change: &OperatorChange) -> Option<Result<PolicyHistory, HostError>> {
    let OperatorChange::RemovePrincipal(name) = change else { return None };
    let json = name.strip_prefix(HISTORY_PREFIX)?;
    Some(policy_history::decode(json.as_bytes()).ok_or(HostError::CorruptPolicyHistory))
}

fn put_ids(out: &mut Vec<u8>, id_registry: &IdRegistry) {
    let all = id_registry.assignments();
    out.write_u32(all.len() as u32);
    for assignment in all {
        match assignment {
            IdAssignment::Epoch(limit_id_epoch) => {
                out.push(EPOCH);
                out.write_u32(limit_id_epoch.0);
            }
            IdAssignment::Limit(names, number) => {
                let has_epochs = number != LimitIdRecord::new(number.id, number.kind);
                out.push(if has_epochs { LIMIT_WITH_EPOCHS } else { LIMIT });
                for name in &names {
                    out.write_bytes(name.as_bytes());
                }
                out.push(number.kind as u8);
                out.write_u32(number.id.0.into());
                if has_epochs {
                    out.write_u32(number.reused_in.0);
                    out.write_u32(number.last_seen_in.0);
                }
            }
            IdAssignment::Api(name, number) => {
                out.push(API);
                out.write_bytes(name.as_bytes());
                out.write_u32(number.into());
            }
            IdAssignment::Handle(api, class, number) => {
                out.push(if class.is_some() { CLASS_HANDLE } else { API_HANDLE });
                out.write_bytes(api.as_bytes());
                out.write_bytes(class.as_deref().unwrap_or_default().as_bytes());
                out.write_u32(number);
            }
        }
    }
}

/// Reads an id, which must be in `1..=max`.
fn read_id(bytes: &mut &[u8], max: usize) -> Option<u32> {
    let number = bytes.read_u32()?;
    (1..=max).contains(&(number as usize)).then_some(number)
}

fn read_ids(bytes: &mut &[u8]) -> Option<IdRegistry> {
    let count = bytes.read_u32()?;
    let mut all = Vec::new();
    for _ in 0..count {
        let name = |bytes: &mut &[u8]| read_text(bytes).map(String::into_boxed_str);
        let assignment = match bytes.read_u8()? {
            tag @ (LIMIT | LIMIT_WITH_EPOCHS) => {
                let names = [name(bytes)?, name(bytes)?, name(bytes)?];
                let kind = Kind::from_code(bytes.read_u8()?)?;
                let id = LimitId(read_id(bytes, LIMITS_MAX)?.try_into().ok()?);
                let mut number = LimitIdRecord::new(id, kind);
                if tag == LIMIT_WITH_EPOCHS {
                    number.reused_in = LimitIdEpoch(bytes.read_u32()?);
                    number.last_seen_in = LimitIdEpoch(bytes.read_u32()?);
                }
                IdAssignment::Limit(names, number)
            }
            API => IdAssignment::Api(name(bytes)?, bytes.read_u32()?.try_into().ok()?),
            tag @ (CLASS_HANDLE | API_HANDLE) => {
                let api = name(bytes)?;
                let class = name(bytes)?;
                let class = (tag == CLASS_HANDLE).then_some(class);
                IdAssignment::Handle(api, class, read_id(bytes, usize::MAX)?)
            }
            EPOCH => IdAssignment::Epoch(LimitIdEpoch(bytes.read_u32()?)),
            _ => return None,
        };
        all.push(assignment);
    }
    Some(IdRegistry::from_assignments(all))
}
