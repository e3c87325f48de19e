//! What a key of the store holds, as a value and as bytes. Snapshots contain these bytes.

use alloc::collections::VecDeque;
use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::engine::time::{Nanos, Timestamp};

use super::call::{ClearId, QuotaUsage, put_name, take, take_name};
use super::{PROJECTS_MAX, micros, millis};

/// The expiry of a key that has none.
pub(super) const NEVER: i64 = i64::MAX;

/// The bytes that an entry takes besides its name, including unused room in its page.
const ENTRY_BYTES: usize = 160;

/// The bytes that a request in a moving window takes, including unused room in its list.
const HIT_BYTES: usize = 32;

/// One key of the store.
#[derive(Clone, Debug, PartialEq)]
pub struct StoreEntry {
    name: Arc<[u8]>,
    pub(super) value: StoreValue,
    /// Its last millisecond of cluster time.
    pub(super) expires_at: i64,
    project: u8,
    /// The quota of its last request, or -1. No decision depends on it.
    quota: i64,
    /// Only later clears can have deleted it. Snapshots do not have this.
    pub(super) survived: ClearId,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) enum StoreValue {
    Number(i64),
    /// A token bucket as it was at a microsecond of cluster time.
    Bucket {
        tokens: f64,
        at: i64,
    },
    Hits(Arc<Hits>),
}

/// The requests in a moving window. Times are microseconds of cluster time.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Hits {
    pub(super) window: i64,
    /// All units that were ever added. It may wrap around.
    pub(super) total: i64,
    /// For each request its time, and the total before it. The oldest comes first.
    pub(super) list: VecDeque<[i64; 2]>,
}

impl Hits {
    /// The index of the first request that still counts, and the units from there on.
    pub(super) fn current(&self, now: i64) -> (usize, i64) {
        let first = self.list.partition_point(|[at, _]| *at < now.saturating_sub(self.window));
        (first, self.list.get(first).map_or(0, |[_, before]| self.total.wrapping_sub(*before)))
    }
}

impl StoreEntry {
    pub(super) fn new(name: &[u8], value: StoreValue) -> Self {
        let survived = ClearId::default();
        Self { name: name.into(), value, expires_at: NEVER, project: 0, quota: -1, survived }
    }

    /// The name that the client gave it.
    pub fn name(&self) -> &[u8] {
        &self.name
    }

    /// The project whose script changed it last, or 0.
    pub fn project(&self) -> u8 {
        self.project
    }

    /// Its quota, if a script has passed one.
    pub fn quota(&self) -> Option<u64> {
        u64::try_from(self.quota).ok()
    }

    /// The units that it has used. A bucket shows them as of its last request.
    pub fn used(&self, now: Timestamp) -> u64 {
        let used = match &self.value {
            StoreValue::Number(number) => *number,
            StoreValue::Bucket { tokens, .. } => self.quota.saturating_sub(*tokens as i64),
            StoreValue::Hits(hits) => hits.current(micros(now)).1,
        };
        u64::try_from(used).unwrap_or_default()
    }

    /// The time until it expires. `None` if it has no expiry.
    pub fn expires_after(&self, now: Timestamp) -> Option<Nanos> {
        let left = u64::try_from(self.expires_at.saturating_sub(millis(now))).unwrap_or_default();
        (self.expires_at != NEVER).then(|| Nanos::new(left.saturating_mul(1_000_000)))
    }

    /// Whether it has not expired. As in Redis, it lives through its last millisecond.
    pub fn is_live(&self, now: Timestamp) -> bool {
        self.expires_at >= millis(now)
    }

    pub(super) fn label(&mut self, project: u8, usage: Option<QuotaUsage>) {
        self.project = if project == 0 { self.project } else { project };
        self.quota = usage.map_or(self.quota, |usage| usage.quota);
    }

    pub(super) fn bytes(&self) -> u64 {
        let beside = match &self.value {
            StoreValue::Hits(hits) => ENTRY_BYTES + hits.list.len() * HIT_BYTES,
            _ => 0,
        };
        (ENTRY_BYTES + self.name.len() + beside) as u64
    }

    /// Appends the entry's bytes.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let (kind, numbers): (u8, &[i64]) = match &self.value {
            StoreValue::Number(number) => (1, &[*number]),
            StoreValue::Bucket { tokens, at } => (2, &[tokens.to_bits() as i64, *at]),
            StoreValue::Hits(hits) => (3, &[hits.window, hits.total, hits.list.len() as i64]),
        };
        out.extend([kind, self.project]);
        put_name(out, &self.name);
        let mut put = |number: &i64| out.extend(number.to_le_bytes());
        [self.expires_at, self.quota].iter().chain(numbers).for_each(&mut put);
        if let StoreValue::Hits(hits) = &self.value {
            hits.list.iter().flatten().for_each(put);
        }
    }

    /// Takes an entry from the front of `bytes`. `None`: they do not begin with a valid one.
    pub fn decode(bytes: &mut &[u8]) -> Option<Self> {
        let [kind, project] = take(bytes)?;
        let name = take_name(bytes)?.into();
        let mut next = || take(bytes).map(i64::from_le_bytes);
        let (expires_at, quota) = (next()?, next()?);
        let value = match kind {
            1 => StoreValue::Number(next()?),
            2 => {
                let tokens = Some(f64::from_bits(next()? as u64)).filter(|of| of.is_finite())?;
                StoreValue::Bucket { tokens, at: next()? }
            }
            3 => {
                let mut hits = Hits { window: next()?, total: next()?, list: VecDeque::new() };
                for _ in 0..next()? {
                    hits.list.push_back([next()?, next()?]);
                }
                StoreValue::Hits(Arc::new(hits))
            }
            _ => return None,
        };
        let entry = Self { name, value, expires_at, project, quota, survived: ClearId::default() };
        (usize::from(project) < PROJECTS_MAX).then_some(entry)
    }
}
