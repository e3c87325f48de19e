//! Tests that plans agree with [`Limit::charge`], and that their cache is bounded.

use core::cell::{Cell, RefCell};

use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use tollkeeper_engine::test_effort::tiered;
use tollkeeper_engine::time::SECOND;

use super::*;
use crate::maxima::SLOTS_MAX;
use crate::runtime::attributes::request::Request;
use crate::runtime::attributes::resolved::{ResolveError, Resolved};
use crate::runtime::handle::Handle;
use crate::runtime::handle::slots::AttributeSlot;
use crate::runtime::limit::overrides::Overrides;
use crate::runtime::limit::scratch::Scratch;
use crate::testing::{EXAMPLES, IdRegistry, OverrideText, Policy, Source, compile, compile_text};

/// Limits that have a charge template for all tiers, for some, or for none.
const POLICY: &str = r#"schema = 1
[api.a]
tiers = ["free", "pro"]
class.files = ["GET /files", "/upload/*"]
class.login = ["POST /auth/login", "/upload/stream"]
[api.a.limit]
all    = { per = ["user"], meter = "tokens", calendar = "9/month", tz = "attr.zone" }
plain  = { per = ["user", "free"], calendar = "5/day, 20/month", tz = "Asia/Kolkata" }
some   = { per = ["user"], bucket.tier = { free = "2/min", pro = "unlimited" } }
other  = { per = ["user"], fixed.tier = { free = "2/min", "*" = "3/min" } }
dear   = { per = ["user"], bucket = "9/s", cost.tier = { free = 3, pro = 1 } }
by     = { per = ["user"], bucket.attr.zone = { UTC = "9/s", "*" = "8/s" } }
off    = { per = ["user"], bucket = "9/s", mode = "off" }
shadow = { per = ["user"], bucket = "9/s", mode = "shadow", charge = "always" }
late   = { per = ["user"], bucket = "9/s", charge = "reported", cost.tier = { free = 3, pro = 1 } }
size   = { meter = "bytes", cap.tier = { free = 10, pro = "unlimited" } }
routed = { on = "files", except = "login", per = ["user"], calendar = "7/day" }
either = { on = ["login", { user = "session" }], per = ["user"], bucket = "9/s" }
unless = { except = ["files", { zone = "UTC" }], per = ["user"], bucket = "9/s" }
gratis = { per = ["user"], bucket = "9/s", cost.tier = { free = 0, pro = 2 } }
[api.b]
tiers = ["free", "pro"]
[api.b.limit]
other  = { per = ["user"], fixed.tier = { free = "2/min", "*" = "9/min" } }
dear   = { per = ["user"], bucket = "9/s", cost.tier = { free = 3, "*" = 2 } }
trial  = { meter = "bytes", bucket = "9/s", mode = "shadow", cost.tier = { free = 0, pro = 2 } }
"#;

const PATHS: [&str; 6] =
    ["/", "/files", "/upload/stream", "/prompt/a", "/auth/login", "/v1/responses"];

/// 2024-01-31T00:00:00Z. Windows in UTC and in India end on multiples of half an hour from it.
const START: u64 = 1_706_659_200;

fn config(cases: u32) -> ProptestConfig {
    ProptestConfig {
        failure_persistence: None,
        rng_seed: RngSeed::Fixed(1),
        ..ProptestConfig::with_cases(cases)
    }
}

/// Returns the examples and `text` as one policy.
fn with_examples(text: &str) -> Policy {
    let source = Source { name: "plans.toml", text };
    compile(&EXAMPLES.iter().copied().chain([source]).collect::<Vec<_>>())
}

/// Returns a value for each slot of a handle. Most values are valid.
fn values<'v>(handle: &'v Handle, picks: &[u8], path: &'v str) -> Vec<Option<&'v [u8]>> {
    let pick =
        |options: &[&'v str], by: u8| (by >= 16).then(|| options[usize::from(by) % options.len()]);
    let value = |(slot, by): (&AttributeSlot, &u8)| match &*slot.name {
        "method" => pick(&["GET", "POST", "HEAD"], *by),
        "path" => Some(path),
        "tier" => pick(&handle.tiers().chain(["other"]).collect::<Vec<_>>(), *by),
        "zone" => pick(&["UTC", "America/New_York", "UTC", "Asia/Kolkata", "Mars"], *by),
        _ => pick(&["192.0.2.1", "192.0.2.2", "2001:db8::1", "2001:db8::2", "session"], *by),
    };
    handle.slots().iter().zip(picks).map(|options| value(options).map(str::as_bytes)).collect()
}

fn overrides(policy: &Policy) -> Overrides {
    let all_keys =
        OverrideText { api: "a", limit: "", key: None, quota: None, mode: None, until: None };
    let one_key = Some(&[("user", &b"192.0.2.1"[..])][..]);
    let until = Some(UtcTime::from_nanos((START + 86_400) * SECOND));

    let mut overrides = Overrides::default();
    for text in [
        OverrideText { limit: "dear", quota: Some("8/s"), until, ..all_keys },
        OverrideText { limit: "shadow", mode: Some(Mode::Enforce), ..all_keys },
        OverrideText { limit: "off", mode: Some(Mode::Enforce), key: one_key, ..all_keys },
        OverrideText { limit: "routed", quota: Some("70/day"), key: one_key, ..all_keys },
        OverrideText { limit: "either", mode: Some(Mode::Off), ..all_keys },
    ] {
        overrides.add(policy, &text).unwrap();
    }
    overrides
}

/// The charges as text, the index of the limit of each, and what else resolving found.
type Resolution = Result<(String, Vec<u16>, Resolved), ResolveError>;

/// Clears the flags in which a plan may differ from named limits. Named limits always count as
/// matched. They also take any charge of 0 for a free request, if the limit is in shadow mode and is
/// free for some other request.
fn comparable(handle: &Handle, resolved: Resolved) -> Resolved {
    let is_ambiguous = |limit: &Limit| limit.pricing.is_zero_cost(limit.effect(), 0);
    let has_zero_cost = resolved.has_zero_cost && !handle.limits.iter().any(is_ambiguous);
    Resolved { unmatched: false, has_zero_cost, ..resolved }
}

fn resolve_by_plan(
    handle: &Handle,
    request: &Request<'_>,
    context: &Context<'_>,
    scratch: &mut Scratch,
) -> Resolution {
    let (mut charges, mut limits) = (Vec::new(), Vec::new());
    let resolved = handle.resolve_matching(request, context, scratch, &mut charges, &mut limits)?;
    Ok((format!("{charges:?}"), limits, comparable(handle, resolved)))
}

/// Tests each limit's scope, and names the limits in scope. Named limits use no plan, and get their
/// charges from [`Limit::charge`].
fn resolve_by_scope(handle: &Handle, request: &Request<'_>, context: &Context<'_>) -> Resolution {
    let scratch = &mut Scratch::default();
    let facts = handle.facts(request, context, &mut scratch.route)?;
    let named: Vec<u16> = (0..)
        .zip(&handle.limits)
        .filter(|(_, limit)| !limit.chain.is_fallback && limit.scope.includes(&facts))
        .map(|(index, _)| index)
        .collect();

    let (mut charges, mut limits) = (Vec::new(), Vec::new());
    let resolved =
        handle.resolve_named(&named, request, context, scratch, &mut charges, &mut limits)?;
    Ok((format!("{charges:?}"), limits, comparable(handle, resolved)))
}

/// One scratch serves all requests, so most plans come from an earlier request. Time moves both
/// ways, and lands on both sides of window boundaries.
#[test]
fn a_plan_gives_the_charges_of_the_limits_in_scope() {
    // Both policies have the same handles and routes, with different quotas and limit ids.
    let mut policies = [with_examples(POLICY), with_examples(&POLICY.replace("\"9/", "\"6/"))];
    let mut id_registry = IdRegistry::default();
    id_registry.assign(&mut compile(&EXAMPLES[1..])).unwrap();
    id_registry.assign(&mut policies[1]).unwrap();
    let overrides = policies.each_ref().map(overrides);

    let scratch = RefCell::new(Scratch::default());
    let (charged, refused) = (Cell::new(0), Cell::new(0));
    let costs = prop::collection::vec(prop_oneof![8 => 0..9u64, 1 => Just(u64::MAX)], 0..4);
    proptest!(config(tiered(256, 1024, 8192)), |(
        picks in prop::collection::vec(any::<u8>(), SLOTS_MAX),
        path in prop::sample::select(&PATHS[..]),
        costs in costs,
        half_hours in prop_oneof![0..100u64, Just(37), Just(48), 0..20_000u64],
        nanos_before in 0..2u64,
        is_overridden in any::<bool>(),
    )| {
        let now = UtcTime::from_nanos((START + half_hours * 1800) * SECOND - nanos_before);
        for (policy, overrides) in policies.iter().zip(&overrides) {
            let context =
                Context { overrides: is_overridden.then_some(overrides), ..Context::at(now) };
            for handle in policy.handles() {
                let values = values(handle, &picks, path);
                let request = Request { values: &values, costs: &costs };
                let found = resolve_by_plan(handle, &request, &context, &mut scratch.borrow_mut());
                let count = if found.is_ok() { &charged } else { &refused };
                count.set(count.get() + 1);
                prop_assert_eq!(found, resolve_by_scope(handle, &request, &context));
            }
        }
    });
    assert!(charged.get() > 1000 && refused.get() > 1000, "{charged:?} {refused:?}");
}

#[test]
fn a_cached_plan_ends_with_its_window() {
    let policy = compile_text("schema = 1\n[api.a.limit]\nday = { calendar = '9/day' }");
    let handle = policy.find_handle("a", None).unwrap();
    let request = Request { values: &[Some(b"GET"), Some(b"/")], costs: &[] };
    let scratch = &mut Scratch::default();

    let midnight = START * SECOND;
    for nanos in [midnight - 1, midnight, midnight + 1, midnight - 1] {
        let context = Context::at(UtcTime::from_nanos(nanos));
        let found = resolve_by_plan(handle, &request, &context, scratch).unwrap();
        assert_eq!(Ok(found), resolve_by_scope(handle, &request, &context), "{nanos}");
        assert_eq!((scratch.plans.plans.len(), scratch.plans.step_count), (1, 2));
    }
}

/// Returns a policy with 130 limits, with and without route sets and conditions.
fn many_limits() -> String {
    let mut text = "schema = 1\n[api.a]\nclass.x = [\"POST /x\", \"/w/*\"]\n\
                    class.y = [\"/y/:id\", \"POST /x\"]\n[api.a.limit]\n"
        .to_owned();
    let forms = [
        "on = \"x\", ",
        "on = [\"y\", \"GET /b\"], except = \"POST /x\", ",
        "on = [\"y\", { user = \"u\" }], ",
        "except = [\"x\", { user = \"u\" }], ",
        "except = \"y\", ",
        "",
    ];
    for number in 0..130 {
        let form = forms[number % forms.len()];
        text += &format!("l{number} = {{ {form}bucket = \"9/s\", per = [\"user\"] }}\n");
    }
    text
}

#[test]
fn a_plan_has_the_limits_in_scope_for_any_matched_routes() {
    let policy = with_examples(&many_limits());
    let scratch = RefCell::new(Scratch::default());
    proptest!(config(tiered(32, 256, 2000)), |(
        words in any::<[u64; 3]>(),
        is_sparse in any::<bool>(),
        user in prop::sample::select(vec!["u", "v"]),
    )| {
        let matched = words.map(|word| if is_sparse { word & word >> 7 & word >> 31 } else { word });
        let Scratch { plans, calendars, .. } = &mut *scratch.borrow_mut();
        for handle in policy.handles() {
            let values = vec![Some(user.as_bytes()); handle.slots().len()];
            let request = Request { values: &values, costs: &[] };
            let facts = Facts { matched: &matched, ..handle.initial_facts(&request) };
            let limits = &handle.limits;
            let includes = |index: u16| limits[usize::from(index)].scope.includes(&facts);

            let found: Vec<u16> = plans
                .steps(&limits.id, limits, &facts, from_epoch_secs(START as u32), calendars)
                .iter()
                .filter(|step| !step.has_conditions || includes(step.index))
                .map(|step| step.index)
                .collect();
            let expected: Vec<u16> = (0..limits.len() as u16)
                .filter(|index| !limits[usize::from(*index)].chain.is_fallback && includes(*index))
                .collect();
            prop_assert_eq!(found, expected);
        }
    });
}

#[test]
fn the_cache_stays_within_its_maximum() {
    let policy = compile_text(&many_limits());
    let many = &policy.find_handle("a", None).unwrap().limits;
    // Plans without steps must count too.
    for (limits, plan_count) in [(&many[..], 1000), (&[][..], 3 * STEPS_MAX as u64)] {
        let (mut cache, mut calendars) = (PlanCache::default(), CalendarCache::default());
        let mut evictions = 0;
        for routes in 0..plan_count {
            let facts = Facts { matched: &[routes], ..Facts::for_tier(None) };
            let before = cache.step_count;
            cache.steps(&many.id, limits, &facts, UtcTime::default(), &mut calendars);
            evictions += usize::from(cache.step_count < before);
            assert!(cache.step_count <= STEPS_MAX && cache.plans.len() <= STEPS_MAX);
        }
        assert!(evictions >= 2, "{evictions}");
        let stored: usize = cache.plans.iter().map(|plan| plan.steps.len() + 1).sum();
        assert_eq!(cache.step_count, stored);
    }
}
