//! Checks that names and settings that the release with data format 2 allowed keep their meaning.

use crate::render_report;
use crate::testing::{compile_text, errors_of};

/// Runs the one test of a policy.
fn passes(text: &str) {
    let report = compile_text(text).run_tests();
    assert!(report.tests.len() == 1 && report.failed() == 0, "{}", render_report(&report));
}

#[test]
fn an_api_may_be_called_like_each_of_its_keys() {
    let names = "tiers tier_default subject log_attrs class deny bypass limit headers text denied";
    for name in names.split(' ') {
        passes(&format!(
            "schema = 1
            [api.{name}.limit]
            l = {{ fixed = '1/min' }}
            [[test]]
            api = '{name}'
            steps = [{{ send = 'GET /', expect = 'allow' }}, {{ send = 'GET /', expect = 'deny l' }}]"
        ));
        assert!(errors_of(&format!("schema = 1\n[api.{name}]")).is_empty());
        let found = errors_of(&format!("schema = 1\n[api.{name}]\norders = 1"));
        assert_eq!(found, [format!("`{name}` is an API setting, not an API name")]);
    }
}

/// The text for `never` must not become that of rules, caps and costs that can never fit.
#[test]
fn the_text_of_a_limit_called_never_is_only_for_that_limit() {
    passes(
        r#"schema = 1
        [api.a]
        deny = [{ when = '/closed' }]
        limit.never = { on = '/never', fixed = '1/min' }
        limit.size = { on = '/size', cap = 1 }
        limit.other = { on = '/other', fixed = '1/min' }
        denied.body = { never = '"own {never.limit}"', '*' = '"all"' }
        [[test]]
        api = 'a'
        steps = [
          { send = 'GET /never', expect = 'allow' },
          { send = 'GET /never', expect = 'deny never', body = '"own 1"' },
          { send = 'GET /never', cost = 2, expect = 'deny never', body = '"own 1"' },
          { send = 'GET /size', cost = 2, expect = 'deny size', body = '"all"' },
          { send = 'GET /other', cost = 2, expect = 'deny other', body = '"all"' },
          { send = 'GET /closed', status = 403, body = '"all"' },
        ]"#,
    );
}

#[test]
fn placeholders_show_a_limit_called_from_and_not_the_limit_of_the_preset() {
    for (rates, limit_name) in [("5/min", "from"), ("5/min, 9/day", "from.minute")] {
        passes(&format!(
            "schema = 1
            [api.a]
            limit.from = {{ fixed = '{rates}' }}
            limit.other = {{ fixed = '70/min' }}
            headers = {{ preset = 'x-ratelimit', from = 'other', always.X-From = '{{{limit_name}.limit}}' }}
            [[test]]
            api = 'a'
            steps = [{{ send = 'GET /', headers = {{ X-From = '5', X-RateLimit-Limit = '70' }} }}]"
        ));
    }
}

#[test]
fn a_doubtful_setting_keeps_its_meaning_and_causes_one_warning() {
    for (api, steps) in [
        (
            "limit.l = { per = ['ip/32'], level = 1 }",
            "{ send = 'GET / ip=10.0.0.1' }, { send = 'GET / ip=10.0.0.2', expect = 'allow' }, \
             { send = 'GET / ip=2001:db8:1::' }, { send = 'GET / ip=2001:db8:2::', expect = 'deny' }",
        ),
        (
            "limit.l.level = 1\ndenied.body = '[{l.reset_s}]'",
            "{ send = 'GET /', cost = 2, body = '[null]' }",
        ),
        (
            "limit.l.cap = 1\nheaders.always.X-Used = '{l.used}'",
            "{ send = 'GET /', headers = { X-Used = false } }",
        ),
        (
            "limit.l.fixed = '5/min'\nheaders = { preset = 'x-ratelimit', from = [] }",
            "{ send = 'GET /', headers = { X-RateLimit-Limit = '5' } }",
        ),
        (
            "limit.l.fixed = '5/min'\nheaders = { preset = 'openai', from.tokens = [] }",
            "{ send = 'GET /', headers = { x-ratelimit-limit-tokens = false } }",
        ),
    ] {
        let text = format!("schema = 1\n[api.a]\n{api}\n[[test]]\napi = 'a'\nsteps = [{steps}]");
        passes(&text);
        assert_eq!(compile_text(&text).warnings().len(), 1, "{api}");
    }
}
