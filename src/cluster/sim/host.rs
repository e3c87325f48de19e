//! The replicated state of a simulated node: a table, sessions, and the version of a policy.
//! Reports the state to the oracle after each entry.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::{Buf, Bytes};

use crate::cluster::entry::ProposalId;
use crate::cluster::host::{Audit, Host, SnapshotContents};
use crate::disk::{SnapshotHeader, SnapshotMetadata};
use crate::engine::group::{AppliedGroup, Group};
use crate::engine::key::Seed;
use crate::engine::reservation::Reservations;
use crate::engine::session::Sessions;
use crate::engine::table::Table;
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
    table: Mutex<Arc<Table>>,
    sessions: Mutex<Sessions>,
    reservations: Mutex<Reservations>,
    policy: AtomicU64,
    /// The state after the last entry.
    last: Mutex<Option<State>>,
    oracle: SharedOracle,
}

impl SimHost {
    pub(super) fn new(node: usize, is_old: bool, oracle: SharedOracle) -> Self {
        let seed = Seed::new(limits::SEED);
        let sessions = Mutex::new(Sessions::new(&seed));
        let table = Mutex::new(Arc::new(empty_table()));
        let policy = AtomicU64::new(limits::FIRST_POLICY);
        let reservations = Mutex::new(Reservations::new(&seed));
        Self { node, is_old, table, sessions, reservations, policy, last: Mutex::new(None), oracle }
    }

    /// The state after the last applied entry.
    pub(super) fn last(&self) -> Option<State> {
        *self.last.lock().unwrap()
    }

    fn hash_of_sessions(&self) -> u64 {
        let (opened, saved) = self.sessions.lock().unwrap().saved();
        let mut hash = super::history::Hash::default();
        hash.put(opened);
        for session in saved {
            hash.put(session.name);
            hash.put(session.highest);
            hash.put(session.used_at.as_nanos());
            session.done.iter().for_each(|word| hash.put(*word));
        }
        for reservation in self.reservations().saved() {
            reservation.write(&mut |words| words.iter().for_each(|word| hash.put(*word)));
        }
        hash.value()
    }
}

fn empty_table() -> Table {
    let table = Table::new(KEYS_MAX, &Seed::new(limits::SEED));
    table.leave_caps_to_caller();
    table
}

impl Host for SimHost {
    fn table(&self) -> Arc<Table> {
        Arc::clone(&self.table.lock().unwrap())
    }

    fn sessions(&self) -> &Mutex<Sessions> {
        &self.sessions
    }

    fn reservations(&self) -> MutexGuard<'_, Reservations> {
        self.reservations.lock().unwrap()
    }

    fn policy_version(&self) -> u64 {
        self.policy.load(Ordering::Relaxed)
    }

    fn set_time(&self, now: Now) {
        // The hash is 0 while a snapshot is written, because the table cannot be hashed then.
        let table = match self.table().hash(now) {
            0 => 0,
            hash => hash ^ self.reservations().hash(),
        };
        let state =
            State { table, sessions: self.hash_of_sessions(), policy: self.policy_version() };
        *self.last.lock().unwrap() = Some(state);
        self.oracle.lock().unwrap().followed(self.node, now, state);
    }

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

    fn snapshot_metadata(&self, header: SnapshotHeader) -> (SnapshotMetadata, Vec<u8>) {
        let (sessions_opened, sessions) = self.sessions.lock().unwrap().saved();
        let header = SnapshotHeader { policy: self.policy_version(), sessions_opened, ..header };
        let opaque = self.policy_version().to_le_bytes().to_vec();
        let (limits, reservations) = (limits::names(), self.reservations().saved());
        (SnapshotMetadata { header, limits, sessions, reservations, cluster: Vec::new() }, opaque)
    }

    fn check_snapshot(&self, opaque: Bytes) -> Result<(), String> {
        self.check_change(&opaque)
    }

    fn restore(&self, restored: SnapshotContents) -> Result<(), String> {
        let SnapshotContents { table, sessions: (opened, saved), reservations, mut opaque, .. } =
            restored;
        self.reservations().restore(reservations);
        *self.table.lock().unwrap() = Arc::new(table);
        let mut sessions = Sessions::new(&Seed::new(limits::SEED));
        sessions.restore(opened, saved);
        *self.sessions.lock().unwrap() = sessions;
        let policy = Bytes::try_get_u64_le(&mut opaque).map_err(|error| error.to_string())?;
        self.policy.store(policy, Ordering::Relaxed);
        self.oracle.lock().unwrap().restored(self.node);
        Ok(())
    }

    fn replace_table(&self, table: Table, _: Now) {
        *self.table.lock().unwrap() = Arc::new(table);
    }

    fn empty_table(&self) -> Table {
        empty_table()
    }

    fn audit(&self) -> Option<&dyn Audit> {
        Some(self)
    }
}

impl Audit for SimHost {
    fn performed(&self, id: &ProposalId, _: &Group, performed: &AppliedGroup) {
        let mut oracle = self.oracle.lock().unwrap();
        let held = oracle.performed_once.performed(self.node, id, performed.index);
        oracle.require(held);
    }
}
