//! Tests of unusual descriptors, descriptors with only a method or only a path, and an API's
//! `envoy` setting.

use super::super::proto::{UInt32Value, Unit};
use super::super::{DESCRIPTORS_MAX, ENTRIES_MAX};
use super::*;

const OK: i32 = ResponseCode::Ok as i32;

fn api(settings: &str) -> TestClient {
    TestClient::new(&format!("schema = 1\n[api.a]\n{settings}\n"))
}

const USERS: &str =
    "limit.users = { per = ['user'], fixed = '1/day', align = 'first', missing = 'skip' }";

impl TestClient {
    fn send_with(
        &self,
        permissions: Permissions,
        descriptors: &[RateLimitDescriptor],
    ) -> RateLimitResponse {
        let (domain, descriptors) = ("a".to_owned(), descriptors.to_vec());
        let call = RateLimitRequest { domain, descriptors, hits_addend: 0 };
        self.send((session::SHOULD_RATE_LIMIT, permissions, None), &call).unwrap()
    }

    /// Whether each of three such calls passes.
    fn thrice(&self, descriptors: &[RateLimitDescriptor]) -> [bool; 3] {
        [(); 3].map(|()| self.send_with(Permissions::ALL, descriptors).overall_code == OK)
    }
}

fn with_rate(requests_per_unit: u32, unit: i32, base: &RateLimitDescriptor) -> RateLimitDescriptor {
    RateLimitDescriptor {
        limit: Some(RateLimitOverride { requests_per_unit, unit, unit_multiplier: None }),
        ..base.clone()
    }
}

/// Returns a descriptor with a quota of 3 for each `value` times `unit`.
fn with_multiplier(value: u32, unit: Unit) -> RateLimitDescriptor {
    let unit_multiplier = Some(UInt32Value { value });
    let limit = RateLimitOverride { requests_per_unit: 3, unit: unit as i32, unit_multiplier };
    RateLimitDescriptor { limit: Some(limit), ..descriptor(&[("user", "u")]) }
}

fn with_hits(value: u64, base: &RateLimitDescriptor) -> RateLimitDescriptor {
    RateLimitDescriptor { hits_addend: Some(UInt64Value { value }), ..base.clone() }
}

/// Regression: each of these made the whole call an error, and so the proxy let the request pass.
#[test]
fn an_odd_descriptor_does_not_switch_off_another() {
    let (user, other) = (descriptor(&[("user", "u")]), descriptor(&[("other", "x")]));
    let mut not_text = other.clone();
    not_text.entries[0].key = Bytes::from_static(b"\xFF");
    for (odd, error) in [
        (descriptor(&[("limit", "x")]), "entry `limit` is `x`"),
        (descriptor(&[("permit", "x")]), "entry `permit` must be"),
        (descriptor(&[("@cost", "-1")]), "the cost of `requests` must be"),
        (descriptor(&[("@cost.bytes", "1")]), "the meter is `bytes`"),
        (descriptor(&[]), "entries, but has 0"),
        (descriptor(&[("k", "v"); ENTRIES_MAX + 1]), "entries, but has 65"),
        (with_rate(5, 0, &other), "`limit.unit` must be"),
        (with_rate(5, Unit::Day as i32, &other), "inline"),
        (descriptor(&[("settle", "x")]), "adjust"),
        (RateLimitDescriptor { is_negative_hits: true, ..other.clone() }, "adjust"),
        (descriptor(&[("", "x"), ("", "y")]), ""),
        (descriptor(&[(&"k".repeat(5000), "x")]), ""),
        (with_hits(u64::MAX, &other), ""),
        (not_text, ""),
    ] {
        for call in [[odd.clone(), user.clone()], [user.clone(), odd.clone()]] {
            let client = api(USERS);
            let [first, second] = [(); 2].map(|()| client.send_with(Permissions::CHECK, &call));
            assert_eq!(
                (first.overall_code == OK, second.overall_code == OK),
                (true, false),
                "{odd:?}"
            );
            assert_eq!(second.statuses.len(), 2);
            let found = metadata(&first).remove("error").unwrap_or_default();
            assert!(found.contains(error) && found.is_empty() == error.is_empty(), "{found}");
        }
    }
}

#[test]
fn an_odd_entry_does_not_switch_off_its_descriptor() {
    for odd in [("@cost", "many"), ("@cost.bytes", "1"), ("", "")] {
        assert_eq!(api(USERS).thrice(&[descriptor(&[("user", "u"), odd])]), [true, false, false]);
    }
    let huge = descriptor(&[("user", "u"), ("@cost", &"9".repeat(30))]);
    assert_eq!(api(USERS).thrice(&[huge]), [false; 3]);
    let huge = with_hits(u64::MAX, &descriptor(&[("user", "u")]));
    assert_eq!(api("limit.l = { fixed = '9/day', cost = 3 }").thrice(&[huge]), [false; 3]);
}

#[test]
fn a_report_that_fails_does_not_switch_off_a_check() {
    let client = api(&format!(
        "{USERS}\nlimit.failures = {{ on = '/in', per = ['ip'], fixed = '5/day', charge = 'reported' }}"
    ));
    let report = descriptor(&[("report", "true"), ("method", "GET"), ("path", "/in")]);
    assert_eq!(client.thrice(&[report, descriptor(&[("user", "u")])]), [true, false, false]);
}

#[test]
fn a_rule_denies_whatever_the_cost_in_an_api_without_limits() {
    let client = api("deny = { when = { user = 'bad' } }");
    assert_eq!(client.thrice(&[with_hits(1, &descriptor(&[("user", "bad")]))]), [false; 3]);
    assert_eq!(client.thrice(&[with_hits(1, &descriptor(&[("user", "good")]))]), [true; 3]);
}

/// Regression: the engine refused such a check, and the request passed as in an outage.
#[test]
fn descriptors_with_one_counter_and_two_quotas_get_the_smaller() {
    let user = descriptor(&[("user", "u")]);
    let call = [9, 4].map(|units| with_rate(units, Unit::Day as i32, &user));
    assert_eq!(api(USERS).thrice(&call), [true, true, false]);
}

#[test]
fn a_call_with_more_limits_than_one_check_takes_is_decided() {
    let users = |range: std::ops::Range<usize>| -> Vec<_> {
        range.map(|user| descriptor(&[("user", &user.to_string())])).collect()
    };
    for count in [33, 65, 200, DESCRIPTORS_MAX + 1] {
        let client = api(USERS);
        assert_eq!(client.thrice(&users(0..count)), [true, false, false], "{count}");
    }
    let client = api(USERS);
    client.thrice(&users(150..151));
    let answer = client.send_with(Permissions::ALL, &users(0..200));
    let denied: Vec<usize> = (0..200).filter(|at| answer.statuses[*at].code != OK).collect();
    assert_eq!((answer.overall_code == OK, denied), (false, vec![150]));
}

#[test]
fn an_api_may_count_only_the_first_descriptor() {
    let call = [descriptor(&[("user", "u")]), descriptor(&[("model", "m")])];
    let limits = "limit.all = { fixed = '2/day', align = 'first' }\n\
                  limit.users = { per = ['user'], level = 9 }";
    assert_eq!(api(limits).thrice(&call), [false; 3]);
    let client = api(&format!("envoy.descriptors = 'first'\n{limits}"));
    assert_eq!(client.thrice(&call), [true, true, false]);
    assert_eq!(client.send_with(Permissions::ALL, &call).statuses[1].code, OK);
}

/// Regression: all of these were denied.
#[test]
fn half_a_route_is_enough_unless_something_needs_the_other_half() {
    let (get, post) = (("method", "GET"), ("method", "POST"));
    let (login, other) = (("path", "/login"), ("path", "/other"));
    // The limit has 2 units. So 2 of 5 calls pass if it counts, and none if the request lacks what
    // it needs.
    for (settings, entry, passes) in [
        ("", get, 2),
        ("", login, 2),
        ("on = 'GET *',", get, 2),
        ("on = 'GET *',", post, 5),
        ("on = 'GET *',", login, 0),
        ("on = '/login',", login, 2),
        ("on = '/login',", get, 0),
        ("on = '/',", get, 0),
        ("on = 'POST /login',", other, 5),
        ("on = 'POST /login',", get, 5),
        ("on = 'POST /login',", login, 0),
        ("on = 'POST /login',", post, 0),
        ("on = 'POST /login', mode = 'shadow',", post, 5),
        ("except = 'POST /login',", other, 2),
        ("except = 'POST /login',", login, 0),
        ("on = { method = 'GET' },", get, 2),
        ("on = { path = '/l*' },", get, 0),
        ("on = { path = '/l*', kind = 'x' },", get, 5),
        ("per = ['path'],", login, 2),
        ("per = ['path'],", get, 0),
        ("per = ['path'], missing = 'skip',", get, 5),
        ("per = ['method'],", login, 0),
        ("cost.route = { 'POST *' = 2, '*' = 1 },", post, 1),
        ("cost.route = { 'POST *' = 2, '*' = 1 },", login, 0),
    ] {
        let client = api(&format!("limit.l = {{ {settings} fixed = '2/day' }}"));
        assert_eq!(client.passes("a", &[entry], 5), passes, "{settings} {entry:?}");
    }
    for (rule, entry, passes) in [
        ("deny.when = 'POST /login'", other, 2),
        ("deny.when = 'POST /login'", login, 0),
        ("deny.when = 'POST *'", post, 0),
        ("bypass.when = '/login'", login, 5),
        ("bypass.when = 'GET /login'", login, 2),
        ("bypass.when = '/'", get, 0),
        ("bypass.unless = 'POST *'", login, 0),
    ] {
        let client = api(&format!("{rule}\nlimit.l.fixed = '2/day'"));
        assert_eq!(client.passes("a", &[entry], 5), passes, "{rule} {entry:?}");
    }
}

/// Gateways make up a key for each route.
#[test]
fn imported_rules_may_have_more_keys_than_an_api_has_attributes() {
    let rule = |route| {
        format!(
            "- {{key: route/{route}/*, value: route/{route}/*, descriptors: \
             [{{key: user, rate_limit: {{unit: day, requests_per_unit: {route}}}}}]}}\n"
        )
    };
    let client =
        imported(&format!("domain: a\ndescriptors:\n{}", (1..60).map(rule).collect::<String>()));
    for (route, units) in [("route/3/*", 3), ("route/41/*", 41)] {
        for user in ["u", "v"] {
            assert_eq!(client.passes("a", &[(route, route), ("user", user)], 60), units);
        }
    }
}

/// Regression: the multiplier was ignored, so "3 per 3,600 seconds" admitted 3 per second.
#[test]
fn a_multiplier_lengthens_the_window_of_a_quota_override() {
    let mut client = api(USERS);
    let mut passes_after = |seconds: u64, descriptor: RateLimitDescriptor| {
        client.nanos += seconds * 1_000_000_000;
        let call = RateLimitRequest {
            domain: "a".to_owned(),
            descriptors: vec![descriptor],
            hits_addend: 0,
        };
        (0..5).filter(|_| client.call(&call).overall_code == OK).count()
    };

    assert_eq!(passes_after(0, with_multiplier(3600, Unit::Second)), 3);
    assert_eq!(passes_after(2, with_multiplier(3600, Unit::Second)), 0);
    // Other spellings of the same window share the counter.
    assert_eq!(passes_after(3597, with_multiplier(60, Unit::Minute)), 0);
    assert_eq!(passes_after(0, with_rate(3, Unit::Hour as i32, &descriptor(&[("user", "u")]))), 0);
    assert_eq!(passes_after(1, with_multiplier(1, Unit::Hour)), 3);
    assert_eq!(passes_after(0, with_multiplier(366, Unit::Day)), 3);
}

#[test]
fn an_invalid_multiplier_is_reported_and_the_quota_of_the_policy_applies() {
    for (multiplier, unit, max) in
        [(0, Unit::Day, 366), (367, Unit::Day, 366), (u32::MAX, Unit::Year, 1)]
    {
        let client = api(USERS);
        let descriptors = [with_multiplier(multiplier, unit)];
        assert_eq!(client.thrice(&descriptors), [true, false, false]);
        let error = &metadata(&client.send_with(Permissions::ALL, &descriptors))["error"];
        let expected = format!("must be 1 to {max} for this unit, but is {multiplier}");
        assert!(error.ends_with(&expected), "{error}");
    }
}

/// An older Envoy would show 10 minutes with a multiplier as a window of one minute.
#[test]
fn a_response_has_a_multiplier_only_if_the_call_has_one() {
    let client = api("limit.users = { per = ['user'], fixed = '5/10min' }");
    let window = |descriptor| {
        let response = client.send_with(Permissions::ALL, &[descriptor]);
        let limit = response.statuses[0].current_limit.clone().unwrap();
        (limit.unit(), limit.unit_multiplier.map(|multiplier| multiplier.value))
    };

    assert_eq!(window(descriptor(&[("user", "u")])), (Unit::Unknown, None));
    assert_eq!(window(with_multiplier(10, Unit::Minute)), (Unit::Minute, Some(10)));
    assert_eq!(window(with_multiplier(60, Unit::Minute)), (Unit::Hour, None));
}
