//! Tests that a full limit neither disables other limits nor takes their reserves.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use proptest::prelude::*;
use tollkeeper_engine::charge::Amend;
use tollkeeper_engine::decision::Verdict;
use tollkeeper_engine::key::Seed;
use tollkeeper_engine::test_effort::tiered;
use tollkeeper_engine::time::UtcTime;
use tollkeeper_platform::clock::Clock;
use tollkeeper_platform::metrics::cells::Protocol;
use tollkeeper_policy::{Policy, Request, RequestPart, Source};

use crate::tests::{Log, reload};
use crate::{Intent, ItemOutcome, LoadedPolicy, RequestBatch, Service, SharedDecider};

/// A single node, or a cluster's node. The log must live as long as the service.
pub(crate) struct Node {
    pub(crate) service: Arc<Service>,
    log: Option<Arc<Log>>,
    decider: Arc<SharedDecider>,
}

type Attributes<'a> = &'a [(&'a str, &'a str)];

impl Node {
    pub(crate) fn new(policy: &str, keys_max: u64, is_cluster: bool) -> Self {
        let (seed, text) = (Seed::new([7; 16]), &format!("schema = 1\n{policy}"));
        let policy = Policy::compile(&[Source { name: "p", text }], &seed).unwrap();
        let loaded = LoadedPolicy::new(policy, "a test".to_owned(), UtcTime::from_nanos(0));
        let service = Service::new(keys_max, 10, [9; 16], &seed, Clock::start(), loaded).unwrap();
        let decider = SharedDecider::new(Protocol::Admin, &service);
        Self { log: is_cluster.then(|| Log::decides_for(&service)), decider, service }
    }

    fn batch(&self) -> RequestBatch {
        RequestBatch::new(&self.decider)
    }

    /// Decides these requests together. A request with a `status` is a report.
    fn decide(&self, requests: &[(&str, Attributes<'_>, u64)]) -> Vec<&'static str> {
        let mut batch = self.batch();
        requests.iter().for_each(|(api, attributes, cost)| add(&mut batch, api, attributes, *cost));
        tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(batch.decide());
        (0..requests.len()).map(|index| answer(&batch, index)).collect()
    }

    pub(crate) fn check(&self, api: &str, attributes: Attributes<'_>) -> &'static str {
        self.decide(&[(api, attributes, 1)])[0]
    }
}

fn add(batch: &mut RequestBatch, api: &str, attributes: Attributes<'_>, cost: u64) {
    let loaded = Arc::clone(batch.loaded());
    let handle = loaded.policy.find_handle(api, None).unwrap();
    let mut values = vec![None; handle.slots().len()];
    for (name, value) in [("method", "GET"), ("path", "/")].iter().chain(attributes) {
        handle.slot(name).into_iter().for_each(|slot| values[slot] = Some(value.as_bytes()));
    }
    let request = Request { values: &values, costs: &[cost] };
    match attributes.iter().any(|(name, _)| *name == "status") {
        true => {
            batch.amend(handle, &RequestPart { request, limits: None }, None, Amend::AddCost, None)
        }
        false => batch.check(handle, &request, Intent::Charge),
    };
}

fn answer(batch: &RequestBatch, index: usize) -> &'static str {
    match batch.item(index).outcome() {
        ItemOutcome::Decided { decision, .. } if decision.verdict == Verdict::Allow => "allow",
        ItemOutcome::Decided { .. } => "deny",
        ItemOutcome::Amended(..) => "counted",
        ItemOutcome::FailedOpen(_) => "open",
        ItemOutcome::Failed(error) => error.code(),
        other => panic!("{other:?}"),
    }
}

const KINDS: [&str; 5] = [
    "level = 3",
    "sliding = '3/day'",
    "bucket = '1/day burst 3'",
    "fixed = '3/day', align = 'first'",
    "sliding = '3/day, 4/7day'",
];

proptest! {
    #![proptest_config(ProptestConfig::with_cases(tiered(12, 64, 64)))]

    /// The model: a limit counts its first keys, and has no opinion on others unless it denies
    /// them.
    #[test]
    fn a_full_limit_leaves_the_decision_to_the_others(
        limits in prop::collection::vec((0..KINDS.len(), 1..4_usize, any::<bool>()), 1..4),
        requests in prop::collection::vec([0..5_u8, 0..5_u8, 0..5_u8], 1..60),
        is_cluster: bool,
    ) {
        let mut policy = "[api.a.limit]\n".to_owned();
        for (at, (kind, keys_max, denies)) in limits.iter().enumerate() {
            let (kind, answer) = (KINDS[*kind], if *denies { "deny" } else { "allow" });
            policy += &format!(
                "l{at} = {{ per = ['k{at}'], {kind}, max_keys = {keys_max}, when_unavailable = \
                 '{answer}' }}\n"
            );
        }
        let node = Node::new(&policy, 1000, is_cluster);
        let mut used = vec![BTreeMap::<u8, u32>::new(); limits.len()];
        for keys in requests {
            let all = 0..limits.len();
            let is_full = |at: &usize| !used[*at].contains_key(&keys[*at]) && used[*at].len() >= limits[*at].1;
            let full: BTreeSet<usize> = all.clone().filter(is_full).collect();
            let passes = full.iter().all(|at| !limits[*at].2)
                && all.clone().all(|at| used[at].get(&keys[at]) < Some(&3));
            let texts = keys.map(|key| key.to_string());
            let found = node.check("a", &[("k0", &texts[0]), ("k1", &texts[1]), ("k2", &texts[2])]);
            prop_assert_eq!(matches!(found, "allow" | "open"), passes, "{} for {:?}", found, keys);
            prop_assert_eq!(found == "open", passes && full.len() == limits.len());
            for at in all.filter(|at| passes && !full.contains(at)) {
                *used[at].entry(keys[at]).or_default() += 1;
            }
        }
    }

    /// A table of 600 has 120 in reserve: 30 for each API and for inline limits.
    #[test]
    fn floods_in_any_order_leave_each_limit_its_reserve(
        floods in prop::collection::vec((0..4_usize, 1..500_u32), 1..6),
        is_cluster: bool,
    ) {
        let policy = "[api.a.limit]\nx = { per = ['x'], level = 1, missing = 'skip' }\n\
            y = { per = ['y'], level = 1, missing = 'skip' }\n\
            [api.b.limit]\nx = { per = ['x'], level = 1 }\n[api.c.limit]\nx = { per = ['x'], level = 1 }";
        let limits = [("a", "x", 15), ("a", "y", 15), ("b", "x", 30), ("c", "x", 30)];
        let (node, mut sent) = (Node::new(policy, 600, is_cluster), [0; 4]);
        let floods = floods.into_iter().chain((0..4).map(|at| (at, 30)));
        for (at, count) in floods {
            let (api, name, reserve) = limits[at];
            for key in sent[at]..sent[at] + count {
                let found = node.check(api, &[(name, &key.to_string())]);
                prop_assert!(found == "allow" || (found == "open" && key >= reserve), "{key}");
            }
            sent[at] += count;
        }
        prop_assert!(node.service.state.table().usage().keys <= 600 - 30);
    }
}

const FULL: &str = "[api.a.limit]
ip    = { per = ['ip'], level = 10, max_keys = 1 }
plan  = { per = ['user'], level = 100 }
size  = { cap = 50 }
trial = { per = ['ip'], level = 1, max_keys = 1, mode = 'shadow', when_unavailable = 'deny' }
[api.login.limit]
ip    = { per = ['ip'], level = 9, max_keys = 1, charge = { status = '401' } }
user  = { per = ['user'], level = 2, charge = { status = '401' } }";

#[test]
fn a_full_limit_is_counted_and_raises_an_alarm() {
    for is_cluster in [false, true] {
        let node = Node::new(FULL, 1000, is_cluster);
        let from = |ip| [("ip", ip), ("user", "ada")];
        assert_eq!(node.check("a", &from("10.0.0.1")), "allow");
        assert!(node.service.capacity().full_limits().is_empty());
        // A limit in shadow mode denies nothing. A cost above a quota never passes.
        let new = from("10.0.0.2");
        let answers =
            node.decide(&[("a", &new, 10), ("a", &new, 11), ("a", &new, 51), ("a", &new, 1)]);
        assert_eq!(answers, ["allow", "deny", "deny", "allow"]);
        let alarms = node.service.capacity().full_limits();
        assert!(alarms[0].1.starts_with("the limit `a.ip` is full with 1 counters"), "{alarms:?}");
        assert!(alarms[0].1.ends_with("its `max_keys`") && alarms.len() == 2, "{alarms:?}");
        assert_eq!(node.service.capacity().refused_keys(alarms[0].0), 4);
    }
}

#[test]
fn a_full_limit_does_not_switch_off_the_reports_of_another() {
    for is_cluster in [false, true] {
        let node = Node::new(FULL, 1000, is_cluster);
        for ip in ["10.0.0.1", "10.0.0.2"] {
            let request = [("ip", ip), ("user", "ada"), ("status", "401")];
            assert_eq!(node.check("login", &request[..2]), "allow");
            assert_eq!(node.check("login", &request), "counted");
        }
        assert_eq!(node.check("login", &[("ip", "10.0.0.3"), ("user", "ada")]), "deny");
    }
}

/// The first command batch charges the first request. The second request needs another batch, which
/// is stale.
#[tokio::test]
async fn a_new_policy_between_two_batches_charges_each_request_once() {
    let policy =
        "[api.a.limit]\nip = { per = ['ip'], level = 9, max_keys = 1 }\nall = { level = 3 }";
    for (more, is_together, second, last) in [
        ("# Another version.", true, "allow", ["allow", "deny"]),
        ("[api.b.limit]\nanother = { level = 9 }", false, "allow", ["allow", "deny"]),
        // As with a first batch, the request fails if its handle's layout has changed.
        ("another = { level = 9 }", false, "STALE_HANDLE", ["allow", "allow"]),
        // The first answer of the batch names its limits by their places in the old policy.
        ("another = { level = 9 }", true, "allow", ["allow", "allow"]),
    ] {
        let node = Node::new(policy, 1000, true);
        let (log, mut batch) = (node.log.as_ref().unwrap(), node.batch());
        add(&mut batch, "a", &[("ip", "10.0.0.1")], 1);
        if !is_together {
            batch.decide().await;
            batch = node.batch();
        }
        add(&mut batch, "a", &[("ip", "10.0.0.2")], 1);
        log.pause();
        let change = async {
            log.resume();
            reload(&node.service, &format!("schema = 1\n{policy}\n{more}"));
        };
        tokio::join!(biased; batch.decide(), change);
        assert_eq!(answer(&batch, usize::from(is_together)), second, "{more}");
        let is_local = batch.item(usize::from(is_together)).fallback_allow_cause().is_some();
        assert_eq!(is_local, is_together && more.starts_with("another"), "{more}");
        let mut batch = node.batch();
        (0..2).for_each(|_| add(&mut batch, "a", &[("ip", "10.0.0.1")], 1));
        batch.decide().await;
        assert_eq!([answer(&batch, 0), answer(&batch, 1)], last, "{more}");
    }
}
