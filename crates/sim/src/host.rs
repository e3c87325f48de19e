//! The state machine of a simulated node: the real `ServiceHost`, which reports its state to the
//! oracle after each entry.
//!
//! The invariants need increasing policy versions, and real versions have no order. A policy change
//! in the log is therefore only a number, from which each node generates a real policy and an
//! identity. Only credit changes use the real encoding.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use bytes::Buf;
use tollkeeper_cluster::change::{Change, PolicyStep};
use tollkeeper_cluster::entry::ProposalId;
use tollkeeper_cluster::{
    Audit, ChangeRefusal, Host, HostReason, LoadedRecords, RestoreError, SavedRecords,
};
use tollkeeper_engine::batch::{AppliedBatch, Command, CommandBatch, Outcome};
use tollkeeper_engine::charge::{Amend, Charge};
use tollkeeper_engine::shares::{Share, ShareBound};
use tollkeeper_engine::state;
use tollkeeper_engine::time::Now;
use tollkeeper_node::{PolicySources, ServiceHost};
use tollkeeper_platform::metrics::cells::Protocol;
use tollkeeper_policy::{Account, ChangeResult, Identity, OperatorChange};
use tollkeeper_service::Service;

use super::fallback_clients;
use super::history::{SharedOracle, TraceHash};
use super::invariants::same_state::StateDigest;
use super::invariants::shares::{AdmissionPosition, check_write_offs};
use super::limits::{self, IDENTITY};
use super::share_limits::{self, FLOODED_KEYS_MAX, ShareLimit};
use super::totals_clients;
use super::wait_calls::Settings;

/// The table's capacity. It is so small that the leader must check for space on every request.
const KEYS_MAX: u64 = 2000;

/// Enough connections for a node to have all its parking slots.
const HTTP_CONNECTIONS_MAX: u64 = 4096;

/// From this policy version on, the low byte is the apply version that the policy requires.
const VERSIONED_POLICIES_FROM: u64 = 1 << 32;

/// Returns a policy version that requires apply version `apply_version`. Versions increase with
/// `serial`.
pub(super) fn policy_requiring(apply_version: u8, serial: u64) -> u64 {
    VERSIONED_POLICIES_FROM + (serial << 8) + u64::from(apply_version)
}

pub(super) struct SimHost {
    pub(super) node: usize,
    /// Whether clients use a real policy, as in every scenario with a local fallback budget.
    has_real_policy: bool,
    has_totals_clients: bool,
    has_ledger_clients: bool,
    has_subscribers: bool,
    has_refund_clients: bool,
    pub(super) has_waiters: bool,
    inner: ServiceHost,
    records_hash: AtomicU64,
    /// The state after the last applied entry.
    last_state: Mutex<Option<StateDigest>>,
    oracle: SharedOracle,
}

impl SimHost {
    pub(super) fn new(node: usize, oracle: SharedOracle) -> Self {
        let fallback_bytes = oracle.lock().unwrap().fallback_bytes;
        let (has_real_policy, has_totals_clients) =
            (fallback_bytes.is_some(), oracle.lock().unwrap().has_totals_clients);
        let inner =
            ServiceHost::empty(IDENTITY, if has_real_policy { 100_000 } else { KEYS_MAX }, 1)
                .unwrap();
        inner.state().table().set_limit_cap(ShareLimit::Flooded.id(), FLOODED_KEYS_MAX);
        fallback_bytes
            .into_iter()
            .for_each(|bytes| inner.service.local_fallback().set_counter_bytes_max(bytes));
        let (records_hash, last_state) = Default::default();
        let has_ledger_clients = oracle.lock().unwrap().has_ledger_clients;
        let has_subscribers = oracle.lock().unwrap().has_subscribers;
        let has_refund_clients = oracle.lock().unwrap().has_refund_clients;
        let has_waiters = oracle.lock().unwrap().has_waiters;
        if has_waiters {
            inner.service.connections(Protocol::Http).set_max(HTTP_CONNECTIONS_MAX);
        }
        if let Some(timeout) = oracle.lock().unwrap().decision_timeout {
            inner.service.local_fallback().set_decision_timeout(timeout);
        }
        let host = Self {
            has_waiters,
            has_ledger_clients,
            has_subscribers,
            has_refund_clients,
            node,
            has_real_policy,
            has_totals_clients,
            inner,
            records_hash,
            last_state,
            oracle,
        };
        host.activate_policy(limits::FIRST_POLICY, Now::default());
        host
    }

    pub(super) fn service(&self) -> &Arc<Service> {
        &self.inner.service
    }

    /// Activates policy `number` and adds an identity, so that snapshots have records to carry.
    fn activate_policy(&self, number: u64, now: Now) {
        let mut text = format!(
            "schema = 1\n[api.sim]\nsubject.account = ['key']\n\
             limit.of_{number} = {{ per = ['account'], level = 1 }}\n{}",
            match self.has_real_policy {
                true if self.has_waiters => Settings::for_version(number).policy(),
                true if self.has_subscribers => super::pricing::policy(number),
                true if self.has_ledger_clients => super::ledger_clients::POLICY.to_owned(),
                true if self.has_totals_clients => totals_clients::policy(number),
                true => fallback_clients::POLICY.to_owned(),
                false => String::new(),
            }
        );
        if self.has_refund_clients {
            text += &super::refund_clients::policy(self.has_subscribers);
        }
        let texts = vec![("sim.toml".to_owned(), text)];
        let policy = PolicySources { origin: number.to_string(), texts };
        self.inner.apply_change(&policy.to_change(PolicyStep::Activate).unwrap(), now).unwrap();
        let account = Account { account: format!("account {number}").into(), tier: None };
        let (api, attribute, value) = ("sim".into(), "key".into(), number.to_le_bytes().into());
        let change = OperatorChange::PutIdentity(Identity { api, attribute, value, account });
        let change = Change::encode_operator(&change.with_hashed_identity(self.state().seed()));
        self.inner.apply_change(&change, now).unwrap();
        self.hash_records();
    }

    /// Returns whether `change` is a real operator change, as opposed to a policy version.
    fn is_credit_change(&self, change: &[u8]) -> bool {
        self.has_subscribers && change.len() > size_of::<u64>()
    }

    fn hash_records(&self) {
        // Names and identities are saved in no fixed order, so sort the bytes.
        let mut bytes = self.inner.save_records().bytes.to_vec();
        bytes.sort_unstable();
        self.records_hash.store(crc32c::crc32c(&bytes).into(), Ordering::Relaxed);
    }

    pub(super) fn last_state(&self) -> Option<StateDigest> {
        *self.last_state.lock().unwrap()
    }

    /// Hashes what the state's own hash omits: sessions, reservations and records.
    fn sessions_hash(&self) -> u64 {
        let (opened, saved) = self.state().saved_sessions();
        let mut hash = TraceHash::default();
        hash.update(self.records_hash.load(Ordering::Relaxed));
        hash.update(opened);
        for session in saved {
            hash.update(session.id);
            hash.update(session.highest);
            hash.update(session.used_at.as_nanos());
            session.completed.iter().for_each(|word| hash.update(*word));
        }
        for reservation in self.state().reservations().snapshot().iter() {
            let mut bytes = Vec::new();
            reservation.write(&mut bytes);
            bytes.as_chunks().0.iter().for_each(|word| hash.update(u64::from_le_bytes(*word)));
        }
        hash.value()
    }
}

impl Host for SimHost {
    fn state(&self) -> &state::State {
        self.inner.state()
    }

    fn policy_version(&self) -> u64 {
        self.inner.service.loaded().origin.parse().unwrap()
    }

    fn shares(&self) -> Vec<Share> {
        let has_shares = self.oracle.lock().unwrap().has_shares;
        if has_shares { share_limits::shares(self.policy_version()) } else { self.inner.shares() }
    }

    fn set_time(&self, now: Now) {
        self.inner.set_time(now);
    }

    fn record_counters_set(&self, charges: &[Charge]) {
        self.inner.record_counters_set(charges);
    }

    fn required_apply_version(&self, mut change: &[u8]) -> u8 {
        if self.is_credit_change(change) {
            return self.inner.required_apply_version(change);
        }
        match change.try_get_u64_le() {
            Ok(version) if version >= VERSIONED_POLICIES_FROM => version.to_le_bytes()[0],
            _ => 1,
        }
    }

    fn apply_change(&self, mut change: &[u8], now: Now) -> Result<ChangeResult, ChangeRefusal> {
        if self.is_credit_change(change) {
            self.oracle.lock().unwrap().log_times.record_credit_change(change, now);
            return self.inner.apply_change(change, now);
        }
        let version = change
            .try_get_u64_le()
            .map_err(|_| ChangeRefusal::Unreadable(HostReason::new("the change is truncated")))?;
        if version <= self.policy_version() {
            return Err(ChangeRefusal::Invalid(HostReason::new("an older policy")));
        }
        self.activate_policy(version, now);
        self.oracle.lock().unwrap().on_policy_switch(version, now);
        Ok(ChangeResult::Policy(version))
    }

    fn check_change(&self, change: &[u8]) -> Result<(), ChangeRefusal> {
        if self.is_credit_change(change) {
            return self.inner.check_change(change);
        }
        if change.len() == 8 {
            Ok(())
        } else {
            Err(ChangeRefusal::Unreadable(HostReason::new("the change has another length")))
        }
    }

    fn save_records(&self) -> SavedRecords {
        if self.has_real_policy {
            return self.inner.save_records();
        }
        SavedRecords {
            limits: limits::names().into_iter().chain(share_limits::names()).collect(),
            ..self.inner.save_records()
        }
    }

    fn load_records(&self, bytes: &[u8]) -> Result<LoadedRecords, RestoreError> {
        self.inner.load_records(bytes)
    }

    fn restore_records(&self, records: LoadedRecords, now: Now) -> Result<(), RestoreError> {
        self.inner.restore_records(records, now)?;
        self.hash_records();
        self.oracle.lock().unwrap().on_restore(self.node);
        Ok(())
    }

    fn audit(&self) -> Option<&dyn Audit> {
        Some(self)
    }
}

impl Audit for SimHost {
    fn on_time_advanced(&self, now: Now) {
        // The hash is unavailable while a snapshot is being written.
        let table = self.state().hash(now).unwrap_or_default();
        let state =
            StateDigest { table, sessions: self.sessions_hash(), policy: self.policy_version() };
        *self.last_state.lock().unwrap() = Some(state);
        let mut oracle = self.oracle.lock().unwrap();
        oracle.on_applied(self.node, now, state);
        let checked = oracle.totals.check_final_totals(self.state(), now);
        oracle.require(checked.map_err(|wrong| wrong.0));
        if oracle.has_shares && self.state().share_registry().written_off() > 0 {
            let checked = check_write_offs(self.state(), state.policy, oracle.voters, now);
            oracle.require(checked.map_err(|violation| violation.0));
            let bound = ShareBound { voters: oracle.voters as usize };
            oracle.had_shortage |= self.state().share_registry().shortages(bound).next().is_some();
        }
    }

    fn on_batch_applied(&self, id: &ProposalId, batch: &CommandBatch, applied: &AppliedBatch) {
        let mut oracle = self.oracle.lock().unwrap();
        let checked = oracle.applied_once.on_applied(self.node, id, applied.index);
        oracle.require(checked);
        // The models identify a batch by its position, which a probe shares with the next batch.
        if batch.commands.is_empty() {
            return;
        }
        if self.has_subscribers {
            oracle.log_times.record_batch(batch, &applied.outcomes, self.policy_version());
        }
        if self.has_waiters {
            return oracle.waits.on_applied(batch, applied);
        }
        if self.has_ledger_clients {
            return;
        }
        if self.has_totals_clients {
            let loaded = self.inner.service.loaded();
            let till = loaded.policy.find_handle("till", None).unwrap();
            let is_kept =
                |limit| till.limit(limit).is_some_and(|limit| limit.retention.keep.is_some());
            let checked = oracle.chains.on_applied(batch, applied);
            oracle.require(checked.map_err(|wrong| wrong.0));
            let has_total = |key, second| {
                self.state().totals().with_customer(key, |customer| {
                    customer.totals.iter().any(|total| total.window.contains(second))
                }) == Some(true)
            };
            return oracle.totals.on_applied(batch, applied, is_kept, has_total);
        }
        let now = oracle.now;
        let checked = oracle.local_fallback.on_applied(self.node, batch, applied, now);
        oracle.require(checked.map_err(|violation| violation.0));
        if let ([Command::Amend { amend: Amend::Set(_), .. }], [Outcome::Amended(_)]) =
            (&batch.commands[..], &applied.outcomes.list[..])
        {
            let (position, now) = (
                AdmissionPosition { at: applied.outcomes.now, position: Some(applied.position) },
                oracle.now,
            );
            batch
                .charges
                .iter()
                .for_each(|charge| oracle.shares.record_reset(charge.key, position, now));
        }
    }
}
