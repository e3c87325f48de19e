//! Connects the service to the cluster layer.
//!
//! The cluster layer replicates policies and operator changes as opaque bytes. [`ServiceHost`]
//! implements its [`Host`] trait: it applies those changes to the service, and saves and restores
//! their results in snapshots.
//!
//! Compiling a policy is slow and would stall the apply loop. A policy is therefore announced in
//! one log entry, compiled in the background, and activated by a later entry.

mod error;
pub(crate) mod saved_state;

use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use tollkeeper_cluster::change::{Change, ChangeDecodeError, PolicyChange, PolicyStep};
use tollkeeper_cluster::versions::apply_version_for_change;
use tollkeeper_cluster::{
    Audit, ChangeRefusal, Host, HostReason, LoadedRecords, RestoreError, SavedRecords, wire,
};
use tollkeeper_disk::{InstanceIdentity, LazyChunks, LimitName, encode_records};
use tollkeeper_engine::billing::totals::to_epoch_secs;
use tollkeeper_engine::charge::{Charge, LimitId};
use tollkeeper_engine::key::Seed;
use tollkeeper_engine::quota::Kind;
use tollkeeper_engine::rules;
use tollkeeper_engine::shares::Share;
use tollkeeper_engine::state::State;
use tollkeeper_engine::time::{Now, Timestamp};
use tollkeeper_platform::clock::{self, Clock};
use tollkeeper_policy::{ChangeResult, IdRegistry, OperatorChange, OperatorRecords};
use tollkeeper_service::observe::activity::{HISTORY_TIMEOUT, PeerRequest, PeerResponse};
use tollkeeper_service::{
    LoadedPolicy, PolicyHistory, PolicyMetadata, PreparedPolicy, ReplaceError, Service, lock,
};

use crate::policy_sources::{PolicySources, read_metadata};
use crate::{StartError, load_policy};

use error::HostError;
use saved_state::{NO_POLICY, SavedState, decode_history, encode_history, encode_saved_state};

/// An adapter that applies the Raft log to a [`Service`].
pub struct ServiceHost {
    pub service: Arc<Service>,
    identity: InstanceIdentity,
    /// Stays locked during a compilation.
    precompiled: Arc<Mutex<Option<PrecompiledPolicy>>>,
    /// False until the log or a snapshot supplies a policy. The service's policy is only a
    /// placeholder until then.
    has_policy: AtomicBool,
    audit: Option<Arc<dyn Audit>>,
}

/// The result of compiling a policy, and the overrides for it, before its activation.
struct PrecompiledPolicy {
    sources: PolicySources,
    policy: Result<PreparedPolicy, HostError>,
}

/// A decoded change from the Raft log.
pub(crate) enum LoggedChange {
    /// Activates a policy.
    Policy(PolicySources, PolicyMetadata),
    /// Announces a policy, so that nodes can compile it in advance.
    Announcement(PolicySources),
    Operator(OperatorChange),
}

/// A policy from a log entry or a snapshot, ready to activate.
struct PolicyState {
    policy: PreparedPolicy,
    sources: PolicySources,
    ids: IdRegistry,
    history: PolicyHistory,
}

impl ServiceHost {
    /// Wraps the service of a standalone node, in order to take snapshots.
    pub(crate) fn standalone(service: Arc<Service>, identity: InstanceIdentity) -> Self {
        Self {
            service,
            identity,
            precompiled: Arc::default(),
            has_policy: true.into(),
            audit: None,
        }
    }

    /// Creates a host with no counters and no policy, to be filled from a snapshot or the log.
    pub fn empty(
        identity: InstanceIdentity,
        keys_max: u64,
        connections_max: u64,
    ) -> Result<Self, StartError> {
        let seed = Seed::new(identity.seed);
        let (policy, origin) = load_policy(None, &seed)?;
        let loaded = LoadedPolicy::new(policy, origin, clock::wall_now());
        let clock = Clock::start_at(Timestamp::from_nanos(1));
        let state = State::new(keys_max, &seed);
        let service = Service::with_state(state, connections_max, identity.id, clock, loaded)
            .map_err(|error| StartError::Policy(error.to_string()))?;
        // The leader enforces the cap before proposing. Apply must not, or replicas could diverge.
        service.state().table().disable_cap_enforcement();
        Ok(Self { has_policy: false.into(), ..Self::standalone(service, identity) })
    }

    /// Makes the host pass the outcomes of each command batch to `audit`.
    pub(crate) fn with_audit(self, audit: Arc<dyn Audit>) -> Self {
        Self { audit: Some(audit), ..self }
    }

    pub(crate) fn identity(&self) -> InstanceIdentity {
        self.identity
    }

    pub(crate) fn has_policy(&self) -> bool {
        // Pairs with the `Release` store in `activate_policy`.
        self.has_policy.load(Ordering::Acquire)
    }

    fn sources(&self) -> Option<PolicySources> {
        self.has_policy().then(|| PolicySources::from_loaded(&self.service.loaded()))
    }

    /// Returns the id registry for the next policy. Ids start with the log's first policy, because
    /// each node may have started with a different local one.
    fn ids(&self) -> IdRegistry {
        if self.has_policy() { self.service.policies().ids() } else { IdRegistry::default() }
    }

    /// Returns a job that compiles `sources` and caches the result for `get_or_compile`.
    fn precompile(&self, sources: PolicySources) -> impl FnOnce() + Send + use<> {
        let compiled = Arc::clone(&self.precompiled);
        let service = Arc::clone(&self.service);
        let id_registry = self.ids();
        let is_in_force = self.sources().as_ref() == Some(&sources);
        move || {
            let mut compiled = lock(&compiled);
            if is_in_force {
                return;
            }
            let policy = match take_precompiled(&mut compiled, &sources) {
                Some(precompiled) => precompiled.and_then(|policy| {
                    Ok(service.policies().prepare_again(policy, id_registry)?)
                }),
                None => prepare_policy(&sources, &service, id_registry),
            };
            *compiled = Some(PrecompiledPolicy { sources, policy });
        }
    }

    /// Starts compiling `sources` in the background. If a compilation is already in progress, the
    /// policy is compiled at its activation instead.
    fn announce(&self, sources: PolicySources) -> ChangeResult {
        let version = sources.version();
        if self.precompiled.try_lock().is_ok() {
            let thread = std::thread::Builder::new().name("compile policy".to_owned());
            let _ = thread.spawn(self.precompile(sources));
        }
        ChangeResult::Policy(version)
    }

    fn get_or_compile(&self, sources: &PolicySources) -> Result<PreparedPolicy, HostError> {
        let precompiled = take_precompiled(&mut lock(&self.precompiled), sources);
        precompiled.unwrap_or_else(|| prepare_policy(sources, &self.service, self.ids()))
    }

    /// Applies the log entry that activates `sources`.
    ///
    /// Under the rules before the history, the history has only the active policy, and
    /// preconditions are ignored. All nodes thus start from the same history.
    fn apply_policy(
        &self,
        sources: PolicySources,
        mut metadata: PolicyMetadata,
        now: Now,
    ) -> Result<ChangeResult, ChangeRefusal> {
        let mut history = PolicyHistory::default();
        let rules_version = self.service.state().rules_version();
        let is_enabled = rules_version >= rules::POLICY_HISTORY;
        if is_enabled {
            history = self.service.policies().history();
            history.check(&metadata).map_err(invalid_change)?;
        }
        metadata.watch.take_if(|_| rules_version < rules::POLICY_WATCHES);
        if history.record_verdict(&sources.texts, &metadata) {
            self.service.policies().set_history(history);
            return Ok(ChangeResult::Policy(sources.version()));
        }
        if self.sources().as_ref() == Some(&sources) {
            return Ok(ChangeResult::Policy(sources.version()));
        }

        let policy = self.get_or_compile(&sources).map_err(invalid_change)?;
        let metadata = if is_enabled { metadata } else { PolicyMetadata::default() };
        let applied_at_nanos = is_enabled.then_some(now.utc.as_nanos());
        history.record(sources.clone().into_submission(metadata), applied_at_nanos);
        self.activate_policy(PolicyState { policy, sources, ids: self.ids(), history }, now)
            .map_err(invalid_change)
    }

    fn activate_policy(
        &self,
        policy_state: PolicyState,
        now: Now,
    ) -> Result<ChangeResult, ReplaceError> {
        let PolicyState { policy, sources, ids, history } = policy_state;
        let version = policy.version();
        self.service.policies().replace(policy, sources.origin, now.utc, ids)?;
        self.service.policies().set_history(history);
        // Pairs with the `Acquire` load in `has_policy`.
        self.has_policy.store(true, Ordering::Release);
        Ok(ChangeResult::Policy(version))
    }

    /// Decodes and compiles the output of [`Host::save_records`]. Returns `None` if the log had not
    /// yet supplied a policy.
    fn decode_saved(&self, bytes: &[u8]) -> Result<Option<PolicyState>, HostError> {
        let Some(SavedState { sources, ids, changes }) = SavedState::decode(bytes)? else {
            return Ok(None);
        };
        let policy = sources.compile(self.state().seed())?;
        let mut records = OperatorRecords::default();
        let mut history = PolicyHistory::default();
        for change in changes {
            let change = change?;
            match decode_history(&change) {
                Some(saved) => history = saved?,
                None => records.replay(change),
            }
        }
        // A snapshot may have no history, or a standalone node's from just before the last change.
        history.record(sources.clone().into_submission(PolicyMetadata::default()), None);
        let policy = PreparedPolicy::from_snapshot(policy, ids.clone(), records)?;
        Ok(Some(PolicyState { policy, sources, ids, history }))
    }
}

fn prepare_policy(
    sources: &PolicySources,
    service: &Service,
    id_registry: IdRegistry,
) -> Result<PreparedPolicy, HostError> {
    let policy = sources.compile(service.state().seed())?;
    Ok(service.policies().prepare(policy, id_registry)?)
}

/// Takes the cached result if it is for `sources`.
///
/// A failure to allocate ids is discarded, so that the caller compiles again. Nodes precompile at
/// different times, but all must accept or refuse the change based on the state at its log entry.
fn take_precompiled(
    compiled: &mut Option<PrecompiledPolicy>,
    sources: &PolicySources,
) -> Option<Result<PreparedPolicy, HostError>> {
    let policy = compiled.take_if(|known| known.sources == *sources)?.policy;
    Some(policy).filter(|policy| !matches!(policy, Err(HostError::IdAllocation(_))))
}

pub(crate) fn decode_logged_change(bytes: &[u8]) -> Result<LoggedChange, HostError> {
    match Change::decode(bytes)? {
        Change::Operator(change) => Ok(LoggedChange::Operator(change)),
        Change::Policy(PolicyChange { step, mut files, .. }) => {
            let sources = PolicySources::decode(&mut files).ok_or(ChangeDecodeError::Incomplete)?;
            Ok(match step {
                PolicyStep::Announce => LoggedChange::Announcement(sources),
                PolicyStep::Activate => LoggedChange::Policy(sources, read_metadata(files)),
            })
        }
    }
}

/// Returns the name of each limit id, for a snapshot.
pub(crate) fn limit_names(id_registry: &IdRegistry) -> Vec<LimitName> {
    let name_of = |(id, kind, names): (LimitId, Kind, &[Box<str>; 3])| {
        let [api, name, window] = names.each_ref().map(ToString::to_string);
        LimitName { id, kind, api, name, window }
    };
    id_registry.limits().map(name_of).collect()
}

fn undecodable_change(error: HostError) -> ChangeRefusal {
    ChangeRefusal::Unreadable(HostReason::new(error))
}

fn invalid_change(error: impl core::fmt::Display) -> ChangeRefusal {
    ChangeRefusal::Invalid(HostReason::new(error))
}

impl Host for ServiceHost {
    fn state(&self) -> &State {
        self.service.state()
    }

    fn policy_version(&self) -> u64 {
        // No request may be resolved until the log has supplied a policy.
        if self.has_policy() { self.service.loaded().policy.log_version() } else { 0 }
    }

    fn shares(&self) -> Vec<Share> {
        if self.has_policy() { self.service.loaded().policy.shares() } else { Vec::new() }
    }

    fn limit_name(&self, limit: LimitId) -> Option<String> {
        self.service
            .loaded()
            .policy
            .limit(limit)
            .map(|limit| format!("{}.{}", limit.api, limit.name))
    }

    fn set_time(&self, now: Now) {
        self.service.clock().sync_to_entry(now);
    }

    fn record_counters_set(&self, charges: &[Charge]) {
        self.service.local_fallback().reset_counters(charges);
    }

    fn prepare(&self, change: &Bytes) -> Option<Box<dyn FnOnce() + Send>> {
        let PolicyChange { step, mut files, .. } = PolicyChange::decode(change).ok()?;
        if step == PolicyStep::Announce {
            return None;
        }
        let sources = PolicySources::decode(&mut files)?;
        Some(Box::new(self.precompile(sources)))
    }

    fn required_apply_version(&self, change: &[u8]) -> u8 {
        apply_version_for_change(change)
    }

    fn apply_change(&self, change: &[u8], now: Now) -> Result<ChangeResult, ChangeRefusal> {
        match decode_logged_change(change).map_err(undecodable_change)? {
            LoggedChange::Announcement(sources) => Ok(self.announce(sources)),
            LoggedChange::Policy(sources, metadata) => {
                let delete_now = metadata.delete_now;
                let applied = self.apply_policy(sources, metadata, now)?;
                if delete_now {
                    self.service.policies().end_grace_periods(now);
                }
                Ok(applied)
            }
            LoggedChange::Operator(mut change) => {
                if let OperatorChange::Credits(orders) = &mut change {
                    orders.at = to_epoch_secs(now.calendar());
                }
                // The change is already durable in the log, so there is no need to wait for it to
                // be saved.
                let (applied, _) =
                    self.service.records().apply_change(change).map_err(invalid_change)?;
                Ok(applied)
            }
        }
    }

    fn check_change(&self, change: &[u8]) -> Result<(), ChangeRefusal> {
        decode_logged_change(change).map(drop).map_err(undecodable_change)
    }

    fn save_records(&self) -> SavedRecords {
        // Read before the policy, so that the history is never the newer of the two.
        let history = self.service.policies().history();
        let loaded = self.service.loaded_arc();
        let policy = loaded.policy.version();
        let sources = self.has_policy().then(|| PolicySources::from_loaded(&loaded));
        let id_registry = self.service.policies().ids();
        let records = self.service.records().current();

        let bytes = match sources {
            Some(sources) => {
                let head = encode_saved_state(&sources, &id_registry, [].into_iter());
                let mut bytes = encode_records(records);
                if history.has_recorded_changes() {
                    bytes = bytes.with_lazy_prefix(move || encode_history(&history));
                }
                bytes.with_prefix(head)
            }
            None => LazyChunks::default().with_prefix(vec![NO_POLICY]),
        };
        SavedRecords { policy, limits: limit_names(&id_registry), bytes }
    }

    fn load_records(&self, bytes: &[u8]) -> Result<LoadedRecords, RestoreError> {
        let saved = self
            .decode_saved(bytes)
            .map_err(|error| RestoreError::Unreadable(HostReason::new(error)))?;
        Ok(Box::new(saved))
    }

    fn restore_records(&self, records: LoadedRecords, now: Now) -> Result<(), RestoreError> {
        let saved = records.downcast().map_err(|_| RestoreError::OtherHost)?;
        if let Some(policy_state) = *saved {
            self.activate_policy(policy_state, now)
                .map_err(|error| RestoreError::Invalid(HostReason::new(error)))?;
        }
        Ok(())
    }

    fn handle_request(&self, request: &[u8]) -> Option<Bytes> {
        wire::encode_host_message(
            &self.service.monitor().handle_request(wire::decode_host_message(request)?),
        )
    }

    fn handle_request_async(
        &self,
        request: &[u8],
    ) -> Option<Pin<Box<dyn Future<Output = Bytes> + Send>>> {
        let PeerRequest::History(query) = wire::decode_host_message(request)? else {
            return None;
        };
        // This request shares a connection with Raft votes, and that connection allows only a few
        // requests at a time. So the request must finish even if the history store hangs.
        let peer_response =
            tokio::time::timeout(HISTORY_TIMEOUT, self.service.denial_spans().query(*query));
        Some(Box::pin(async {
            let peer_response = peer_response.await.ok().map(PeerResponse::History);
            peer_response
                .and_then(|peer_response| wire::encode_host_message(&peer_response))
                .unwrap_or_default()
        }))
    }

    fn audit(&self) -> Option<&dyn Audit> {
        self.audit.as_deref()
    }
}

#[cfg(test)]
mod tests {
    use tollkeeper_cluster::entry::POLICY_CHANGE_BYTES_MAX;

    use super::*;

    /// Once, a node whose first policy was too long for a log entry tried to write it for ever, and
    /// logged nothing.
    #[test]
    fn a_policy_too_long_for_the_log_is_refused_with_a_reason() {
        let sources = |bytes: usize| {
            let texts = vec![("p.toml".to_owned(), "#".repeat(bytes))];
            PolicySources { origin: "a test".to_owned(), texts }.check_length()
        };
        assert!(sources(POLICY_CHANGE_BYTES_MAX - 100).is_ok());
        let reason = sources(POLICY_CHANGE_BYTES_MAX).unwrap_err().to_string();
        assert!(reason.starts_with("a cluster's policy may have at most 819200 bytes"), "{reason}");
    }
}
