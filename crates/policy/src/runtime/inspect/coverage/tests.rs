//! Tests that coverage names the right cause for an ineffective limit, and raises no false alarms.

use core::net::IpAddr;

use super::dummy_value::is_dummy_value;
use super::*;
use crate::runtime::attributes::request::Request;
use crate::runtime::attributes::request::RequestPart;
use crate::runtime::handle::Handle;
use crate::runtime::limit::charge::Context;
use crate::runtime::limit::scratch::Scratch;
use crate::testing::{EXAMPLES, compile, compile_text};

fn role_of(address: IpAddr) -> AddressRole {
    match address {
        IpAddr::V4(address) if address.is_private() => AddressRole::Trusted,
        _ => AddressRole::Client,
    }
}

fn add(
    policy_coverage: &mut PolicyCoverage,
    api: &Handle,
    request: &Request<'_>,
    context: &Context<'_>,
) {
    let kind = SampleKind::Check;
    api.slots.with_attributes(request, |request| {
        let part = RequestPart { request: *request, limits: None };
        policy_coverage.observe(api, &part, kind, context, &mut Scratch::default());
    });
    policy_coverage
        .finish_sample(&Sample { kind, weight: 1, now: 0, role_of: &role_of }, &mut |_| {});
}

/// What 100 rounds of these requests show. `#` stands for one of 40 numbers, and `§` for a new one.
fn after(policy: &str, requests: &[&str]) -> (Vec<NeverApplied>, Vec<Finding>) {
    let policy = compile_text(&format!("schema = 1\n[api.a]\n{policy}\n"));
    let api = policy.find_handle("a", None).unwrap();
    let mut policy_coverage = PolicyCoverage::new(api);
    for round in 0..100 {
        for request in requests {
            let request = request.replace('#', &(round % 40).to_string());
            let words = format!("method=GET path={}", request.replace('§', &round.to_string()));
            let mut values = vec![None; api.slots().len()];
            for (name, value) in words.split(' ').map(|word| word.split_once('=').unwrap()) {
                values[api.slot(name).unwrap()] = Some(value.as_bytes());
            }
            add(
                &mut policy_coverage,
                api,
                &Request { values: &values, costs: &[] },
                &Context::default(),
            );
        }
    }
    (policy_coverage.never_applied(api), policy_coverage.findings(api, 10, &|_| None))
}

fn limit(keys: &str) -> String {
    format!("limit.x = {{ bucket = '9/s', {keys} }}")
}

#[test]
fn what_never_applies_has_its_cause_and_its_skips() {
    let lacks = "its requests lack `k`";
    let table = "limit.x.fixed.attr.k = { a = '1/s, 9/min', '*'.route = { '/b' = '1/s' } }";
    let ruled = limit("on = '/a'") + "\nbypass = [{ when = '/*' }]";
    for (policy, request, skipped, cause) in [
        (&*limit("per = ['k'], missing = 'skip'"), "/", 100, lacks),
        (&limit("on = { k = 'bot*' }"), "/", 100, lacks),
        ("deny = [{ when = { k = 'bot*' } }]", "/", 100, lacks),
        (table, "/", 100, lacks),
        (table, "/ k=A", 0, "no entry for its requests"),
        (&limit("per = ['k']"), "/", 0, "lack `k`, and are denied"),
        (&limit("on = { k = 'bot*' }"), "/ k=Bot#", 0, "no value has matched (check the spelling)"),
        (&limit("on = { k = 'bot*' }"), "/ k=Bot", 0, "the same value, which does not match"),
        (&limit("on = { k = false }"), "/ k=1", 0, "all its requests had `k`"),
        (&limit("on = '/a'"), "/auth", 0, "all were `GET /auth`"),
        (&limit("on = '/a'"), "/v2/a#", 0, "all were `GET /v2/*`"),
        (&limit("except = '/a/*'"), "/a/b", 0, "`except` excluded all its requests"),
        (&limit("meter = 'tokens'"), "/", 0, "no request had an amount of `tokens`"),
        (&limit("charge = { status = '401' }"), "/", 0, "has received none"),
        (&ruled, "/a", 0, "the bypass rule `#1` decided its requests first"),
    ] {
        let (found, _) = after(policy, &[request]);
        assert_eq!(found.len(), 1, "{policy}");
        assert!(found[0].cause.ends_with(cause) && found[0].skipped == skipped, "{found:?}");
    }
    assert_eq!(after(&limit("per = ['k'], missing = 'skip'"), &["/", "/ k=1"]).0, []);
}

#[test]
fn only_real_evidence_is_more_than_an_info() {
    use FindingKind::{Info, NoAttribute, ProxyAsClient};

    let optional = &*limit("per = ['k'], missing = 'skip'");
    let by_address = &*limit("per = ['ip']");
    let table = "limit.x.bucket.attr.k = { a = '1/s', '*' = '2/s' }";
    let query = |keys| limit(keys) + "\nattribute.k.query = 'k'";
    let signed_in = limit("on = { k = '*' }, per = ['k']");
    let cases: [(&str, &[&str], &[FindingKind]); _] = [
        (optional, &["/"], &[NoAttribute]),
        (optional, &["/ k="], &[NoAttribute]),
        (optional, &["/ k=$http_k"], &[NoAttribute]),
        (optional, &["$request_uri k=#"], &[NoAttribute]),
        (optional, &["/ k=same"], &[Info]),
        (optional, &["/ k=#", "/", "/ k="], &[]),
        (optional, &["/healthz"], &[]),
        (&query("on = { k = 'csv' }"), &["/"], &[Info]),
        (&query("cost.attr.k = { csv = 5, '*' = 1 }"), &["/"], &[Info]),
        (&query("on = { k = '*' }, per = ['k']"), &["/"], &[NoAttribute]),
        (&query("per = ['k'], missing = 'skip'"), &["/"], &[NoAttribute]),
        (&signed_in, &["/"], &[NoAttribute]),
        (&format!("{signed_in}\nlimit.y = {{ on.k = false, level = 9 }}"), &["/"], &[Info]),
        (table, &["/"], &[NoAttribute]),
        (table, &["/ k=A"], &[Info]),
        (table, &["/ k=a", "/ k=b"], &[]),
        ("deny = [{ when = { k = 'bot*' } }]", &["/"], &[NoAttribute]),
        ("deny = [{ when = { k = 'bot*' } }]", &["/ k=firefox"], &[]),
        ("deny = [{ when = { k = '*' } }]", &["/"], &[Info]),
        ("deny = [{ when = '/a', unless = { k = 's' } }]", &["/a"], &[NoAttribute]),
        ("deny = [{ when = '/a', unless = { k = 's' } }]", &["/a", "/", "/"], &[Info]),
        ("bypass = [{ when = { k = 's' } }]", &["/"], &[Info]),
        ("bypass = [{ when = { k = false } }]", &["/"], &[NoAttribute]),
        (by_address, &["/ ip=10.0.0.1", "/ ip=10.0.0.2"], &[ProxyAsClient]),
        (by_address, &["/ ip=192.0.2.#", "/ ip=10.0.0.1", "/ ip=10.0.0.1"], &[]),
        (by_address, &["/ ip=10.0.0.#"], &[Info]),
        (by_address, &["/ ip=fd00::1", "/ ip=fd00::2"], &[Info]),
        (by_address, &["/ ip=192.0.2.1"], &[Info]),
    ];
    for (policy, requests, expected) in cases {
        let (_, found) = after(policy, requests);
        let kinds: Vec<_> = found.iter().map(|finding| finding.kind).collect();
        assert_eq!(kinds, expected, "{policy} {requests:?} {found:?}");
    }
}

#[test]
fn variables_of_gateways_are_stand_ins_and_keys_are_not() {
    for text in ["$a_b", "${A}", "{header.X-A}", "{{ .A }}", "%[src]", "%REQ(:PATH)%", "undefined"]
    {
        assert!(is_dummy_value(text.as_bytes()), "{text}");
    }
    for text in ["ada", "$2b$10$x", "{3f2504e0-4f89}", "{\"a\":true}", "%41", "/v1/authorize"] {
        assert!(!is_dummy_value(text.as_bytes()), "{text}");
    }
}

#[test]
fn the_examples_raise_no_warning_or_alarm_under_the_requests_of_their_tests() {
    let policy = compile(&EXAMPLES);
    assert!(policy.warnings().is_empty());
    for name in policy.apis() {
        let api = policy.find_handle(name, None).unwrap();
        let mut policy_coverage = PolicyCoverage::new(api);
        for test in policy.tests().iter().filter(|test| test.api() == name) {
            test.for_each_check(&mut |request, context| {
                (0..50).for_each(|_| add(&mut policy_coverage, api, request, context));
            });
        }

        let mut alarms = policy_coverage.findings(api, 100, &|_| None);
        alarms.retain(|finding| finding.kind != FindingKind::Info);
        assert!(policy_coverage.checks() > 0 && alarms.is_empty(), "{name}: {alarms:?}");
    }
}

/// Regression: traffic without `page` raised an alarm under the recipe for deep pages.
#[test]
fn no_request_of_a_recipe_raises_an_alarm_even_as_the_only_traffic() {
    let page = include_str!("../../../../../../docs/guides/numbers.md");
    for recipe in page.split("```toml\n").skip(1) {
        let policy = compile_text(recipe.split_once("```").unwrap().0);
        let test = &policy.tests()[0];
        let api = policy.find_handle(test.api(), None).unwrap();
        test.for_each_check(&mut |request, context| {
            let mut policy_coverage = PolicyCoverage::new(api);
            (0..50).for_each(|_| add(&mut policy_coverage, api, request, context));

            let mut alarms = policy_coverage.findings(api, 100, &|_| None);
            alarms.retain(|finding| finding.kind != FindingKind::Info);
            assert!(policy_coverage.checks() == 50 && alarms.is_empty(), "{alarms:?}");
        });
    }
}

#[test]
fn the_note_for_traffic_from_guests_names_the_skipped_limit_and_what_to_check() {
    let guests = "limit.guests = { on.k = false, level = 9 }";
    let policy = format!("{guests}\n{}", limit("on = { k = '*' }, per = ['k']"));
    let message = "requests to `a` lack `k`, so the limit `x` does not apply, and another limit \
                   counts them instead: if some clients should have `k`, configure the gateway to \
                   send its value";
    let note = Finding { kind: FindingKind::Info, message: message.to_owned() };
    assert_eq!(after(&policy, &["/"]).1, [note]);
    assert_eq!(after(&policy, &["/", "/ k=#"]).1, []);
}

#[test]
fn a_key_that_never_repeats_and_an_optional_condition_are_only_infos() {
    for (keys, request, words) in [
        ("per = ['k']", "/ k=§", "a per-request id"),
        ("on = { k = '1' }, missing = 'skip'", "/", "lack `k`"),
    ] {
        let (_, findings) = after(&limit(keys), &[request]);
        let [Finding { kind: FindingKind::Info, message }] = &findings[..] else {
            panic!("{findings:?}")
        };
        assert!(message.contains(words), "{message}");
    }

    let scaled = limit("scale = { by = 'k', default = 1, max = 9 }");
    assert_eq!(after(&scaled, &["/ k=#"]).1, []);
    assert_eq!(after(&scaled, &["/"]).1[0].kind, FindingKind::NoAttribute);
}
