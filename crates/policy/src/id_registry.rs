//! Keeps the ids of limits, APIs, handles and rules stable across policy changes.
//!
//! The compiler numbers each policy from scratch, but counters, metrics and clients hold ids from
//! earlier policies. The registry therefore remembers the id of each name, and renumbers every new
//! policy before it takes effect. If limits `a` and `b` have ids 1 and 2, and the next policy has
//! `b` and `c`, these get 2 and 3.
//!
//! A removed name keeps its id until ids run low. From then on, each new policy starts a
//! [`LimitIdEpoch`]. Once no unused id is left, a new limit takes the id of the limit that was
//! removed first, here 1. `docs/internals/lifetimes.md` explains why this reuse is safe.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use tollkeeper_engine::charge::LimitId;
use tollkeeper_engine::cold_sort::ColdSort;
use tollkeeper_engine::numbering::{LimitIdEpoch, LimitNumbering};
use tollkeeper_engine::quota::Kind;

use super::compiled::{LimitInfo, Policy};
use super::maxima::{
    HANDLE_NUMBERS_MAX, HANDLES_MAX, LIMITS_MAX, METRIC_APIS_MAX, RULE_METRIC_IDS_MAX,
};
use super::runtime::handle::Handle;
use super::runtime::limit::plan::LimitsId;
use super::runtime::rules::Rule;

/// Once the registry has more handles than this, unused ones are forgotten.
const HANDLE_NAMES_MAX: usize = 2 * HANDLES_MAX;

/// The id of each known name. Ids are allocated in the order that names first appear.
#[derive(Clone, Debug, Default)]
pub struct IdRegistry {
    /// Keyed by API, limit and window. Ids start at 1 and have no gaps.
    limits: HashMap<[Box<str>; 3], LimitIdRecord>,
    /// Numbers start at 0.
    apis: HashMap<Box<str>, u16>,
    /// Keyed by API and class. Numbers start at 1 and are never reused, because clients cache them.
    handles: HashMap<(Box<str>, Option<Box<str>>), u32>,
    epoch: LimitIdEpoch,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LimitIdRecord {
    pub id: LimitId,
    /// The limit's most recent kind.
    pub kind: Kind,
    /// When the id was taken over from another limit, or 0 if it never was.
    pub reused_in: LimitIdEpoch,
    /// The latest epoch that replaced a policy containing this limit.
    pub last_seen_in: LimitIdEpoch,
}

impl LimitIdRecord {
    /// Creates the record for an id that no other limit has had.
    pub const fn new(id: LimitId, kind: Kind) -> Self {
        Self { id, kind, reused_in: LimitIdEpoch(0), last_seen_in: LimitIdEpoch(0) }
    }
}

/// Why a policy's new names cannot get ids. The operator must act.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IdAllocationError {
    /// Ids have run out in the replay of an entry whose rules reuse none.
    #[error("this cluster's policies have used more than {max} names of {what}")]
    NamesExhausted { what: &'static str, max: usize },
    /// Too many of the limits that the policy removes can still be charged.
    #[error(
        "this policy's limits plus the old limits still in use exceed the maximum of {LIMITS_MAX}: \
         first apply a policy that only removes the old limits, and wait for their reservations to \
         end"
    )]
    InUse,
    #[error(
        "the ids of policies, or of their APIs and classes, have reached the maximum of {}",
        u32::MAX
    )]
    Exhausted,
}

fn name_of(limit: &LimitInfo) -> [Box<str>; 3] {
    [limit.api.clone(), limit.name.clone(), limit.window.clone()]
}

impl IdRegistry {
    /// Prepares for `policy` to replace `before`. Once ids have run low, starts a new epoch and
    /// forgets old names to free their ids. The ids in `in_use` are never reused.
    ///
    /// [`Self::assign`] must be called next.
    ///
    /// # Errors
    ///
    /// Fails if too few ids can be freed, or the epoch overflows. The caller must then discard
    /// `self`.
    pub fn reclaim_ids(
        &mut self,
        policy: &Policy,
        before: &Policy,
        in_use: &BTreeSet<LimitId>,
    ) -> Result<(), IdAllocationError> {
        let is_new = |limit: &&LimitInfo| !self.limits.contains_key(&name_of(limit));
        let new: Vec<&LimitInfo> = policy.limits.iter().filter(is_new).collect();
        if self.epoch == LimitIdEpoch(0) && !self.is_running_low(policy, new.len()) {
            return Ok(());
        }

        self.epoch = LimitIdEpoch(self.epoch.0.checked_add(1).ok_or(IdAllocationError::Exhausted)?);
        let active: HashSet<LimitId> = before.limits.iter().map(|limit| limit.id).collect();
        for number in self.limits.values_mut().filter(|number| active.contains(&number.id)) {
            number.last_seen_in = self.epoch;
        }

        self.prune_apis_and_handles(policy);
        let unused_numbers = LIMITS_MAX.saturating_sub(self.limits.len());
        let without_number = new.get(unused_numbers..).unwrap_or_default();
        self.reuse_limit_ids(without_number, policy, in_use)
    }

    /// Returns whether names that `policy` no longer has occupy ids that will soon be needed.
    ///
    /// The threshold for limits is low, so that epochs record the order of removal before any id
    /// must be reused.
    fn is_running_low(&self, policy: &Policy, new_limits: usize) -> bool {
        let new_apis = policy.apis().filter(|api| !self.apis.contains_key(*api)).count();
        let limits_are_scarce =
            self.limits.len() + new_limits > policy.limits.len().max(LIMITS_MAX / 2);
        let apis_are_scarce =
            self.apis.len() + new_apis > policy.apis().count().max(METRIC_APIS_MAX);
        limits_are_scarce || apis_are_scarce || self.handles.len() > HANDLE_NAMES_MAX
    }

    fn prune_apis_and_handles(&mut self, policy: &Policy) {
        let names: HashSet<_> =
            policy.handles.iter().map(|handle| (handle.api(), handle.class())).collect();
        // APIs numbered `METRIC_APIS_MAX` or higher share their metrics. Forget those too, so that
        // they can take a lower number that has become free.
        self.apis.retain(|api, number| {
            names.contains(&(api, None)) && usize::from(*number) < METRIC_APIS_MAX
        });

        if self.handles.len() > HANDLE_NAMES_MAX {
            // Keep the highest number, because allocation continues from it.
            let last = self.last_handle();
            self.handles.retain(|(api, class), number| {
                *number == last || names.contains(&(api, class.as_deref()))
            });
            self.handles.shrink_to_fit();
        }
    }

    fn last_handle(&self) -> u32 {
        self.handles.values().copied().max().unwrap_or(0)
    }

    /// Gives the `new` limits the ids of the limits that were removed first.
    fn reuse_limit_ids(
        &mut self,
        new: &[&LimitInfo],
        policy: &Policy,
        in_use: &BTreeSet<LimitId>,
    ) -> Result<(), IdAllocationError> {
        let known = policy.limits.iter().filter_map(|limit| self.limits.get(&name_of(limit)));
        let staying: HashSet<LimitId> = known.map(|number| number.id).collect();

        let mut free = Vec::new();
        for number in self.limits.values() {
            // An in-flight request must not be added to the totals of another limit.
            let may_be_billed = number.last_seen_in == self.epoch
                && matches!(number.kind, Kind::Calendar | Kind::Prepaid);
            if !may_be_billed && !staying.contains(&number.id) && !in_use.contains(&number.id) {
                free.push(*number);
            }
        }
        free.cold_sort_by_key(|number| (number.last_seen_in, number.id));

        let oldest = free.get(..new.len()).ok_or(IdAllocationError::InUse)?;
        let reused: BTreeSet<LimitId> = oldest.iter().map(|number| number.id).collect();
        self.limits.retain(|_, number| !reused.contains(&number.id));

        for (limit, id) in new.iter().zip(reused) {
            let number =
                LimitIdRecord { reused_in: self.epoch, ..LimitIdRecord::new(id, limit.kind) };
            self.limits.insert(name_of(limit), number);
        }
        Ok(())
    }

    /// Renumbers `policy`. Known names keep their ids, and new names get unused ones.
    ///
    /// # Errors
    ///
    /// Fails if ids run out. Both `self` and `policy` are then partly updated, and the caller must
    /// discard them.
    pub fn assign(&mut self, policy: &mut Policy) -> Result<(), IdAllocationError> {
        // Indexed by a limit's previous id, which its copies in the handles still have.
        let mut renumbered = vec![LimitId::INLINE; usize::from(u16::MAX) + 1];
        for limit in &mut policy.limits {
            let next = LimitIdRecord::new(LimitId(self.limits.len() as u16 + 1), limit.kind);
            let number = self.limits.entry(name_of(limit)).or_insert(next);
            if usize::from(number.id.0) > LIMITS_MAX {
                return Err(IdAllocationError::NamesExhausted { what: "limits", max: LIMITS_MAX });
            }
            number.kind = limit.kind;
            renumbered[usize::from(limit.id.0)] = number.id;
            limit.id = number.id;
        }

        self.assign_apis(policy);
        self.assign_handles(policy)?;
        for handle in &mut policy.handles {
            for limit in &mut handle.limits.list {
                limit.id = renumbered[usize::from(limit.id.0)];
                if let Some(share) = &mut limit.share {
                    share.limit = limit.id;
                }
            }
            handle.limits.id = LimitsId::unique();
        }
        policy.index_handles();

        let reused = self.limits.values().filter(|number| number.reused_in > LimitIdEpoch(0));
        let reused_in = Arc::new(reused.map(|number| (number.id, number.reused_in)).collect());
        policy.numbering = LimitNumbering { epoch: self.epoch, reused_in };
        Ok(())
    }

    fn assign_apis(&mut self, policy: &mut Policy) {
        let used: HashSet<u16> = self.apis.values().copied().collect();
        let mut free = (0..u16::MAX).filter(|number| !used.contains(number));
        for handle in &mut policy.handles {
            let number = self.apis.entry(handle.api.clone());
            handle.api_number = *number.or_insert_with(|| free.next().unwrap_or(u16::MAX));
        }
    }

    fn assign_handles(&mut self, policy: &mut Policy) -> Result<(), IdAllocationError> {
        let used: HashSet<usize> =
            self.handles.values().copied().map(Handle::table_index).collect();
        let later = (self.last_handle()..=u32::MAX).skip(1);
        let mut free = later.filter(|number| !used.contains(&Handle::table_index(*number)));
        for handle in &mut policy.handles {
            let name = (handle.api.clone(), handle.class.clone());
            handle.number = match self.handles.get(&name) {
                Some(number) => *number,
                None if self.handles.len() >= HANDLE_NUMBERS_MAX => {
                    let label = "APIs and classes";
                    return Err(IdAllocationError::NamesExhausted {
                        what: label,
                        max: HANDLE_NUMBERS_MAX,
                    });
                }
                None => free.next().ok_or(IdAllocationError::Exhausted)?,
            };
            self.handles.insert(name, handle.number);
        }
        Ok(())
    }

    /// Returns the API numbers that have been assigned or reassigned since `before`.
    pub fn new_apis(&self, before: &Self) -> impl Iterator<Item = usize> {
        let new = self.apis.iter().filter(|(api, number)| before.apis.get(*api) != Some(number));
        new.map(|(_, number)| usize::from(*number))
    }

    /// Returns the id, latest kind and name (API, limit, window) of every known limit, in arbitrary
    /// order.
    pub fn limits(&self) -> impl Iterator<Item = (LimitId, Kind, &[Box<str>; 3])> {
        self.limits.iter().map(|(names, number)| (number.id, number.kind, names))
    }
}

/// The metric ids of rules, and of attributes that requests may lack.
///
/// These ids are local to the process. Nodes may therefore disagree on them, and running out of
/// them never causes a policy to be rejected.
#[derive(Clone, Debug, Default)]
pub struct RuleMetricIds(HashMap<(Box<str>, &'static str, String), u16>);

/// Takes the place of a rule's effect in the key of an attribute.
const ATTRIBUTE: &str = "attribute";

impl RuleMetricIds {
    /// Sets the metric ids in `policy`, and returns the newly allocated ones.
    ///
    /// A rule is identified by its API, its effect, and its code or else its position. An attribute
    /// is identified by its API and name. Once ids run out, all new names share the last id, which
    /// is not returned.
    pub fn assign(&mut self, policy: &mut Policy) -> Vec<u16> {
        let shared = (RULE_METRIC_IDS_MAX - 1) as u16;
        let known: HashSet<u16> = self.0.values().copied().collect();
        let mut free = (0..shared).filter(|metric_id| !known.contains(metric_id));
        let mut needed = HashSet::new();
        let mut number_of = |api: &str, effect, title| {
            let name = (Box::from(api), effect, title);
            let Some(metric_id) = self.0.get(&name).copied().or_else(|| free.next()) else {
                return shared;
            };
            self.0.insert(name, metric_id);
            needed.insert(metric_id);
            metric_id
        };

        let mut of_apis: HashMap<Box<str>, Arc<[Rule]>> = HashMap::new();
        for handle in policy.handles.iter_mut().filter(|handle| !handle.rules.is_empty()) {
            let rules = of_apis.entry(handle.api.clone()).or_insert_with(|| {
                let numbered = |rule: &Rule| {
                    let metric_id = number_of(&handle.api, rule.effect.name(), rule.title());
                    Rule { metric_id, ..rule.clone() }
                };
                handle.rules.iter().map(numbered).collect()
            });
            handle.rules.list = Arc::clone(rules);
        }

        for handle in &mut policy.handles {
            for slot in &mut handle.slots.list {
                slot.metric_id = number_of(&handle.api, ATTRIBUTE, slot.name.to_string());
            }
        }

        // The freed ids are not reused until the next policy, because threads may still be
        // incrementing their metrics.
        if self.0.len() > RULE_METRIC_IDS_MAX / 2 {
            self.0.retain(|_, metric_id| needed.contains(metric_id));
        }
        needed.difference(&known).copied().collect()
    }
}

/// One entry of an [`IdRegistry`], for snapshots and other nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum IdAssignment {
    /// The names are API, limit and window.
    Limit([Box<str>; 3], LimitIdRecord),
    Api(Box<str>, u16),
    /// API, class and handle number.
    Handle(Box<str>, Option<Box<str>>, u32),
    /// Omitted while the epoch is 0.
    Epoch(LimitIdEpoch),
}

impl IdRegistry {
    /// Returns all entries, grouped by variant and sorted by id.
    pub fn assignments(&self) -> Vec<IdAssignment> {
        let mut limits: Vec<_> = self.limits.iter().collect();
        let mut apis: Vec<_> = self.apis.iter().collect();
        let mut handles: Vec<_> = self.handles.iter().collect();

        limits.cold_sort_by_key(|(_, number)| number.id);
        apis.cold_sort_by_key(|(_, number)| **number);
        handles.cold_sort_by_key(|(_, number)| **number);

        let limits =
            limits.into_iter().map(|(name, number)| IdAssignment::Limit(name.clone(), *number));
        let apis = apis.into_iter().map(|(name, number)| IdAssignment::Api(name.clone(), *number));
        let handles = handles.into_iter().map(|((api, class), number)| {
            IdAssignment::Handle(api.clone(), class.clone(), *number)
        });
        let epoch = (self.epoch > LimitIdEpoch(0)).then_some(IdAssignment::Epoch(self.epoch));
        epoch.into_iter().chain(limits).chain(apis).chain(handles).collect()
    }

    pub fn from_assignments(all: impl IntoIterator<Item = IdAssignment>) -> Self {
        let mut id_registry = Self::default();
        for numbered in all {
            match numbered {
                IdAssignment::Epoch(epoch) => id_registry.epoch = epoch,
                IdAssignment::Limit(name, number) => _ = id_registry.limits.insert(name, number),
                IdAssignment::Api(name, number) => _ = id_registry.apis.insert(name, number),
                IdAssignment::Handle(api, class, number) => {
                    id_registry.handles.insert((api, class), number);
                }
            }
        }
        id_registry
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    use crate::testing::compile_text;

    fn policy(text: &str) -> Policy {
        compile_text(&format!("schema = 1\n{text}"))
    }

    fn ids(policy: &Policy) -> Vec<(String, u16)> {
        let id_text = |limit: &crate::LimitInfo| {
            (format!("{}.{}.{}", limit.api, limit.name, limit.window), limit.id.0)
        };
        policy.limits().iter().map(id_text).collect()
    }

    #[test]
    fn a_removed_limit_keeps_its_number_and_kind() {
        let text = |limit: &str| {
            policy(&format!(
                "[api.m]\nclass.c = ['/c']\n[api.m.limit]\n{limit} = {{ on = 'c', per = ['u'], level = '9' }}\n"
            ))
        };
        let mut id_registry = IdRegistry::default();
        for name in ["l", "k"] {
            id_registry.assign(&mut text(name)).unwrap();
        }
        let mut all: Vec<_> = id_registry
            .limits()
            .map(|(id, kind, [api, name, window])| (id.0, kind, [&**api, &**name, &**window]))
            .collect();
        all.sort();
        assert_eq!(all, [(1, Kind::Level, ["m", "l", ""]), (2, Kind::Level, ["m", "k", ""])]);
    }

    #[test]
    fn rules_keep_their_numbers_by_code_or_by_position() {
        let numbered = |numbers: &mut RuleMetricIds, rules: &str| -> Vec<(String, u16)> {
            let mut policy = policy(&format!(
                "[api.m]\nclass.c = ['/c']\n{rules}\n[api.m.limit]\nl = {{ bucket = '1/s' }}\n"
            ));
            numbers.assign(&mut policy);
            let rule_numbers = |class| policy.find_handle("m", class).unwrap().rules().to_vec();
            assert_eq!(rule_numbers(None), rule_numbers(Some("c")));
            let rule_numbers = rule_numbers(None).into_iter();
            rule_numbers
                .map(|rule| (format!("{} {}", rule.effect.name(), rule.title()), rule.metric_id))
                .collect()
        };
        let mut numbers = RuleMetricIds::default();
        let first = "deny = [{ when = '/a', code = 'a' }, { when = '/b' }]\n\
                     bypass = [{ when = '/d', code = 'a' }]";
        assert_eq!(
            numbered(&mut numbers, first),
            [("deny a".into(), 0), ("deny #2".into(), 1), ("bypass a".into(), 2)]
        );
        let second =
            "deny = [{ when = '/x', code = 'x' }, { when = '/y' }, { when = '/a', code = 'a' }]";
        assert_eq!(
            numbered(&mut numbers, second),
            // 3 and 4 are the attributes `method` and `path`.
            [("deny x".into(), 5), ("deny #2".into(), 1), ("deny a".into(), 0)]
        );
        for round in 0..5 {
            let rule = |at| format!("{{ when = '/r', code = 'r{round}_{at}' }}");
            let rules: Vec<String> = (0..1000).map(rule).collect();
            let found = numbered(&mut numbers, &format!("deny = [{}]", rules.join(", ")));
            let last = (RULE_METRIC_IDS_MAX - 1) as u16;
            let own = found.iter().map(|(_, number)| *number).filter(|number| *number < last);
            assert_eq!(own.collect::<HashSet<_>>().len(), 1000, "round {round}");
        }
    }

    #[test]
    fn names_keep_their_numbers_when_the_policy_changes() {
        let mut id_registry = IdRegistry::default();
        let mut first = policy(
            "[api.m]\nclass.c = ['/c']\n[api.m.limit]\nl = { on = 'c', per = ['u'], bucket = '1/s' }\n\
             n = { on = '/n', fixed = '1/min, 5/day' }",
        );
        let before = first.find_handle("m", Some("c")).unwrap().number();
        id_registry.assign(&mut first).unwrap();
        assert_eq!(
            ids(&first),
            [("m.l.".into(), 1), ("m.n.minute".into(), 2), ("m.n.day".into(), 3)]
        );
        assert_eq!(first.find_handle("m", Some("c")).unwrap().number(), before);
        let mut second = policy(
            "[api.a.limit]\nx = { bucket = '1/s' }\n[api.m]\nclass.b = ['/b']\nclass.c = ['/c']\n\
             [api.m.limit]\na = { on = 'b', bucket = '2/s' }\n\
             l = { on = 'c', per = ['u'], bucket = '2/s' }\nn = { on = '/n', fixed = '5/day' }",
        );
        id_registry.assign(&mut second).unwrap();
        assert_eq!(
            ids(&second),
            [("a.x.".into(), 4), ("m.a.".into(), 5), ("m.l.".into(), 1), ("m.n.day".into(), 3)]
        );
        let class = second.find_handle("m", Some("c")).unwrap();
        assert_eq!((class.number(), class.limits[0].id), (before, LimitId(1)));
        assert_eq!(
            (class.api_number(), second.find_handle("a", None).unwrap().api_number()),
            (0, 1)
        );
        for handle in second.handles() {
            let found = second.handle(handle.number()).map(Handle::layout);
            assert_eq!(found, Some(handle.layout()));
            for limit in handle.limits() {
                assert_eq!(second.limit(limit.id).unwrap().name, limit.name);
            }
        }
        // A name that is gone has no handle, and no other name gets its number.
        let mut third = policy("[api.a.limit]\nx = { bucket = '1/s' }");
        id_registry.assign(&mut third).unwrap();
        assert!(third.handle(before).is_none());
    }

    #[test]
    fn handles_get_new_numbers_for_ever_and_old_ones_find_nothing() {
        let text = |api: &str| {
            policy(&format!("api.a.limit.l.bucket = '1/s'\napi.{api}.limit.l.bucket = '1/s'"))
        };
        let name = |number| if number == 1 { "a".into() } else { format!("old{number}").into() };
        let last = HANDLE_NUMBERS_MAX as u32;
        let mut id_registry = IdRegistry::from_assignments(
            (1..=last).map(|number| IdAssignment::Handle(name(number), None, number)),
        );
        let mut next = text("b");
        id_registry.reclaim_ids(&next, &text("c"), &BTreeSet::new()).unwrap();
        id_registry.assign(&mut next).unwrap();
        let apis = [0, 1, 2, last + 1, last + 2].map(|number| next.handle(number).map(Handle::api));
        assert_eq!(apis, [None, Some("a"), None, None, Some("b")]);
        assert_eq!(id_registry.handles.len(), 3);
    }

    #[test]
    fn the_limit_that_was_removed_first_loses_its_number_unless_it_can_be_charged() {
        let text = |name: &str| policy(&format!("api.m.limit.{name}.fixed = '1/s'"));
        let mut id_registry = IdRegistry::from_assignments((1..=LIMITS_MAX as u16).map(|id| {
            let name = ["gone".into(), id.to_string().into(), "".into()];
            IdAssignment::Limit(name, LimitIdRecord::new(LimitId(id), Kind::Fixed))
        }));
        let held_from = |first| (first..=LIMITS_MAX as u16).map(LimitId).collect();
        let mut before = text("first");
        let mut versions = HashSet::new();
        for (name, id) in [("a", 2), ("b", 3), ("a", 2), ("c", 1), ("d", 3), ("b", 2)] {
            let mut next = text(name);
            id_registry = IdRegistry::from_assignments(id_registry.assignments());
            id_registry.reclaim_ids(&next, &before, &held_from(4)).unwrap();
            id_registry.assign(&mut next).unwrap();
            assert_eq!(next.limits[0].id, LimitId(id), "{name}");
            assert!(versions.insert(next.log_version()));
            before = next;
        }

        let mut billed = policy("api.m.limit.e.calendar = '1/day'");
        id_registry.reclaim_ids(&billed, &before, &held_from(2)).unwrap();
        id_registry.assign(&mut billed).unwrap();
        assert_eq!(
            id_registry.reclaim_ids(&text("f"), &billed, &held_from(2)),
            Err(IdAllocationError::InUse)
        );
    }

    #[test]
    fn numbers_run_out_unless_capacity_is_freed() {
        let mut id_registry = IdRegistry::default();
        for round in 0..=LIMITS_MAX / 512 {
            let names = (0..512)
                .map(|name| format!("l{round}x{name} = {{ bucket = '1/s', mode = 'off' }}\n"));
            let mut policy = policy(&format!("[api.m.limit]\n{}", names.collect::<String>()));
            let result = id_registry.clone().assign(&mut policy);
            let full = round == LIMITS_MAX / 512;
            assert_eq!(result.is_err(), full, "{round}");
            if !full {
                id_registry.assign(&mut policy).unwrap();
            }
        }
    }
}
