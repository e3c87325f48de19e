//! Tests of how overrides and identities affect the charges of a request.

use tollkeeper_engine::charge::{Charge, Effect};
use tollkeeper_engine::decision::Retry;
use tollkeeper_engine::kinds::UNLIMITED;
use tollkeeper_engine::table::{DecisionClock, Table};
use tollkeeper_engine::time::{Nanos, Now, SECOND, Timestamp};

use super::*;

use crate::runtime::charge::Context;
use crate::runtime::identities::{Account, Identities, Identity};
use crate::runtime::overrides::Overrides;
use crate::runtime::request::Request;
use crate::runtime::scratch::Scratch;
use crate::testing::{SEED, compile_text};

const POLICY: &str = r#"schema = 1
[api.a]
tiers = ["free", "pro"]
subject.account = ["api_key", "session"]
[api.a.limit]
jobs = { on = ["/x", "/y"], per = ["account", "route"], concurrent = 3, lease = "1min" }
login = { on = "/login", per = ["ip/64"], bucket = "9/min" }
plan = { per = ["account"], except = "/login", fixed.tier = { free = "5/min, 50/day", pro = "10/min, 100/day" } }
"#;

fn policy() -> Policy {
    compile_text(POLICY)
}

/// The charges of a request, with the names of their limits.
fn charges(
    policy: &Policy,
    context: &Context<'_>,
    path: &str,
    attributes: &[(&str, &str)],
) -> Vec<(String, Charge)> {
    let handle = policy.find_handle("a", None).unwrap();
    let mut values = vec![None; handle.slots().len()];
    values[0] = Some(&b"GET"[..]);
    values[1] = Some(path.as_bytes());
    for (name, value) in attributes {
        values[handle.slot(name).unwrap()] = Some(value.as_bytes());
    }
    let request = Request { values: &values, costs: &[] };
    let (mut charges, mut limits) = (Vec::new(), Vec::new());
    let scratch = &mut Scratch::default();
    handle.resolve_matching(&request, context, scratch, &mut charges, &mut limits).unwrap();
    let name = |index: &u16| {
        let limit = &handle.limits()[usize::from(*index)];
        format!("{}.{}", limit.name, limit.window)
    };
    limits.iter().map(name).zip(charges).collect()
}

fn numbers(found: &[(String, Charge)]) -> String {
    let one = |(name, charge): &(String, Charge)| format!("{name}={}", charge.quota.limit());
    found.iter().map(one).collect::<Vec<_>>().join(" ")
}

fn for_key<'a>(limit: &'a str, key: &'a [(&'a str, &'a [u8])], quota: &'a str) -> OverrideText<'a> {
    let (key, quota) = (Some(key), Some(quota));
    OverrideText { api: "a", limit, key, quota, mode: None, until: None }
}

#[test]
fn an_identity_gives_account_and_tier_unless_the_request_names_them() {
    let policy = policy();
    let mut identities = Identities::default();
    let account = Account { account: "a1".into(), tier: Some("pro".into()) };
    let [_, session] = [("api_key", "k1"), ("session", "s1")].map(|(attribute, value)| {
        let value = policy.identity_hash("a", attribute, value.as_bytes());
        let (api, attribute, account) = ("a".into(), attribute.into(), account.clone());
        let identity = Identity { api, attribute, value: value.clone(), account };
        identities.put(&identity);
        value
    });
    let context = Context { identities: Some(&identities), ..Context::default() };
    let charges_for = |attributes: &[(&str, &str)]| charges(&policy, &context, "/z", attributes);
    let by_key = charges_for(&[("api_key", "k1")]);
    assert_eq!(numbers(&by_key), "plan.minute=10 plan.day=100");
    let same = |a: &[(String, Charge)], b: &[(String, Charge)]| a[0].1.key == b[0].1.key;
    assert!(same(&by_key, &charges_for(&[("session", "s1")])));
    assert!(same(&by_key, &charges_for(&[("account", "a1"), ("tier", "pro")])));
    assert!(!same(&by_key, &charges_for(&[("account", "a2"), ("tier", "pro")])));
    // The tier in the request wins. A recorded tier counts only for the account that it was
    // recorded for.
    assert_eq!(
        numbers(&charges_for(&[("session", "s1"), ("tier", "free")])),
        "plan.minute=5 plan.day=50"
    );
    assert!(same(&charges_for(&[("session", "s1"), ("account", "a1")]), &by_key));
    assert_eq!(identities.count(), 2);
    identities.remove("a", "session", &session);
    assert_eq!((identities.get("a", "session", &session), identities.count()), (None, 1));
}

#[test]
fn an_override_replaces_the_quota_of_one_key_until_its_date() {
    let policy = policy();
    let mut overrides = Overrides::default();
    let until = Some(UtcTime::from_nanos(100 * SECOND));
    let text = for_key("plan", &[("account", b"a1")], "60/min, 700/day");
    assert_eq!(overrides.add(&policy, &OverrideText { until, ..text }), Ok(2));
    let at = |secs: u64, account: &str| {
        let now = UtcTime::from_nanos(secs * SECOND);
        let context = Context { overrides: Some(&overrides), ..Context::at(now) };
        numbers(&charges(&policy, &context, "/z", &[("account", account), ("tier", "free")]))
    };
    assert_eq!(at(99, "a1"), "plan.minute=60 plan.day=700");
    assert_eq!(at(100, "a1"), "plan.minute=5 plan.day=50");
    assert_eq!(at(99, "a2"), "plan.minute=5 plan.day=50");
}

#[test]
fn overrides_may_be_for_one_window_for_all_keys_or_for_part_of_a_key() {
    let policy = policy();
    let mut overrides = Overrides::default();
    let for_all_keys = OverrideText {
        api: "a",
        limit: "plan.day",
        key: None,
        quota: Some("unlimited"),
        mode: None,
        until: None,
    };
    overrides.add(&policy, &for_all_keys).unwrap();
    let jobs = for_key("jobs", &[("account", b"a1")], "7");
    assert_eq!(overrides.add(&policy, &jobs), Ok(2));
    let login = for_key("login", &[("ip", b"::ffff:192.0.2.1")], "1/min burst 2");
    assert_eq!(overrides.add(&policy, &login), Ok(1));
    let off =
        OverrideText { limit: "login", quota: None, mode: Some(Mode::Shadow), ..for_all_keys };
    overrides.add(&policy, &off).unwrap();
    let context = Context { overrides: Some(&overrides), ..Context::default() };
    let charges_for =
        |path: &str, attributes: &[(&str, &str)]| charges(&policy, &context, path, attributes);
    let free = [("account", "a1"), ("tier", "free")];
    let all = UNLIMITED.to_string();
    let expected = format!("jobs.=7 plan.minute=5 plan.day={all}");
    assert_eq!(numbers(&charges_for("/x", &free)), expected);
    assert_eq!(numbers(&charges_for("/y", &free)), expected);
    let other = charges_for("/y", &[("account", "a2"), ("tier", "free")]);
    assert_eq!(numbers(&other), format!("jobs.=3 plan.minute=5 plan.day={all}"));
    // The override for this key wins over the one for all keys.
    let login = charges_for("/login", &[("ip", "192.0.2.1")]);
    assert_eq!(numbers(&login), "login.=2");
    assert_eq!(login[0].1.quota, Quota::bucket(1, Nanos::from_secs(60), 2).unwrap());
    assert_eq!(login[0].1.effect, Effect::Enforce);
    assert_eq!(charges_for("/login", &[("ip", "192.0.2.2")])[0].1.effect, Effect::Shadow);
}

#[test]
fn overrides_turn_off_all_limits_of_an_api_and_turn_on_one() {
    let policy = policy();
    let mut overrides = Overrides::default();
    let all = OverrideText {
        api: "a",
        limit: "*",
        key: None,
        quota: None,
        mode: Some(Mode::Off),
        until: None,
    };
    assert_eq!(overrides.add(&policy, &all), Ok(4));
    let context = Context { overrides: Some(&overrides), ..Context::default() };
    let free = [("account", "a1"), ("tier", "free"), ("ip", "192.0.2.1")];
    for path in ["/x", "/login", "/z"] {
        assert!(charges(&policy, &context, path, &free).is_empty(), "{path}");
    }
    let numbered = OverrideText { quota: Some("1/min"), ..all };
    assert!(
        overrides
            .add(&policy, &numbered)
            .unwrap_err()
            .to_string()
            .contains("an override of all limits")
    );

    let text = POLICY.replace("bucket = \"9/min\"", "bucket = \"9/min\", mode = \"off\"");
    let policy = compile_text(&text);
    let mut overrides = Overrides::default();
    let key: &[(&str, &[u8])] = &[("ip", b"192.0.2.1")];
    let on = OverrideText { mode: Some(Mode::Enforce), ..for_key("login", key, "2/min") };
    overrides.add(&policy, &on).unwrap();
    let context = Context { overrides: Some(&overrides), ..Context::default() };
    let numbers_for = |ip| numbers(&charges(&policy, &context, "/login", &[("ip", ip)]));
    assert_eq!(
        (numbers_for("192.0.2.1").as_str(), numbers_for("192.0.2.2").as_str()),
        ("login.=2", "")
    );
}

/// A blocked key is denied for good, whatever the kind of limit. Other keys are not, and the
/// usage is still there afterwards.
#[test]
fn an_override_blocks_one_key() {
    for (kind, quota) in [
        ("bucket = '9/min'", "0/min"),
        ("sliding = '9/min'", "0 per minute"),
        ("fixed = '9/min, 99/day'", "0/min"),
        ("calendar = '9/day'", "block"),
        ("concurrent = 9, lease = '1min'", "0"),
        ("level = 9", "0"),
    ] {
        let text = format!("schema = 1\n[api.a.limit]\nl = {{ per = ['user'], {kind} }}\n");
        let (policy, table) = (compile_text(&text), Table::new(64, &SEED));
        let now = Now::new(Timestamp::from_nanos(SECOND), UtcTime::from_nanos(SECOND));
        let send = |overrides: &Overrides, user: &str| {
            let context = Context { overrides: Some(overrides), ..Context::at(now.utc) };
            let found = charges(&policy, &context, "/", &[("user", user)]);
            let charges: Vec<Charge> = found.into_iter().map(|(_, charge)| charge).collect();
            let mut readings = Vec::new();
            let decision =
                table.pin().check(&charges, &mut DecisionClock::new(|| now), &mut readings);
            let binding = readings[decision.unwrap().binding.unwrap()];
            (binding.remaining(), binding.retry())
        };
        let (none, mut overrides) = (Overrides::default(), Overrides::default());
        assert_eq!(send(&none, "u"), (8, Retry::Now), "{kind}");
        overrides.add(&policy, &for_key("l", &[("user", b"u")], quota)).unwrap();
        assert_eq!(send(&overrides, "u"), (0, Retry::Never), "{kind}");
        assert_eq!(send(&overrides, "v"), (8, Retry::Now), "{kind}");
        assert_eq!(send(&none, "u"), (7, Retry::Now), "{kind}");
    }
}

#[test]
fn an_override_for_an_endpoint_names_any_request_of_it() {
    let policy =
        compile_text("schema = 1\n[api.a.limit]\nl = { per = ['endpoint'], bucket = '9/min' }\n");
    for request in ["GET /things/7", "GET /things/81/", "GET /things/:id"] {
        let mut overrides = Overrides::default();
        let key: &[(&str, &[u8])] = &[("endpoint", request.as_bytes())];
        overrides.add(&policy, &for_key("l", key, "3/min")).unwrap();
        let context = Context { overrides: Some(&overrides), ..Context::default() };
        let numbers_for = |path: &str| numbers(&charges(&policy, &context, path, &[]));
        assert_eq!(
            (numbers_for("/things/9"), numbers_for("/things")),
            ("l.=3".into(), "l.=9".into())
        );
    }
}

#[test]
fn an_override_of_an_entry_holds_in_the_normal_form_of_its_attribute() {
    for declaration in ["ignore_case = true", "host = true"] {
        let policy = compile_text(&format!(
            "schema = 1\n[api.a]\nattribute.m = {{ {declaration} }}\n\
                 limit.l = {{ per = ['m/entry'], bucket.attr.m = {{ 'GPT-*' = '9/s', '*' = '5/s' }} }}"
        ));
        let mut overrides = Overrides::default();
        overrides.add(&policy, &for_key("l", &[("m", b"GPT-*")], "3/s")).unwrap();
        let context = Context { overrides: Some(&overrides), ..Context::default() };
        let numbers_for = |model| numbers(&charges(&policy, &context, "/", &[("m", model)]));
        assert_eq!([numbers_for("gpt-4"), numbers_for("other")], ["l.=3", "l.=5"]);
    }
}

#[test]
fn an_override_for_a_host_needs_a_host() {
    let policy = compile_text(
        "schema = 1\n[api.a]\nattribute.site.host = true\nlimit.l = { per = ['site'], bucket = '9/s' }",
    );
    let add = |host: &str| {
        Overrides::default().add(&policy, &for_key("l", &[("site", host.as_bytes())], "3/s"))
    };
    assert_eq!(add("B.example:443"), Ok(1));
    assert_eq!(
        add("https://b.example").unwrap_err().to_string(),
        "`site` must be a host such as `shop.example`; no request can have the host \
         `https://b.example`"
    );
}

#[test]
fn names_in_overrides_must_exist() {
    let policy = policy();
    let mut overrides = Overrides::default();
    let account: &[(&str, &[u8])] = &[("account", b"a1")];
    for (text, message) in [
        (
            OverrideText { api: "b", ..for_key("plan", account, "1/min") },
            "unknown API `b`; did you mean `a`?",
        ),
        (for_key("plna", account, "1/min"), "API `a` has no limit `plna`; did you mean `plan`?"),
        (
            for_key("plan", account, "1/hour"),
            "limit `plan` has no window `hour`, its windows are minute, day",
        ),
        (
            for_key("plan", account, "1/m"),
            "`m` is not a unit of time; did you mean `min` or `month`?",
        ),
        (for_key("plan", &[("team", b"t")], "1/min"), "limit `plan` is per account, not per team"),
        (
            for_key("jobs", &[("route", b"/x")], "1"),
            "limit `jobs` is per account, route, and `account` is missing",
        ),
        (for_key("login", &[("ip", b"x")], "1/min"), "`ip/64` is not an IP address"),
        (
            OverrideText { quota: None, ..for_key("plan", account, "") },
            "the override changes nothing",
        ),
    ] {
        assert_eq!(overrides.add(&policy, &text).unwrap_err().to_string(), message);
    }
    assert!(overrides.is_empty());
}
