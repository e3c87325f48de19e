//! Tests of what the policy language means, mostly written as policies with `[[test]]` steps.

mod calendar;
mod head;

use crate::test_runner::report::render_report;
use crate::testing::compile_text;

fn assert_passes(text: &str) {
    let report = compile_text(text).run_tests();
    assert!(report.failed() == 0 && report.passed() > 0, "{}", render_report(&report));
}

#[test]
fn the_most_specific_value_counts_whatever_the_order_of_tables() {
    let test = r#"
[[test]]
api = "a"
steps = [
  { send = "GET /x tier=free", expect = "allow", remaining = { l = 0 } },
  { send = "GET /y tier=free", expect = "allow", remaining = { l = 9 } },
  { send = "GET /y tier=pro", expect = "allow", remaining = { l = 29 } },
  { send = "GET /x/a tier=pro region=eu", expect = "allow", remaining = { l = 39 } },
  { send = "GET /x/a tier=pro region=us", expect = "allow", remaining = { l = 49 } },
  { send = "GET /x/a tier=pro", expect = "allow", remaining = { l = 49 } },
  { send = "GET /x/a/b tier=pro", expect = "allow", remaining = { l = 19 } },
]
"#;
    for tables in [
        r#"fixed.tier.free.route = { "/x" = "1/min", "*" = "10/min" }
fixed.tier.pro.route = { "/x/*" = "20/min", "/x/:id".attr.region = { eu = "40/min", "*" = "50/min" }, "*" = "30/min" }"#,
        r#"fixed.route."/x".tier = { free = "1/min", "*" = "20/min" }
fixed.route."/x/:id".attr.region.eu.tier = { pro = "40/min", free = "10/min" }
fixed.route."/x/:id".attr.region."*".tier = { pro = "50/min", "*" = "10/min" }
fixed.route."/x/*".tier = { pro = "20/min", free = "10/min" }
fixed.route."*".tier = { pro = "30/min", free = "10/min" }"#,
    ] {
        assert_passes(&format!(
            "schema = 1\n[api.a]\ntiers = ['free', 'pro']\n[api.a.limit.l]\nper = ['tier', 'path', 'region']\nmissing = 'skip'\n{tables}\n{}",
            test.replace("tier=pro\"", "tier=pro region=no\"")
                .replace("tier=free\"", "tier=free region=no\""),
        ));
    }
}

#[test]
fn a_key_of_a_table_may_be_the_beginning_of_values() {
    assert_passes(
        r#"schema = 1
[api.a.limit.l]
per = ["model"]
fixed.attr.model = { "c-*" = "10/min", "c-haiku-4*" = "20/min", "c-haiku-4" = "30/min", "*" = "40/min" }
cost.attr.model = { "c-haiku*" = 2, "*" = 1 }
[[test]]
api = "a"
steps = [
  { send = "GET / model=c-", expect = "allow", remaining = { l = 9 } },
  { send = "GET / model=c-haiku-3", expect = "allow", remaining = { l = 8 } },
  { send = "GET / model=c-haiku-4", expect = "allow", remaining = { l = 28 } },
  { send = "GET / model=c-haiku-4-5", expect = "allow", remaining = { l = 18 } },
  { send = "GET / model=c", expect = "allow", remaining = { l = 39 } },
]
"#,
    );
}

#[test]
fn requests_without_an_entry_in_a_table_are_not_limited() {
    assert_passes(
        r#"schema = 1
[api.a]
tiers = ["free", "pro"]
tier_default = "free"
class.x = ["/x"]
[api.a.limit]
l = { fixed.tier = { free = "1/min", pro = "2/min, 3/day" } }
m = { fixed.class = { x = "1/min" } }
n = { fixed.tier = { free = "unlimited", pro = "9/day" } }
[[test]]
api = "a"
steps = [
  { send = "GET /y", expect = "allow", remaining = { l = 0 } },
  { send = "GET /y", expect = "deny l.minute" },
  { send = "GET /y tier=pro", expect = "allow", remaining = { "l.day" = 2, n = 7 } },
  { send = "GET /x tier=pro", expect = "deny l.minute" },
  { at = "60s", send = "GET /x tier=pro", expect = "allow", remaining = { m = 0, "l.day" = 1 } },
]
"#,
    );
}

#[test]
fn all_keys_of_a_condition_must_fit_and_one_entry_of_a_list() {
    assert_passes(
        r#"schema = 1
[api.a]
tiers = ["free", "pro"]
class.write = ["POST *", "PUT *"]
class.x = ["/x/*"]
[api.a.limit]
both  = { on = { class = "write", tier = ["pro"], auth = ["key", "app-*"] }, cost = 2, bucket = "9/min" }
net   = { on = { ip = ["10.0.0.0/8", "2001:db8::/32"] }, except = { method = "GET" }, bucket = "9/min" }
paths = { on = [{ path = "/x/*", route = ["/x/:id", "/y"] }, "/z"], bucket = "9/min" }
rest  = { except = ["write", { class = "x" }, "/z", { auth = "*" }, { ip = "*" }], bucket = "9/min" }
[[test]]
api = "a"
steps = [
  { send = "POST /a tier=pro auth=key", expect = "allow", remaining = { both = 7 } },
  { send = "PUT /a tier=pro auth=app-1", expect = "allow", remaining = { both = 5 } },
  { send = "GET /a tier=pro auth=key", expect = "allow" },
  { send = "POST /a tier=free auth=key", expect = "allow" },
  { send = "POST /a auth=key", expect = "allow" },
  { send = "POST /a tier=pro auth=apps", expect = "allow" },
  { send = "POST /a tier=pro", expect = "allow" },
  { send = "POST /a tier=pro auth=key", expect = "allow", remaining = { both = 3 } },
  { send = "DELETE /a ip=10.1.1.1", expect = "allow", remaining = { net = 8 } },
  { send = "HEAD /a ip=10.1.1.1", expect = "allow" },
  { send = "DELETE /a ip=2001:db8::7", expect = "allow", remaining = { net = 7 } },
  { send = "DELETE /a ip=11.1.1.1", expect = "allow" },
  { send = "GET /x/1", expect = "allow", remaining = { paths = 8 } },
  { send = "GET /x", expect = "allow" },
  { send = "GET /y", expect = "allow", remaining = { rest = 8 } },
  { send = "GET /z", expect = "allow", remaining = { paths = 7 } },
  { send = "GET /a", expect = "allow", remaining = { rest = 7 } },
]
"#,
    );
}

/// Covers the conditions that `docs/reference/policy.md` recommends for servers that parse paths
/// differently.
#[test]
fn a_policy_can_name_paths_that_only_some_servers_read_alike() {
    assert_passes(
        r#"schema = 1
[api.a]
deny = [{ when = { path = ["*%2F*", "*%3B*", "*%5C*", "*%00*", "*%25*"] }, status = 400 }]
[api.a.limit]
l = { on = ["/v1/images", { path = "/v1/images.*" }], fixed = "9/min" }
[[test]]
api = "a"
steps = [
  { send = "GET /v1/images", expect = "allow", remaining = { l = 8 } },
  { send = "GET /v1/images.json", expect = "allow", remaining = { l = 7 } },
  { send = "GET /v1%2fimages", expect = "deny", status = 400 },
  { send = "GET /v1%5cimages", expect = "deny", status = 400 },
  { send = "GET /v1/images%3bx", expect = "deny", status = 400 },
  { send = "GET /v1/images%00", expect = "deny", status = 400 },
  { send = "GET /v1%252fimages", expect = "deny", status = 400 },
]
"#,
    );
}

#[test]
fn rules_come_before_limits_and_deny_before_bypass() {
    assert_passes(
        r#"schema = 1
[api.a]
deny = [
  { when = { auth = "none" }, status = 401, code = "no_key" },
  { when = "/admin/*", unless = [{ role = "admin" }, { ip = "10.0.0.0/8" }] },
]
bypass = [{ when = { role = ["admin", "probe"] }, code = "staff" }]
[api.a.limit]
l = { bucket = "1/min" }
[api.a.headers]
preset = "x-ratelimit"
denied.X-Why = "{binding.name}"
[api.a.denied.body]
no_key = '{"code":"{binding.name}","wait":{retry_after}}'
l = '{"wait":{retry_after}}'
"*" = '{"code":"other"}'
[[test]]
api = "a"
steps = [
  { send = "GET /a auth=none role=admin", expect = "deny no_key", status = 401, headers = { X-Why = "no_key", X-RateLimit-Limit = false, Cache-Control = "no-store" }, body = '{"code":"no_key","wait":null}' },
  { send = "GET /admin/x", expect = "deny", status = 403, headers = { X-Why = false }, body = '{"code":"other"}' },
  { send = "GET /admin/x ip=10.2.3.4", expect = "allow", headers = { X-RateLimit-Remaining = "0" } },
  { send = "GET /admin/x role=admin", expect = "bypass", status = 200, headers = { X-RateLimit-Remaining = false } },
  { send = "GET /a role=probe", times = 5, expect = "bypass" },
  { send = "GET /a", expect = "deny l", status = 429, body = '{"wait":60}' },
]
"#,
    );
}

#[test]
fn keys_are_made_of_routes_classes_tiers_segments_and_addresses() {
    assert_passes(
        r#"schema = 1
[api.a]
tiers = ["free", "pro"]
class.x = ["/x/:id", "/x/:id/z"]
class.y = ["GET /y/*"]
class.all = ["*"]
[api.a.limit]
by_route   = { on = ["x", "/y/special"], per = ["route"], fixed = "100/hour" }
by_class   = { on = ["x", "all"], per = ["class"], fixed = "100/hour" }
reads_tier    = { on = "y", per = ["tier"], fixed = "100/hour" }
by_segment = { on = "x", per = [":id", "method"], fixed = "100/hour" }
by_ip      = { on = { ip = "*" }, per = ["ip/48", "path"], fixed = "100/hour" }
by_net     = { on = { ip = "*" }, per = ["ip/24/32"], fixed = "100/hour" }
[[test]]
api = "a"
steps = [
  { send = "GET /x/1 tier=free", expect = "allow", remaining = { by_route = 99, by_class = 99, by_segment = 99 } },
  { send = "GET /x/2 tier=free", expect = "allow", remaining = { by_route = 98, by_class = 98, by_segment = 99 } },
  { send = "GET /x/1/z tier=free", expect = "allow", remaining = { by_route = 99, by_class = 97, by_segment = 98 } },
  { send = "HEAD /x//1/%7a/ tier=free", expect = "allow", remaining = { by_route = 98, by_segment = 97 } },
  { send = "PUT /x/1/z tier=free", expect = "allow", remaining = { by_segment = 99 } },
  { send = "GET /y/special tier=free", expect = "allow", remaining = { by_route = 99, by_class = 99, reads_tier = 99 } },
  { send = "GET /y/a tier=pro", expect = "allow", remaining = { by_class = 98, reads_tier = 99 } },
  { send = "GET /q tier=pro ip=2001:db8:1:2::3", expect = "allow", remaining = { by_ip = 99 } },
  { send = "GET /q tier=pro ip=2001:db8:1:9::9", expect = "allow", remaining = { by_ip = 98 } },
  { send = "GET /q tier=pro ip=2001:db8:2::", expect = "allow", remaining = { by_ip = 99 } },
  { send = "GET /r tier=pro ip=2001:db8:1:2::3", expect = "allow", remaining = { by_ip = 99 } },
  { send = "GET /q tier=pro ip=192.0.2.1", expect = "allow", remaining = { by_ip = 99, by_net = 99 } },
  { send = "GET /q tier=pro ip=192.0.2.9", expect = "allow", remaining = { by_ip = 99, by_net = 98 } },
  { send = "GET /q tier=pro ip=192.0.3.1", expect = "allow", remaining = { by_net = 99 } },
]
"#,
    );
}

#[test]
fn calendar_windows_follow_zone_and_anchor() {
    assert_passes(
        r#"schema = 1
[api.a.limit]
day   = { on = "/day", calendar = "1/day", tz = "Europe/Berlin" }
month = { on = "/month", per = ["team"], calendar = "1/month", tz = "attr.zone", anchor = "attr.billing_day" }
both  = { on = "/both", calendar = "5/week, 6/month", anchor = "wednesday" }
[[test]]
api = "a"
start = "2024-01-30T20:00:00Z"
steps = [
  { send = "GET /day", expect = "allow" },
  { at = "10799s", send = "GET /day", expect = "deny day.day", headers = { Retry-After = "1" } },
  { at = "3hour", send = "GET /day", expect = "allow" },
  { send = "GET /month team=t zone=UTC billing_day=31", expect = "allow" },
  { send = "GET /month team=t zone=UTC billing_day=31", expect = "deny month", headers = { Retry-After = "3600" } },
  { at = "4hour", send = "GET /month team=t zone=UTC billing_day=31", expect = "allow" },
  # A short month: the last of February instead.
  { send = "GET /month team=t zone=UTC billing_day=31", expect = "deny month", headers = { Retry-After = "2505600" } },
  { send = "GET /both", times = 5, expect = "allow", remaining = { "both.week" = 0, "both.month" = 1 } },
  { send = "GET /both", expect = "deny both.week", headers = { Retry-After = "604800" } },
]
"#,
    );
}

#[test]
fn charge_always_counts_requests_that_other_limits_deny() {
    assert_passes(
        r#"schema = 1
[api.a.limit]
attempts = { charge = "always", fixed = "5/hour" }
gate     = { fixed = "1/min" }
[[test]]
api = "a"
start = "2024-01-30T20:00:00Z"
steps = [
  { send = "GET /", expect = "allow", remaining = { attempts = 4 } },
  { send = "GET /", times = 3, expect = "deny gate", remaining = { attempts = 1 } },
  { send = "GET /", times = 9, expect = "deny" },
  { at = "60s", send = "GET /", expect = "deny attempts" },
  { at = "1hour", send = "GET /", expect = "allow" },
]
"#,
    );
}

/// Covers what the reference says about zero-cost checks, shadow mode and quotas of 0.
#[test]
fn what_costs_nothing_passes_until_there_is_debt_and_zero_units_deny_the_rest() {
    assert_passes(
        r#"schema = 1
[api.a]
tiers = ["free", "pro"]
[api.a.limit]
bucket  = { on = "/bucket", meter = "tokens", bucket = "5/min" }
window  = { on = "/window", meter = "tokens", fixed = "5/day" }
sliding = { on = "/sliding", meter = "tokens", sliding = "5/day" }
shadow  = { on = "/shadow", meter = "tokens", fixed = "5/day", mode = "shadow" }
plan    = { on = "/plan", meter = "tokens", fixed.tier = { free = "0/day", pro = "5/min, 9/day" } }
[[test]]
api = "a"
steps = [
  { send = "GET /bucket", cost = { tokens = 5 }, expect = "allow" },
  { send = "GET /bucket", cost = { tokens = 0 }, expect = "allow", remaining = { bucket = 0 } },
  { adjust = "bucket", by = 1, send = "GET /bucket" },
  { send = "GET /bucket", cost = { tokens = 0 }, expect = "deny bucket" },
  { send = "GET /window", cost = { tokens = 5 }, expect = "allow" },
  { send = "GET /window", cost = { tokens = 0 }, expect = "allow" },
  { adjust = "window", by = 1, send = "GET /window" },
  { send = "GET /window", cost = { tokens = 0 }, expect = "deny window" },
  { send = "GET /sliding", cost = { tokens = 5 }, expect = "allow" },
  { send = "GET /sliding", cost = { tokens = 0 }, expect = "allow" },
  { send = "GET /shadow", cost = { tokens = 4 }, expect = "allow", remaining = { shadow = 1 } },
  { send = "GET /shadow", cost = { tokens = 2 }, expect = "allow", remaining = { shadow = 1 } },
  { send = "GET /shadow", cost = { tokens = 1 }, expect = "allow", remaining = { shadow = 0 } },
  { send = "GET /plan tier=free", cost = { tokens = 0 }, expect = "allow" },
  { send = "GET /plan tier=free", cost = { tokens = 1 }, expect = "deny plan", headers = { Retry-After = false } },
  { send = "GET /plan tier=pro", cost = { tokens = 5 }, expect = "allow" },
]
"#,
    );
}

#[test]
fn a_condition_may_ask_that_an_attribute_is_absent() {
    let text = r#"schema = 1
[api.a]
tiers = ["free", "pro"]
tier_default = "free"
subject.account = ["api_key"]
deny = [
  { when = { api_key = false, account = false }, unless = "/public", status = 401, code = "no_key" },
  { when = { account = false, api_key = "*" }, status = 401, code = "bad_key" },
  { when = { tier = false, route = "/paid" }, code = "no_plan" },
]
text.challenge = { no_key = "Bearer", bad_key = 'Bearer error="invalid_token"' }
headers.denied.WWW-Authenticate = "{text.challenge}"
denied.body = { bad_key = '{"error": "bad key"}' }
limit.known = { except = { account = false }, per = ["account"], fixed = "1/min" }
limit.others = { on = { account = false }, per = ["ip"], fixed = "2/min" }
[[test]]
api = "a"
identities = [{ api_key = "k", account = "a" }, { api_key = "p", account = "b", tier = "pro" }]
steps = [
  { send = "GET /", expect = "deny no_key", status = 401, headers = { WWW-Authenticate = "Bearer" }, body = false },
  { send = "GET /public api_key=x", expect = "deny bad_key", status = 401, body = '{"error": "bad key"}' },
  { send = "GET /public ip=192.0.2.1", expect = "allow", remaining = { others = 1 } },
  { send = "GET / api_key=k", expect = "allow", headers = { WWW-Authenticate = false } },
  { send = "GET / account=a", expect = "deny known", status = 429, headers = { WWW-Authenticate = false } },
  { send = "GET /paid api_key=k", expect = "deny no_plan" },
  { send = "GET /paid api_key=p", expect = "allow" },
]
"#;
    assert_passes(text);
    assert!(compile_text(text).show().contains("when api_key=* and no account"));
}

#[test]
fn a_free_request_reads_the_counter_and_always_passes() {
    for kind in [
        "bucket = '2/min'",
        "sliding = '2/min'",
        "fixed = '2/min', charge = 'always'",
        "calendar = '2/day', charge = 'debt'",
        "level = 2",
        "concurrent = 2, lease = '1min'",
    ] {
        let debt = match kind.starts_with("concurrent") {
            true => String::new(),
            false => "{ adjust = 'l', by = 1, send = 'GET / user=u' },".to_owned(),
        };
        assert_passes(&format!(
            "schema = 1
[api.a]
headers.preset = 'x-ratelimit'
limit.l = {{ per = ['user'], {kind}, cost.route = {{ '/free' = 0, '*' = 1 }} }}
[[test]]
api = 'a'
steps = [
  {{ send = 'GET /free user=u', times = 3, expect = 'allow', headers = {{ X-RateLimit-Remaining = '2' }} }},
  {{ send = 'GET / user=u', times = 2, expect = 'allow', remaining = {{ l = 0 }} }},
  {debt}
  {{ send = 'GET / user=u', expect = 'deny l' }},
  {{ send = 'GET /free user=u', cost = 9, expect = 'allow', headers = {{ X-RateLimit-Remaining = '0' }} }},
  {{ send = 'GET /free', expect = 'allow', headers = {{ X-RateLimit-Remaining = false }} }},
  {{ send = 'GET /', expect = 'deny', status = 400 }},
]"
        ));
    }
    assert_passes(
        r#"schema = 1
[api.a]
tiers = ["none", "staff", "pro"]
[api.a.limit]
plan   = { on = "/plan", fixed.tier = { pro = "1/day", "*" = "0/day" }, cost.tier = { staff = 0, "*" = 1 } }
logins = { on = "/login/*", charge = "reported", fixed = "1/day", cost.route = { "/login/help" = 0 } }
tokens = { on = "/tokens/*", meter = "tokens", bucket = "5/min", cost.route = { "/tokens/count" = 0 } }
[[test]]
api = "a"
steps = [
  { send = "GET /plan tier=none", expect = "deny plan" },
  { send = "GET /plan tier=staff", times = 2, expect = "allow" },
  { report = "GET /login/help" },
  { send = "GET /login", expect = "allow" },
  { report = "GET /login" },
  { send = "GET /login", expect = "deny logins" },
  { send = "GET /login/help", expect = "allow" },
  { send = "GET /tokens/count", reserve = "r", cost = { tokens = 9 }, expect = "allow" },
  { settle = "r", cost = { tokens = 20 } },
  { send = "GET /tokens", cost = { tokens = 5 }, expect = "allow" },
]
"#,
    );
}

#[test]
fn the_values_that_fall_to_one_entry_share_a_counter() {
    assert_passes(
        r#"schema = 1
[api.a]
tiers = ["free", "pro", "top"]
[api.a.limit.l]
per = ["org", "model/entry"]
fixed.tier.free.attr.model = { "haiku-*" = "5/min", "*" = "5/min" }
fixed.tier.pro.attr.model = { "opus-*" = "9/min", "haiku-*" = "9/min", haiku-3 = "9/min", "*" = "9/min" }
fixed.tier.top = "20/min"
[[test]]
api = "a"
steps = [
  { send = "GET / org=o tier=free model=haiku-3", expect = "allow", remaining = { l = 4 } },
  { send = "GET / org=o tier=free model=haiku-4", expect = "allow", remaining = { l = 3 } },
  { send = "GET / org=p tier=free model=haiku-4", expect = "allow", remaining = { l = 4 } },
  { send = "GET / org=o tier=free model=opus-4", expect = "allow", remaining = { l = 4 } },
  { send = "GET / org=o tier=free", expect = "allow", remaining = { l = 3 } },
  # The counter goes with the name of the entry, wherever that is in the table.
  { send = "GET / org=o tier=pro model=haiku-5", expect = "allow", remaining = { l = 6 } },
  { send = "GET / org=o tier=pro model=haiku-3", expect = "allow", remaining = { l = 8 } },
  { send = "GET / org=o tier=pro model=opus-4", expect = "allow", remaining = { l = 8 } },
  { send = "GET / org=o tier=top model=opus-4", expect = "allow", remaining = { l = 17 } },
]
"#,
    );
}

#[test]
fn absence_free_requests_and_entries_are_checked() {
    let text = |more: &str| format!("schema = 1\n[api.a]\nlimit.l = {{ bucket = '9/s', {more} }}");
    for (more, error) in [
        ("on.user = true", "expected a string or `false`"),
        (
            "on.path = false",
            "`path` is not an optional attribute, so it cannot be tested for presence",
        ),
        ("per = ['model/entry']", "`model/entry` in `per` needs a table by `model`"),
    ] {
        let errors = crate::testing::errors_of(&text(more));
        assert!(matches!(&*errors, [one] if one.starts_with(error)), "{errors:?}");
    }
}

/// Regression test: such a table was rejected, because neither route contains the other.
#[test]
fn the_route_with_the_narrower_path_counts_whatever_the_methods() {
    assert_passes(
        r#"schema = 1
[api.a.limit]
l = { per = ["route"], fixed.route = { "GET /a/*" = "4/min", "POST /a/b" = "3/min", "/a/:id" = "2/min", "/a/b" = "1/min" } }
[[test]]
api = "a"
steps = [
  { send = "GET /a/b/c", expect = "allow", remaining = { l = 3 } },
  { send = "GET /a/x", expect = "allow", remaining = { l = 1 } },
  { send = "GET /a/b", expect = "allow", remaining = { l = 0 } },
  { send = "POST /a/b", expect = "allow", remaining = { l = 2 } },
]
"#,
    );
}

/// Regression test: the first limit by name was reported, so a file that was too large for two
/// limits got a 429, as if waiting could help.
#[test]
fn a_request_that_never_passes_hears_what_to_change() {
    assert_passes(
        r#"schema = 1
[api.a]
tiers = ["none", "pro"]
[api.a.limit]
daily = { meter = "file_bytes", fixed.tier = { none = "0/day", pro = "9MB/day" } }
size  = { meter = "file_bytes", cap = "5MB", status = 413 }
[[test]]
api = "a"
steps = [
  { send = "POST / tier=pro", cost = { file_bytes = "10MB" }, expect = "deny size", status = 413 },
  { send = "POST / tier=none", cost = { file_bytes = "10MB" }, expect = "deny daily", status = 429 },
]
"#,
    );
}

/// `from` picks the first limit that applies, even if it is unlimited.
#[test]
fn an_unlimited_limit_that_comes_first_leaves_the_headers_out() {
    assert_passes(
        r#"schema = 1
[api.a]
tiers = ["pro", "top"]
[api.a.limit]
minute = { on = "/x", fixed.tier = { pro = "5/min", top = "unlimited" } }
day    = { fixed = "9/day" }
[api.a.headers]
preset = "x-ratelimit"
from = ["minute", "day"]
[[test]]
api = "a"
steps = [
  { send = "GET /x tier=pro", expect = "allow", headers = { X-RateLimit-Limit = "5" } },
  { send = "GET /x tier=top", expect = "allow", headers = { X-RateLimit-Limit = false } },
  { send = "GET /y tier=top", expect = "allow", headers = { X-RateLimit-Limit = "9" } },
]
"#,
    );
}

/// The result does not depend on the order of limits, in the file or by name.
#[test]
fn a_limit_may_be_for_the_requests_of_others() {
    assert_passes(
        r#"schema = 1
[api.a]
tiers = ["free", "pro"]
class.write = ["POST *"]
class.read  = ["GET *"]
[api.a.limit]
a_total = { on = { limit = ["images", "texts"] }, per = ["user"], fixed = "5/day" }
images  = { on = "write", except = "/free", per = ["user"], fixed = "9/day" }
rest    = { except = [{ limit = ["images", "texts"] }], per = ["user"], fixed = "9/day" }
texts   = { per = ["user"], fixed.tier = { free = "9/day", pro.route."/texts" = "9/day" } }
z_pro   = { on = { limit = "texts", tier = "pro" }, per = ["user"], fixed = "9/day" }
[[test]]
api = "a"
steps = [
  { send = "POST /x user=u tier=pro", expect = "allow", remaining = { a_total = 4, images = 8 } },
  { send = "POST /free user=u tier=pro", expect = "allow", remaining = { rest = 8 } },
  { send = "GET /texts user=u tier=pro", expect = "allow", remaining = { a_total = 3, texts = 8, z_pro = 8 } },
  { send = "GET /x user=u tier=pro", expect = "allow", remaining = { rest = 7 } },
  { send = "GET /x user=u tier=free", expect = "allow", remaining = { a_total = 2, texts = 7 } },
  { send = "POST /x user=u tier=free", times = 2, expect = "allow", remaining = { a_total = 0 } },
  { send = "POST /x user=u tier=free", expect = "deny a_total" },
  { send = "GET /y user=u tier=pro", expect = "allow", remaining = { rest = 6 } },
]
"#,
    );
}

/// Every preset sends the headers that `docs/reference/replies.md` lists, byte for byte.
#[test]
fn presets_send_their_headers() {
    let policy = |preset: &str, headers: &str| {
        let names: Vec<String> = headers.lines().map(|line| line.trim().to_owned()).collect();
        assert_passes(&format!(
            r#"schema = 1
[api.a.limit]
calls  = {{ fixed = "10/min, 50/hour, 100/day" }}
tokens = {{ meter = "tokens", bucket = "60/min burst 120" }}
slots  = {{ concurrent = 4, lease = "1min" }}
size   = {{ meter = "file_bytes", cap = "1MB" }}
[api.a.headers]
preset = {preset}
[[test]]
api = "a"
start = "2024-05-03T15:28:20Z"
steps = [{{ send = "GET /", cost = {{ requests = 4, tokens = 30 }}, expect = "allow", headers = {{ {} }} }}]
"#,
            names.join(", "),
        ));
    };
    // The minute has 40 seconds left.
    policy(
        r#""x-ratelimit"
from = "calls.minute""#,
        "X-RateLimit-Limit = '10'
        X-RateLimit-Remaining = '6'
        X-RateLimit-Reset = '1714750140'",
    );
    policy(
        r#""ietf-10"
from = "calls.minute""#,
        r#"RateLimit-Policy = '"calls.minute";q=10;w=60, "calls.hour";q=50;w=3600, "calls.day";q=100;w=86400, "slots";q=4;qu="concurrent-requests", "tokens";q=120;w=120'
        RateLimit = '"calls.minute";r=6;t=40'"#,
    );
    policy(
        r#""ietf-12"
from = "calls.minute""#,
        r#"RateLimit-Policy = '"calls.minute";q=10;w=60, "calls.hour";q=50;w=3600, "calls.day";q=100;w=86400, "slots";q=4;qu="concurrent-requests", "tokens";q=120;w=120'
        RateLimit = '"calls.minute";a=6;w=40'"#,
    );
    policy(
        r#""ietf-07"
from = "tokens""#,
        r#"RateLimit-Policy = '10;w=60, 50;w=3600, 100;w=86400, 120;w=120'
        RateLimit = 'limit=120, remaining=90, reset=30'"#,
    );
    policy(
        r#""ietf-06"
from = "calls.hour""#,
        "RateLimit-Limit = '50'
        RateLimit-Remaining = '46'
        RateLimit-Reset = '1900'
        RateLimit-Policy = '10;w=60, 50;w=3600, 100;w=86400, 120;w=120'",
    );
    policy(
        r#""polli-03"
from = "calls.minute""#,
        r#"X-RateLimit-Limit = '10, 10;w=60;name="calls.minute", 50;w=3600;name="calls.hour", 100;w=86400;name="calls.day", 120;w=120;name="tokens"'
        X-RateLimit-Remaining = '6'
        X-RateLimit-Reset = '40'"#,
    );
    policy(
        r#""github"
from = "calls.hour""#,
        "x-ratelimit-limit = '50'
        x-ratelimit-remaining = '46'
        x-ratelimit-used = '4'
        x-ratelimit-reset = '1714752000'
        x-ratelimit-resource = 'calls'",
    );
    policy(
        r#""twitter"
from = "calls.day""#,
        "x-rate-limit-limit = '100'
        x-rate-limit-remaining = '96'
        x-rate-limit-reset = '1714780800'",
    );
    policy(
        r#""openai"
from = { requests = "calls.minute", tokens = "tokens" }"#,
        "x-ratelimit-limit-requests = '10'
        x-ratelimit-limit-tokens = '120'
        x-ratelimit-remaining-requests = '6'
        x-ratelimit-remaining-tokens = '90'
        x-ratelimit-reset-requests = '40s'
        x-ratelimit-reset-tokens = '30s'",
    );
    policy(
        r#""anthropic"
from = { requests = "calls.minute", tokens = "tokens" }"#,
        "anthropic-ratelimit-requests-limit = '10'
        anthropic-ratelimit-requests-remaining = '6'
        anthropic-ratelimit-requests-reset = '2024-05-03T15:29:00Z'
        anthropic-ratelimit-tokens-limit = '120'
        anthropic-ratelimit-tokens-remaining = '90'
        anthropic-ratelimit-tokens-reset = '2024-05-03T15:28:50Z'",
    );
    policy(
        r#""kong"
from = ["calls.minute", "calls.hour", "calls.day"]"#,
        "X-RateLimit-Limit-Minute = '10'
        X-RateLimit-Remaining-Minute = '6'
        X-RateLimit-Limit-Hour = '50'
        X-RateLimit-Remaining-Hour = '46'
        X-RateLimit-Limit-Day = '100'
        X-RateLimit-Remaining-Day = '96'
        RateLimit-Limit = '10'
        RateLimit-Remaining = '6'
        RateLimit-Reset = '40'",
    );
}

#[test]
fn a_request_without_an_entry_in_a_table_of_costs_costs_one() {
    assert_passes(
        "schema = 1\n[api.a]\nlimit.l = { bucket = '9/hour', cost.route = { '/x' = 5 } }\n\
         [[test]]\napi = 'a'\nsteps = [{ send = 'GET /y', remaining = { l = 8 } }]",
    );
}
