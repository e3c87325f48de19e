//! Operator changes at run time: a new policy, overrides, identities, and principals.
//!
//! Each change works on a copy of the policy in force ([`LoadedPolicy`]), and then puts the whole
//! copy in force. So a check sees the complete change or nothing of it. Changes wait for each other
//! at a lock; checks never take it.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::engine::time::UtcTime;
use crate::policy::maxima::{
    IDENTITIES_MAX, OVERRIDES_MAX, PRINCIPALS_MAX, REASON_BYTES_MAX, VALUE_BYTES_MAX,
};
use crate::policy::{
    Account, ChangeResult, Identity, Numbers, OperatorChange, OperatorRecords, OutOfNumbers,
    OverrideRecord, Overrides, Policy, Principal, Principals, RuleNumbers, did_you_mean,
};

use super::change_queue::{ChangeBatch, PendingSave, QueueFull};
use super::{LoadedPolicy, Service, cap_limits};

/// An override that an operator has set, and whether it is in force.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OverrideStatus {
    /// The override as it was set.
    pub record: OverrideRecord,
    /// Why the override does not fit the present policy, and so is not in force. `None`: it fits.
    pub problem: Option<String>,
}

/// What operators have recorded, and the changes that are not saved yet.
pub struct OperatorState {
    /// All records.
    pub records: OperatorRecords,
    /// The changes that waited to be saved. The records include them.
    pub unsaved: ChangeBatch,
}

/// Why a change was not made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ChangeError {
    /// Caller: the change is not valid; the text says why.
    Invalid(String),
    /// Operator: a maximum is reached; the text says which.
    TooMany(String),
}

impl From<QueueFull> for ChangeError {
    fn from(full: QueueFull) -> Self {
        Self::TooMany(full.to_string())
    }
}

/// Counts of policy reloads, and the last failure.
#[derive(Debug, Default)]
pub struct Reloads {
    succeeded: AtomicU64,
    failed: AtomicU64,
    last: Mutex<Option<(String, UtcTime)>>,
}

impl Reloads {
    /// How many reloads put a policy in force.
    pub fn succeeded(&self) -> u64 {
        self.succeeded.load(Ordering::Relaxed)
    }

    /// How many reloads failed.
    pub fn failed(&self) -> u64 {
        self.failed.load(Ordering::Relaxed)
    }

    /// Counts a reload that failed, and remembers why.
    pub fn note_failure(&self, why: String, at: UtcTime) {
        self.failed.fetch_add(1, Ordering::Relaxed);
        *self.last.lock().unwrap_or_else(PoisonError::into_inner) = Some((why, at));
    }

    fn note_success(&self) {
        self.succeeded.fetch_add(1, Ordering::Relaxed);
        *self.last.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }

    /// Why and when the last reload failed. `None` if it succeeded.
    pub fn last_failure(&self) -> Option<(String, UtcTime)> {
        self.last.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// What operator changes need besides the policy in force. Its lock admits one change at a time.
pub struct ChangeControl {
    state: Mutex<ChangeState>,
    /// Counts of policy reloads.
    pub reloads: Reloads,
}

struct ChangeState {
    /// The numbers of limits, APIs and handles. A name keeps its number across policies.
    numbers: Numbers,
    rule_numbers: RuleNumbers,
    overrides: Vec<OverrideStatus>,
}

impl ChangeControl {
    /// Begins with the first policy of a service, and numbers its limits, APIs, handles and rules.
    pub(super) fn begin(loaded: &mut LoadedPolicy) -> Result<Self, OutOfNumbers> {
        let (mut numbers, mut rule_numbers) = (Numbers::default(), RuleNumbers::default());
        // The policy is not shared yet, so this always succeeds.
        if let Some(policy) = Arc::get_mut(&mut loaded.policy) {
            numbers.assign(policy)?;
            rule_numbers.assign(policy);
        }
        let state = Mutex::new(ChangeState { numbers, rule_numbers, overrides: Vec::new() });
        Ok(Self { state, reloads: Reloads::default() })
    }

    fn lock(&self) -> MutexGuard<'_, ChangeState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// How often to look whether a replaced policy is still in use.
const FREE_EVERY: Duration = Duration::from_millis(10);

/// Frees a replaced policy, on a thread of its own. Otherwise the thread that uses it last would do
/// so, and let its clients wait.
fn free(policy: Arc<Policy>) {
    let work = move || {
        while Arc::strong_count(&policy) > 1 {
            std::thread::sleep(FREE_EVERY);
        }
    };
    // Without a thread, `policy` is dropped here.
    let _ = std::thread::Builder::new().name("free policy".to_owned()).spawn(work);
}

impl ChangeState {
    /// Compiles all overrides for `policy`, and records the problems of those that do not fit.
    fn compile(&mut self, policy: &Policy) -> Overrides {
        let mut overrides = Overrides::default();
        for set in &mut self.overrides {
            set.problem = set.record.add_to(&mut overrides, policy).err();
        }
        overrides
    }
}

impl Service {
    /// Puts another policy in force.
    ///
    /// # Errors
    /// If there are no numbers left for new names. The old policy then stays in force.
    pub fn reload(&self, policy: Policy, origin: String, now: UtcTime) -> Result<(), OutOfNumbers> {
        let numbers = self.control.lock().numbers.clone();
        self.replace(policy, origin, now, numbers)
    }

    /// As [`Service::reload`], but names get their numbers from `numbers`, so that all nodes of a
    /// cluster use the same ones.
    ///
    /// # Errors
    /// As [`Service::reload`].
    pub fn replace(
        &self,
        mut policy: Policy,
        origin: String,
        now: UtcTime,
        mut numbers: Numbers,
    ) -> Result<(), OutOfNumbers> {
        let mut state = self.control.lock();
        let before = self.policy.load_full();
        numbers.assign(&mut policy)?;
        state.rule_numbers.assign(&mut policy);
        cap_limits(&self.state.table(), &policy);
        state.numbers = numbers;
        let overrides = state.compile(&policy);
        let mut loaded = LoadedPolicy::new(policy, origin, now);
        loaded.identities = before.identities.clone();
        loaded.principals = Arc::clone(&before.principals);
        self.policy.store(Arc::new(loaded.with_overrides(overrides)));
        self.control.reloads.note_success();
        free(Arc::clone(&before.policy));
        self.audit.policy_replaced.notify_one();
        Ok(())
    }

    /// The numbers of all limits, APIs and handles that were named since the start.
    pub fn numbers(&self) -> Numbers {
        self.control.lock().numbers.clone()
    }

    /// All overrides that have not expired.
    pub fn overrides(&self) -> Vec<OverrideStatus> {
        let now = self.clock.now().utc;
        let state = self.control.lock();
        let is_current = |set: &&OverrideStatus| set.record.until.is_none_or(|until| now < until);
        state.overrides.iter().filter(is_current).cloned().collect()
    }

    /// Makes an operator change on this node only. Returns the result, and a future that resolves
    /// once the change is on disk.
    ///
    /// # Errors
    /// If the change is not valid or a maximum is reached. Nothing has changed then.
    pub fn apply_change(
        &self,
        change: OperatorChange,
    ) -> Result<(ChangeResult, PendingSave), ChangeError> {
        Ok(match change {
            OperatorChange::SetOverride(record) => {
                let (counters, save) = self.set_override(record)?;
                (ChangeResult::OverrideSet(counters), save)
            }
            OperatorChange::RemoveOverride { api, limit, key, who } => {
                let (removed, save) = self.remove_override(&api, &limit, key.as_deref(), &who)?;
                (ChangeResult::OverrideRemoved(removed), save)
            }
            OperatorChange::PutIdentity(identity) => {
                let api = identity.api.clone();
                let (before, save) = self.put_identity(identity)?;
                (ChangeResult::IdentityPut { api, before }, save)
            }
            OperatorChange::RemoveIdentity { api, attribute, value } => {
                let (removed, save) = self.remove_identity(&api, &attribute, &value)?;
                (ChangeResult::IdentityRemoved { api, removed }, save)
            }
            OperatorChange::PutPrincipal(principal) => {
                let (before, save) = self.put_principal(principal)?;
                (ChangeResult::PrincipalPut(before), save)
            }
            OperatorChange::RemovePrincipal(name) => {
                let (removed, save) = self.remove_principal(name)?;
                (ChangeResult::PrincipalRemoved(removed), save)
            }
            OperatorChange::SetCounters(_) => {
                let message =
                    "counters cannot be set here; send a request that sets them".to_owned();
                return Err(ChangeError::Invalid(message));
            }
        })
    }

    /// Sets an override. It replaces the one that was set for the same limit and key. Returns how
    /// many limits it changes; each window of a limit counts as one.
    ///
    /// # Errors
    /// As [`Service::apply_change`].
    pub fn set_override(
        &self,
        mut record: OverrideRecord,
    ) -> Result<(usize, PendingSave), ChangeError> {
        if let Some(key) = &mut record.key {
            key.sort_unstable();
        }
        for (what, text) in [("reason", &record.reason), ("who", &record.who)] {
            if text.len() > REASON_BYTES_MAX {
                let bytes = text.len();
                let message =
                    format!("`{what}` may have at most {REASON_BYTES_MAX} bytes, but has {bytes}");
                return Err(ChangeError::Invalid(message));
            }
        }
        if record.until.is_some_and(|until| until <= record.set_at) {
            return Err(ChangeError::Invalid("`until` must be in the future".to_owned()));
        }
        let mut state = self.control.lock();
        let loaded = self.policy.load_full();
        // Tried alone first, so that an override that does not fit changes nothing.
        let count = record
            .add_to(&mut Overrides::default(), &loaded.policy)
            .map_err(ChangeError::Invalid)?;
        let replaced = state
            .overrides
            .iter()
            .position(|set| set.record.is_for(&record.api, &record.limit, record.key.as_deref()));
        if replaced.is_none() && state.overrides.len() >= OVERRIDES_MAX {
            let message = format!(
                "there may be at most {OVERRIDES_MAX} overrides; remove one to set another"
            );
            return Err(ChangeError::TooMany(message));
        }
        self.change_queue.has_room()?;
        let change = OperatorChange::SetOverride(record.clone());
        let overrides = match replaced {
            // If two overrides name the same window, the later one counts. So this one goes last.
            Some(index) => {
                state.overrides.remove(index);
                state.overrides.push(OverrideStatus { record, problem: None });
                state.compile(&loaded.policy)
            }
            None => {
                let mut overrides = loaded.overrides().clone();
                let _ = record.add_to(&mut overrides, &loaded.policy);
                state.overrides.push(OverrideStatus { record, problem: None });
                overrides
            }
        };
        self.policy.store(Arc::new(loaded.copy().with_overrides(overrides)));
        Ok((count, self.change_queue.push(change)))
    }

    /// Removes the overrides for which `which` is true. Returns how many there were.
    fn remove_where(
        &self,
        state: &mut ChangeState,
        which: impl Fn(&OverrideRecord) -> bool,
    ) -> usize {
        let before = state.overrides.len();
        state.overrides.retain(|set| !which(&set.record));
        let removed = before - state.overrides.len();
        if removed > 0 {
            let loaded = self.policy.load_full();
            let overrides = state.compile(&loaded.policy);
            self.policy.store(Arc::new(loaded.copy().with_overrides(overrides)));
        }
        removed
    }

    /// Removes the override that was set for this limit and key. Returns whether there was one.
    ///
    /// # Errors
    /// If too many changes wait to be saved.
    pub fn remove_override(
        &self,
        api: &str,
        limit: &str,
        key: Option<&[(String, String)]>,
        who: &str,
    ) -> Result<(bool, PendingSave), ChangeError> {
        let key = key.map(|key| {
            let mut key = key.to_vec();
            key.sort_unstable();
            key
        });
        let mut state = self.control.lock();
        self.change_queue.has_room()?;
        let is_meant = |record: &OverrideRecord| record.is_for(api, limit, key.as_deref());
        if self.remove_where(&mut state, is_meant) == 0 {
            return Ok((false, PendingSave::default()));
        }
        let (api, limit, who) = (api.to_owned(), limit.to_owned(), who.to_owned());
        Ok((true, self.change_queue.push(OperatorChange::RemoveOverride { api, limit, key, who })))
    }

    /// Restores the records of an earlier run or of a snapshot. Expired overrides are dropped.
    /// Overrides that do not fit the policy stay in the list, but are not in force.
    pub fn restore_operator_state(&self, records: OperatorRecords) {
        let OperatorRecords { overrides, identities, principals } = records;
        let mut state = self.control.lock();
        let now = self.clock.now().utc;
        let is_current = |record: &OverrideRecord| record.until.is_none_or(|until| now < until);
        let overrides = overrides.into_iter().filter(is_current);
        state.overrides =
            overrides.map(|record| OverrideStatus { record, problem: None }).collect();
        let loaded = self.policy.load_full();
        let overrides = state.compile(&loaded.policy);
        let mut changed = loaded.copy().with_overrides(overrides);
        changed.identities = identities;
        changed.principals = Arc::new(principals);
        self.policy.store(Arc::new(changed));
    }

    /// The records in force. Also takes the changes that wait to be saved out of the queue, because
    /// the caller saves everything together.
    pub fn operator_state(&self) -> OperatorState {
        let state = self.control.lock();
        // The locked state prevents other changes of records in between.
        let unsaved = self.change_queue.lock().map(|mut lock| lock.take()).unwrap_or_default();
        OperatorState { records: self.records(&state), unsaved }
    }

    /// The records in force.
    pub fn operator_records(&self) -> OperatorRecords {
        self.records(&self.control.lock())
    }

    fn records(&self, state: &ChangeState) -> OperatorRecords {
        let overrides = state.overrides.iter().map(|set| set.record.clone()).collect();
        let loaded = self.policy.load();
        let identities = loaded.identities.clone();
        let principals = Principals::clone(&loaded.principals);
        OperatorRecords { overrides, identities, principals }
    }

    /// Removes expired overrides from the list. Checks ignore them already.
    pub fn remove_expired_overrides(&self) {
        let now = self.clock.now().utc;
        let is_expired = |record: &OverrideRecord| record.until.is_some_and(|until| until <= now);
        if self.policy.load().has_overrides() {
            let mut state = self.control.lock();
            self.remove_where(&mut state, is_expired);
        }
    }

    /// Assigns an identity, such as an API key, to an account. Returns the account that it had before.
    ///
    /// # Errors
    /// As [`Service::apply_change`].
    pub fn put_identity(
        &self,
        identity: Identity,
    ) -> Result<(Option<Account>, PendingSave), ChangeError> {
        let Identity { api, attribute, account, .. } = &identity;
        let _state = self.control.lock();
        let loaded = self.policy.load_full();
        let handle = loaded.policy.handle_of(api, None).ok_or_else(|| {
            let help = did_you_mean(api, loaded.policy.apis()).unwrap_or_default();
            ChangeError::Invalid(format!("unknown API `{api}`; {help}"))
        })?;
        let known: Vec<&str> = handle.identities().collect();
        if !known.contains(&&**attribute) {
            let message = match known.as_slice() {
                [] => format!(
                    "API `{api}` has no attribute that identifies an account; its policy can name \
                     some: `subject.account = [\"{attribute}\", …]`"
                ),
                known => format!(
                    "attribute `{attribute}` does not identify an account in API `{api}`; those \
                     that do are {}",
                    known.join(", ")
                ),
            };
            return Err(ChangeError::Invalid(message));
        }
        if let Some(tier) = account.tier.as_deref()
            && !handle.tiers().any(|known| known == tier)
        {
            let tiers = handle.tiers().collect::<Vec<_>>().join(", ");
            let message = format!("API `{api}` has no tier `{tier}`; its tiers are {tiers}");
            return Err(ChangeError::Invalid(message));
        }
        let bytes = account.account.len();
        if !(1..=VALUE_BYTES_MAX).contains(&bytes) {
            let message =
                format!("`account` must have 1 to {VALUE_BYTES_MAX} bytes, but has {bytes}");
            return Err(ChangeError::Invalid(message));
        }
        self.change_queue.has_room()?;
        let mut changed = loaded.copy();
        let before = changed.identities.put(identity.clone()).map_err(|_| {
            let message = format!(
                "there may be at most {IDENTITIES_MAX} identities; remove one to add another"
            );
            ChangeError::TooMany(message)
        })?;
        self.policy.store(Arc::new(changed));
        Ok((before, self.change_queue.push(OperatorChange::PutIdentity(identity))))
    }

    /// Removes an identity. Returns the account that it had.
    ///
    /// # Errors
    /// If too many changes wait to be saved.
    pub fn remove_identity(
        &self,
        api: &str,
        attribute: &str,
        value: &[u8],
    ) -> Result<(Option<Account>, PendingSave), ChangeError> {
        let _state = self.control.lock();
        self.change_queue.has_room()?;
        let loaded = self.policy.load_full();
        let mut changed = loaded.copy();
        let Some(removed) = changed.identities.remove(value) else {
            return Ok((None, PendingSave::default()));
        };
        self.policy.store(Arc::new(changed));
        let (api, attribute, value) = (api.into(), attribute.into(), value.into());
        let save = self.change_queue.push(OperatorChange::RemoveIdentity { api, attribute, value });
        Ok((Some(removed), save))
    }

    /// Adds a principal, or replaces the one with its name. Returns that one.
    ///
    /// # Errors
    /// As [`Service::apply_change`].
    pub fn put_principal(
        &self,
        principal: Principal,
    ) -> Result<(Option<Principal>, PendingSave), ChangeError> {
        let _state = self.control.lock();
        let loaded = self.policy.load_full();
        principal.check().map_err(ChangeError::Invalid)?;
        let is_known = |api: &str| loaded.policy.handle_of(api, None).is_some();
        if let Some(api) = principal.apis.iter().find(|api| !is_known(api)) {
            let help = did_you_mean(api, loaded.policy.apis()).unwrap_or_default();
            return Err(ChangeError::Invalid(format!("unknown API `{api}`; {help}")));
        }
        let mut principals = Principals::clone(&loaded.principals);
        let same = principal.token.as_ref().and_then(|token| principals.with_token(token));
        if let Some(other) = same.filter(|other| other.name != principal.name) {
            let message = format!("`{}` has this token already; choose another", other.name);
            return Err(ChangeError::Invalid(message));
        }
        let before = principals.put(principal.clone());
        if principals.iter().len() > PRINCIPALS_MAX {
            return Err(ChangeError::TooMany(format!(
                "there may be at most {PRINCIPALS_MAX} principals; remove one to add another"
            )));
        }
        let save = self.replace_principals(principals, OperatorChange::PutPrincipal(principal))?;
        Ok((before, save))
    }

    /// Removes a principal, and returns it.
    ///
    /// # Errors
    /// As [`Service::apply_change`].
    pub fn remove_principal(
        &self,
        name: Box<str>,
    ) -> Result<(Option<Principal>, PendingSave), ChangeError> {
        let _state = self.control.lock();
        let mut principals = Principals::clone(&self.policy.load().principals);
        let Some(removed) = principals.remove(&name) else {
            return Ok((None, PendingSave::default()));
        };
        let save = self.replace_principals(principals, OperatorChange::RemovePrincipal(name))?;
        Ok((Some(removed), save))
    }

    /// Puts other principals in force, unless nobody could change them any more.
    fn replace_principals(
        &self,
        principals: Principals,
        change: OperatorChange,
    ) -> Result<PendingSave, ChangeError> {
        if !principals.is_empty() && !principals.have_admin() {
            let message = "one principal must keep the right `admin`, or nobody could change \
                           principals any more: add one with `--rights all` first";
            return Err(ChangeError::Invalid(message.to_owned()));
        }
        self.change_queue.has_room()?;
        let mut changed = self.policy.load().copy();
        changed.principals = Arc::new(principals);
        self.policy.store(Arc::new(changed));
        Ok(self.change_queue.push(change))
    }
}
