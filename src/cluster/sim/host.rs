//! The replicated state of a simulated node: a table, sessions, and the version of a policy.
//! Reports the state to the oracle after each entry.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::{Buf, Bytes};

use crate::cluster::entry::ProposalId;
use crate::cluster::host::{Audit, Host, SavedRecords};
use crate::engine::group::{AppliedGroup, Group};
use crate::engine::key::Seed;
use crate::engine::state;
use crate::engine::time::Now;
use crate::policy::ChangeResult;

use super::history::SharedOracle;
use super::invariants::same_state::State;
use super::limits;

/// The most counters. So few that the leader has to look for room at every request.
const KEYS_MAX: u64 = 2000;

/// Policies from this version on need newer rules, which old nodes do not know.
pub(super) const NEW_POLICIES: u64 = 1 << 32;

pub(super) struct SimHost {
    node: usize,
    is_old: bool,
    state: state::State,
    policy: AtomicU64,
    /// The state after the last entry.
    last: Mutex<Option<State>>,
    oracle: SharedOracle,
}

impl SimHost {
    pub(super) fn new(node: usize, is_old: bool, oracle: SharedOracle) -> Self {
        let state = state::State::new(KEYS_MAX, &Seed::new(limits::SEED));
        state.table().leave_caps_to_caller();
        let policy = AtomicU64::new(limits::FIRST_POLICY);
        Self { node, is_old, state, policy, last: Mutex::new(None), oracle }
    }

    /// The state after the last applied entry.
    pub(super) fn last(&self) -> Option<State> {
        *self.last.lock().unwrap()
    }

    fn hash_of_sessions(&self) -> u64 {
        let (opened, saved) = self.state.saved_sessions();
        let mut hash = super::history::Hash::default();
        hash.put(opened);
        for session in saved {
            hash.put(session.name);
            hash.put(session.highest);
            hash.put(session.used_at.as_nanos());
            session.done.iter().for_each(|word| hash.put(*word));
        }
        for reservation in self.state.reservations().saved() {
            reservation.write(&mut |words| words.iter().for_each(|word| hash.put(*word)));
        }
        hash.value()
    }
}

impl Host for SimHost {
    fn state(&self) -> &state::State {
        &self.state
    }

    fn policy_version(&self) -> u64 {
        self.policy.load(Ordering::Relaxed)
    }

    fn set_time(&self, _: Now) {}

    fn rules_of(&self, mut change: &[u8]) -> u8 {
        if change.try_get_u64_le().is_ok_and(|version| version >= NEW_POLICIES) { 2 } else { 1 }
    }

    fn change(&self, mut change: &[u8], now: Now) -> Result<ChangeResult, String> {
        if self.is_old && self.rules_of(change) > 1 {
            let why = format!("old node {} got a change that it does not know", self.node);
            self.oracle.lock().unwrap().require(Err(why));
        }
        let version = change.try_get_u64_le().map_err(|_| "the change is cut off")?;
        if version <= self.policy_version() {
            return Err("an older policy".to_owned());
        }
        self.policy.store(version, Ordering::Relaxed);
        self.oracle.lock().unwrap().switched(version, now);
        Ok(ChangeResult::Policy(version))
    }

    fn check_change(&self, change: &[u8]) -> Result<(), String> {
        if change.len() == 8 { Ok(()) } else { Err("the change has another length".to_owned()) }
    }

    fn save_records(&self) -> SavedRecords {
        let policy = self.policy_version();
        SavedRecords { policy, limits: limits::names(), bytes: policy.to_le_bytes().to_vec() }
    }

    fn check_records(&self, bytes: Bytes) -> Result<(), String> {
        self.check_change(&bytes)
    }

    fn restore_records(&self, mut bytes: Bytes, _: Now) -> Result<(), String> {
        let policy = Bytes::try_get_u64_le(&mut bytes).map_err(|error| error.to_string())?;
        self.policy.store(policy, Ordering::Relaxed);
        self.oracle.lock().unwrap().restored(self.node);
        Ok(())
    }

    fn audit(&self) -> Option<&dyn Audit> {
        Some(self)
    }
}

impl Audit for SimHost {
    fn reached(&self, now: Now) {
        // There is no hash while a snapshot is written.
        let table = self.state.hash(now).unwrap_or_default();
        let state =
            State { table, sessions: self.hash_of_sessions(), policy: self.policy_version() };
        *self.last.lock().unwrap() = Some(state);
        self.oracle.lock().unwrap().followed(self.node, now, state);
    }

    fn performed(&self, id: &ProposalId, _: &Group, performed: &AppliedGroup) {
        let mut oracle = self.oracle.lock().unwrap();
        let held = oracle.performed_once.performed(self.node, id, performed.index);
        oracle.require(held);
    }
}
