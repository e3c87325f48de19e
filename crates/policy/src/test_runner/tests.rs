//! Tests of the compiler and runner for policy tests.

use super::report::{TestReport, render_report};
use crate::testing::{BUILT_IN, Policy, SEED, Source, compile_text};

fn run(text: &str) -> TestReport {
    compile_text(text).run_tests()
}

fn problems(text: &str) -> Vec<String> {
    let source = Source { name: "p.toml", text };
    match Policy::compile(&[source], &SEED) {
        Ok(_) => Vec::new(),
        Err(errors) => errors.iter().map(ToString::to_string).collect(),
    }
}

const POLICY: &str = r#"schema = 1
[api.a]
class.x = ["POST /x"]
[api.a.limit]
calls = { on = "x", per = ["user"], fixed = "2/min, 3/hour", status = 418 }
bytes = { on = "x", meter = "up", bucket = "100/s burst 100" }
[api.a.headers]
preset = "x-ratelimit"
from = ["calls.minute"]
denied.X-Type = "{binding.window}"
[api.a.denied]
body = '{"w":"{binding.window}","r":{retry_after},"u":{calls.hour.used},"d":"{day.limit}"}'
"#;

#[test]
fn a_weighted_sum_is_checked_reserved_and_settled() {
    let text = r#"schema = 1
[api.a.meter.price]
input = 1
cached = 0.1
output.attr.model = { mini = 1.5, "*" = 6 }
[api.a.limit]
plan = { meter = "price", fixed = "100/day" }
[[test]]
api = "a"
steps = [
  { send = "GET / model=mini", cost = { cached = 1, output = 1 }, remaining = { plan = 98 } },
  { send = "GET /", cost = { cached = 30, output = 1 }, remaining = { plan = 89 } },
  { send = "GET / model=new", cost = { price = 3, output = 1 }, remaining = { plan = 80 } },
  { reserve = "r", send = "GET / model=mini", cost = { input = 20, output = 99 }, at_least = { output = 1 }, granted = { output = 40 } },
  { settle = "r", cost = { input = 10, cached = 10, output = 3 } },
  { send = "GET /", cost = { input = 1 }, remaining = { plan = 63 } },
]
"#;
    let report = run(text);
    assert_eq!(report.failed(), 0, "{}", render_report(&report));
}

#[test]
fn the_built_in_example_passes_all_its_tests() {
    let report = run(BUILT_IN.text);
    let shown = render_report(&report);
    assert_eq!(report.failed(), 0, "{shown}");
    assert!(report.passed() > 4500, "{shown}");
    assert_eq!(report.tests.len(), 9);
}

#[test]
fn windows_and_meters_are_tested_too() {
    let policy = POLICY.replace("{day.limit}", "{minute.reset_s}");
    let report = run(&format!(
        r#"{policy}
[[test]]
api = "a"
start = 2024-05-03T15:28:20Z
steps = [
  {{ send = "POST /x user=u", times = 2, expect = "allow", headers = {{ X-RateLimit-Remaining = "0", X-RateLimit-Reset = "1714750140", X-Type = false }} }},
  {{ send = "POST /x user=u", expect = "deny calls.minute", status = 418, headers = {{ x-type = "minute", Retry-After = "40" }}, body = '{{"w":"minute","r":40,"u":2,"d":"40"}}' }},
  {{ at = "40s", send = "POST /x user=u", expect = "allow" }},
  {{ send = "POST /x user=u", expect = "deny calls.hour", headers = {{ X-Type = "hour", Retry-After = "1860" }} }},
  {{ send = "POST /x user=v", cost = {{ up = 100 }}, expect = "allow" }},
  {{ send = "POST /x user=v", cost = {{ up = 50 }}, expect = "deny bytes", status = 429, headers = {{ X-Type = false, Retry-After = "1" }} }},
  {{ send = "POST /x user=w", cost = {{ up = 101 }}, expect = "deny", headers = {{ Retry-After = false }}, body = '{{"w":"","r":null,"u":0,"d":"60"}}' }},
  {{ send = "POST /x", expect = "deny calls", status = 400, headers = {{ Retry-After = false, Cache-Control = "no-store" }}, body = false }},
]
"#
    ));
    assert_eq!(report.failed(), 0, "{}", render_report(&report));
}

#[test]
fn a_failure_shows_its_line_and_both_values() {
    let policy = POLICY.replace("{day.limit}", "");
    let report = run(&format!(
        r#"{policy}
[[test]]
name = "wrong"
api = "a"
steps = [
  {{ send = "POST /x user=u", times = 3, expect = "allow" }},
  {{ send = "POST /x user=u", expect = "allow" }},
]
[[test]]
api = "a"
steps = [
  {{ send = "POST /x user=u", expect = "allow", status = 204, headers = {{ X-RateLimit-Limit = "3", Retry-After = "1" }} }},
]
[[test]]
api = "a"
steps = [{{ send = "POST /x", expect = "allow" }}]
"#
    ));
    assert_eq!((report.passed(), report.failed()), (3, 5));
    assert_eq!(
        render_report(&report),
        r#"FAIL  wrong (p.toml:14), 2 passed, 1 failed
      p.toml:18: POST /x user=u (3 of 3)
        decision
          found     deny calls.minute
          expected  allow
FAIL  a (p.toml:21), 1 passed, 3 failed
      p.toml:24: POST /x user=u
        status
          found     200
          expected  204
      p.toml:24: POST /x user=u
        X-RateLimit-Limit
          found     "2"
          expected  "3"
      p.toml:24: POST /x user=u
        Retry-After
          found     (none)
          expected  "1"
FAIL  a (p.toml:26), 0 passed, 1 failed
      p.toml:28: POST /x
        decision
          found     deny: attribute `user` is missing; limit `calls` needs it
          expected  allow

3 passed, 5 failed
"#
    );
}

#[test]
fn names_in_tests_must_exist() {
    let policy = POLICY.replace("{day.limit}", "");
    let found = problems(&format!(
        r#"{policy}
[[test]]
api = "b"
steps = [{{ send = "POST /x" }}]
[[test]]
api = "a"
steps = [
  {{ send = "POST /x usr=1", expect = "deny cals", headers = {{ X-RateLimit-Limt = "1" }} }},
  {{ send = "POST", expect = "maybe", cost = {{ upp = 1 }} }},
  {{ send = "POST /x method=1 user=1 user=2 user", cost = 2 }},
]
"#
    ));
    assert_eq!(
        found,
        [
            "p.toml:15:7: unknown API `b`",
            "p.toml:20:21: no limit reads the attribute `usr`",
            "p.toml:20:38: unknown limit `cals`",
            "p.toml:20:63: the API never sends the header `X-RateLimit-Limt`",
            "p.toml:21:12: no request",
            "p.toml:21:29: `maybe` is not a decision",
            "p.toml:21:47: no limit reads the meter `upp`",
            "p.toml:22:21: no limit reads the attribute `method`",
            "p.toml:22:37: `user` is listed twice",
            "p.toml:22:44: `user` is not an attribute",
        ]
    );
}

/// Regression: a setting that did not fit its step was ignored, and the test passed without it.
#[test]
fn settings_that_do_not_fit_a_step_are_errors() {
    let policy = POLICY.replace("{day.limit}", "");
    let found = problems(&format!(
        r#"{policy}
[[test]]
api = "a"
steps = [
  {{ send = "POST /x user=1", cost = -5 }},
  {{ send = "POST /x user=1", remaining = {{ calls = "-5" }} }},
  {{ release = "p", cost = 2 }},
  {{ send = "POST /x user=1", adjust = "calls", by = 1, permit = "p" }},
]
"#
    ));
    assert_eq!(
        found,
        [
            "p.toml:19:3: `cost` is only for steps that send a request",
            "p.toml:20:3: `permit` is only for steps that send a request",
        ],
        "what is misplaced ends the reading"
    );
    let found = problems(&format!(
        r#"{policy}
[[test]]
api = "a"
steps = [
  {{ send = "POST /x user=1", cost = -5 }},
  {{ send = "POST /x user=1", remaining = {{ calls = "-5" }} }},
]
"#
    ));
    assert_eq!(
        found,
        [
            "p.toml:17:37: expected an amount from 0 to 2^53, but found -5",
            "p.toml:18:52: expected an amount from 0 to 2^53, but found -5",
        ]
    );
}

/// A policy whose denials show two attributes, and a test that expects these bodies.
fn echo(steps: &[(&str, &str)]) -> String {
    let steps = steps.iter().map(|(send, body)| {
        format!("{{ send = {:?}, expect = 'deny', body = {body:?} }},\n", format!("GET /x {send}"))
    });
    format!(
        "schema = 1\n[api.a]\nlimit.l = {{ cap.attr.team = {{ x = 1, '*' = 0 }} }}\n\
         denied = {{ type = 'text', body = '<{{attr.user}}|{{attr.team}}>' }}\n\
         [[test]]\napi = 'a'\nsteps = [\n{}]\n",
        steps.collect::<String>()
    )
}

#[test]
fn a_value_in_quotes_may_have_spaces() {
    let policy = compile_text(&echo(&[
        (r#"user="Ada Lovelace" team=t"#, "<Ada Lovelace|t>"),
        (r#"user=" ada  " team='é b'"#, "< ada  |é b>"),
        (r#"user="ada" team="""#, "<ada|>"),
        (r#"user=" " team="a team=b""#, "< |a team=b>"),
        (r#"user='say "hi" now' team=o'b"#, r#"<say "hi" now|o'b>"#),
    ]));
    let report = policy.run_tests();
    assert_eq!(report.failed(), 0, "{}", render_report(&report));
    let open = problems(&echo(&[(r#"user="Ada Lovelace"#, "")]));
    assert!(open[0].contains("`Lovelace` is not an attribute"), "{open:?}");
}

#[test]
fn quotes_are_text_in_a_test_that_does_not_need_them() {
    let policy = compile_text(&echo(&[
        (r#"user="ada" team='t'"#, r#"<"ada"|'t'>"#),
        (r#"user="a team=b""#, r#"<"a|b">"#),
    ]));
    let report = policy.run_tests();
    assert_eq!(report.failed(), 0, "{}", render_report(&report));
}

#[test]
fn quotes_always_delimit_carriers_and_declared_attributes() {
    for step in [
        (r#"@cookie="theme=dark; team=t; sid=s""#, "<s|>"),
        (r#"@cookie="sid=s; team=t""#, "<s|>"),
        (r#"@cookie="sid=1""#, "<1|>"),
        ("user='a team=b'", "<a team=b|>"),
        (r#"user=a team="t""#, r#"<a|"t">"#),
    ] {
        let text = echo(&[step]).replace("limit.l", "attribute.user.cookie = 'sid'\nlimit.l");
        let report = compile_text(&text).run_tests();
        assert_eq!(report.failed(), 0, "{}", render_report(&report));
    }
}

#[test]
fn only_adjusts_one_link() {
    let text = r#"schema = 1
[api.a.limit]
plan = { per = ["user"], calendar = "10/month", split = true, otherwise = "extra" }
extra = { per = ["user"], calendar = "20/month" }
[[test]]
api = "a"
steps = [
  { send = "GET / user=u", cost = 15 },
  { adjust = "plan", send = "GET / user=u", by = -3, only = true },
  { adjust = "extra", send = "GET / user=u", by = -1, only = true },
  { send = "GET / user=u", remaining = { plan = 2, extra = 16 } },
]
"#;
    let report = run(text);
    assert_eq!(report.failed(), 0, "{}", render_report(&report));

    let unset = text.replace("only = true", "only = false");
    assert_eq!(run(&unset.replace("plan = 2, extra = 16", "plan = 0, extra = 18")).failed(), 0);

    let misplaced = problems(&text.replace("cost = 15", "only = true"));
    assert!(misplaced[0].contains("`only` needs `adjust`"), "{misplaced:?}");
}
