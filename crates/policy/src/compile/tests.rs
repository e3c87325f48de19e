//! Tests of the compiler's output, its errors and its step budget.

use proptest::prelude::*;
use tollkeeper_engine::charge::{Charge, LimitId};
use tollkeeper_engine::time::UtcTime;

use super::*;
use crate::maxima::STEPS_MAX;
use crate::runtime::charge::Context;
use crate::runtime::handle::Handle;
use crate::runtime::request::Request;
use crate::runtime::scratch::Scratch;
use crate::runtime::slots::{Requirement, SlotUse};
use crate::test_runner::report::render_report;
use crate::testing::{BUILT_IN, EXAMPLES, SEED, compile_text, errors_of};

/// The errors of a policy with these lines under `[api.a]` and `[api.a.limit]`.
fn problems_of(api: &str, limits: &str) -> Vec<String> {
    errors_of(&format!("schema = 1\n[api.a]\n{api}\n[api.a.limit]\n{limits}\n"))
}

#[test]
fn the_built_in_example_compiles_to_what_it_says() {
    let policy = compile_text(BUILT_IN.text);
    assert_eq!(policy.apis().collect::<Vec<_>>(), ["media"]);
    let classes: Vec<_> = policy.classes("media").collect();
    let expected = ["files_post", "images_post", "read", "videos_post"];
    assert_eq!(classes, [&expected[..], &["webhook_endpoints_post"]].concat());
    let api = policy.find_handle("media", None).unwrap();
    let slots: Vec<_> = api.slots().iter().map(|slot| (&*slot.name, slot.slot_use)).collect();
    assert_eq!(
        slots,
        [
            ("method", SlotUse::Route),
            ("path", SlotUse::Route),
            ("team", SlotUse::Key),
            ("request_id", SlotUse::Text),
        ]
    );
    assert_eq!(
        [api.slots()[2].requirement, api.slots()[3].requirement],
        [Requirement::Required, Requirement::Optional]
    );
    let headers: Vec<_> = api.header_names().collect();
    let preset = ["X-RateLimit-Limit", "X-RateLimit-Remaining", "X-RateLimit-Reset"];
    assert_eq!(headers, [&preset[..], &["Retry-After", "Cache-Control"]].concat());
    let constant = [(Box::from("Cache-Control"), Box::from("no-store"))];
    assert_eq!(*api.unavailable_reply.denial_headers, constant);
    assert_eq!(api.unavailable_reply.denial_status, 429);
    let class = policy.find_handle("media", Some("images_post")).unwrap();
    let slots: Vec<_> = class.slots().iter().map(|slot| &*slot.name).collect();
    assert_eq!(slots, ["team", "request_id"]);
    let limits: Vec<_> = class.limits().iter().map(|limit| &*limit.name).collect();
    assert_eq!(limits, ["images_post"]);
    for handle in policy.handles() {
        assert_eq!(policy.handle(handle.number()).unwrap().layout(), handle.layout());
        for limit in handle.limits() {
            assert_eq!(policy.limit(limit.id).unwrap().name, limit.name);
        }
    }
    assert!(policy.handle(0).is_none() && policy.limit(LimitId::INLINE).is_none());
    assert_eq!(policy.summary(), "media: 5 classes, 5 limits (2 off), 9 tests\n");
}

#[test]
fn layouts_differ_if_positions_change_their_meaning() {
    let policy = compile_text(BUILT_IN.text);
    let mut layouts: Vec<u64> = policy.handles().iter().map(Handle::layout).collect();
    layouts.sort_unstable();
    layouts.dedup();
    assert_eq!(layouts.len(), policy.handles().len());
    let numbers = compile_text(&BUILT_IN.text.replace("60/min burst 120", "60/min burst 119"));
    let names = compile_text(
        &BUILT_IN.text.replace("attr.request_id", "attr.rid").replace("request_id=req", "rid=req"),
    );
    let reported = BUILT_IN.text.replace("burst 120\"", "burst 120\", charge = \"reported\"");
    let layout = |policy: &Policy| policy.find_handle("media", None).unwrap().layout();
    assert_ne!(layout(&policy), layout(&compile_text(&reported)), "callers must know of reports");
    assert_eq!(layout(&policy), layout(&numbers));
    assert_ne!(layout(&policy), layout(&names));
    assert_ne!(policy.version(), numbers.version());
    assert_eq!(policy.version(), compile_text(BUILT_IN.text).version());
}

#[test]
fn every_sort_of_error_is_reported() {
    let class = r#"class.x = ["/x"]"#;
    let cases: &[(&str, &str, &str)] = &[
        ("klass.x = ['/x']", "", "unknown key `klass`"),
        ("tiers = ['a']", "", ""),
        ("tiers = ['a', 'a']", "", "tier `a` is listed twice"),
        ("tiers = []", "", "`tiers` is empty"),
        ("tiers = ['a']\ntier_default = 'b'", "", "unknown tier `b`"),
        ("deny = [{ status = 403 }]", "", "a rule needs `when`, `unless` or both"),
        ("deny = [{ when = { tier = 'a' } }]", "", "unknown tier `a`"),
        ("deny = [{ when = { class = 'a' } }]", "", "unknown class `a`"),
        ("deny = [{ when = { auth = [] } }]", "", "a condition without a value matches nothing"),
        (
            "deny = [{ when = '/x', status = 302 }]",
            "",
            "the status must be 200 or from 400 to 599, but is 302",
        ),
        ("bypass = [{ when = '/x', status = 403 }]", "", "unknown key `status`"),
        ("subject.acount = ['key']", "", "unknown key `acount`"),
        (
            "subject.account = ['tier']",
            "",
            "`account` needs at least one attribute|\
             `tier` cannot identify an account: the attribute is built in or listed twice",
        ),
        ("class.x = []", "", "class `x` is empty"),
        ("class.x = ['x']", "", "`x` is not a path pattern"),
        ("class.'a b' = ['/x']", "", "`a b` is not a valid name for a class"),
        ("class.x = ['GET *', 'GET /a']", "", "unreachable route `GET /a`"),
        ("class.x = ['/a/:x', '/a/*']", "", "unreachable route `/a/:x`"),
        ("class.x = ['/a/:x', '/:y/b']", "", "routes `/a/:x` and `/:y/b` overlap"),
        ("class.x = ['POST /a/:x', 'GET /:y/b']", "", ""),
        ("class.x = ['/a']\nclass.y = ['/a', '/b']", "", ""),
        ("", "l = { bucket = '1/s', on = 'x' }", "unknown class `x`"),
        (class, "l = { bucket = '1/s', on = ['x', 'x'] }", "class `x` is listed twice"),
        (
            class,
            "l = { bucket = '1/s', on = 'x', except = ['x'] }",
            "no request can reach limit `l`",
        ),
        (class, "l = { bucket = '1/s', on = { class = 'x', auth = 'key' } }", ""),
        (class, "l = { bucket = '1/s', on = { } }", "a condition needs at least one key"),
        ("", "l = { bucket = '1/s', on = { method = 'HEAD' } }", ""),
        ("", "l = { bucket = '1/s', on = [] }", "an empty list matches nothing"),
        ("", "l = { }", "limit `l` has no kind"),
        ("", "l = { bucket = '1/s', fixed = '1/s' }", "limit `l` has a second kind"),
        ("", "l = { sliding = '1/s, 5/min' }", ""),
        ("", "l = { concurrent = 3, lease = '1min' }", ""),
        ("", "l = { concurrent = 3 }", "`lease` is missing"),
        (
            "",
            "l = { concurrent = 3, lease = '1us' }",
            "`lease` must be between 1ms and 366day, but is 1us",
        ),
        (
            "",
            "l = { concurrent = 3, lease = '1min', charge = 'always' }",
            "permits are only given to requests that are allowed",
        ),
        ("", "l = { bucket = '1/s', lease = '1min' }", "`lease` is only for `concurrent`"),
        ("", "l = { sliding = '5/min', block = '1hour', charge = { status = '4*' } }", ""),
        (
            "",
            "l = { fixed = '5/min', block = '1hour' }",
            "`block` is only for `sliding`, as in `sliding = \"5/10min\", block = \"30min\"`",
        ),
        (
            "",
            "l = { sliding = '5/min, 9/day', block = '1hour' }",
            "`block` cannot be combined with multiple windows",
        ),
        ("", "l = { sliding = '5/min', block = '0s' }", "a block must last between 1ms and 366day"),
        (
            "",
            "l = { concurrent = 3, lease = '1min', charge = 'reported' }",
            "permits are only given to requests that are allowed",
        ),
        ("", "l = { cap = 3, charge = { status = '401' } }", "a cap charges nothing"),
        ("", "l = { bucket = '5/min', charge = 'reported', cost = 9 }", ""),
        (
            "",
            "l = { bucket = '1/s', retry_after = '1min' }",
            "`retry_after` is only for `concurrent`, `level` and `prepaid`",
        ),
        ("", "l = { bucket = '1/s', tz = 'UTC' }", "`tz` is only for `calendar`"),
        ("", "l = { calendar = '5/month', tz = 'UCT+1' }", "unknown time zone `UCT+1`"),
        ("", "l = { calendar = '5/month', anchor = 31 }", ""),
        (
            "",
            "l = { calendar = '5/month', anchor = 0 }",
            "`0` is not a valid anchor for these windows",
        ),
        ("", "l = { calendar = '5/week', anchor = 'friday' }", ""),
        (
            "",
            "l = { calendar = '5/month', anchor = 'friday' }",
            "`friday` is not a valid anchor for these windows",
        ),
        (
            "",
            "l = { calendar = '5/day, 9/month', anchor = 'attr.x' }",
            "a request has one value for `x`, but this limit has 2 periods",
        ),
        ("", "l = { calendar = '5/hour' }", "`hour` is not a calendar period"),
        ("", "l = { cap = 20, meter = 'files' }", ""),
        ("", "l = { cap = '20MB', meter = 'files' }", "`MB` is not a unit of this meter"),
        ("", "l = { cap = '20MB', meter = 'file_bytes' }", ""),
        (
            "",
            "l = { cap = 20, per = ['a'] }",
            "a cap applies to a single request, so it cannot have `per`",
        ),
        (
            "",
            "l = { level = 1.5 }",
            "expected an integer, or a string with a unit, but found a float",
        ),
        ("", "l = { fixed = 'unlimited' }", "`unlimited` without a window"),
        ("", "l = { fixed = 'unlimited/day' }", ""),
        ("", "l = { bucket.tier = { a = '1/s' } }", "unknown tier `a`"),
        (
            "tiers = ['a', 'b']",
            "l = { bucket.tier = { a = '1/s' } }",
            "tier `b` has no value in limit `l`",
        ),
        ("tiers = ['a', 'b']", "l = { bucket.tier = { a = '1/s', '*' = '2/s' } }", ""),
        (
            "tiers = ['a', 'b']\ndeny = [{ when = { tier = 'b' } }]",
            "l = { bucket.tier = { a = '1/s' } }",
            "",
        ),
        (
            "tiers = ['a', 'b']\ndeny = [{ when = { tier = 'b' }, unless = { auth = 'session' } }]",
            "l = { bucket.tier = { a = '1/s' } }",
            "tier `b` has no value in limit `l`",
        ),
        ("", "l = { bucket.teir = { a = '1/s' } }", "unknown key `teir`"),
        ("", "l = { bucket.class = { a = '1/s' } }", "unknown class `a`"),
        (
            class,
            "l = { bucket = { class.x = '1/s', route.'/y' = '1/s' } }",
            "a table cannot be by both `class` and `route` at the same level",
        ),
        (
            "",
            "l = { bucket.route = { '/a/:x' = '1/s', '/:y/b' = '2/s' } }",
            "`/a/:x` and `/:y/b` overlap",
        ),
        ("", "l = { bucket.route = { '/a/*' = '1/s', '/a/b' = '2/s', '*' = '3/s' } }", ""),
        (
            "",
            "l = { bucket.attr.region = { eu = '1/s' } }",
            "the table by the attribute `region` has no `\"*\"` entry",
        ),
        ("", "l = { bucket.attr.region = { eu = '1/s', '*' = '2/s' } }", ""),
        (
            "",
            "l = { bucket.attr.tier = { eu = '1/s', '*' = '2/s' } }",
            "`tier` cannot be used as the attribute of a table",
        ),
        ("", "l = { bucket.attr = { } }", "`attr` must name exactly one attribute"),
        ("", "l = { bucket.route = { } }", "the table by route is empty"),
        ("", "l = { bucket = 5 }", "expected a rate, but found an integer"),
        ("", "l = { bucket = '60/m' }", "`m` is not a unit of time"),
        (
            "",
            "l = { fixed = '50/min, 5/day' }",
            "the longer window has a smaller quota: `5/day` is less than `50/min`",
        ),
        ("", "l = { bucket = '1/s', align = 'clock' }", "a bucket has no windows to align"),
        ("", "l = { fixed = '1/s', align = 'clok' }", "unknown value `clok`"),
        (
            "",
            "l = { bucket = '9/s burst 3', cost = 5 }",
            "a cost of 5 can never be allowed: limit `l` has only 3 units",
        ),
        (
            "",
            "l = { bucket = '9/s', cost = -1 }",
            "the number must be from 0 to 9007199254740992, but is -1",
        ),
        ("", "l = { bucket = '9/s', cost = 1.5 }", "expected an integer, but found a float"),
        (
            "",
            "l = { bucket = '9/s', cost.route = { 'GET *' = 1, '*' = 10 } }",
            "a cost of 10 can never be allowed: limit `l` has only 9 units",
        ),
        ("", "l = { bucket = '9/s', mode = 'shadow' }", ""),
        ("", "l = { bucket = '9/s', mode = 'of' }", "unknown value `of`"),
        (
            "",
            "l = { bucket = '9/s', status = 399 }",
            "the status must be 200 or from 400 to 599, but is 399",
        ),
        ("", "l = { bucket = '9/s', status = 200 }", "denials by `l` have status 200, but no body"),
        (
            "deny = [{ when = '/x', status = 200, code = 'no' }]\ndenied.body.l = '{}'",
            "l = { bucket = '9/s', status = 200 }",
            "denials by `no` have status 200, but no body",
        ),
        ("denied.body.never = '{}'", "l = { cap = 9, status = 200 }", ""),
        ("headers.warned.X = 'a'", "l = { bucket = '9/s', warn = '80%' }", ""),
        ("", "l = { bucket = '9/s', notify = [100, '80%'] }", ""),
        (
            "",
            "l = { bucket = '9/s', notify = [0.8] }",
            "expected a percentage from 1% to 100%, but found a float",
        ),
        ("", "l = { cap = 9, notify = 80 }", "a cap has no counter that could fill up"),
        (
            "",
            "l = { bucket = '9/s', warn = '80%' }",
            "limit `l` has `warn`, but there is no warning header",
        ),
        ("headers.warned.X = 'a'", "", "`headers.warned` is set, but no limit has `warn`"),
        (
            "headers.warned.X = 'a'",
            "l = { bucket = '9/s', warn = '0%' }",
            "expected a percentage from 1% to 100%, but found `0%`",
        ),
        (
            "headers.warned.X = 'a'",
            "l = { cap = 9, warn = '80%' }",
            "a cap has no counter that could fill up",
        ),
        (
            "",
            "l = { bucket = '9/s', per = ['route'] }",
            "`route` in `per` needs a route, but there is none",
        ),
        (class, "l = { bucket = '9/s', per = ['route', 'class', 'method', 'path'] }", ""),
        ("", "l = { bucket = '9/s', per = ['tier'] }", "the API has no tiers"),
        ("", "l = { bucket = '9/s', on = '/x/:id', per = [':id'] }", ""),
        (
            "",
            "l = { bucket = '9/s', on = '/x/:id', per = [':i'] }",
            "route `/x/:id` has no segment `:i`",
        ),
        ("", "l = { bucket = '9/s', per = ['ip/64'] }", ""),
        (
            "",
            "l = { bucket = '9/s', per = ['ip/129'] }",
            "`ip/129` does not have a valid prefix length",
        ),
        ("", "l = { bucket = '9/s', per = ['ip/24/56', 'peer/32/128'] }", ""),
        (
            "",
            "l = { bucket = '9/s', per = ['ip/24'] }",
            "`ip/24` does not specify a prefix length for IPv6 addresses",
        ),
        (
            "",
            "l = { bucket = '9/s', on = { ip = ['10.0.0.0/8', '10.0.0/24'] } }",
            "`10.0.0/24` is not an IP address or network",
        ),
        ("", "l = { bucket.attr.model = { 'a-*' = '1/s', 'a-b' = '2/s', '*' = '3/s' } }", ""),
        (
            "",
            "l = { bucket.attr.model = { 'a-*-b' = '1/s', '*' = '3/s' } }",
            "`*` is only allowed at the end of the key `a-*-b`",
        ),
        (
            "",
            "l = { bucket = '9/s', cost.attr.ip = { '10.0.0.0/8' = 2, '*' = 1 } }",
            "the key `10.0.0.0/8` is a network, but keys are compared as strings",
        ),
        (
            "",
            "l = { bucket = '9/s', cost.attr.region = { 'eu ' = 2, '*' = 1 } }",
            "`eu ` begins or ends with a space",
        ),
        ("", "l = { bucket = '9/s', per = ['a', 'a'] }", "`a` is in `per` twice"),
        ("", "l = { bucket = '9/s', per = ['é'] }", "`é` is not a valid name for an attribute"),
        ("", "l = { bucket = '9/s', missing = 'deny' }", ""),
        ("", "l = { bucket = '9/s', missing = 'allow' }", "unknown value `allow`"),
        ("", "l = { bucket = '9/s', charge = 'always' }", ""),
        (
            "",
            "binding = { bucket = '9/s' }",
            "`binding` cannot be the name of a limit: it is reserved for templates",
        ),
        ("headers.preset = 'github'", "", ""),
        (
            "headers.preset = 'openai'",
            "",
            "the preset `openai` needs `from` with a limit for each role",
        ),
        (
            "headers = { preset = 'openai', from = { requests = 'l', token = 'l' } }",
            "l = { bucket = '9/s' }",
            "unknown role `token`",
        ),
        (
            "headers = { preset = 'github', from = { requests = 'l' } }",
            "l = { bucket = '9/s' }",
            "unknown role `requests`",
        ),
        ("headers.preset = 'x-rate'", "", "unknown preset `x-rate`"),
        ("headers.reset = 'full_epoch'", "", "`reset` needs a preset that has a reset header"),
        ("headers = { preset = 'x-ratelimit', reset = 'full' }", "", "unknown field `full`"),
        (
            "headers = { preset = 'x-ratelimit', from = 'm' }",
            "l = { bucket = '9/s' }",
            "unknown limit `m`",
        ),
        (
            "headers = { preset = 'x-ratelimit', from = 'l' }",
            "l = { fixed = '9/s, 9/min' }",
            "limit `l` has several windows",
        ),
        (
            "headers.from = 'l'",
            "l = { bucket = '9/s' }",
            "no header or template uses the limit in `from`",
        ),
        ("headers = { from = 'l', always.X = '{from.name}' }", "l = { bucket = '9/s' }", ""),
        (
            "headers = { from = { a = 'l', b = 'l' }, always.X = '{from.b.used}' }",
            "l = { bucket = '9/s' }",
            "no header or template uses the limit in `from.a`",
        ),
        (
            "headers = { preset = 'x-ratelimit', from.binding = ['l', 'm'] }",
            "l = { fixed = '9/s, 9/min' }",
            "unknown limit `m`",
        ),
        ("headers.from.binding = []", "", "the list of limits is empty"),
        ("headers.always.X = '{from.name}'", "", "`from` is not defined"),
        ("headers.denied = { Retry-After = false, cache-control = false }", "", ""),
        ("headers.denied.Retry-Afer = false", "", "no response has the header `Retry-Afer`"),
        (
            "headers.denied.Retry-After = true",
            "",
            "expected a string, in quotes, but found a boolean",
        ),
        ("headers.always = { 'X Y' = 'a' }", "", "`X Y` is not a valid header name"),
        ("headers.denied = { X = 'a', x = 'b' }", "", "header `x` is listed twice"),
        (
            "headers.denied = { X = \"a\\nb\" }",
            "",
            "a header value may only contain visible ASCII characters and spaces",
        ),
        ("headers.denied = { X = '{text.type}' }", "", "unknown text `type`"),
        ("text.type = 'x'\nheaders.denied = { X = '{text.type}' }", "", ""),
        ("text.type = '{text.type}'", "", "unknown text `type`"),
        ("text.type = { day = 'x' }", "", "no limit, window or rule is called `day`"),
        (
            "text.type = { day = 'x', 'l.day' = 'y', l = 'z', '*' = '', no = 'n' }\ndeny = [{ when = '/x', code = 'no' }]",
            "l = { fixed = '9/day' }",
            "",
        ),
        ("headers.denied = { X = '{tier}' }", "", "the API has no tiers"),
        ("denied.body = '{ \"a\": }'", "", "invalid JSON: expected value"),
        ("denied.body = { day = '1' }", "", "no limit, window or rule is called `day`"),
        ("denied.body = { day = '1', '*' = '{}' }", "l = { fixed = '9/day' }", ""),
    ];
    let differ: Vec<_> = cases
        .iter()
        .map(|(api, limits, expected)| (problems_of(api, limits).join("|"), expected, api, limits))
        .filter(|(found, expected, ..)| found != *expected)
        .collect();
    assert!(differ.is_empty(), "{differ:#?}");
}

/// Once, the tables of a step had no maximum. So one step could cause a million errors.
#[test]
fn the_tables_of_a_step_have_a_maximum() {
    let many: Vec<String> = (0..1025).map(|number| format!("k{number} = 1")).collect();
    let many = many.join(", ");
    for (table, what) in [("headers", "headers"), ("remaining", "limits"), ("cost", "meters")] {
        let text = format!(
            "schema = 1\n[api.a.limit]\nl.bucket = '1/s'\n[[test]]\napi = 'a'\n\
             steps = [{{ send = 'GET /', {table} = {{ {many} }} }}]\n"
        );
        let expected = format!("1025 {what}, but at most 1024 are allowed");
        assert!(errors_of(&text).contains(&expected), "{table}: {:?}", errors_of(&text));
    }
}

/// Once, such a limit loaded without a word, and never applied.
#[test]
fn a_limit_whose_routes_are_all_left_out_causes_a_warning() {
    for (on, except, is_reached) in [
        ("'POST /a'", "'POST *'", false),
        ("['GET /a/:id', '/b']", "['/a/*', '/b/*']", false),
        ("{ route = 'POST /a', auth = 'key' }", "'/a'", false),
        ("'both'", "['/a', '/b']", false),
        ("['/a', { auth = 'key' }]", "'/a'", true),
        ("'/a'", "'POST *'", true),
        ("['POST /a', '/b']", "'POST *'", true),
        ("'/a/:id'", "'/a/b'", true),
        ("{ auth = 'key' }", "'GET *'", true),
    ] {
        let policy = compile_text(&format!(
            "schema = 1\n[api.a]\nclass.both = ['/a', '/b']\n[api.a.limit]\n\
             l = {{ on = {on}, except = {except}, bucket = '9/s' }}\n"
        ));
        let warnings: Vec<String> = policy.warnings().iter().map(ToString::to_string).collect();
        let expected = ["p.toml:5:1: no request can reach limit `l`"];
        assert_eq!(warnings, if is_reached { &[][..] } else { &expected }, "{on} {except}");
    }
}

/// A denial without a decision has no body, so 200 would look like a success.
#[test]
fn without_a_decision_no_denial_has_status_200() {
    let policy = compile_text(
        "schema = 1\n[api.a]\ndenied.body = '{}'\n[api.a.limit]\nl = { bucket = '1/s', status = 200 }\n",
    );
    assert_eq!(policy.find_handle("a", None).unwrap().unavailable_reply.denial_status, 429);
}

#[test]
fn texts_that_show_no_time_to_wait_cause_a_warning() {
    const BODY: &str = "denied.body = '\"Retry after {retry_after}s\"'";
    let warnings = |api: &str, limits: &str| {
        let text = format!("schema = 1\n[api.a]\n{api}\n[api.a.limit]\n{limits}\n");
        let policy = compile_text(&text);
        policy.warnings().iter().map(ToString::to_string).collect::<Vec<_>>().join("|")
    };
    let rule = "deny = [{ when = '/x', code = 'no' }]";
    let tokens = "t = { meter = 'tokens', bucket = '9/s' }";
    for (api, limits, expected) in [
        (BODY, "l = { bucket = '9/s' }", ""),
        (BODY, tokens, "a request's cost exceeds the capacity of limit `t`"),
        (BODY, "l = { cap = 9 }", "a request's cost exceeds the capacity of limit `l`"),
        (BODY, "l = { cap = 9, mode = 'shadow' }", ""),
        (BODY, "l = { concurrent = 9, lease = '1min' }", "limit `l` denies the request"),
        (BODY, "l = { concurrent = 9, lease = '1min', retry_after = '5s' }", ""),
        (&format!("{BODY}\n{rule}"), "", "rule `no` denies the request"),
        ("denied.body = '{\"wait\": {retry_after}}'", tokens, ""),
        (&BODY.replace("body", "body.t"), "l = { cap = 9 }\nt = { bucket = '9/s' }", ""),
        (&format!("{}\ndenied.body.never = '1'", BODY.replace("body", "body.t")), tokens, ""),
    ] {
        let expected = match expected {
            "" => String::new(),
            why => format!("p.toml:3:15: `{{retry_after}}` is empty here if {why}"),
        };
        assert_eq!(warnings(api, limits), expected, "{api} {limits}");
    }
}

#[test]
fn errors_of_all_sources_are_reported_together() {
    let first = "schema = 1\n[api.a]\nclas.x = 1\nlimit.l = { bucket = '1/m' }\n";
    let second = "[api.a]\nheaders.preset = 'nonne'\n[[tests]]\n";
    let sources = [Source { name: "1", text: first }, Source { name: "2", text: second }];
    let errors = Policy::compile(&sources, &SEED).unwrap_err();
    let shown: Vec<String> = errors.iter().map(ToString::to_string).collect();
    assert_eq!(
        shown,
        [
            "1:3:1: unknown key `clas`",
            "1:4:25: `m` is not a unit of time",
            "2:1:1: `schema` is missing",
            "2:1:6: API `a` is defined twice",
            "2:2:18: unknown preset `nonne`",
            "2:3:3: unknown key `tests`",
        ]
    );
    let helps: Vec<&str> = errors.iter().filter_map(|error| error.help.as_deref()).collect();
    assert!(
        helps.contains(&"did you mean `class`?")
            && helps.contains(&"did you mean `min` or `month`?")
    );
}

#[test]
fn errors_show_their_line_and_a_caret() {
    let text = "schema = 1\n[api.a]\nlimit.l = { buckte = \"60/min\" }\n";
    let errors = Policy::compile(&[Source { name: "p.toml", text }], &SEED).unwrap_err();
    let expected = "\
error[kind]: limit `l` has no kind
 --> p.toml:3:7
  |
3 | limit.l = { buckte = \"60/min\" }
  |       ^
  |
  = help: add one, as in `bucket = \"60/min burst 120\"` or `fixed = \"5/min\"`

error[unknown-key]: unknown key `buckte`
 --> p.toml:3:13
  |
3 | limit.l = { buckte = \"60/min\" }
  |             ^^^^^^
  |
  = help: did you mean `bucket`?

2 errors in the policy
";
    assert_eq!(errors.render_plain(), expected);
}

fn charges(policy: &Policy, class: Option<&str>, values: &[Option<&[u8]>]) -> Vec<Charge> {
    let handle = policy.find_handle("a", class).unwrap();
    let (mut charges, mut limits) = (Vec::new(), Vec::new());
    let request = Request { values, costs: &[] };
    let context = Context::at(UtcTime::from_nanos(0));
    handle
        .resolve_matching(&request, &context, &mut Scratch::default(), &mut charges, &mut limits)
        .unwrap();
    charges
}

#[test]
fn a_new_quota_keeps_counters_and_a_new_window_length_does_not() {
    let keys = |kind: &str| {
        let text = format!("schema = 1\n[api.a.limit]\nl = {{ per = ['u'], {kind} }}\n");
        let values = [Some(&b"GET"[..]), Some(b"/"), Some(b"me")];
        let charges = charges(&compile_text(&text), None, &values);
        charges.iter().map(|charge| charge.key).collect::<Vec<_>>()
    };
    let bucket = keys("bucket = '60/min burst 120'");
    assert_eq!(bucket, keys("bucket = '10/hour burst 3', on = '/', cost = 2"));
    let fixed = keys("fixed = '5/min'");
    assert_ne!(bucket, fixed);
    assert_eq!(fixed, keys("fixed = '9/60s'"));
    assert_eq!(fixed[0], keys("fixed = '9/min, 10/day'")[0]);
    assert_ne!(fixed, keys("fixed = '5/2min'"));
    assert_ne!(fixed, keys("fixed = '5/min', align = 'first'"));
    let sliding = keys("sliding = '5/min'");
    assert_ne!(sliding, fixed);
    assert_eq!(sliding, keys("sliding = '9/60s'"));
    assert_eq!(sliding, keys("sliding.route = { '/x' = '1/min', '*' = '2/min' }"));
    assert_ne!(sliding, keys("sliding = '5/2min'"));
    let calendar = keys("calendar = '5/month'");
    assert_eq!(calendar[0], keys("calendar = '2/day, 9/month'")[1]);
    assert_ne!(calendar, keys("calendar = '5/week'"));
    assert_ne!(calendar, keys("calendar = '5/month', tz = 'Asia/Tokyo'"));
    assert_ne!(calendar, keys("calendar = '5/month', anchor = 15"));
    let permits = keys("concurrent = 5, lease = '1min'");
    assert_eq!(permits, keys("concurrent = 9, lease = '2min', mode = 'shadow'"));
    assert_eq!(keys("level = 5"), keys("level = 'unlimited'"));
}

fn mutated() -> impl Strategy<Value = String> {
    let edit = (any::<prop::sample::Index>(), 0usize..6, ".{0,3}|[\\[\\]{}='\"\\n*:/0-9]{1,2}");
    let edits = prop::collection::vec(edit, 1..4);
    (prop::sample::select(&EXAMPLES[..]), edits).prop_map(|(example, edits)| {
        // Most of an example is its tests, in which little can go wrong. A few of them are enough.
        let end = example.text.find("[[test]]").unwrap_or(example.text.len());
        let end = (end + 1500).min(example.text.len());
        let end = (end..).find(|end| example.text.is_char_boundary(*end)).unwrap_or(0);
        let mut text = example.text[..end].to_owned();
        for (at, remove, insert) in edits {
            let places: Vec<usize> = text.char_indices().map(|(place, _)| place).collect();
            let at = at.index(places.len());
            let end = places.get(at + remove).copied().unwrap_or(text.len());
            text.replace_range(places[at]..end, &insert);
        }
        text
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(512))]

    #[test]
    fn no_edited_policy_panics(text in mutated()) {
        match Policy::compile(&[Source { name: "p.toml", text: &text }], &SEED) {
            Ok(policy) => { prop_assert!(!policy.show().is_empty() || policy.apis().count() == 0); }
            Err(errors) => { prop_assert!(!errors.render_colored().is_empty()); }
        }
    }

    #[test]
    fn no_text_panics(text in "(schema = 1\n)?(\\[api\\.a\\]\n)?([a-z.]{1,8} = (1|'[a-z/0-9 ]{0,8}'|\\{ [a-z]{1,6} = '.' \\})\n){0,4}") {
        let _ = Policy::compile(&[Source { name: "p.toml", text: &text }], &SEED);
    }
}

#[test]
fn slow_and_deep_policies_are_refused_quickly() {
    let many = |piece: &str| piece.repeat(POLICY_BYTES_MAX / 4 / piece.len());
    let numbered = |before: &str, after: &str, count: usize| -> String {
        (0..count).map(|index| format!("{before}{index}{after}")).collect()
    };
    let api = "schema = 1\n[api.a]\n";
    let texts = [
        format!("{}b = 1", many("a.")),
        format!("a = {}", many("[")),
        format!("a = {}", many("{a=")),
        format!("[{}b]", many("a.")),
        format!("{api}class.x = [{}]", numbered("'/", "', ", 20_000)),
        format!("{api}{}", numbered("class.c", " = ['/']\n", 10_000)),
        format!("{api}limit.l = {{ bucket = '1/s', per = [{}] }}", numbered("'a", "', ", 20_000)),
        format!("{api}limit.l = {{ bucket = '1/s', on = [{}] }}", numbered("'a", "', ", 20_000)),
        format!("{api}limit.l = {{ fixed = '{}' }}", numbered("1/", "s, ", 20_000)),
        format!("{api}{}", numbered("limit.l", " = { bucket = '1/s' }\n", 6_000)),
        format!("{api}denied.body = '\"{}\"'", numbered("{attr.a", "}", 15_000)),
        format!("{api}headers.always = {{ {} }}", numbered("H", " = '', ", 15_000)),
        // Inline tables and keys with dots multiply: 6,000 tables within one another.
        format!("{}k = 1{}", format!("{}k={{", "k.".repeat(78)).repeat(79), "}".repeat(79)),
        many("x"),
        format!("#{}", many("xx")) + &many("y"),
    ];
    for text in texts {
        let errors = Policy::compile(&[Source { name: "p", text: &text }], &SEED).unwrap_err();
        assert!(errors.render_plain().ends_with("more\n") || errors.iter().count() < 110);
    }
}

#[test]
fn no_truncated_policy_panics() {
    let text = &BUILT_IN.text[..4000];
    for end in (0..text.len()).filter(|end| text.is_char_boundary(*end)).step_by(7) {
        if let Err(errors) = Policy::compile(&[Source { name: "p", text: &text[..end] }], &SEED) {
            errors.render_plain();
        }
    }
    let policy = compile_text(BUILT_IN.text);
    assert!(render_report(&policy.run_tests()).ends_with(" passed, 0 failed\n"));
}

#[test]
fn a_total_is_charged_by_the_classes_that_it_counts() {
    let policy = compile_text(
        "schema = 1\n[api.a]\nclass.x = ['/x']\nclass.y = ['/y']\n[api.a.limit]\n\
         all = { on = { limit = ['x', 'z'] }, per = ['user'], fixed = '9/day' }\n\
         x = { on = 'x', fixed = '5/day' }\ny = { on = 'y', fixed = '5/day' }\n\
         z = { on = '/z', fixed = '5/day' }\n",
    );
    let charge_count = |class| charges(&policy, Some(class), &[Some(&b"u"[..])]).len();
    let slots = |class| policy.find_handle("a", Some(class)).unwrap().slots().len();
    assert_eq!((charge_count("x"), slots("x"), charge_count("y"), slots("y")), (2, 1, 1, 0));
}

#[test]
fn limits_that_name_others_must_exist_and_make_no_cycle() {
    for (on, expected) in [
        ("'b'", ""),
        ("'c'", "cannot refer to limit `c`, because it refers to other limits itself"),
        ("'a'", "cannot refer to limit `a`, because it refers to other limits itself"),
        ("['b', 'd']", "unknown limit `d`"),
    ] {
        let limits = format!(
            "a = {{ on = {{ limit = {on} }}, fixed = '5/day' }}\nb = {{ fixed = '5/day' }}\n\
             c = {{ except = {{ limit = 'b' }}, fixed = '5/day' }}"
        );
        assert_eq!(problems_of("", &limits).join("|"), expected, "{on}");
    }
}

/// Regression: every class without a router of its own had a copy of the whole tree of routes. A
/// policy of 138 kB took 2.7 GB.
#[test]
fn classes_share_one_tree_of_routes() {
    let policy = compile_text(
        "schema = 1\n[api.a]\nclass.b = ['GET /b/*']\nclass.c = ['GET /c/*']\n\
         [api.a.limit]\nl = { on = ['GET /:any/x'], bucket = '1/s' }\n",
    );
    let routers: Vec<_> =
        policy.handles().iter().filter_map(|handle| handle.routing.router.as_ref()).collect();
    assert_eq!(routers.len(), 3);
    assert!(routers.iter().all(|router| Arc::ptr_eq(router, routers[0])));
}

/// The steps of compiling a text, and its errors.
fn steps_of(text: &str) -> (u64, Vec<String>) {
    let (mut errors, mut budget) = (Errors::default(), Budget::default());
    let mut policy = compile_text("schema = 1\n");
    for api in &text::parse(0, text, &mut errors).apis {
        Compiler::new(api, &SEED, &mut budget, &mut errors).compile(&mut policy);
    }
    (budget.steps, errors_of(text))
}

/// Regression: limits with `route` in `per` took seconds each where an API has a thousand routes,
/// and each class had a copy of all tables.
#[test]
fn real_policies_take_few_steps() {
    for example in EXAMPLES {
        let (steps, errors) = steps_of(example.text);
        assert!(steps < STEPS_MAX / 500 && errors.is_empty(), "{}: {steps}", example.name);
    }
    // A large API: 100 classes, 1,000 routes with a limit each, and a table of 8,000 customers.
    let list = |count: usize, entry: &dyn Fn(usize) -> String| {
        (0..count).map(entry).collect::<Vec<_>>().join(", ")
    };
    let class = |class| {
        let route = |number: usize| format!("'GET /v1/area{class}/:id/part{number}'");
        format!("class.c{class} = [{}]\n", list(10, &route))
    };
    let customers = |limit: usize| {
        format!(
            "customers{limit}.bucket.attr.customer = {{ {}, '*' = '1/s' }}\n",
            list(1000, &|number| format!("k{number} = '{}/s'", number + 1))
        )
    };
    let text = format!(
        "schema = 1\n[api.a]\ntiers = ['free', 'pro', 'vip']\n{}[api.a.limit]\n\
         each = {{ per = ['user', 'route'], bucket = '5/s' }}\n{}{}",
        (0..100).map(class).collect::<String>(),
        (0..8).map(customers).collect::<String>(),
        (0..100).map(|c| format!("l{c} = {{ on = 'c{c}', bucket = '9/s' }}\n")).collect::<String>(),
    );
    let (steps, errors) = steps_of(&text);
    assert!(steps < STEPS_MAX / 20 && errors.is_empty(), "{steps} {errors:?}");
}

/// Regression: policies of some kilobytes took gigabytes, or minutes to compile.
#[test]
fn a_policy_that_takes_too_many_steps_is_refused_with_the_reason() {
    let list = |count: usize, entry: &dyn Fn(usize) -> String| -> String {
        (0..count).map(|number| entry(number) + ", ").collect()
    };
    let classes: String =
        (0..1000).map(|class| format!("class.c{class} = ['/c{class}']\n")).collect();
    let limits = |count: usize, rest: &str| -> String {
        let one = |limit| format!("l{limit} = {{ on = {{ u = '{limit}' }}, {rest} }}\n");
        format!("[api.a.limit]\n{}", (0..count).map(one).collect::<String>())
    };
    let routes = |name: usize, list: String| format!("class.r{name} = [{list}]\n");
    for (api, limits, reason) in [
        (
            classes.clone(),
            limits(500, "bucket = '5/s'"),
            "has 1000 classes, and 500000 such limits",
        ),
        (
            (0..4).map(|at| routes(at, list(1000, &|index| format!("'/{at}/{index}'")))).collect(),
            limits(510, "per = ['route'], bucket = '5/s'"),
            "distinguishes 4000 classes or routes",
        ),
        (
            String::new(),
            format!(
                "[api.a.limit]\nl.fixed.attr.x = {{ {}'*' = '1/1s' }}\nm.fixed.attr.x = {{ {0}'*' = '1/1s' }}\n",
                list(1000, &|index| format!("v{index} = '{0}/{0}s'", index + 1)),
            ),
            "has 1000 windows, and each has 1001 values",
        ),
        (
            routes(0, list(1000, &|index| format!("'/{index}{}'", "/a".repeat(50))))
                + &routes(1, list(1000, &|index| format!("'{}/b{index}'", "/:a".repeat(50)))),
            limits(1, "bucket = '5/s'"),
            "many have `:name` where others have a literal segment",
        ),
    ] {
        let text = format!("schema = 1\n[api.a]\n{api}{limits}");
        let errors = Policy::compile(&[Source { name: "p", text: &text }], &SEED).unwrap_err();
        let error = errors.iter().next().unwrap();
        let help = error.help.as_deref().unwrap_or_default();
        assert!(error.message.contains("steps, but at most 10000000 are allowed"), "{error}");
        assert!(help.contains(reason), "{help}\n{reason}");
        assert!(errors.iter().count() == 1, "{errors}");
    }
}

/// Regression: compiling 60,000 steps of tests took minutes, because each looked for its line from
/// the beginning of the text.
#[test]
fn many_steps_of_tests_compile_quickly() {
    let step = "{ send = 'GET /' },\n";
    let text = format!(
        "schema = 1\n[api.a.limit]\nl.bucket = '1/s'\n[[test]]\napi = 'a'\nsteps = [\n{}]\n",
        step.repeat(POLICY_BYTES_MAX / step.len() - 10)
    );
    assert_eq!(compile_text(&text).tests()[0].line(), 4);
}
