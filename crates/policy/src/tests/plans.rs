//! Tests of pricing plans: the recipes in `docs/guides/plans.md` and `docs/billing/overage.md`,
//! fallback chains and overrides.

use tollkeeper_engine::batch::{Command, CommandDetails, Operands, Outcome};
use tollkeeper_engine::decision::Verdict;
use tollkeeper_engine::state::State;
use tollkeeper_engine::test_effort::tiered;
use tollkeeper_engine::time::{Now, Timestamp, UtcTime};

use crate::testing::{SEED, compile_text};
use crate::*;

const PAGE: &str = include_str!("../../../../docs/guides/plans.md");
const OVERAGE_PAGE: &str = include_str!("../../../../docs/billing/overage.md");

fn recipes() -> Vec<&'static str> {
    [PAGE, OVERAGE_PAGE]
        .into_iter()
        .flat_map(|page| page.split("```toml\n").skip(1))
        .map(|rest| rest.split_once("```").unwrap().0)
        .collect()
}

#[track_caller]
fn assert_passes(text: &str) {
    let policy = compile_text(text);
    let report = policy.run_tests();
    assert!(report.failed() == 0 && report.passed() > 0, "{}", render_report(&report));
    assert!(policy.warnings().is_empty(), "{:?}", policy.warnings());
}

#[test]
fn every_recipe_passes_its_test() {
    assert_eq!(recipes().len(), 5);
    recipes().into_iter().for_each(assert_passes);
}

#[test]
fn credits_as_a_level_never_refill() {
    assert_passes(
        r#"schema = 1
[api.shop.limit]
plan = { per = ["account"], calendar = "1000/month", status = 402, otherwise = "credits" }
credits = { per = ["account"], level = 100 }

[[test]]
api = "shop"
steps = [
  { send = "GET / account=acme", times = 1000, expect = "allow plan", remaining = { credits = 100 } },
  { send = "GET / account=acme", times = 100, expect = "allow credits" },
  { send = "GET / account=acme", expect = "deny plan", status = 402 },
  { at = "31day", send = "GET / account=acme", expect = "allow plan", remaining = { credits = 0 } },
]
"#,
    );
}

/// A policy with a state and overrides.
struct Shop {
    policy: Policy,
    state: State,
    overrides: OverrideIndex,
    now: Now,
}

impl Shop {
    fn new(text: &str) -> Self {
        let (policy, state) = (compile_text(text), State::new(1000, &SEED));
        if let Some(handle) = policy.find_handle("shop", None) {
            handle.configure_payment_totals(&state, Now::default().utc);
        }
        Self { policy, state, overrides: OverrideIndex::default(), now: Now::default() }
    }

    fn with_limits(limits: &str) -> Self {
        Self::new(&format!(
            "schema = 1\n[api.shop]\ntiers = ['free', 'paid', 'barred']\n[api.shop.limit]\n{limits}"
        ))
    }

    fn set(&mut self, limit: &str, key: &str, what: &str, layer: u8) -> OverrideRecord {
        let pair =
            |pair: &str| pair.split_once('=').map(|(name, value)| (name.into(), value.into()));
        let mode = Mode::ALL.into_iter().find(|mode| mode.name() == what);
        let record = OverrideRecord {
            api: "shop".into(),
            limit: limit.into(),
            key: key.split(' ').map(pair).collect(),
            quota: mode.is_none().then(|| what.into()),
            mode,
            layer,
            ..OverrideRecord::default()
        };
        self.overrides.set(&record, &self.policy).unwrap();
        record
    }

    /// Who pays for a request: a link, `-` for none, or `deny`.
    fn check(&self, attributes: &str) -> String {
        let handle = self.policy.find_handle("shop", None).unwrap();
        let mut values = vec![None; handle.slots().len()];
        for pair in ["method=GET", "path=/"].into_iter().chain(attributes.split(' ')) {
            let (name, value) = pair.split_once('=').unwrap();
            values[handle.slot(name).unwrap()] = Some(value.as_bytes());
        }
        let (request, mut charges, mut limits) =
            (Request { values: &values, costs: &[] }, vec![], vec![]);
        let context =
            Context { overrides: Some(self.overrides.compiled()), ..Context::at(self.now.utc) };
        let scratch = &mut Scratch::default();
        handle.resolve_matching(&request, &context, scratch, &mut charges, &mut limits).unwrap();
        let explained = handle.explain(&request, &context, scratch).unwrap().limits;
        for found in explained {
            let resolved =
                limits.iter().position(|limit| *limit == found.limit).map(|place| charges[place]);
            let explained = if let Applicability::Charged(charge) = found.applicability {
                Some(charge)
            } else {
                None
            };
            assert_eq!(format!("{explained:?}"), format!("{resolved:?}"));
        }
        let (command, details) = (
            Command::Check { charges: charges.len() as u16, id: None },
            &mut CommandDetails::default(),
        );
        let operands = Operands { charges: &charges, ..Operands::default() };
        let Outcome::Decided(decision) = self.state.apply_at(command, operands, self.now, details)
        else {
            panic!()
        };
        let none = if decision.verdict == Verdict::Allow { "-" } else { "deny" };
        handle
            .limits
            .payers(&limits, &decision, &details.readings)
            .next()
            .unwrap_or(none)
            .to_owned()
    }

    fn check_times(&self, attributes: &str, times: usize) -> String {
        (0..times).map(|_| self.check(attributes)).collect::<Vec<_>>().join(" ")
    }
}

const CHAIN: &str = "
plan = { per = ['user'], fixed.tier = { free = '0/day', paid = '1/day', barred = 'block' }, otherwise = 'credits' }
credits = { per = ['user'], level = 1, otherwise = 'pool' }
pool = { per = ['team'], fixed = '1/day' }";

#[test]
fn a_chain_continues_or_ends_as_the_table_says() {
    for (overridden, attributes, expected) in [
        (None, "tier=paid team=t", "plan credits pool deny"),
        (None, "tier=free team=t", "credits pool deny deny"),
        (None, "tier=barred team=t", "deny deny deny deny"),
        (None, "tier=paid", "plan credits deny deny"),
        (Some(("plan", "block")), "tier=paid team=t", "deny deny deny deny"),
        (Some(("plan", "0/day")), "tier=barred team=t", "credits pool deny deny"),
        (Some(("plan", "off")), "tier=paid team=t", "- - - -"),
        (Some(("plan", "shadow")), "tier=paid team=t", "plan plan plan plan"),
        (Some(("credits", "block")), "tier=paid team=t", "plan deny deny deny"),
        (Some(("credits", "off")), "tier=paid team=t", "plan deny deny deny"),
        (Some(("credits", "0")), "tier=paid team=t", "plan pool deny deny"),
        (Some(("credits", "2")), "tier=paid team=t", "plan credits credits pool"),
    ] {
        let mut shop = Shop::with_limits(CHAIN);
        overridden.into_iter().for_each(|(limit, what)| _ = shop.set(limit, "user=u", what, 0));
        assert_eq!(
            shop.check_times(&format!("user=u {attributes}"), 4),
            expected,
            "{overridden:?} {attributes}"
        );
    }
}

#[test]
fn a_class_has_a_fallback_only_with_a_limit_that_leads_to_it() {
    let policy = compile_text(
        "schema = 1\n[api.a]\nclass.x = ['/x']\nclass.y = ['/y']\n[api.a.limit]\n\
         plan = { on = 'x', per = ['u'], fixed = '1/day', otherwise = 'more' }\n\
         more = { per = ['u'], fixed = '1/day', otherwise = 'most' }\nmost = { per = ['u'], fixed = '1/day' }",
    );
    let limits = |class| policy.find_handle("a", Some(class)).unwrap().limits().len();
    assert_eq!((limits("x"), limits("y")), (3, 0));
    let shown = policy.show();
    assert!(shown.contains("otherwise more") && shown.contains("pays only for plan"), "{shown}");
}

#[test]
fn chains_that_could_not_be_exact_are_refused() {
    let errors = |limits: &str| {
        let text = format!(
            "schema = 1\n[api.a]\ntiers = ['x', 'y']\n[api.a.limit]\n{}",
            limits.replace(';', "\n").replace('Q', "fixed = '9/day'")
        );
        Policy::compile(&[Source { name: "p", text: &text }], &SEED)
            .err()
            .map(|errors| errors.to_string())
    };
    for (link, expected_error) in [
        ("concurrent = 1, lease = '1s'", "`concurrent`"),
        ("cap = 5", "`cap`"),
        ("bucket = '9/s', delay = '1s'", "`delay`"),
        ("sliding = '9/s', block = '1s'", "`block`"),
        ("Q, charge = 'always'", "`charge = \"allowed\"`"),
        ("Q, mode = 'shadow'", "shadow mode"),
        ("Q, meter = 'bytes'", "same `meter`"),
        ("Q, when_unavailable = 'deny'", "same `when_unavailable`"),
        ("fixed = '900000/day', answer = 'memory'", "part of a chain"),
    ] {
        for limits in [
            format!("a = {{ Q, otherwise = 'b' }}; b = {{ {link} }}"),
            format!("a = {{ {link}, otherwise = 'b' }}; b = {{ Q }}"),
        ] {
            assert!(errors(&limits).unwrap().contains(expected_error), "{limits}");
        }
    }
    let link = |name, next| format!("{name} = {{ Q, otherwise = '{next}' }};");
    for (limits, expected_error) in [
        (link("a", "bb"), "unknown limit `bb`"),
        (link("a", "a"), "cycle: a, then a"),
        (link("a", "b") + &link("b", "c") + &link("c", "a"), "cycle: a, then b, then c, then a"),
        (link("a", "b") + &link("b", "c") + &link("c", "d") + "d = { Q }", "at most 3 limits"),
        (link("a", "b") + &link("b", "d") + &link("c", "d") + "d = { Q }", "both fall back to `d`"),
    ] {
        assert!(errors(&limits).unwrap().contains(expected_error), "{limits}");
    }
    for (one, other, are_apart) in [
        ("on = '/a'", "on = '/b'", true),
        ("on = '/a/*'", "on = '/a/b'", false),
        ("on = '/a'", "except = '/a'", true),
        ("on = { tier = 'x' }", "on = { tier = 'y' }", true),
        ("on = { tier = 'x' }", "except = { tier = 'x' }", true),
        ("on = { tier = 'x' }", "on = '/b'", false),
        ("on = { m = 'p' }", "on = { m = 'q' }", true),
        ("on = { m = 'p*' }", "on = { m = 'pq' }", false),
        ("on = { m = 'p' }", "except = { limit = 'a' }", true),
    ] {
        let limits = format!(
            "a = {{ Q, {one}, otherwise = 'c' }}; b = {{ Q, {other}, otherwise = 'c' }}; c = {{ level = 0 }}"
        );
        assert_eq!(errors(&limits).is_none(), are_apart, "{limits}: {:?}", errors(&limits));
    }
}

/// Returns the percentage of its requests that the last tenant loses in `duration` seconds.
fn loss_of_last(text: &str, rates: &[f64], duration: f64) -> f64 {
    let (mut shop, mut seed, mut seconds, mut answers) = (Shop::new(text), 7_u64, 0.0, Vec::new());
    let mut random = || {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        ((seed >> 11) + 1) as f64 / (1_u64 << 53) as f64
    };
    let all: f64 = rates.iter().sum();
    while seconds < duration {
        seconds -= random().ln() / all;
        let (nanos, mut left) = ((seconds * 1e9) as u64, random() * all);
        shop.now = Now::new(Timestamp::from_nanos(nanos), UtcTime::from_nanos(nanos));
        let tenant = rates
            .iter()
            .take_while(|rate| {
                left -= **rate;
                left > 0.0
            })
            .count();
        let answer = shop.check(&format!("tenant={tenant}"));
        answers.extend((tenant == rates.len() - 1).then_some(answer == "deny"));
    }
    100.0 * answers.iter().filter(|is_denied| **is_denied).count() as f64 / answers.len() as f64
}

#[test]
fn a_small_tenant_is_never_denied_beside_a_large_one() {
    let shared = "schema = 1\n[api.shop]\nlog_attrs = ['tenant']\nlimit.all = { bucket = '100/s burst 1000' }";
    let rates = [500.0, 100.0, 60.0, 10.0, 5.0, 2.0];
    let seconds = tiered(20.0, 600.0, 600.0);
    assert_eq!(loss_of_last(recipes()[1], &rates, seconds), 0.0);
    let loss = loss_of_last(shared, &rates, seconds);
    assert!(loss > 50.0, "{loss}");
    // The page has the figure of ten minutes.
    let figure = format!("loses {loss:.0}% of");
    assert!(seconds < 600.0 || PAGE.replace('\n', " ").contains(&figure), "{loss}");
}

#[test]
fn the_request_comes_before_the_account_and_that_before_the_default() {
    assert_passes(
        "schema = 1\n[api.a]\nsubject.account = ['key']\nattribute.org = { account = true, default = 'none' }\n\
         headers.always.Org = '{attr.org}'\nlimit.l = { per = ['org'], fixed = '1/day' }\n\
         [[test]]\napi = 'a'\n\
         identities = [{ key = 'k1', account = 'a1', org = 'o' }, { key = 'k2', account = 'a2', org = 'o' }, { key = 'k3', account = 'a3' }]\n\
         steps = [{ send = 'GET / key=k1', expect = 'allow', headers = { Org = 'o' } },
                  { send = 'GET / key=k2', expect = 'deny' },
                  { send = 'GET / account=a2', expect = 'deny' },
                  { send = 'GET / key=k2 org=p', expect = 'allow', headers = { Org = 'p' } },
                  { send = 'GET / key=k3', expect = 'allow', headers = { Org = 'none' } }]",
    );
}

#[test]
fn the_narrowest_network_counts_for_each_of_its_addresses() {
    for per in ["'ip'", "'ip/64'", "'ip', 'tier'"] {
        let mut shop = Shop::with_limits(&format!(
            "l = {{ per = [{per}], fixed.tier = {{ free = '1/day', paid = '1/day', barred = 'block' }} }}"
        ));
        let more = if per.contains("tier") { " tier=free" } else { "" };
        let mut set = |key: &str, quota| shop.set("l", &format!("ip={key}{more}"), quota, 0);
        set("10.1.2.9/24", "3/day");
        let removed = set("10.9.0.0/16", "block");
        for (key, quota) in
            [("10.0.0.0/8", "2/day"), ("10.1.2.3", "4/day"), ("2001:db8::/32", "5/day")]
        {
            set(key, quota);
        }
        shop.overrides.remove(removed.id(), &shop.policy);
        for (address, units) in [
            ("11.0.0.1", 1),
            ("10.9.9.9", 2),
            ("10.1.2.4", 3),
            ("::ffff:10.1.2.5", 3),
            ("10.1.2.3", 4),
            ("2001:DB8:7::1", 5),
            ("a00::1", 1),
        ] {
            assert_eq!(
                shop.check_times(&format!("ip={address} tier=free"), 6).matches('-').count(),
                units,
                "{per} {address}"
            );
        }
    }
}

#[test]
fn a_mode_on_top_keeps_the_quota_below_and_a_quota_on_top_is_enforced() {
    for (below, top, expected) in [
        ("2/day", "enforce", "- - deny"),
        ("off", "block", "deny deny deny"),
        ("block", "shadow", "- - -"),
    ] {
        let mut shop = Shop::with_limits("l = { per = ['user'], fixed = '1/day' }");
        shop.set("l", "user=u", below, 0);
        shop.set("l", "user=u", top, 1);
        assert_eq!(shop.check_times("user=u", 3), expected);
    }
}
