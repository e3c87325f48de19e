//! Tests of calendar periods and anchors, and of the counter identities that they produce.

use crate::test_runner::report::render_report;
use crate::testing::{compile_text, errors_of};

fn text(limit: &str) -> String {
    format!("schema = 1\n[api.a.limit]\nl = {{ {limit} }}\n")
}

/// Runs `steps` against `limit`, starting in the last second of 5 April 2023 in London.
fn assert_passes(limit: &str, more: &str, steps: &str) {
    let test = format!("[[test]]\napi = 'a'\nstart = '2023-04-05T22:59:59Z'\nsteps = [{steps}]");
    let report = compile_text(&format!("{}{more}\n{test}", text(limit))).run_tests();
    assert!(report.failed() == 0 && report.passed() > 0, "{}", render_report(&report));
}

#[test]
fn a_fiscal_year_lasts_over_its_leap_day() {
    // The second quota is too large for a narrow counter.
    for units in [2_u64, 1 << 40] {
        assert_passes(
            &format!("calendar = '{units}/year', tz = 'Europe/London', anchor = 'april 6'"),
            "[api.a.headers]\npreset = 'kong'",
            &format!(
                "{{ send = 'GET /', cost = {units}, expect = 'allow' }},
                 {{ send = 'GET /', expect = 'deny l.year', headers = {{ Retry-After = '1' }} }},
                 {{ at = '1s', send = 'GET /', cost = {units}, headers = {{ X-RateLimit-Remaining-Year = '0' }} }},
                 {{ send = 'GET /', headers = {{ Retry-After = '31622400' }} }},
                 {{ at = '31622400s', send = 'GET /', expect = 'deny l' }},
                 {{ at = '31622401s', send = 'GET /', expect = 'allow' }}"
            ),
        );
    }
}

#[test]
fn one_date_from_the_request_begins_month_quarter_and_year() {
    assert_passes(
        "calendar = '1/month, 2/quarter, 3/year', anchor = 'attr.since'",
        "",
        "{ send = 'GET / since=2019-11-30', expect = 'allow' },
         { send = 'GET / since=2019-11-30', expect = 'deny l.month' },
         { at = '25day', send = 'GET / since=2019-11-30', remaining = { 'l.quarter' = 0 } },
         { at = '55day', send = 'GET / since=2019-11-30', remaining = { 'l.quarter' = 1 } },
         { at = '238day', send = 'GET / since=2019-11-30', expect = 'deny l.year' },
         { at = '239day', send = 'GET / since=2019-11-30', expect = 'allow' },
         { send = 'GET / since=11', expect = 'deny l', status = 400 }",
    );
}

#[test]
fn a_year_can_answer_from_memory() {
    assert_eq!(compile_text(&text("calendar = '5120/year', answer = 'memory'")).shares().len(), 1);
}

#[test]
fn a_number_is_no_anchor_of_a_year() {
    let errors = |limit| errors_of(&text(limit));
    assert_eq!(
        errors("calendar = '1/year', anchor = 4"),
        ["`4` is not a valid anchor for these windows"]
    );
    assert_eq!(
        errors("calendar = '1/month, 9/year', anchor = 4"),
        ["`4` does not specify the month in which a quarter or year begins"]
    );
}

/// Returns the identity of each window, without the time zone.
fn identities(quota: &str, anchor: &str) -> String {
    let policy = compile_text(&text(&format!("calendar = '{quota}', anchor = '{anchor}'")));
    let limits = policy.find_handle("a", None).unwrap().limits().iter();
    limits
        .map(|limit_info| limit_info.capacity.window_identity.replace(" UTC", ""))
        .collect::<Vec<_>>()
        .join(", ")
}

#[test]
fn anchors_that_earlier_releases_accept_identify_counters_as_written() {
    for (quota, anchor, expected) in [
        ("1/month", "1", "month 1"),
        ("1/month", "05", "month 05"),
        ("1/day, 2/week", "0", "day 0, week 0"),
        ("1/day, 2/month", "28", "day 28, month 28"),
        ("1/week, 2/month", "Monday", "week Monday, month Monday"),
        ("1/month, 2/year", "attr.a", "month attr.a, year attr.a"),
    ] {
        assert_eq!(identities(quota, anchor), expected);
    }
}

#[test]
fn the_spelling_of_a_time_or_date_does_not_identify_counters() {
    for (quota, anchors, expected) in [
        ("1/month, 2/year", "april 15|15 Apr|04-15|2024-04-15", "month 15, year 04-15"),
        ("1/month, 2/quarter, 3/year", "april|4-1", "month, quarter, year 04-01"),
        ("1/quarter", "march 6|december 6", "quarter 03-06"),
        ("1/day, 2/week", "13|13:00", "day 13, week 13"),
        ("1/day, 2/week", "9:05|09:05", "day 9:05, week"),
        ("1/day, 2/month", "28|may 28", "day 28, month 28"),
        // The bare number `13` would anchor both windows.
        ("1/day, 2/month", "13:00", "day 13, month"),
        ("1/day, 2/month", "may 13", "day, month 13"),
        ("1/day, 2/year", "may 28", "day, year 05-28"),
        ("1/day, 2/year", "13|13:00", "day 13, year"),
    ] {
        for anchor in anchors.split('|') {
            assert_eq!(identities(quota, anchor), expected, "{anchor}");
        }
    }
}
