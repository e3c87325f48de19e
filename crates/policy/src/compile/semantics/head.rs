//! Tests that HEAD counts as GET, and is distinguished from GET only if the API names HEAD.

use crate::test_runner::report::render_report;
use crate::testing::{OverrideText, compile_text, errors_of};

/// Runs `steps` against `api`.
fn assert_passes(api: &str, steps: &str) {
    let policy = compile_text(&format!(
        "schema = 1\n[api.a]\n{api}\n[[test]]\napi = 'a'\nsteps = [{steps}]"
    ));
    let report = policy.run_tests();
    assert!(report.failed() == 0 && report.passed() > 0, "{}", render_report(&report));
}

#[test]
fn head_has_limits_of_its_own_and_evades_none_for_get() {
    for (head, get) in [
        ("'HEAD *'", "'GET *'"),
        ("{ method = 'HEAD' }", "{ method = 'GET' }"),
        ("{ route = 'HEAD /x' }", "{ method = 'G*' }"),
    ] {
        let api = format!(
            "limit.head = {{ on = {head}, fixed = '9/day' }}
             limit.both = {{ on = {get}, fixed = '9/day' }}
             limit.get = {{ on = {get}, except = {head}, fixed = '9/day' }}"
        );
        let steps = "{ send = 'GET /x', times = 3 },
            { send = 'head /x', remaining = { head = 8, both = 5 } },
            { send = 'GET /x', remaining = { both = 4, get = 5 } }";
        assert_passes(&api, steps);
    }
}

#[test]
fn in_a_table_head_comes_first() {
    for table in [
        "cost.route = { 'GET /a/b' = 5, '/a/*' = 3, 'HEAD *' = 1, 'HEAD /a/c' = 2, '*' = 4 }",
        "cost.route = { 'HEAD /a/c' = 2, 'HEAD *' = 1, '*' = 4, '/a/*' = 3, 'GET /a/b' = 5 }",
    ] {
        assert_passes(
            &format!("limit.l = {{ fixed = '99/day', {table} }}"),
            "{ send = 'HEAD /a/b', remaining = { l = 98 } },
             { send = 'HEAD /a/c', remaining = { l = 96 } },
             { send = 'GET /a/b', remaining = { l = 91 } },
             { send = 'GET /a/c', remaining = { l = 88 } }",
        );
    }
}

#[test]
fn keys_tell_head_from_get_only_if_the_api_names_it() {
    for per in ["method", "endpoint", "route"] {
        for (on, left) in [("'GET /x'", 7), ("['GET /x', 'HEAD /x']", 8)] {
            let api = format!("limit.l = {{ on = {on}, per = ['{per}'], fixed = '9/day' }}");
            let steps = format!(
                "{{ send = 'GET /x' }}, {{ send = 'HEAD /x', remaining = {{ l = {left} }} }}"
            );
            assert_passes(&api, &steps);
        }
    }
}

#[test]
fn an_override_finds_the_counter_of_head() {
    for (on, is_apart) in [("'GET *'", false), ("['HEAD *', 'GET *']", true)] {
        let limit = format!("l = {{ on = {on}, per = ['method'], fixed = '9/day' }}");
        let policy = compile_text(&format!("schema = 1\n[api.a.limit]\n{limit}"));
        let key = |method: &[u8]| {
            let (key, quota) = (Some(&[("method", method)][..]), Some("1/day"));
            let text = OverrideText { api: "a", limit: "l", key, quota, mode: None, until: None };
            text.targets(&policy).unwrap()[0].key
        };
        assert_eq!(key(b"head") != key(b"GET"), is_apart);
    }
}

#[test]
fn other_overlaps_with_head_are_errors() {
    let errors = |list| errors_of(&format!("schema = 1\n[api.a]\nclass.c = {list}"));
    assert_eq!(errors("['/x', 'HEAD /x']"), ["unreachable route `HEAD /x`"]);
    assert_eq!(errors("['HEAD /x/:a', 'HEAD /:b/y']").len(), 1);
}
