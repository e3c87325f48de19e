//! Resolves an override, as an operator writes it, to the limits and counter keys of a policy.

mod error;
mod keys;

use tollkeeper_engine::quota::Quota;
use tollkeeper_engine::time::UtcTime;

use crate::compiled::Policy;
use crate::runtime::handle::Handle;
use crate::runtime::limit::{Limit, strip_window};
use crate::runtime::overrides::{ALLOW, Override, OverrideTarget};
use crate::text::error::did_you_mean;
use crate::text::keywords::Mode;
use crate::text::quota::QuotaText;

pub use error::OverrideError;
use keys::{HashedKey, hashed_keys};

/// An override whose names and quota are still text.
#[derive(Clone, Copy, Debug)]
pub struct OverrideText<'a> {
    pub api: &'a str,
    /// A limit, `LIMIT.WINDOW`, or `*` for all limits of the API.
    pub limit: &'a str,
    /// A value for each part of the limit's `per`, or only the hash of a subject. Parts whose
    /// values the policy lists, such as `route`, may be omitted. `None` means all keys.
    pub key: Option<&'a [(&'a str, &'a [u8])]>,
    /// The new quota, in policy syntax.
    pub quota: Option<&'a str>,
    pub mode: Option<Mode>,
    /// When the override expires.
    pub until: Option<UtcTime>,
}

#[cfg(any(test, fuzzing, feature = "testing"))]
impl crate::Overrides {
    /// Sets an override without storing a record of it. Returns the number of its targets.
    pub(crate) fn add(
        &mut self,
        policy: &Policy,
        text: &OverrideText<'_>,
    ) -> Result<usize, OverrideError> {
        let targets = text.targets(policy)?;
        for target in &targets {
            self.set(target, 0, Some(target.value));
        }
        Ok(targets.len())
    }
}

impl OverrideText<'_> {
    /// Returns one target for each window and key that the override changes.
    pub(crate) fn targets(&self, policy: &Policy) -> Result<Vec<OverrideTarget>, OverrideError> {
        let Some(handle) = policy.find_handle(self.api, None) else {
            let help = did_you_mean(self.api, policy.apis()).unwrap_or_default();
            return Err(OverrideError::UnknownApi { api: self.api.to_owned(), help });
        };
        if self.quota == Some(ALLOW) {
            return self.allow_targets(handle);
        }
        if self.limit == ALL_LIMITS {
            return self.targets_for_all_limits(policy, handle);
        }

        let limits: Vec<&Limit> =
            handle.limits.iter().filter(|limit| limit.is_named(self.limit)).collect();
        let Some(first) = limits.first() else {
            let names = handle.limits.iter().map(|limit| &*limit.name);
            let help = did_you_mean(strip_window(self.limit), names).unwrap_or_default();
            return Err(OverrideError::UnknownLimit {
                api: self.api.to_owned(),
                limit: self.limit.to_owned(),
                help,
            });
        };

        let quotas = quotas(&limits, self.quota)?;
        let keys = match self.key {
            Some(key) => hashed_keys(handle, first, key)?,
            None => Vec::new(),
        };

        let mut targets = Vec::new();
        for (limit, quota) in limits.iter().zip(quotas) {
            if quota.is_none() && self.mode.is_none() {
                continue;
            }
            let blocks = quota.is_some() && self.quota.map(str::trim) == Some("block");
            let value = Override {
                quota,
                mode: self.mode,
                until: self.until,
                blocks,
                ..Override::default()
            };

            let for_all_keys = OverrideTarget { limit: limit.id, key: None, network: None, value };
            for &HashedKey { hash, network } in &keys {
                targets.push(OverrideTarget {
                    key: Some(limit.keys.space.key(hash)),
                    network,
                    ..for_all_keys
                });
            }
            if self.key.is_none() {
                targets.push(for_all_keys);
            }
        }
        if targets.is_empty() { Err(OverrideError::NoChange) } else { Ok(targets) }
    }

    /// Returns the targets of an `allow` override. They include the limits that are off, which
    /// another override may turn on.
    fn allow_targets(&self, handle: &Handle) -> Result<Vec<OverrideTarget>, OverrideError> {
        if self.limit != ALL_LIMITS || self.key.is_some() || self.mode.is_some() {
            return Err(OverrideError::PartialAllow { api: self.api.to_owned() });
        }

        let value = Override::allow(self.until);
        let target =
            |limit: &Limit| OverrideTarget { limit: limit.id, key: None, network: None, value };
        Ok(handle.limits.iter().map(target).collect())
    }

    /// Returns the targets of an override of `*`. It cannot have a key or a numeric quota, because
    /// limits differ in both.
    fn targets_for_all_limits(
        &self,
        policy: &Policy,
        handle: &Handle,
    ) -> Result<Vec<OverrideTarget>, OverrideError> {
        if self.key.is_some()
            || self.quota.is_some_and(|quota| !QUOTAS_FOR_ALL_LIMITS.contains(&quota))
        {
            return Err(OverrideError::NotForAllLimits);
        }

        // A limit that is off can be turned on only by name.
        let on = handle.limits.iter().filter(|limit| limit.mode != Mode::Off);
        let mut names: Vec<&str> = on.map(|limit| &*limit.name).collect();
        names.dedup();
        let balances = handle.limits.iter().filter(|limit| limit.is_prepaid());
        let balances: Vec<&str> = balances.map(|limit| &*limit.name).collect();

        let mut targets = Vec::new();
        for limit in names {
            // A prepaid balance gets units only from grants, so it cannot be made unlimited.
            let skips_quota = self.quota == Some("unlimited") && balances.contains(&limit);
            if skips_quota && self.mode.is_none() {
                continue;
            }
            let quota = self.quota.filter(|_| !skips_quota);
            targets.extend(OverrideText { limit, quota, ..*self }.targets(policy)?);
        }
        Ok(targets)
    }
}

const ALL_LIMITS: &str = "*";

const QUOTAS_FOR_ALL_LIMITS: [&str; 2] = ["unlimited", "block"];

/// Parses `text` into a quota for each window in `limits`, with `None` for windows that it does not
/// mention.
fn quotas(limits: &[&Limit], text: Option<&str>) -> Result<Vec<Option<Quota>>, OverrideError> {
    let Some((text, first)) = text.zip(limits.first()) else {
        return Ok(vec![None; limits.len()]);
    };

    let read = first.capacity.quota_context.read(text)?;
    let windows = match read {
        QuotaText::Unlimited => {
            let unlimited = |limit: &&Limit| {
                Some(limit.capacity.quota_context.unlimited(limit.capacity.window_kind))
            };
            return Ok(limits.iter().map(unlimited).collect());
        }
        QuotaText::Blocked | QuotaText::Zero => {
            return Ok(limits.iter().map(|limit| Some(Quota::Blocked(limit.kind()))).collect());
        }
        QuotaText::Windows(windows) => windows,
    };

    let unknown = windows
        .iter()
        .find(|window| limits.iter().all(|limit| limit.capacity.window_kind != window.kind));
    if let Some(odd) = unknown {
        return Err(OverrideError::UnknownWindow {
            limit: first.name.to_string(),
            window: odd.name.to_string(),
            windows: limits.iter().map(|limit| limit.window.clone()).collect(),
        });
    }

    let mut quotas = Vec::new();
    for limit in limits {
        let window = windows.iter().find(|window| window.kind == limit.capacity.window_kind);
        quotas.push(window.map(|window| window.quota));
    }
    Ok(quotas)
}

#[cfg(test)]
mod tests;
