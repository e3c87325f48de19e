//! Tests which limits a report charges or skips when an attribute is unusable, and when the whole
//! report is rejected.

use tollkeeper_engine::time::UtcTime;

use super::*;
use crate::testing::compile_text;

const TOKENS: &str =
    "tokens = { per = ['account'], meter = 'tokens', fixed = '99/day', charge = 'reported' }";

/// The names of the charged limits and of the skipped limits, or the error message.
#[derive(Debug, PartialEq)]
enum Outcome {
    Applied { charged: String, skipped: String },
    FreeStatus { charged: String },
    Rejected(String),
}

fn applied(charged: &str, skipped: &str) -> Outcome {
    Outcome::Applied { charged: charged.into(), skipped: skipped.into() }
}

fn calls(options: &str) -> String {
    format!("calls = {{ per = ['account'], calendar = '9/month', keep = '90day', {options} }}")
}

fn report(limits: &[&str], attributes: &[(&str, &str)]) -> Outcome {
    let policy = compile_text(&format!("schema = 1\n[api.a.limit]\n{}", limits.join("\n")));
    let handle = policy.find_handle("a", None).unwrap();
    let mut values = vec![None; handle.slots().len()];
    for (name, value) in [("method", "GET"), ("path", "/")].iter().chain(attributes) {
        values[handle.slot(name).unwrap()] = Some(value.as_bytes());
    }

    let request = Request { values: &values, costs: &[] };
    let context = Context::at(UtcTime::from_nanos(0));
    let mut charges = Vec::new();
    let mut indexes = Vec::new();
    let scratch = &mut Scratch::default();
    let names = |indexes: &[u16]| {
        let names = indexes.iter().map(|index| &*handle.limits()[usize::from(*index)].name);
        names.collect::<Vec<_>>().join(" ")
    };
    match handle.resolve_report(None, &request, &context, scratch, &mut charges, &mut indexes) {
        Ok((resolved, skipped)) if resolved.free_status.is_some() && skipped.is_empty() => {
            Outcome::FreeStatus { charged: names(&indexes) }
        }
        Ok((resolved, skipped)) => {
            let skipped: Vec<u16> = skipped.iter().map(|skip| skip.limit).collect();
            assert_eq!(resolved.has_skipped, !skipped.is_empty());
            applied(&names(&indexes), &names(&skipped))
        }
        Err(error) => {
            assert!(charges.is_empty() && indexes.is_empty());
            Outcome::Rejected(error.describe(handle).to_string())
        }
    }
}

fn with_status(limits: &[&str], status: &str) -> Outcome {
    report(limits, &[("account", "a"), ("status", status)])
}

#[test]
fn an_unusable_status_skips_only_the_limits_that_need_it() {
    let conditions = ["'2*'", "['200', '204']", "{ min = 200, max = 299 }"];
    for condition in conditions {
        let calls = calls(&format!("charge = {{ status = {condition} }}"));
        let limits = [&calls, TOKENS];
        assert_eq!(with_status(&limits, "200"), applied("calls tokens", ""));
        assert_eq!(with_status(&limits, "500"), applied("tokens", ""));
        assert_eq!(report(&limits, &[("account", "a")]), applied("tokens", "calls"));
        for status in ["", "timeout", "$status", "-1", "+200"] {
            assert_eq!(with_status(&limits, status), applied("tokens", "calls"), "{status}");
        }
    }
}

#[test]
fn a_missing_status_is_never_free_however_the_limit_reads_it() {
    for options in [
        "charge = { status = ['2*', 'ok'] }",
        "charge = 'reported', on = { status = '2*' }",
        "charge = 'reported', on = { status = { min = 200, max = 299 } }",
        "charge = 'reported', cost.attr.status = { '2*' = 1, '*' = 0 }",
        "charge = 'reported', cost.range.status = { '200..299' = 1, '*' = 0 }",
    ] {
        let limits = [&calls(options), TOKENS];
        assert_eq!(with_status(&limits, "200"), applied("calls tokens", ""), "{options}");
        assert_eq!(with_status(&limits, "500"), applied("tokens", ""), "{options}");
        let without_status = report(&limits, &[("account", "a")]);
        assert_eq!(without_status, applied("tokens", "calls"), "{options}");
    }
}

/// Regression: a word left a gap in an exact total, although the table made it free.
#[test]
fn a_word_is_free_and_logged_if_every_other_status_is_free() {
    let logged = |charged: &str| Outcome::FreeStatus { charged: charged.into() };
    for options in [
        "charge = 'reported', cost.attr.status = { '2*' = 1, '*' = 0 }",
        "charge = 'reported', cost.range.status = { '200..299' = 1, '*' = 0 }",
        "charge = 'reported', cost.route = { '/'.attr.status = { '200' = 1, '*' = 0 } }",
        "charge = { status = '2*' }, cost.attr.status = { '201' = 2, '*' = 0 }",
    ] {
        let calls = calls(options);
        assert_eq!(with_status(&[&calls, TOKENS], "timeout"), logged("tokens"), "{options}");
        assert_eq!(with_status(&[&calls], "$status"), logged(""), "{options}");
        assert_eq!(with_status(&[&calls], ""), applied("", "calls"), "{options}");
    }

    let words = calls("charge = 'reported', cost.attr.status = { '2*' = 1, x = 0, '*' = 0 }");
    assert_eq!(with_status(&[&words, TOKENS], "timeout"), applied("tokens", ""));
}

#[test]
fn a_word_is_skipped_if_the_cost_table_does_not_make_it_free() {
    for options in [
        "charge = 'reported', cost.range.status = { '500..' = 0, '*' = 1 }",
        "charge = { status = '2*' }, cost.attr.status = { '204' = 0, '*' = 1 }",
    ] {
        let limits = [&calls(options), TOKENS];
        assert_eq!(with_status(&limits, "timeout"), applied("tokens", "calls"), "{options}");
    }

    let ranges = calls("charge = 'reported', cost.range.status = { '200..299' = 1, '*' = 0 }");
    for status in ["200 OK", "200.0", " 200", "+200"] {
        assert_eq!(with_status(&[&ranges, TOKENS], status), applied("tokens", "calls"), "{status}");
    }

    let cost = "cost.range.size = { '9..' = 5, '*'.attr.status = { '2*' = 1, '*' = 0 } }";
    let limits = [&calls(&format!("charge = 'reported', {cost}")), TOKENS];
    let attributes = [("account", "a"), ("status", "timeout"), ("size", "+10")];
    assert_eq!(report(&limits, &attributes), applied("tokens", "calls"));
}

#[test]
fn a_route_that_is_free_for_every_status_needs_no_status() {
    let cost = "cost.route = { '/' = 0, '*'.attr.status = { '2*' = 1, '*' = 0 } }";
    let limits = [&calls(&format!("charge = 'reported', {cost}")), TOKENS];
    assert_eq!(report(&limits, &[("account", "a")]), applied("tokens", ""));
}

#[test]
fn a_limit_that_no_status_could_make_charge_is_not_skipped() {
    let limits = [&calls("charge = { status = '2*', kind = 'paid' }"), TOKENS];
    let of_kind = |kind| report(&limits, &[("account", "a"), ("kind", kind)]);
    assert_eq!(of_kind("free"), applied("tokens", ""));
    assert_eq!(of_kind("paid"), applied("tokens", "calls"));

    let limits = [&calls("charge = { status = '2*' }, on = '/other'"), TOKENS];
    assert_eq!(with_status(&limits, "timeout"), applied("tokens", ""));
}

#[test]
fn a_range_of_a_limit_that_does_not_bill_is_skipped_too() {
    let errors = "errors = { fixed = '9/day', charge = { status = { min = 400 } } }";
    assert_eq!(with_status(&[errors, TOKENS], "timeout"), applied("tokens", "errors"));
    assert_eq!(with_status(&[errors, TOKENS], "404"), applied("errors tokens", ""));
}

#[test]
fn a_chain_is_skipped_as_a_whole() {
    let plan = calls("charge = { outcome = 'ok' }, split = true, otherwise = 'extra'");
    let extra = "extra = { per = ['account'], calendar = 'unlimited/month', keep = '90day' }";
    let limits = [&plan, extra, TOKENS];
    assert_eq!(report(&limits, &[("account", "a")]), applied("tokens", "calls"));
    let succeeded = [("account", "a"), ("outcome", "ok")];
    assert_eq!(report(&limits, &succeeded), applied("calls tokens extra", ""));
}

#[test]
fn a_report_that_no_limit_can_use_is_rejected_only_by_an_enforced_limit() {
    let in_mode = |mode| calls(&format!("charge = {{ status = '2*' }}, mode = '{mode}'"));
    let message = "attribute `status` has a value that is not allowed; limit `calls` needs it";
    assert_eq!(with_status(&[&in_mode("enforce")], "x"), Outcome::Rejected(message.into()));
    assert_eq!(with_status(&[&in_mode("shadow")], "x"), applied("", "calls"));
    assert_eq!(with_status(&[&in_mode("off")], "x"), applied("", ""));
}

#[test]
fn a_status_that_the_limit_excepts_is_not_billed_and_not_skipped() {
    let calls = calls("charge = { status = '2*' }, except = { status = 'timeout' }");
    assert_eq!(with_status(&[&calls], "timeout"), applied("", ""));
    assert_eq!(with_status(&[&calls, TOKENS], "timeout"), applied("tokens", ""));
}

#[test]
fn a_missing_key_attribute_rejects_the_whole_report() {
    let total = "total = { fixed = '9/day', charge = 'reported' }";
    let message = "attribute `account` is missing; limit `tokens` needs it";
    assert_eq!(report(&[TOKENS, total], &[]), Outcome::Rejected(message.into()));
}
