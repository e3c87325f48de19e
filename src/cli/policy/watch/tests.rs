//! Watches generated policy changes under generated traffic, in simulated time. A model decides the
//! checks, and the servers' key sample observes them.

use std::collections::BTreeMap;

use crate::admin::bodies::{OutcomeSample, PolicyOutcomes};
use crate::cli::policy::loading;
use crate::engine::key::Key;
use crate::engine::test_effort::tiered;
use crate::policy::{Policy, Source};

use super::finding::Finding;
use super::judgement::Evidence;
use super::scope::Scope;

/// The API and the name of each limit. A request has one limit.
const LIMITS: [(&str, &str); 3] = [("shop", "items"), ("shop", "checkout"), ("auth", "login")];

/// The quota per ten seconds of the old policy.
const QUOTA: u64 = 30;

fn compile(body: &str) -> Policy {
    let text = format!("schema = 1\n{body}");
    loading::compile(&[Source { name: "p.toml", text: &text }]).unwrap()
}

/// SplitMix64.
struct Random(u64);

impl Random {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    fn below(&mut self, end: u64) -> u64 {
        self.next() % end
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len() as u64) as usize]
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Edit {
    RaiseQuota,
    /// Lowers the quota, but not below what any customer uses.
    TrimQuota,
    Rename,
    /// Denies this percentage of the customers.
    Block(u64),
    /// The same, under a new name.
    RenameAndBlock(u64),
}

/// A key that sends checks to one limit.
struct Caller {
    limit: usize,
    hash: u64,
    /// The chance to send in a second, in thousandths.
    activity: u64,
    /// The checks in such a second.
    checks: u64,
    /// The seconds in which the caller is active. The change is at second 0.
    active: std::ops::Range<i64>,
    /// Whether the caller changes its key with every check, like a short session.
    is_ephemeral: bool,
    used: u64,
}

struct Scenario {
    random: Random,
    callers: Vec<Caller>,
    changed: usize,
    edit: Edit,
    baseline_seconds: i64,
    watch_seconds: i64,
    is_baseline_lost: bool,
}

/// A verdict, and the true effect on the changed limit during the watch.
struct Run {
    finding: Option<Finding>,
    keys: usize,
    newly_denied_keys: usize,
    /// The checks that the old policy would have allowed.
    served_checks: u64,
}

impl Scenario {
    fn generate(seed: u64, is_harmful: bool) -> Self {
        let mut random = Random(seed);
        let watch_seconds = random.pick(&[5, 10, 20, 60]);
        let mut callers = Vec::new();
        for limit in 0..LIMITS.len() {
            let customers = random.pick(&[1, 2, 4, 10, 30, 100, 300]);
            let is_ephemeral = random.below(8) == 0;
            // In thousandths. The lowest rate is a rare route.
            let checks_per_second = random.pick(&[1000, 4000, 20_000]);
            for _ in 0..customers {
                let activity = checks_per_second * random.pick(&[1, 1, 2, 8]) / (3 * customers);
                callers.push(Caller {
                    limit,
                    hash: random.next(),
                    activity,
                    checks: 1,
                    active: i64::MIN..i64::MAX,
                    is_ephemeral,
                    used: 0,
                });
            }

            // Attackers are active throughout, or burst at any time.
            for _ in 0..random.pick(&[0, 0, 1, 1, 2, 5]) {
                let from = random.below(60 + watch_seconds as u64) as i64 - 60;
                let active = [i64::MIN..i64::MAX, from..i64::MAX, from..from + 3];
                callers.push(Caller {
                    limit,
                    hash: random.next(),
                    activity: 1000,
                    checks: random.pick(&[20, 50, 200]),
                    active: active[random.below(3) as usize].clone(),
                    is_ephemeral: false,
                    used: 0,
                });
            }

            // A known customer's client runs away after the change.
            if random.below(4) == 0 {
                let from = random.below(watch_seconds as u64) as i64;
                let customer = callers.iter().find(|caller| caller.limit == limit).unwrap();
                let active = from..from + 3;
                let is_ephemeral = false;
                callers.push(Caller {
                    activity: 1000,
                    checks: 50,
                    active,
                    is_ephemeral,
                    ..*customer
                });
            }
        }

        let percent = random.pick(&[60, 80, 100, 100]);
        let edit = if is_harmful {
            random.pick(&[
                Edit::Block(percent),
                Edit::Block(percent),
                Edit::RenameAndBlock(percent),
            ])
        } else {
            random.pick(&[Edit::RaiseQuota, Edit::TrimQuota, Edit::Rename])
        };
        Self {
            callers,
            changed: random.below(LIMITS.len() as u64) as usize,
            edit,
            baseline_seconds: random.pick(&[5, 60, 60, 110]),
            watch_seconds,
            // The rule for a lost baseline blames the policy for any majority of denied keys.
            is_baseline_lost: is_harmful && random.below(5) == 0,
            random,
        }
    }

    /// Returns the name and the quota of a limit, before or after the change.
    fn limit(&self, limit: usize, is_after: bool) -> (&'static str, u64) {
        let name = LIMITS[limit].1;
        match self.edit {
            _ if !is_after || limit != self.changed => (name, QUOTA),
            Edit::RaiseQuota => (name, 2 * QUOTA),
            Edit::TrimQuota | Edit::Block(_) => (name, QUOTA / 2),
            Edit::Rename | Edit::RenameAndBlock(_) => ("renamed", QUOTA),
        }
    }

    fn policy(&self, is_after: bool) -> Policy {
        let line = |limit: usize| {
            let (name, quota) = self.limit(limit, is_after);
            let (api, route) = LIMITS[limit];
            format!(
                "api.{api}.limit.{name} = {{ on = '/{route}', per = ['user'], fixed = '{quota}/10s' }}\n"
            )
        };
        compile(&(0..LIMITS.len()).map(line).collect::<String>())
    }

    /// Sends one second's checks. Adds the allowed and the denied checks of each key of the changed
    /// limit to `truth`, with the checks that the old policy would have allowed.
    fn send(
        &mut self,
        second: i64,
        (policy, sample): &(Policy, OutcomeSample),
        outcomes: &mut PolicyOutcomes,
        truth: &mut BTreeMap<u64, [u64; 3]>,
    ) {
        let is_after = second >= 0;
        let limits = [0, 1, 2].map(|limit| {
            let (name, quota) = self.limit(limit, is_after);
            let mut all = policy.api_limits();
            let found =
                all.find(|(api, found)| api.api() == LIMITS[limit].0 && *found.name == *name);
            let (_, found) = found.unwrap();
            (found.id, found.keys.subject_hash(Key::NONE), quota)
        });
        let mut sums = [[0; 2]; LIMITS.len()];
        for caller in &mut self.callers {
            if second % 10 == 0 {
                caller.used = 0;
            }
            if !caller.active.contains(&second) || self.random.below(1000) >= caller.activity {
                continue;
            }
            let hash = if caller.is_ephemeral { self.random.next() } else { caller.hash };
            let (id, mask, quota) = limits[caller.limit];
            let is_changed = is_after && caller.limit == self.changed;
            let is_blocked = match self.edit {
                Edit::Block(percent) | Edit::RenameAndBlock(percent) => {
                    is_changed && Random(hash).below(100) < percent
                }
                _ => false,
            };

            let fitting = |quota: u64| caller.checks.min(quota.saturating_sub(caller.used));
            let allowed = if is_blocked { 0 } else { fitting(quota) };
            if is_changed {
                let counts = truth.entry(hash).or_default();
                counts[0] += allowed;
                counts[1] += caller.checks - allowed;
                counts[2] += fitting(QUOTA);
            }
            caller.used += caller.checks;
            sums[caller.limit][0] += caller.checks;
            sums[caller.limit][1] += caller.checks - allowed;
            for check in 0..caller.checks {
                let Some(slot) = sample.slot(id, Key::from_words([0, hash ^ mask])) else { break };
                slot.record(check >= allowed, self.random.next());
            }
        }

        outcomes.seconds += 1;
        for (limit, [checks, denied]) in sums.into_iter().enumerate() {
            let api = LIMITS[limit].0;
            let counts = outcomes.requests.apis.entry(api.to_owned()).or_default();
            counts.requests += checks;
            counts.failed += denied;
            let name = self.limit(limit, is_after).0.to_owned();
            let sum =
                outcomes.apis.entry(api.to_owned()).or_default().limits.entry(name).or_default();
            sum.allowed += checks - denied;
            sum.keys.merge(&sample.drain_keys(limits[limit].0));
        }
    }

    fn run(mut self) -> Run {
        let [old, new] = [false, true].map(|is_after| {
            let policy = self.policy(is_after);
            let sample = OutcomeSample::new(&policy);
            (policy, sample)
        });
        let scope = Scope::new(&old.0, &new.0);
        let [mut before, mut after] = [(); 2].map(|()| PolicyOutcomes::default());
        let mut truth = BTreeMap::new();
        for second in -self.baseline_seconds..0 {
            self.send(second, &old, &mut before, &mut truth);
        }

        let mut finding = None;
        for second in 0..self.watch_seconds {
            self.send(second, &new, &mut after, &mut truth);
            let before = (!self.is_baseline_lost).then_some(&before);
            let is_final = second + 1 == self.watch_seconds;
            if second > 0 && !matches!(finding, Some(Finding::Harm(_))) {
                finding = Evidence { before, after: &after, is_final }.judge(&scope);
            }
        }

        let was_served = |[allowed, denied, served]: &&[u64; 3]| served * 2 >= allowed + denied;
        let served = || truth.values().filter(was_served);
        Run {
            finding,
            keys: truth.len(),
            newly_denied_keys: served().filter(|[allowed, denied, _]| denied > allowed).count(),
            served_checks: served().map(|[allowed, denied, _]| allowed + denied).sum(),
        }
    }
}

/// The seeds of the changes that were passed, inconclusive and rolled back.
fn verdicts(runs: impl Iterator<Item = (u64, Run)>, kind: &str) -> [Vec<u64>; 3] {
    let mut seeds: [Vec<u64>; 3] = Default::default();
    for (seed, run) in runs {
        let verdict = match run.finding {
            None => 0,
            Some(Finding::Doubt(_)) => 1,
            Some(Finding::Harm(_)) => 2,
        };
        seeds[verdict].push(seed);
    }
    let [passed, inconclusive, rolled_back] = seeds.each_ref().map(Vec::len);
    let all = passed + inconclusive + rolled_back;
    #[expect(clippy::print_stdout, reason = "the rates are the result of a long run")]
    {
        println!(
            "{all} {kind}: {passed} passed, {inconclusive} inconclusive, {rolled_back} rolled back"
        );
    }
    seeds
}

#[test]
fn no_change_that_newly_denies_most_keys_of_a_limit_passes() {
    let runs =
        (0..tiered(300, 1000, 5000)).map(|seed| (seed, Scenario::generate(seed, true).run()));
    let harmful =
        runs.filter(|(_, run)| run.newly_denied_keys * 2 > run.keys && run.served_checks >= 20);
    let [passed, inconclusive, rolled_back] = verdicts(harmful, "harmful changes");
    assert_eq!(passed, [0; 0]);
    assert!(rolled_back.len() > 9 * inconclusive.len(), "{inconclusive:?}");
}

#[test]
fn at_most_two_percent_of_harmless_changes_are_rolled_back() {
    let count = tiered(300, 1000, 5000);
    let runs = (0..count).map(|seed| (seed, Scenario::generate(seed, false).run()));
    let [passed, inconclusive, rolled_back] = verdicts(runs, "harmless changes");
    assert!(rolled_back.len() as u64 * 50 <= count, "{rolled_back:?}");
    assert!(passed.len() > inconclusive.len(), "{inconclusive:?}");
}

/// Builds the outcomes of `shop` from its allowed checks and its denials by a limit, by a rule and
/// for a missing attribute. Ten keys have the allowed checks, and one key has the limit's denials.
fn shop_outcomes(policy: &Policy, [allowed, denied, rules, invalid]: [u64; 4]) -> PolicyOutcomes {
    let (_, limit) = policy.api_limits().next().unwrap();
    let sample = OutcomeSample::new(policy);
    let mask = limit.keys.subject_hash(Key::NONE);
    for check in 0..allowed + denied {
        let hash = if check < allowed { check % 10 } else { 10 };
        let slot = sample.slot(limit.id, Key::from_words([0, hash ^ mask])).unwrap();
        slot.record(check >= allowed, check);
    }

    let mut outcomes = PolicyOutcomes { seconds: 30, ..PolicyOutcomes::default() };
    let counts = outcomes.requests.apis.entry("shop".to_owned()).or_default();
    counts.failed = denied + rules + invalid;
    counts.requests = allowed + counts.failed;
    let api = outcomes.apis.entry("shop".to_owned()).or_default();
    (api.rule_denials, api.invalid) = (rules, invalid);
    let sum = api.limits.entry(limit.name.to_string()).or_default();
    (sum.allowed, sum.invalid, sum.keys) = (allowed, invalid, sample.drain_keys(limit.id));
    outcomes
}

#[test]
fn rules_attributes_and_shared_counters_are_judged_by_their_requests() {
    let keyed = "api.shop.limit.l = { per = ['user'], fixed = '9/s' }\n";
    let shared = "api.shop.limit.l = { fixed = '9/s' }\n";
    let ruled = &*format!("{keyed}api.shop.deny = [{{ when = {{ path = '/admin' }} }}]");
    let [raised, raised_shared] = [keyed, shared].map(|text| text.replace('9', "10"));
    let attacked = Some([100, 9000, 0, 0]);
    for (old, new, before, after, expected) in [
        // An attacker hides neither a rule nor an attribute that denies every customer.
        (keyed, ruled, attacked, [0, 9000, 100, 0], "rolled back"),
        (keyed, &*raised, attacked, [0, 9000, 0, 100], "rolled back"),
        (keyed, ruled, attacked, [100, 9000, 0, 0], "passed"),
        // The rule takes the attacker over from the limit.
        (keyed, ruled, attacked, [100, 0, 9000, 0], "inconclusive"),
        // The rules have not changed.
        (keyed, &*raised, attacked, [100, 0, 9000, 0], "passed"),
        (keyed, ruled, None, [100, 0, 30, 0], "inconclusive"),
        (keyed, ruled, None, [30, 0, 100, 0], "rolled back"),
        (shared, &*raised_shared, Some([900, 100, 0, 0]), [900, 120, 0, 0], "passed"),
        (shared, &*raised_shared, Some([900, 100, 0, 0]), [700, 300, 0, 0], "rolled back"),
        (keyed, &*raised, Some([900, 100, 0, 0]), [700, 300, 0, 0], "passed"),
    ] {
        let (old, new) = (compile(old), compile(new));
        let earlier = before.map(|counts| shop_outcomes(&old, counts));
        let later = shop_outcomes(&new, after);
        let evidence = Evidence { before: earlier.as_ref(), after: &later, is_final: true };
        let finding = evidence.judge(&Scope::new(&old, &new));
        let verdict = match finding {
            None => "passed",
            Some(Finding::Doubt(_)) => "inconclusive",
            Some(Finding::Harm(_)) => "rolled back",
        };
        assert_eq!(verdict, expected, "{before:?} {after:?} {finding:?}");
    }
}
