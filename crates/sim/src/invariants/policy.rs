//! Invariant: all nodes switch policy at the same entry, and a batch is applied only under the
//! policy that it was resolved with.

use std::collections::BTreeMap;

use tollkeeper_engine::time::Now;

use super::super::limits::FIRST_POLICY;

#[derive(Default)]
pub(in super::super) struct Policies {
    /// The cluster time at which each version took effect.
    activated_at: BTreeMap<u64, u64>,
    /// The policy version and cluster time of each applied batch.
    applied: Vec<(u64, u64)>,
}

impl Policies {
    pub(in super::super) fn on_switch(&mut self, version: u64, now: Now) -> Result<(), String> {
        let time = now.time.as_nanos();
        let known = *self.activated_at.entry(version).or_insert(time);
        if known != time {
            return Err(format!("policy {version} came into force at {known} and at {time}"));
        }
        Ok(())
    }

    pub(in super::super) fn on_applied(&mut self, policy: u64, now: Now) {
        self.applied.push((policy, now.time.as_nanos()));
    }

    pub(in super::super) fn switch_count(&self) -> usize {
        self.activated_at.len()
    }

    pub(in super::super) fn check(&self) -> Result<(), String> {
        for &(policy, at) in &self.applied {
            let begins =
                if policy == FIRST_POLICY { Some(&0) } else { self.activated_at.get(&policy) };
            let ends = self.activated_at.range(policy + 1..).map(|(_, at)| *at).min();
            if begins.is_none_or(|begins| *begins > at) || ends.is_some_and(|ends| ends <= at) {
                return Err(format!(
                    "a group of policy {policy} was performed at {at}; it was in force from \
                     {begins:?} to {ends:?}"
                ));
            }
        }
        Ok(())
    }
}
