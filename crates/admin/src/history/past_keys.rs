//! Finds the limits whose keys were different under an earlier policy.
//!
//! A search by customer derives the customer's keys from the active policy, so it misses denials
//! that were recorded under another `per` or other `log_attrs`. Compiling a policy can take a
//! second, so a digest of each stored policy's keys is cached.

use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};
use std::ops::Range;
use std::sync::{Arc, Mutex, PoisonError};

use tollkeeper_engine::time::SECOND;
use tollkeeper_policy::{Handle, Limit, Policy};
use tollkeeper_service::{Service, StoredPolicy};

/// The digests of the policies in the policy history, by version.
#[derive(Default)]
pub(crate) struct KeyDigestCache(Mutex<BTreeMap<u64, Arc<KeyDigests>>>);

/// Maps a digest of each limit's name to one of its `per`, and likewise each API's `log_attrs`.
struct KeyDigests(HashMap<u64, u64>);

/// The digests of a limit's name and `per`, or of an API's name and `log_attrs`.
#[derive(Clone, Copy)]
struct SettingDigests {
    name: u64,
    value: u64,
}

/// The keys of the earlier policies that were active during a period.
#[derive(Default)]
pub(super) struct PastKeys(Vec<Arc<KeyDigests>>);

impl KeyDigestCache {
    /// Returns `None` if a policy of `period`, in Unix seconds, is no longer stored or cannot be
    /// compiled. Blocks while it compiles.
    pub(super) fn past_keys(&self, service: &Service, period: Range<u32>) -> Option<PastKeys> {
        let history = service.policies().history();
        let applied_at = |entry: &StoredPolicy| entry.applied_at_nanos.unwrap_or(0) / SECOND;
        let mut cache = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        cache.retain(|version, _| history.entries().any(|entry| entry.version == *version));

        let oldest = history.entries().next()?;
        if oldest.sequence > 1 && applied_at(oldest) >= period.start.into() {
            return None;
        }

        let mut past_keys = PastKeys::default();
        for (entry, successor) in history.entries().zip(history.entries().skip(1)) {
            if applied_at(entry) >= period.end.into() || applied_at(successor) < period.start.into()
            {
                continue;
            }
            let digests = cache.get(&entry.version).cloned().or_else(|| {
                let policy = service.memory().compile_policy(&entry.texts).ok()?;
                Some(Arc::new(KeyDigests::new(&policy)))
            })?;
            cache.insert(entry.version, Arc::clone(&digests));
            past_keys.0.push(digests);
        }
        Some(past_keys)
    }
}

impl KeyDigests {
    fn new(policy: &Policy) -> Self {
        let limits = policy.api_limits().map(|(api, limit)| per_digests(api, limit));
        let apis = policy.handles().iter().filter(|handle| handle.class().is_none());
        let settings = limits.chain(apis.map(log_attrs_digests));
        Self(settings.map(|setting| (setting.name, setting.value)).collect())
    }
}

impl PastKeys {
    pub(super) fn had_other_per(&self, api: &Handle, limit: &Limit) -> bool {
        self.differs(per_digests(api, limit))
    }

    pub(super) fn had_other_log_attrs(&self, api: &Handle) -> bool {
        self.differs(log_attrs_digests(api))
    }

    fn differs(&self, current: SettingDigests) -> bool {
        let mut past = self.0.iter().filter_map(|digests| digests.0.get(&current.name));
        past.any(|value| *value != current.value)
    }
}

fn per_digests(api: &Handle, limit: &Limit) -> SettingDigests {
    let name = digest((api.api(), limit.qualified_name()));
    SettingDigests { name, value: digest(limit.keys.names()) }
}

fn log_attrs_digests(api: &Handle) -> SettingDigests {
    let names = api.slots().logged().map(|slot| digest(&api.slots()[slot].name));
    SettingDigests { name: digest(api.api()), value: names.fold(0, u64::wrapping_add) }
}

fn digest(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(value)
}
