//! Tests that common mistakes in a policy produce a warning, or an error with the right line and a
//! suggested fix.
//!
//! In the fixtures, each policy is followed by its expected errors, as `! LINE: MESSAGE; HELP`.

use tollkeeper_engine::key::Seed;

use crate::testing::compile_text;
use crate::{Policy, Source};

/// Whole policies.
const FILES: &str = r#"schema: 1
api:
  shop:
    limit: 60/min
! 1: invalid unquoted key, expected letters, numbers, `-`, `_`; write `name = value`: policies are TOML, and not YAML or JSON
! 2: key with no value, expected `=`; write `name = value`: policies are TOML, and not YAML or JSON
! 3: key with no value, expected `=`; write `name = value`: policies are TOML, and not YAML or JSON
! 4: key with no value, expected `=`; write `name = value`: policies are TOML, and not YAML or JSON
{ "schema": 1, "api": {} }
! 1: invalid key-value pair, expected key; write `name = value`: policies are TOML, and not YAML or JSON
// limits of the shop
schema = 1
! 1: invalid unquoted key, expected letters, numbers, `-`, `_`; a comment begins with `#`
schema = 1
[api.shop.limit]
orders = {
  fixed = '60/min',
}
! 3: an inline table cannot span multiple lines; use `[table]` with a line for each key, or keep the inline table on one line
schema = 1
[api.shop.limit]
orders = { fixed = '60/min' }
orders = { fixed = '90/min' }
! 4: duplicate key; each name can be used only once
[api.shop.limit]
orders = { fixed = '60/min' }
! 1: `schema` is missing; begin the policy with `schema = 1`
schema = '1'
! 1: expected an integer, but found a string; write it without quotes: `1`
schema = 1
[shop.limit]
orders = { fixed = '60/min' }
! 2: unknown key `shop`; settings belong to an API, as in `[api.shop.limit]`
schema = 1
[api.limit]
orders = { fixed = '60/min' }
! 2: `limit` is an API setting, not an API name; give the API a name, as in `[api.shop.limit]`
schema = 1
[api.shop.limits]
orders = { fixed = '60/min' }
! 2: unknown key `limits`; did you mean `limit`?
schema = 1
[[api.shop.limit]]
name = 'orders'
fixed = '60/min'
! 2: expected a table, but found a list; each limit has a name, as in `[api.shop.limit.orders]`
schema = 1
[api.shop.limit]
fixed = '60/min'
! 3: expected a table, but found a string; a limit is a table with a name, as in `orders = { fixed = "60/min" }`
"#;

/// Texts that follow `[api.shop]`, which is line 2.
const APIS: &str = r#"tiers = 'free, pro'
! 3: `free, pro` is not a valid name for a tier; write a list: ["free", "pro"]
class.orders = 'POST /orders, GET /orders'
! 3: several routes in one string; write a list: ["POST /orders", "GET /orders"]
class = ['POST /orders']
! 3: expected a table, but found a list; each class has a name, as in `class.read = ["GET *"]`
whitelist = ['10.0.0.1']
! 3: unknown key `whitelist`; write `bypass = [{ when = "/health" }]`
deny = ['/admin']
! 3: expected a table, but found a string; a rule is a table, as in `{ when = "/admin/*" }`
deny = [{ tier = 'free', status = 403 }]
! 3: a rule needs `when`, `unless` or both; specify which requests the rule applies to, as in `when = { tier = "free" }`
! 3: unknown key `tier`; conditions go into `when`, as in `when = { tier = "free" }`
bypass = [{ ip = '10.0.0.0/8' }]
! 3: a rule needs `when`, `unless` or both; specify which requests the rule applies to, as in `when = { tier = "free" }`
! 3: unknown key `ip`; conditions go into `when`, as in `when = { tier = "free" }`
headers = 'x-ratelimit'
! 3: expected a table, but found a string; write `headers.preset = "x-ratelimit"`
denied.status = 429
! 3: unknown key `status`; `denied` only accepts `body` and `type`; denial headers go in `headers.denied`
headers.X-Limit = '{orders.limit}'
! 3: unknown key `X-Limit`; write a custom header as `always.NAME`, or as `denied.NAME` to send it only with denials
headers.always.X-Limit = '{limit}'
limit.orders = { fixed = '60/min' }
! 3: unknown placeholder `{limit}`; specify the limit: `{LIMIT.limit}` or `{binding.limit}`
headers.preset = 'X-RateLimit-*'
! 3: unknown preset `X-RateLimit-*`; did you mean `x-ratelimit`?
limit.orders = { fixed = '60/min' }
[test]
api = 'shop'
steps = []
! 4: expected a list of tests, but found a table; each test begins with `[[test]]`
limit.orders = { fixed = '60/min' }
[[test]]
api = 'shop'
steps = [{ send = '/orders', expect = 'allowed' }]
! 6: no request; a request is written as "POST /v1/images team=t1"
! 6: `allowed` is not a decision; write `allow`, `deny`, `deny LIMIT` or `bypass`; a status goes into `status = 429`
limit.orders = { fixed = '60/min' }
[[test]]
api = 'shop'
steps = [{ at = 60, send = 'GET /orders', expect = 429 }]
! 6: expected a duration, but found an integer; a duration has a unit, as in "60s"
! 6: expected a decision, but found an integer; write `expect = "deny"`, and `status = 429` beside it
"#;

/// Texts that follow `orders =` on line 3.
const LIMITS: &str = r#"{ fixed = “60/min” }
! 3: string values must be quoted, expected literal string; use straight quotes: "60/min"
{ fixed = 60/min }
! 3: string values must be quoted, expected literal string; strings need quotes, as in `mode = "off"`
{ fixed = '60/min', mode = off }
! 3: string values must be quoted, expected literal string; strings need quotes, as in `mode = "off"`
'60/min'
! 3: expected a table, but found a string; a limit is a table with a name, as in `orders = { fixed = "60/min" }`
{ fixed = { free = '10/min', pro = '60/min' } }
! 3: unknown key `free`; tables are by tier, class, route or attr.NAME, as in `.tier.free = …`
{ fixed = '60/min', tier = { free = '10/min' } }
! 3: unknown key `tier`; tables belong to a kind, as in `fixed.tier = { free = … }`
{ rate = '10r/s', burst = 20 }
! 3: limit `orders` has no kind; add one, as in `bucket = "60/min burst 120"` or `fixed = "5/min"`
! 3: unknown key `rate`; the rate belongs to a kind, as in `fixed = "60/min"`
! 3: unknown key `burst`; the burst is part of a bucket, as in `bucket = "60/min burst 120"`
{ requests_per_unit = 60, unit = 'minute' }
! 3: limit `orders` has no kind; add one, as in `bucket = "60/min burst 120"` or `fixed = "5/min"`
! 3: unknown key `requests_per_unit`; the rate belongs to a kind, as in `fixed = "60/min"`
! 3: unknown key `unit`; the window is part of the rate, as in `fixed = "60/min"`
{ minute = 5, hour = 100 }
! 3: limit `orders` has no kind; add one, as in `bucket = "60/min burst 120"` or `fixed = "5/min"`
! 3: unknown key `minute`; the window is part of the rate, as in `fixed = "60/min"`
! 3: unknown key `hour`; the window is part of the rate, as in `fixed = "60/min"`
{ fixed = '60/min', limit_by = 'ip' }
! 3: unknown key `limit_by`; write `per = ["user"]`
{ fixed = '60/min', path = '/orders' }
! 3: unknown key `path`; write `on = "POST /orders"`
{ fixed = '60/min', enabled = false }
! 3: unknown key `enabled`; write `mode = "off"`
{ fixed = '60/m' }
! 3: `m` is not a unit of time; did you mean `min` or `month`?
{ fixed = 60 }
! 3: expected a rate, but found an integer; a rate has a window, as in "60/min"
{ fixed = '60 rpm' }
! 3: `rpm` is not expected here; write the number alone, as in "60/min"
{ fixed = '0.5/s' }
! 3: `0.5` is not a whole number; use a longer window or a smaller unit
{ fixed = '5000/month' }
! 3: a month has no fixed length; write `30day` if you mean 30 days, or use a calendar window: `calendar = "500/month"`
{ fixed = '60/min burst 90' }
! 3: only a bucket has a burst; write `bucket = "60/min burst 120"`
{ bucket = '60/min, 1000/day' }
! 3: a bucket has only one rate; write "60/min burst 120", and use a separate limit for each additional rate
{ fixed = '1000/min 50000/day' }
! 3: `50000` is not expected here; rates are written as "60/min" or "5/min, 50/day"
{ fixed = '1000/min, 100/hour' }
! 3: the longer window has a smaller quota: `100/hour` is less than `1000/min`; `1000/min` could never be used up
{ fixed = '0/min' }
! 3: the quota is 0 for all requests; to forbid requests, write a rule: `deny = [{ when = … }]`
{ meter = 'tokens', fixed = '150k/min' }
! 3: `k` is not a unit of this meter; write `150000`
{ cap = '10MB' }
! 3: `MB` is not a unit of this meter; a meter's name determines whether it has units, as in `meter = "file_bytes"`
{ concurrent = '10/min', lease = '1min' }
! 3: `/` is not expected here; this kind has an amount and no window
{ concurrent = 10, lease = 30 }
! 3: expected a duration, but found an integer; a duration has a unit, as in "30s"
{ concurrent = 10 }
! 3: `lease` is missing; a permit that is never released expires after the lease: `lease = "2min"`
{ fixed = '60/min', status = '429' }
! 3: expected an integer, but found a string; write it without quotes: `429`
{ calendar = '500/day', tz = 'PST' }
! 3: unknown time zone `PST`; use an IANA name such as "America/New_York" or "UTC", or "attr.NAME" to read the time zone from the request
{ fixed = '60/min', per = 'user, ip' }
! 3: `user, ip` is not a valid name for an attribute; write a list: ["user", "ip"]
{ fixed = '60/min', on = '/orders, /carts' }
! 3: several routes in one string; write a list: ["/orders", "/carts"]
{ fixed = '60/min', on = 'POST' }
! 3: unknown class `POST`; a route also needs a path: `POST *`
{ fixed = '60/min', on = { tiers = ['free'] } }
! 3: unknown key `tiers`; did you mean `tier`?
{ fixed = '60/min', on = 'post /orders' }
! 3: `post` is not a method; methods are upper case: `POST`
{ fixed = '60/min', on = 'GET,POST /orders' }
! 3: `GET,POST` is not a method; a route is one method and one path, or a path for all methods
{ fixed = '60/min', on = 'https://shop.example/orders' }
! 3: `https://shop.example/orders` is not a path pattern; write only the path: `/orders`
"#;

/// The errors of a policy, as they are written above.
fn errors_of(text: &str) -> String {
    let policy = Policy::compile(&[Source { name: "shop.toml", text }], &Seed::new([7; 16]));
    let Err(errors) = policy else { return "! (loads)\n".to_owned() };
    let line = |error: &crate::LoadError| {
        let help = error.help.as_deref().unwrap_or("(no help)");
        format!("! {}: {}; {help}\n", error.line, error.message)
    };
    errors.iter().map(line).collect()
}

#[test]
fn every_mistake_is_refused_with_its_line_and_what_to_write_instead() {
    let mut count = 0;
    for (before, mistakes) in [
        ("", FILES),
        ("schema = 1\n[api.shop]\n", APIS),
        ("schema = 1\n[api.shop.limit]\norders = ", LIMITS),
    ] {
        let (mut text, mut found) = (String::new(), String::new());
        let mut line_index = mistakes.lines().peekable();
        while let Some(line) = line_index.next() {
            if line.starts_with("! ") {
                continue;
            }
            text.push_str(&format!("{line}\n"));
            if line_index.peek().is_some_and(|next| next.starts_with("! ")) {
                found.push_str(&format!("{text}{}", errors_of(&format!("{before}{text}"))));
                text.clear();
                count += 1;
            }
        }
        assert!(!found.contains("(loads)") && !found.contains("(no help)"), "{found}");
        assert_eq!(found, mistakes);
    }
    assert!(count >= 60, "{count}");
}

/// The help of each warning for a limit with this setting.
fn helps_for(setting: &str) -> Vec<String> {
    let text = format!("schema = 1\n[api.a.limit.l]\nfixed = '5/min'\n{setting}\n");
    let policy = compile_text(&text);
    policy.warnings().iter().map(|warning| warning.help.as_deref().unwrap().to_owned()).collect()
}

/// Regression: these limits loaded without a word, and never denied anything or sent a wrong
/// header.
#[test]
fn a_likely_mistake_causes_a_warning() {
    for (setting, help) in [
        ("on = '/users/$id'", "`:id`"),
        ("on = { teir = 'free' }", "`tier`"),
        ("on = { status = '401' }", "`charge = "),
        ("charge = { status = '5xx' }", "{ min = 500, max = 599 }"),
        ("charge = { status = '>=400' }", "{ min = 400 }"),
        ("meter = 'request'", "`requests`"),
        ("[api.a.headers]\nalways.X-Left = '${l.remaining}'", "`{l.remaining}`"),
        ("[api.a.headers]\nalways.X-Left = '{ l.remaining }'", "`{l.remaining}`"),
    ] {
        let found = helps_for(setting);
        assert!(found.len() == 1 && found[0].contains(help), "{setting}: {found:?}");
    }
}

#[test]
fn common_settings_cause_no_warning() {
    for setting in [
        "on = '/odata/$batch'",
        "on = { auth = 'key', team = 't', state = 'new', status = 'trial' }",
        "charge = { status = ['302', '5*'] }",
        "clear = { status = '2*' }",
        "meter = 'requests'",
        "meter = 'tokens'",
    ] {
        assert!(helps_for(setting).is_empty(), "{setting}");
    }
}

#[test]
fn delays_that_get_in_the_way_of_other_limits_cause_a_warning() {
    let queues = "a request delayed by this limit or by `a` holds up the queues of both";
    let shorter = "while a request is delayed by `b`, the shorter delay of `a` can deny the \
                   requests behind it";
    let longer = "while a request is delayed by `a`, the shorter delay of `b` can deny the \
                  requests behind it";
    let lease = "a permit of `b` can expire while its request is delayed";
    for (other, expected) in [
        ("per = ['u'], bucket = '12/min burst 1', delay = '30s'", Some(shorter)),
        ("per = ['u'], bucket = '12/min burst 1', delay = '1s'", Some(longer)),
        ("per = ['u'], bucket = '12/min burst 1', delay = '2s'", None),
        ("bucket = '99/s', delay = '2s'", Some(queues)),
        ("bucket = '99/s', delay = '3s', on = '/a/b'", Some(queues)),
        ("bucket = '99/s', delay = '3s', on = '/b'", None),
        ("bucket = '99/s'", None),
        ("concurrent = 1, lease = '2s'", Some(lease)),
        ("concurrent = 1, lease = '2s', on = '/b'", None),
        ("concurrent = 1, lease = '3s'", None),
    ] {
        let policy = crate::testing::compile_text(&format!(
            "schema = 1\n[api.a.limit]\n\
             a = {{ on = '/a/*', per = ['u'], bucket = '10/s', delay = '2s' }}\nb = {{ {other} }}"
        ));
        let found: Vec<&str> = policy.warnings().iter().map(|warning| &*warning.message).collect();
        assert_eq!(found, expected.as_slice(), "{other}");
    }
}

/// Regression: 30 attempts that came together passed a lockout after 5, and nothing said so.
#[test]
fn a_lockout_that_attempts_can_outrun_causes_a_warning() {
    let (reported, guard) = ("charge = { status = '401' }", "concurrent = 1, lease = '9s'");
    for (lockout, other, warns) in [
        (reported, "bucket = '9/s'".to_owned(), true),
        ("charge = 'reported', block = '1min'", "bucket = '9/s'".to_owned(), true),
        ("charge = 'reported'", "bucket = '9/s'".to_owned(), false),
        ("block = '1min', clear = { status = '2*' }", "bucket = '9/s'".to_owned(), false),
        (reported, format!("{guard}, on = '/login', per = ['u']"), false),
        (reported, guard.to_owned(), false),
        (reported, "concurrent = 2, lease = '9s'".to_owned(), true),
        (reported, format!("{guard}, per = ['u', 'ip']"), true),
        (reported, format!("{guard}, on = '/other'"), true),
        (reported, format!("{guard}, except = {{ u = 'x' }}"), true),
        (reported, format!("{guard}, mode = 'shadow'"), true),
    ] {
        let policy = compile_text(&format!(
            "schema = 1\n[api.a.limit]\nb = {{ {other} }}\n\
             a = {{ on = 'POST /login', per = ['u'], sliding = '5/min', {lockout} }}"
        ));
        let found: Vec<&str> = policy.warnings().iter().map(|warning| &*warning.message).collect();
        let outrun =
            "concurrent attempts all pass `a`, because it counts them only when they are reported";
        assert_eq!(found, warns.then_some(outrun).as_slice(), "{lockout} {other}");
    }
}
